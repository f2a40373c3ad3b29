//! Checks the imports of every crate: sibling modules form no cycle, at any depth, and no module imports from a higher layer.
//!
//! An import is any path that names another module, even through a re-export or in the arguments of a macro. It counts as an edge
//! between the two sibling modules that contain its source and its target, so a module and its own children may use each other.
//! Test code and the module `compat` are exempt.
//!
//! Other modules may use the items of `compat` only to re-export them with `pub use`. A method call such as `x.f()` has no path,
//! so this test does not see it.

use proc_macro2::{TokenStream, TokenTree};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::{env, fs};
use syn::visit::{self, Visit};
use syn::{Attribute, Ident, UseTree, Visibility};

/// Path of the table of layers, relative to the root of the checkout.
const TABLE: &str = "xtask/tests/layers.toml";
const COMPAT: &str = "compat";
/// Limit on the re-exports that are followed for one path. It ends the search if glob imports form a cycle.
const HOPS_MAX: usize = 6;

#[test]
fn imports_form_no_circle_and_never_go_up() {
    let current = env::current_dir().unwrap();
    let root = current.ancestors().find(|dir| dir.join(TABLE).exists()).expect(TABLE);
    let table: BTreeMap<String, Vec<String>> = toml::from_str(&read(&root.join(TABLE))).unwrap();
    let mut found = Vec::new();
    for member in &members(root) {
        let roots = ["src/lib.rs", "src/main.rs"].map(|file| root.join(member).join(file));
        let mut source = Source::default();
        roots.iter().filter(|file| file.exists()).for_each(|file| source.add_root(file));
        let layers = table.get(member).map_or(&[][..], Vec::as_slice);
        let all = offences(&source, layers).into_iter().chain(uses_of_compat(&source));
        found.extend(all.map(|offence| format!("{member}: {offence}")));
    }
    assert!(found.is_empty(), "see {TABLE}\n{}", found.join("\n"));
}

#[test]
fn every_form_of_an_upward_import_is_found() {
    for import in [
        "use crate::high::Item;",
        "use crate::{high::{self as other}};",
        "use super::high::*;",
        "use crate::Exported;",
        "use crate::Old;",
        "use super::*; fn f(_: Exported) {}",
        "fn f() { crate::high::Item::new(); }",
        "fn f() { vec![(1, crate::high::Item)]; }",
        "#[error(\"{}\", crate::high::Item)] struct Error;",
        "mod inner { impl super::super::high::Item {} }",
    ] {
        let expected = "low imports high, which is in a higher layer\n    lib.rs:2";
        assert_eq!(check(&below_high(import), &["high", "low"]), [expected], "{import}");
        assert!(check(&below_high(import), &["low", "high"]).is_empty(), "{import}");
    }
}

#[test]
fn tests_comments_and_old_names_are_no_imports() {
    for text in [
        "#[cfg(test)] mod tests { use crate::high::Item; }",
        "#[cfg(test)] use crate::high::Item;",
        "/** [`crate::high`] */ const TEXT: &str = \"crate::high\";",
        "use ::high::Item;",
        "use super::*; fn f(high: u8) -> u8 { high }",
        "pub use crate::compat::Old;",
    ] {
        assert!(check(&below_high(text), &["high", "low"]).is_empty(), "{text}");
    }
}

#[test]
fn a_circle_is_found_at_any_depth_and_reported_at_its_weakest_link() {
    let text = "mod top {
        mod a { use super::b::B1;
                use super::b::B2; }
        mod b { mod inner { use crate::top::c::C; } }
        mod c { use super::a::X;
                use super::a::Y; } }";
    let expected = "top::b imports top::c, which closes the circle top::c > top::a > top::b\n    lib.rs:4";
    assert_eq!(check(text, &["top"]), [expected]);
}

#[test]
fn the_table_has_exactly_the_top_level_modules() {
    assert_eq!(check("mod a {} mod b {}", &["a gone"]), ["b is in no layer", "gone is no module"]);
}

