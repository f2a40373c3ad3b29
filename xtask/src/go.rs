//! Compiles one group of binaries from its Go module. They are upstream's commands, or our commands that link upstream's packages.
//!
//! The result depends only on `go.mod`, `go.sum`, the Go files beside them, our flags, the toolchain and the platform. These inputs
//! make up the cache key. Go settings in the user's environment that could change the output are overridden.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail};

use crate::arch::Arch;
use crate::cache::{self, Cache};
use crate::files::{self, read};
use crate::go_command::go_command;
use crate::patched::{self, Patched};
use crate::versions::{GoToolchain, Group, Libraries};
use crate::{debian, go_progress, xtables};

const INSTALL_GO: &str = "install it from https://go.dev/dl/ and put its bin directory on PATH, or give official binaries \
                          instead (`cargo xtask kubernetes --download`, `make run BIN_DIR=...`)";

/// Flags of every build. The compiler flags save time without changing the generated code:
/// - no debug data (DWARF), which the linker would drop anyway;
/// - one thread per package, since every processor already compiles a package;
/// - no garbage collection below 512 MB.
const FLAGS: [&str; 3] = ["-mod=readonly", "-trimpath", "-gcflags=all=-dwarf=false -c=1 -d=gcstart=512"];

/// A Go toolchain that is new enough.
#[derive(Debug)]
pub struct Go {
    /// For example `go1.26.8 linux/amd64`, with the architecture that it compiles for.
    identity: String,
}

impl Go {
    pub fn find(wanted: &GoToolchain) -> Result<Self> {
        let minimum = &wanted.minimum;
        let asked = go_command().args(["env", "GOVERSION", "GOOS"]).output();
        let answer = match asked {
            Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
            Ok(output) => bail!("`go env` failed: {}", String::from_utf8_lossy(&output.stderr).trim()),
            Err(error) => bail!("cannot run `go` ({error}). Go {minimum} or newer is needed: {INSTALL_GO}"),
        };
        let [version, os] = answer.split_whitespace().collect::<Vec<_>>()[..] else {
            bail!("`go env GOVERSION GOOS` printed {answer:?}");
        };
        if release(version) < release(minimum) {
            bail!("this is {version}, Go {minimum} or newer is needed: {INSTALL_GO}");
        }
        Ok(Self { identity: format!("{version} {os}/{}", Arch::target().name()) })
    }

    /// Directory with the group's binaries, compiled now unless the cache has them.
    pub fn build(&self, cache: &Cache, group: &Group) -> Result<PathBuf> {
        if let Some(given) = &group.given {
            return Ok(given.clone());
        }
        let name = format!("{}-{}", group.name, Self::key(&self.identity, group)?);
        cache.entry(&name, |dir| {
            let total = group.packages.len();
            let patched = Patched::new(group, dir)?;
            let libraries = c_libraries(cache, group)?;
            eprintln!("building {} {} with {}", group.module, group.version, self.identity);
            for (done, (binary, package)) in group.packages.iter().enumerate() {
                let start = Instant::now();
                eprint!("  [{}/{total}] {binary} ... ", done + 1);
                let output = dir.join(binary);
                let mut compiler = if package.ends_with(".c") {
                    c_compiler(group, package, &output)?
                } else {
                    go_compiler(group, package, patched.as_ref(), &output)
                };
                compiler.envs(libraries.iter().map(|(name, value)| (name, value)));
                let status = match go_progress::is_wanted() && !package.ends_with(".c") {
                    true => {
                        let mut list = go_with_flags(
                            group,
                            patched.as_ref(),
                            &["list", "-deps", "-f={{if .Stale}}1{{end}}"],
                        );
                        go_progress::run(binary, list.arg(package), &mut compiler)
                    }
                    false => compiler.status(),
                };
                let status =
                    status.with_context(|| format!("cannot run {}", compiler.get_program().display()))?;
                if !status.success() {
                    bail!("building {package} in {} failed ({status})", group.dir.display());
                }
                eprintln!("{} s", start.elapsed().as_secs());
            }
            for (binary, names) in &group.links {
                for name in names.iter().filter(|name| *name != binary) {
                    symlink(binary, dir.join(name)).with_context(|| format!("cannot link {name}"))?;
                }
            }
            patched.map_or(Ok(()), |patched| patched.keep(group))
        })
    }

    /// Digest of everything that the group's programs are made from. It is the same for all architectures.
    pub fn recipe(&self, group: &Group) -> Result<String> {
        Self::key(self.identity.split(' ').next().unwrap_or_default(), group)
    }

    fn key(toolchain: &str, group: &Group) -> Result<String> {
        let sources = sources(&group.dir)?;
        let mut recipe = format!(
            "{toolchain} {FLAGS:?} cgo={} {:?} {} {:?}",
            group.cgo,
            group.tags,
            group.ldflags(),
            group.packages
        );
        if !group.links.is_empty() {
            recipe += &format!(" {:?}", group.links);
        }
        if !group.libraries.packages.is_empty() {
            recipe += &format!(" {:?}", group.libraries);
        }
        let (go_mod, go_sum) = (read(&group.go_mod())?, read(&group.go_mod().with_extension("sum"))?);
        let mut parts: Vec<&[u8]> = vec![&go_mod, &go_sum, recipe.as_bytes()];
        parts.extend(sources.iter().flat_map(|(name, content)| [name.as_encoded_bytes(), content]));
        let patches = patched::key(group)?;
        parts.extend(patches.iter().map(Vec::as_slice));
        Ok(cache::key(&parts))
    }
}

