//! Builds programs of this workspace in the release profile, and runs them.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::arch::Arch;

/// Builds all programs of `packages` and returns their directory.
pub fn build_release(root: &Path, packages: &[&str]) -> Result<PathBuf> {
    let mut build = cargo(root);
    build.args(["build", "--locked", "--release"]);
    for package in packages {
        build.args(["--package", package]);
    }
    run(&mut build)?;
    Ok(target_dir()?.join("release"))
}

/// The absolute path of `given`, or else of a release build of k0s.
pub fn given_or_built_k0s(root: &Path, given: Option<&Path>) -> Result<PathBuf> {
    match given {
        Some(k0s) => k0s.canonicalize().with_context(|| format!("cannot find {}", k0s.display())),
        None => Ok(build_release(root, &["controller"])?.join("k0s")),
    }
}

/// Directories of a build. Their paths have no effect on a program that is built with [`Places::build_static`].
#[derive(Debug)]
pub struct Places {
    /// The checkout.
    pub root: PathBuf,
    pub target_dir: PathBuf,
    /// Directory with the sources of dependencies.
    pub cargo_home: PathBuf,
}

impl Places {
    pub fn of_checkout(root: &Path) -> Result<Self> {
        let cargo_home = env::var_os("CARGO_HOME").filter(|value| !value.is_empty()).map(PathBuf::from);
        let cargo_home =
            cargo_home.or_else(|| env::var_os("HOME").map(|home| Path::new(&home).join(".cargo")));
        let cargo_home = cargo_home.context("no directory for cargo: set CARGO_HOME or HOME")?;
        Ok(Self { root: root.to_owned(), target_dir: target_dir()?, cargo_home })
    }

    /// Builds one program without dependencies on shared libraries, for the chosen architecture and this release of Kubernetes, and returns its path.
    pub fn build_static(&self, package: &str, program: &str, kubernetes: &str) -> Result<PathBuf> {
        let arch = Arch::target();
        let triple = arch.triple().replace('-', "_");
        let mut build = cargo(&self.root);
        build.args(["build", "--locked", "--release", "--package", package, "--bin", program]);
        // With an explicit target, even this machine's own, cargo uses a separate output directory. The static flags then don't
        // force other release builds to start from scratch.
        build.args(["--target", arch.triple(), "--target-dir"]).arg(&self.target_dir);
        build.env("CARGO_HOME", &self.cargo_home).env("CARGO_ENCODED_RUSTFLAGS", self.flags());
        build.env("K0S_IN_BUNDLE", "1").env(crate::versions::KUBERNETES, kubernetes);
        if !arch.is_host() {
            arch.check_compilers()?;
            build.env(format!("CC_{triple}"), arch.cc());
            build.env(format!("CARGO_TARGET_{}_LINKER", triple.to_uppercase()), arch.cc());
        }
        run(&mut build)?;
        Ok(self.target_dir.join(arch.triple()).join("release").join(program))
    }

    /// Returns the rustc flags for static linking and for remapping source paths, which appear in panic messages. If several
    /// prefixes match a path, rustc uses the last prefix.
    fn flags(&self) -> String {
        let mut flags = vec!["-Ctarget-feature=+crt-static".to_owned()];
        for (path, name) in
            [(&self.root, "/k0s"), (&self.target_dir, "/target"), (&self.cargo_home, "/cargo")]
        {
            flags.push(format!("--remap-path-prefix={}={name}", path.display()));
        }
        flags.join("\x1f")
    }
}

fn cargo(root: &Path) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root);
    cargo
}

pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot run {:?}", command.get_program()))?;
    if !status.success() {
        bail!("{:?} failed ({status})", command.get_program());
    }
    Ok(())
}

/// Cargo's target directory, found by the path of this program: `<target>/<profile>/xtask`.
fn target_dir() -> Result<PathBuf> {
    let own = env::current_exe().context("cannot find the path of this program")?;
    let dir = own.ancestors().nth(2).context("this program is not in a target directory")?;
    Ok(dir.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const DIGEST: &str = "0000000000000000000000000000000000000000000000000000000000000000";

    /// Creates a checkout and cargo's directories in `dir`. The checkout's program prints the source path of a registry
    /// dependency.
    fn places(dir: &Path) -> Places {
        let [root, target_dir, cargo_home] = ["checkout", "target", "cargo"].map(|name| dir.join(name));
        let write = |path: PathBuf, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let dependency = cargo_home.join("registry/place");
        write(
            dependency.join("Cargo.toml"),
            "[package]\nname = \"place\"\nversion = \"1.0.0\"\nedition = \"2024\"\n",
        );
        write(dependency.join("src/lib.rs"), "pub fn place() -> &'static str { file!() }\n");
        write(
            dependency.join(".cargo-checksum.json"),
            &format!("{{\"files\": {{}}, \"package\": \"{DIGEST}\"}}"),
        );
        write(
            cargo_home.join("config.toml"),
            &format!(
                "[source.crates-io]\nreplace-with = \"here\"\n[source.here]\ndirectory = \"{}\"\n",
                cargo_home.join("registry").display()
            ),
        );
        write(
            root.join("Cargo.toml"),
            "[package]\nname = \"program\"\nversion = \"1.0.0\"\nedition = \"2024\"\n[dependencies]\nplace = \"1\"\n\
             [profile.release]\nstrip = \"symbols\"\n",
        );
        write(
            root.join("Cargo.lock"),
            &format!(
                "version = 4\n\n[[package]]\nname = \"place\"\nversion = \"1.0.0\"\n\
                 source = \"registry+https://github.com/rust-lang/crates.io-index\"\nchecksum = \"{DIGEST}\"\n\n\
                 [[package]]\nname = \"program\"\nversion = \"1.0.0\"\ndependencies = [\n \"place\",\n]\n"
            ),
        );
        write(root.join("src/main.rs"), "fn main() { println!(\"{} {}\", place::place(), file!()) }\n");
        Places { root, target_dir, cargo_home }
    }

    #[test]
    fn static_programs_are_equal_wherever_they_are_built() {
        let dir = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "another"]
            .map(|name| places(&dir.path().join(name)).build_static("program", "program", "").unwrap());
        let output = Command::new(&one).output().unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            "/cargo/registry/place/src/lib.rs src/main.rs\n"
        );
        assert!(fs::read(one).unwrap() == fs::read(other).unwrap(), "the programs differ");
    }
}