#[test]
fn living_code_may_only_re_export_compat() {
    let uses = |living: &str| {
        uses_of_compat(&source_of(&format!(
            "mod a {{ pub use crate::compat::a::*; pub struct New; pub fn shadowed() {{}} {living} }}
             mod compat {{ pub mod a {{ pub struct Old; pub fn old() {{}} pub fn shadowed() {{}} }}
                           pub mod b {{ pub use crate::a::New as Alias; }}
                           impl crate::a::New {{ pub fn start() {{}} }} }}
             pub use compat::b; pub use compat::a::Old as Renamed;"
        )))
    };
    for (living, name) in [
        ("use crate::compat::a::Old;", "crate::compat::a::Old"),
        ("pub(crate) use crate::compat::a::Old;", "crate::compat::a::Old"),
        ("fn f() { crate::compat::a::old() }", "crate::compat::a::old"),
        ("fn f(_: Old) {}", "Old"),
        ("fn f() { old() }", "old"),
        ("mod inner { use super::*; fn f(_: Old) {} }", "Old"),
        ("mod inner { use crate::a::old; }", "crate::a::old"),
        ("pub use crate::compat::a::Old; fn f(_: Old) {}", "Old"),
        ("use crate::Renamed;", "crate::Renamed"),
        ("fn f(_: crate::b::Alias) {}", "crate::b::Alias"),
        ("fn f() { vec![self::Old]; }", "self::Old"),
        ("fn f() { New::start() }", "New::start"),
    ] {
        assert_eq!(uses(living), [format!("{name} belongs to compat\n    lib.rs:1")], "{living}");
    }
    for living in [
        "pub use crate::compat::a::Old;",
        "pub use crate::Renamed;",
        "choice! { enum Kind { Old = \"Old\" } }",
        "fn f(_: old::OfAnotherCrate) {}",
        "fn f(old: New) -> New { shadowed(); old }",
        "#[cfg(test)] mod tests { use super::Old; }",
    ] {
        assert_eq!(uses(living), [""; 0], "{living}");
    }
}

fn below_high(low: &str) -> String {
    format!(
        "mod high {{ pub struct Item; }} pub use high::Item as Exported; pub use compat::*;
         mod low {{ {low} }}
         mod compat {{ pub use crate::high::Item as Old; }}"
    )
}

fn check(text: &str, layers: &[&str]) -> Vec<String> {
    offences(&source_of(text), layers)
}

fn source_of(text: &str) -> Source {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("lib.rs");
    fs::write(&file, text).unwrap();
    let mut source = Source::default();
    source.add_root(&file);
    source
}

/// The directories of the workspace's packages.
fn members(root: &Path) -> Vec<String> {
    let manifest: toml::Table = toml::from_str(&read(&root.join("Cargo.toml"))).unwrap();
    let expand = |member: &str| match member.strip_suffix('*') {
        Some(dir) => (fs::read_dir(root.join(dir)).unwrap())
            .map(|entry| format!("{dir}{}", entry.unwrap().file_name().display()))
            .collect(),
        None => vec![member.to_owned()],
    };
    let listed = manifest["workspace"]["members"].as_array().unwrap();
    listed.iter().flat_map(|member| expand(member.as_str().unwrap())).collect()
}

fn offences(source: &Source, layers: &[impl AsRef<str>]) -> Vec<String> {
    let depths: BTreeMap<&str, usize> = (layers.iter().enumerate())
        .flat_map(|(depth, layer)| layer.as_ref().split_whitespace().map(move |name| (name, depth)))
        .collect();
    let listed: BTreeSet<&str> = depths.keys().copied().collect();
    let top_level = source.modules.keys().filter_map(|module| module.first());
    let existing: BTreeSet<&str> = top_level.map(String::as_str).filter(|name| *name != COMPAT).collect();
    let mut found: Vec<_> =
        existing.difference(&listed).map(|name| format!("{name} is in no layer")).collect();
    found.extend(listed.difference(&existing).map(|name| format!("{name} is no module")));

    // The module pairs with the most imports come first, so a cycle is reported at the pair that is cheapest to separate.
    let mut pairs = Vec::from_iter(source.imports_between_siblings());
    pairs.sort_by_key(|(_, places)| Reverse(places.len()));
    let mut allowed: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for ((from, to), places) in &pairs {
        let fault = if depths.get(&**from).zip(depths.get(&**to)).is_some_and(|(from, to)| to < from) {
            "is in a higher layer".to_owned()
        } else if let Some(way) = shortest_way(&allowed, to, from) {
            format!("closes the circle {}", way.join(" > "))
        } else {
            allowed.entry(from).or_default().push(to);
            continue;
        };
        let places = Vec::from_iter(places.iter().copied()).join("\n    ");
        found.push(format!("{from} imports {to}, which {fault}\n    {places}"));
    }
    found
}