fn go_compiler(group: &Group, package: &str, patched: Option<&Patched>, output: &Path) -> Command {
    let mut go =
        go_with_flags(group, patched, if group.tests { &["test", "-c", "-vet=off"] } else { &["build"] });
    go.args(go_progress::is_wanted().then_some("-v"))
        .args(["-ldflags", &group.ldflags(), "-o"])
        .args([output, Path::new(package)]);
    go
}

fn go_with_flags(group: &Group, patched: Option<&Patched>, command: &[&str]) -> Command {
    let mut go = group.go();
    go.current_dir(patched.map_or(&group.dir, |patched| &patched.dir))
        .args(command)
        .args(FLAGS)
        .args(["-tags", &group.tags.join(",")])
        // The compiler is faster when it collects garbage less often. The peak memory usage comes from the linker, which needs
        // hardly more memory with `GOGC=400` than with 200.
        .env("GOGC", "400")
        .env("GOARCH", Arch::target().name())
        .envs((!Arch::target().is_host()).then(|| ("CC", Arch::target().cc())))
        .env("CGO_ENABLED", if group.cgo { "1" } else { "0" });
    go
}

/// Returns the environment variables with which the C compiler finds the group's libraries, so the libraries need not be
/// installed. No flag contains their path, so the path has no effect on the built program.
fn c_libraries(cache: &Cache, group: &Group) -> Result<Vec<(&'static str, OsString)>> {
    let Libraries { packages, ldflags } = &group.libraries;
    if packages.is_empty() {
        return Ok(Vec::new());
    }
    let root = debian::unpack(cache, xtables::SUITE, packages)?.root;
    let files = files::below(&root)?;
    let archive = files.iter().find(|file| file.extension().is_some_and(|extension| extension == "a"));
    let archive = archive.with_context(|| format!("{} have no static library", packages.join(", ")))?;
    let dir = archive.parent().expect("a file has a directory");
    // A cross compiler ignores LIBRARY_PATH and needs `-L`. Cross-compiled programs are therefore reproducible only with the
    // same cache path.
    let place = if Arch::target().is_host() { String::new() } else { format!("-L{} ", dir.display()) };
    Ok(vec![
        ("C_INCLUDE_PATH", root.join("usr/include").into()),
        ("LIBRARY_PATH", dir.into()),
        ("CGO_LDFLAGS", (place + ldflags).into()),
        // Disable pkg-config, which would look for an installed library.
        ("PKG_CONFIG", "true".into()),
    ])
}

/// Compiles a program that is a single C file of the group's module.
fn c_compiler(group: &Group, file: &str, output: &Path) -> Result<Command> {
    let source = patched::module_dir(group, &group.module)?.join(file);
    let mut cc = Command::new(Arch::target().cc());
    cc.args(group.ldflags().split(' ')).arg("-o").args([output, &source]);
    Ok(cc)
}

/// The Go files of a module, by path. Only the modules that contain one of our own programs have Go files.
fn sources(dir: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    let unreadable = || format!("cannot read {}", dir.display());
    let mut sources = BTreeMap::new();
    for entry in fs::read_dir(dir).with_context(unreadable)? {
        let path = entry.with_context(unreadable)?.path();
        let name = Path::new(path.file_name().expect("an entry has a name"));
        if path.is_dir() {
            sources
                .extend(self::sources(&path)?.into_iter().map(|(file, text)| (name.join(file).into(), text)));
        } else if path.extension().is_some_and(|extension| extension == "go") {
            sources.insert(name.into(), read(&path)?);
        }
    }
    Ok(sources)
}

/// Parses a version such as `go1.26.8`, `1.26.8` or `go1.27rc1` into comparable numbers. A part that is not a number counts as 0.
fn release(version: &str) -> [u32; 3] {
    let mut parts = version.trim_start_matches("go").split('.').map(|part| {
        let digits = part.find(|c: char| !c.is_ascii_digit()).map_or(part, |end| &part[..end]);
        digits.parse().unwrap_or(0)
    });
    std::array::from_fn(|_| parts.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_the_go_files_of_all_packages() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("locks")).unwrap();
        for name in ["go.mod", "main.go", "locks/locks.go", "README.md"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        let found = sources(dir.path()).unwrap();
        assert_eq!(found.keys().collect::<Vec<_>>(), ["locks/locks.go", "main.go"]);
        assert_eq!(found[std::ffi::OsStr::new("main.go")], b"main.go");
    }

    #[test]
    fn go_releases_compare_by_number() {
        assert!(release("go1.26.8") >= release("1.26.0"));
        assert!(release("go1.27rc1") > release("1.26.10"));
        assert!(release("go1.9.7") < release("1.26.0"));
        assert!(release("devel +abc") < release("1.26.0"));
    }
}
