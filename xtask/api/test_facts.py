"""Tests which changes count as breaks, on the JSON of the installed rustdoc. Each case is a module of one crate."""

import json
import tempfile
import unittest

from check import rustdoc
from facts import Api, broken

HIDDEN = "mod m { pub struct S; impl S { pub fn f(&self) {} } } pub fn s() -> m::S {}"
TWINS = "pub mod a { pub struct S; } pub mod b { pub struct S; }"

# Code, a piece of it, the piece's replacement, and text of a fact that is lost.
BREAKS = [
    ("pub fn f() {}", "pub", "pub(crate)", "fn()"),
    ("pub fn f(_: u8) {}", "u8", "u16", "fn(u8)"),
    ("pub fn f(_: &u8) {}", "&", "&'static ", "fn(&u8)"),
    ("pub fn f() -> Option<std::io::Error> {}", "io::", "fmt::", "io::Error"),
    ("pub fn f() -> impl Copy + Send {}", "+ Send", "", "Send"),
    ("pub fn f() {}", "fn", "async fn", "fn()"),
    ("pub const fn f() {}", "const", "", "const"),
    ("pub fn f<T>(_: T) {}", "{}", "where T: Send {}", "fn<T>"),
    ("pub struct S; pub fn f(_: S) {}", "pub struct", "#[doc(hidden)] pub struct", "struct"),
    ("pub const C: u8 = 1;", "u8", "i8", "const u8"),
    ("pub type T = [u8; 2];", "2", "3", "[u8; 2]"),
    ("pub struct S { pub a: u8 }", "u8", "i8", ".a: u8"),
    ("pub struct S { pub a: u8 }", "u8", "u8, pub b: u8", "has only: a"),
    ("pub struct S { pub a: u8 }", "u8", "u8, b: u8", "has only: a"),
    ("pub struct S(pub u8);", "u8", "u8, u8", "has only: 0"),
    ("pub struct S;", "pub", "#[non_exhaustive] pub", "unit"),
    ("pub struct S(u8);", "u8", "std::rc::Rc<u8>", "impl Send"),
    ("#[derive(Clone)] pub struct S;", "Clone", "Debug", "impl Clone"),
    ("pub struct S; impl From<S> for u8 { fn from(_: S) -> u8 {} }", "u8", "i8", "for u8"),
    ("pub struct S; impl S { pub fn f(&self) {} }", "&", "&mut ", "&self"),
    ("pub struct S; impl S { pub fn f(&self) {} }", "pub fn", "fn", "&self"),
    ("pub enum E { A }", "A", "A, B", "has only: A"),
    ("pub enum E { A, B }", "A, B", "B, A", "variant 0"),
    ("pub enum E { A { a: u8 } }", "u8", "u8, b: u8", "has only: a"),
    ("pub trait T {}", "{}", "{ fn f(&self); }", "requires only"),
    ("pub trait T { fn f(&self) {} }", "{}", ";", "requires only"),
    ("pub trait T {}", "{}", "{ fn f() {} }", "dyn compatible"),
    ("pub trait T {}", "T", "T: Send", "trait"),
    ("pub trait T {} impl<A: Copy> T for A {}", "Copy", "Copy + Send", "for A"),
    (TWINS + "pub use a::S;", "a::S", "b::S", "a::S"),
    (TWINS + "pub fn f(_: a::S) {}", "a::S", "b::S", "a::S"),
]

# Code before and after.
COMPATIBLE = [
    ("pub struct S; pub fn f(_: S) {}", "mod m { pub struct S; pub fn f(_: S) {} } pub use m::*;"),
    ("pub struct Old; pub fn f(_: Old) {}", "pub struct N; pub use N as Old; pub fn f(_: N) {}"),
    ("pub mod a { pub struct S; }", "pub mod b { pub struct S; } pub use b as a;"),
    ("pub fn f<T: Copy + Send>(a: T) {}", "pub const fn f<T>(b: T) where T: Send + Copy {}"),
    ("pub struct S; impl S { pub fn f() -> S {} }", "#[derive(Clone)] pub struct S; impl S { pub fn f() -> Self {} }"),
    ("pub struct S { a: u8 }", "pub struct S { a: i8, pub b: u8 }"),
    ("#[non_exhaustive] pub struct S {}", "#[non_exhaustive] pub struct S { pub a: u8 }"),
    ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    ("pub trait T { fn f(&self); }", "pub trait T { fn f(&self) {} fn g(&self) {} }"),
    ("mod m { pub enum E { A } } pub fn f() -> m::E {}", "mod m { pub enum E { A, B } } pub fn f() -> m::E {}"),
    (HIDDEN, HIDDEN.replace("m ", "n ").replace("m::", "n::")),
]


def facts(modules, promised):
    with tempfile.NamedTemporaryFile("w", suffix=".rs") as file:
        file.writelines(f"pub mod case{number} {{ {code} }}\n" for number, code in enumerate(modules))
        file.flush()
        return Api([json.loads(rustdoc([file.name, "--crate-name=c", "--edition=2024"], {}))], promised).facts()


def lost(cases):
    before, after = zip(*cases)
    promised = facts(before, {})
    return broken(promised, facts(after, promised))


class Changes(unittest.TestCase):
    def test_each_break_is_found(self):
        found = lost((code, code.replace(old, new)) for code, old, new, _ in BREAKS)
        for number, case in enumerate(BREAKS):
            with self.subTest(case):
                self.assertIn(case[-1], str([each for path, each in found.items() if f"::case{number}::" in path]))

    def test_a_type_without_a_public_path_keeps_its_methods(self):
        self.assertEqual(list(lost([(HIDDEN, HIDDEN.replace("fn f", "fn g"))])), ["c::_::S::f"])

    def test_moves_and_compatible_additions_are_no_breaks(self):
        self.assertEqual(lost(COMPATIBLE), {})


if __name__ == "__main__":
    unittest.main()