fn uses_of_compat(source: &Source) -> Vec<String> {
    let modules = source.modules.iter().filter(|(path, _)| is_compat(path));
    let compat_functions: BTreeSet<&[String]> =
        modules.flat_map(|(_, module)| &module.functions).map(|function| &function[..]).collect();
    let modules = source.modules.iter().filter(|(path, _)| !is_compat(path));
    let living_functions: BTreeSet<&[String]> =
        modules.clone().flat_map(|(_, module)| &module.functions).map(|function| &function[..]).collect();
    // Recognises functions that `compat` adds to types defined outside it. Types are compared by name alone, so ambiguous names
    // are ignored.
    let is_function_of_compat = |path: &[String]| {
        let end = &path[path.len().saturating_sub(2)..];
        compat_functions.contains(end) && !living_functions.contains(end) && !source.compat_defines(&end[0])
    };
    let mut found = BTreeSet::new();
    for (from, module) in modules {
        for (path, place) in &module.uses {
            if source.reaches_compat(from, path, HOPS_MAX) || is_function_of_compat(path) {
                found.insert(format!("{} belongs to compat\n    {place}", path.join("::")));
            }
        }
    }
    Vec::from_iter(found)
}

fn is_compat(module: &[String]) -> bool {
    module.first().is_some_and(|name| name == COMPAT)
}

fn shortest_way<'a>(edges: &BTreeMap<&str, Vec<&'a str>>, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let (mut ways, mut seen) = (VecDeque::from([vec![from]]), BTreeSet::new());
    loop {
        let way = ways.pop_front()?;
        let last = *way.last()?;
        if last == to {
            return Some(way);
        }
        let next = edges.get(last).into_iter().flatten().filter(|next| seen.insert(**next));
        ways.extend(next.map(|next| [&way[..], &[*next]].concat()));
    }
}

/// The segments of a Rust path.
type Segments = Vec<String>;

/// The modules of a package, by their paths from the crate's root.
#[derive(Default)]
struct Source {
    modules: BTreeMap<Segments, Module>,
}

#[derive(Default)]
struct Module {
    /// The names that `use` declares, and their targets.
    names: BTreeMap<String, Segments>,
    /// The subset of `names` that is declared with `pub use`.
    exports: BTreeSet<String>,
    globs: Vec<Segments>,
    /// The names of the items that the module defines.
    items: BTreeSet<String>,
    /// The functions of the module's inherent `impl` blocks, as `[type name, function name]`.
    functions: Vec<[String; 2]>,
    /// The paths that count as imports, each with its file and line.
    paths: Vec<(Segments, String)>,
    /// Every path outside of a `pub use`, each with its file and line.
    uses: Vec<(Segments, String)>,
}

impl Source {
    fn add_root(&mut self, file: &Path) {
        let (dir, name) = (file.parent().unwrap(), file.file_name().unwrap());
        Reader { source: self, dir, file: name.into(), module: Vec::new() }.read_file();
    }

    fn imports_between_siblings(&self) -> BTreeMap<(String, String), BTreeSet<&str>> {
        let mut pairs: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
        for (from, module) in &self.modules {
            for (path, place) in &module.paths {
                let mut passed = Vec::new();
                self.follow(from, path, HOPS_MAX, &mut passed);
                for to in passed {
                    if let Some(fork) = from.iter().zip(&to).position(|(from, to)| from != to)
                        && from[0] != COMPAT
                        && to[0] != COMPAT
                    {
                        let pair = (from[..=fork].join("::"), to[..=fork].join("::"));
                        pairs.entry(pair).or_default().insert(place);
                    }
                }
            }
        }
        pairs
    }

    /// True if the path leads into `compat`, directly or through a re-export.
    fn reaches_compat(&self, from: &[String], path: &[String], hops: usize) -> bool {
        let Some(hops) = hops.checked_sub(1) else { return false };
        let mut at = from.to_vec();
        for (n, name) in path.iter().enumerate() {
            let next = self.follow(&at, std::slice::from_ref(name), HOPS_MAX, &mut Vec::new());
            // This segment names another crate, even if this module has a function of the same name.
            if next.is_none() && n + 1 < path.len() && name.starts_with(char::is_lowercase) {
                return false;
            }
            if let Some(owner) = self.owner(&at, name, hops) {
                let module = &self.modules[&owner];
                // Follow only `pub use`. Other imports are reported in the module that has them.
                let target = module.names.get(name).filter(|_| module.exports.contains(name));
                if is_compat(&owner) || target.is_some_and(|target| self.reaches_compat(&owner, target, hops))
                {
                    return true;
                }
            }
            let Some(next) = next else { return false };
            at = next;
        }
        is_compat(&at)
    }

