"""Tests which changes count as breaks, on the JSON of the installed rustdoc. Each case is a module of one crate."""

import json
import subprocess
import tempfile
import unittest
from contextlib import contextmanager
from pathlib import Path

from check import rustdoc
from facts import Api, broken, newly_frozen

UNNAMED_TYPE = "mod m { pub struct S; impl S { pub fn f(&self) {} } } pub fn s() -> m::S {}"
TWINS = "pub mod a { pub struct S; } pub mod b { pub struct S; }"

# Each case has code, a piece of that code, the piece's replacement, and a part of the fact that the change breaks.
BREAKS = [
    ("pub fn f() {}", "pub", "pub(crate)", "fn()"),
    ("pub fn f(_: u8) {}", "u8", "u16", "fn(u8)"),
    ("pub fn f(_: &u8) {}", "&", "&'static ", "fn(&u8)"),
    ("pub fn f() -> Option<std::io::Error> {}", "io::", "fmt::", "io::Error"),
    ("pub fn f() -> impl Copy + Send {}", "+ Send", "", "Send"),
    ("pub fn f() {}", "fn", "async fn", "fn()"),
    ("pub const fn f() {}", "const", "", "const"),
    ("pub fn f<T>(_: T) {}", "{}", "where T: Send {}", "fn<T>"),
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
    ("#[doc(hidden)] pub fn f() {}", "fn f", "fn g", "fn()"),
    ("#[doc(hidden)] pub static S: u8 = 0;", "pub", "pub(crate)", "static u8"),
    ("#[doc(hidden)] pub mod m { pub fn f(_: u8) {} }", "u8", "u16", "fn(u8)"),
    ("mod m { pub fn f(_: u8) {} } #[doc(hidden)] pub use m::f;", "u8", "u16", "fn(u8)"),
    ("mod m { pub fn f(_: u8) {} } #[doc(hidden)] pub use m::*;", "u8", "u16", "fn(u8)"),
    ("pub struct S; impl S { #[doc(hidden)] pub fn f(&self) {} }", "pub fn", "fn", "&self"),
    ("pub trait T {} #[doc(hidden)] impl T for u8 {}", "u8", "i8", "for u8"),
    ("pub struct S { #[doc(hidden)] pub a: u8 }", "u8", "u8, pub b: u8", "has only: a"),
    ("pub enum E { A, #[doc(hidden)] B }", "B", "C", "has only: A B"),
    ("pub trait T { #[doc(hidden)] fn f(&self, _: u8) {} }", "u8", "u16", "u8"),
    ("pub trait T {}", "{}", "{ #[doc(hidden)] fn f(&self); }", "requires only"),
]

# Each case has the code before and after a compatible change.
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
    (UNNAMED_TYPE, UNNAMED_TYPE.replace("m ", "n ").replace("m::", "n::")),
]

# Released code, its next release, and the paths that are refused because they could never grow.
NEW_TYPES = [
    ("", "pub struct S { pub a: u8 }", ["S"]),
    ("", "pub struct S(pub u8);", ["S"]),
    ("", "pub struct S;", ["S"]),
    ("", "#[doc(hidden)] pub struct S<T> { pub a: T }", ["S"]),
    ("", "mod m { pub struct S { pub a: u8 } } pub use m::S;", ["S"]),
    ("", "pub enum E { A }", ["E"]),
    ("", "#[non_exhaustive] pub enum E { A, B(u8), C { a: u8 } }", ["E::B", "E::C"]),
    ("#[non_exhaustive] pub enum E { A(u8) }", "#[non_exhaustive] pub enum E { A(u8), B(u8) }", ["E::B"]),
    ("pub struct S { a: u8 }", "pub struct S { pub a: u8 }", ["S"]),
    ("#[non_exhaustive] pub enum E { A }", "pub enum E { A }", ["E"]),
    ("", "pub struct S { pub a: u8, b: u8 }", []),
    ("", "#[non_exhaustive] pub struct S { pub a: u8 }", []),
    ("", "#[non_exhaustive] pub enum E { A, #[non_exhaustive] B { a: u8 } }", []),
    ("", "pub(crate) struct S { pub a: u8 } mod m { pub enum E { A(u8) } }", []),
    ("pub struct S { pub a: u8 }", "pub struct Renamed { pub a: u8 } pub use Renamed as S;", []),
    ("pub enum E { A(u8) }", "mod m { pub enum E { A(u8) } } pub use m::E;", []),
]