    /// The module that declares a name: `at` itself, or a module whose names `at` imports with a glob.
    fn owner(&self, at: &[String], name: &str, hops: usize) -> Option<Segments> {
        let module = &self.modules[at];
        if module.items.contains(name) || module.names.contains_key(name) {
            return Some(at.to_vec());
        }
        let hops = hops.checked_sub(1)?;
        module.globs.iter().find_map(|glob| {
            let inside = self.follow(at, glob, HOPS_MAX, &mut Vec::new())?;
            self.owner(&inside, name, hops)
        })
    }

    fn compat_defines(&self, name: &str) -> bool {
        self.modules.iter().any(|(path, module)| is_compat(path) && module.items.contains(name))
    }

    /// Adds to `passed` each module that `path` leads through. If the whole path names a module, returns that module.
    fn follow(
        &self,
        from: &[String],
        path: &[String],
        hops: usize,
        passed: &mut Vec<Segments>,
    ) -> Option<Segments> {
        let hops = hops.checked_sub(1)?;
        let mut at = from.to_vec();
        for name in path {
            let (module, child) = (&self.modules[&at], [&at[..], std::slice::from_ref(name)].concat());
            at = match (name.as_str(), module.names.get(name)) {
                ("crate", _) => Vec::new(),
                ("self", _) => at,
                ("super", _) => at.split_last()?.1.to_vec(),
                _ if self.modules.contains_key(&child) => child,
                (_, Some(target)) => self.follow(&at, target, hops, passed)?,
                (_, None) => module.globs.iter().find_map(|glob| {
                    let inside = self.follow(&at, glob, hops, &mut Vec::new())?;
                    self.follow(&inside, std::slice::from_ref(name), hops, passed)
                })?,
            };
            passed.push(at.clone());
        }
        Some(at)
    }
}

/// Reads one module into a [`Source`].
struct Reader<'a> {
    source: &'a mut Source,
    dir: &'a Path,
    file: PathBuf,
    module: Segments,
}

impl Reader<'_> {
    fn read_file(&mut self) {
        let parsed = syn::parse_file(&read(&self.dir.join(&self.file)));
        let parsed = parsed.unwrap_or_else(|error| panic!("cannot parse {}: {error}", self.file.display()));
        self.read_items(&parsed.items);
    }

    fn read_items(&mut self, items: &[syn::Item]) {
        self.source.modules.entry(self.module.clone()).or_default();
        items.iter().for_each(|item| self.visit_item(item));
    }

    fn current(&mut self) -> &mut Module {
        self.source.modules.get_mut(&self.module).unwrap()
    }

    fn add_use(&mut self, visibility: &Visibility, prefix: &[Ident], tree: &UseTree) {
        let with = |last: &Ident| [prefix, std::slice::from_ref(last)].concat();
        let (name, path) = match tree {
            UseTree::Path(path) => return self.add_use(visibility, &with(&path.ident), &path.tree),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_use(visibility, prefix, tree));
            }
            UseTree::Name(leaf) if leaf.ident == "self" => (prefix.last(), prefix.to_vec()),
            UseTree::Name(leaf) => (Some(&leaf.ident), with(&leaf.ident)),
            UseTree::Rename(leaf) => (Some(&leaf.rename), with(&leaf.ident)),
            UseTree::Glob(_) => (None, prefix.to_vec()),
        };
        if !path.iter().any(|segment| segment == COMPAT) {
            self.add_import(&path);
        }
        match visibility {
            Visibility::Public(_) => self.current().exports.extend(name.map(Ident::to_string)),
            _ => self.add_use_of(&path),
        }
        let target = path.iter().map(Ident::to_string).collect();
        match name {
            Some(name) => _ = self.current().names.insert(name.to_string(), target),
            None => self.current().globs.push(target),
        }
    }

    fn add_path(&mut self, path: &[Ident]) {
        self.add_import(path);
        // A single name in lower case is a variable, unless it is called.
        if !matches!(path, [name] if name.to_string().starts_with(char::is_lowercase)) {
            self.add_use_of(path);
        }
    }

    fn add_use_of(&mut self, path: &[Ident]) {
        if let Some(first) = path.first() {
            let place = self.place(first);
            self.current().uses.push((path.iter().map(Ident::to_string).collect(), place));
        }
    }

    fn place(&self, ident: &Ident) -> String {
        format!("{}:{}", self.file.display(), ident.span().start().line)
    }

    fn add_import(&mut self, path: &[Ident]) {
        let segments: Segments = path.iter().map(Ident::to_string).collect();
        match &segments[..] {
            [] => {}
            // Skip a variable, and a name whose `use` declaration is counted already.
            [name] if name.starts_with(char::is_lowercase) || self.current().names.contains_key(name) => {}
            _ => {
                let place = self.place(&path[0]);
                self.current().paths.push((segments, place));
            }
        }
    }
}