# Breaks that only the compiler shows. This code must compile.
KEEPS_RC = "let _rc = std::rc::Rc::new(0); async {}.await"
COMPILED_BREAKS = [
    ("pub async fn f(_: u8, _: &str) { () }", "()", KEEPS_RC, "result is Send"),
    ("pub struct S; impl S { pub async fn f(&mut self) { () } }", "()", KEEPS_RC, "result is Send"),
    ("pub fn f() -> impl Clone { Box::new(0) }", "Box", "std::rc::Rc", "result is Send"),
    ("#[doc(hidden)] pub struct S(Box<u8>);", "Box", "std::rc::Rc", "impl Send"),
    ("#[doc(hidden)] pub struct S(Box<u8>);", "Box", "std::cell::Cell", "impl Sync"),
]
COMPILED_COMPATIBLE = [
    ("pub struct S; pub fn f(_: S) {}", "#[doc(hidden)] pub struct S; pub fn f(_: S) {}"),
    (f"pub async fn f() {{ {KEEPS_RC} }}", "pub async fn f() {}"),
    ("pub async fn f<T>(_: T) {}", "pub async fn f<T>(_: T) {}"),
    ("mod m { pub struct P; impl P { pub async fn f(&self) {} } } pub fn p() -> m::P { m::P }",) * 2,
]


def crate(modules):
    return "".join(f"pub mod case{number} {{ {code} }}\n" for number, code in enumerate(modules))


@contextmanager
def documented(source, promised):
    """Yields the API of the crate `c` with this source, and the source's file."""
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "c.rs"
        file.write_text(source)
        yield Api([json.loads(rustdoc([file, "--edition=2024"], {}))], promised), file


def facts(source, promised):
    with documented(source, promised) as (api, _):
        return api.facts()


def compiled_facts(source, promised):
    with documented(source, promised) as (api, file):
        options = ["--edition=2024", "--crate-type=lib", "--emit=metadata", "--cap-lints=allow"]
        subprocess.check_call(["rustc", file, *options], cwd=file.parent)
        return api.all_facts({"c": file.with_name("libc.rmeta")})


def lost(cases, read=facts):
    before, after = zip(*cases)
    promised = read(crate(before), {})
    return broken(promised, read(crate(after), promised))


class Changes(unittest.TestCase):
    def test_each_break_is_found(self):
        for cases, read in (BREAKS, facts), (COMPILED_BREAKS, compiled_facts):
            found = lost(((code, code.replace(old, new)) for code, old, new, _ in cases), read)
            for number, case in enumerate(cases):
                with self.subTest(case):
                    self.assertIn(case[-1], str([each for path, each in found.items() if f"::case{number}::" in path]))

    def test_a_new_public_type_must_be_able_to_grow(self):
        before, after, _ = zip(*NEW_TYPES)
        promised = facts(crate(before), {})
        found = newly_frozen(promised, facts(crate(after), promised))
        for number, case in enumerate(NEW_TYPES):
            with self.subTest(case):
                module = f"c::case{number}::"
                self.assertEqual([path.removeprefix(module) for path in found if path.startswith(module)], case[-1])

    def test_a_hidden_macro_is_promised(self):
        promised = facts("#[doc(hidden)] #[macro_export] macro_rules! m { () => {} }", {})
        self.assertEqual(broken(promised, facts("", promised)), {"c::m": {"macro"}})

    def test_a_type_without_a_public_path_keeps_its_methods(self):
        self.assertEqual(list(lost([(UNNAMED_TYPE, UNNAMED_TYPE.replace("fn f", "fn g"))])), ["c::_::S::f"])

    def test_moves_and_compatible_additions_are_no_breaks(self):
        self.assertEqual(lost(COMPATIBLE), {})
        self.assertEqual(lost(COMPILED_COMPATIBLE, compiled_facts), {})


if __name__ == "__main__":
    unittest.main()