impl Visit<'_> for Reader<'_> {
    fn visit_item(&mut self, item: &syn::Item) {
        match item {
            syn::Item::Mod(syn::ItemMod { attrs, .. })
            | syn::Item::Use(syn::ItemUse { attrs, .. })
            | syn::Item::Fn(syn::ItemFn { attrs, .. })
            | syn::Item::Impl(syn::ItemImpl { attrs, .. })
                if attrs.iter().any(is_cfg_test) => {}
            _ => {
                self.current().items.extend(name_of(item).map(Ident::to_string));
                visit::visit_item(self, item);
            }
        }
    }

    fn visit_item_impl(&mut self, item: &syn::ItemImpl) {
        if let (None, syn::Type::Path(owner)) = (&item.trait_, &*item.self_ty)
            && let Some(owner) = owner.path.segments.last()
        {
            for inner in &item.items {
                if let syn::ImplItem::Fn(function) = inner {
                    self.current().functions.push([&owner.ident, &function.sig.ident].map(Ident::to_string));
                }
            }
        }
        visit::visit_item_impl(self, item);
    }

    fn visit_expr_call(&mut self, call: &syn::ExprCall) {
        if let syn::Expr::Path(function) = &*call.func
            && let Some(name) = function.path.get_ident()
        {
            self.add_use_of(std::slice::from_ref(name));
        }
        visit::visit_expr_call(self, call);
    }

    fn visit_impl_item_fn(&mut self, item: &syn::ImplItemFn) {
        if !item.attrs.iter().any(is_cfg_test) {
            visit::visit_impl_item_fn(self, item);
        }
    }

    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        let module = [&self.module[..], &[item.ident.to_string()]].concat();
        let (source, dir) = (&mut *self.source, self.dir);
        match &item.content {
            Some((_, items)) => Reader { source, dir, file: self.file.clone(), module }.read_items(items),
            None => Reader { source, dir, file: (module.join("/") + ".rs").into(), module }.read_file(),
        }
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if item.leading_colon.is_none() {
            self.add_use(&item.vis, &[], &item.tree);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        if path.leading_colon.is_none() {
            self.add_path(&Vec::from_iter(path.segments.iter().map(|segment| segment.ident.clone())));
        }
        visit::visit_path(self, path);
    }

    /// Finds the paths in macros and attributes, whose arguments have no grammar.
    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        let (mut path, mut colons) = (Vec::new(), 0);
        for token in tokens.clone() {
            if matches!(&token, TokenTree::Punct(punct) if punct.as_char() == ':') {
                colons += 1;
                continue;
            }
            // A single name before `=` is declared by the macro, as `choice!` declares a variant, so it is not a use.
            if matches!(&token, TokenTree::Punct(punct) if punct.as_char() == '=') && path.len() == 1 {
                self.add_import(&std::mem::take(&mut path));
            }
            if std::mem::take(&mut colons) != 2 {
                self.add_path(&std::mem::take(&mut path));
            }
            match token {
                TokenTree::Ident(ident) => path.push(ident),
                TokenTree::Group(group) => self.visit_token_stream(&group.stream()),
                _ => {}
            }
        }
        self.add_path(&path);
    }
}

fn name_of(item: &syn::Item) -> Option<&Ident> {
    match item {
        syn::Item::Const(item) => Some(&item.ident),
        syn::Item::Enum(item) => Some(&item.ident),
        syn::Item::Fn(item) => Some(&item.sig.ident),
        syn::Item::Mod(item) => Some(&item.ident),
        syn::Item::Static(item) => Some(&item.ident),
        syn::Item::Struct(item) => Some(&item.ident),
        syn::Item::Trait(item) => Some(&item.ident),
        syn::Item::Type(item) => Some(&item.ident),
        _ => None,
    }
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg") && attribute.parse_args::<Ident>().is_ok_and(|name| name == "test")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}
