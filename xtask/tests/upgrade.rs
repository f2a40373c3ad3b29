//! Tests `cargo xtask upgrade` from end to end without a network, using small pinned modules that are served from a directory.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// A Python script that writes a zip archive. Its arguments are the archive's path, then the name and the text of each file.
const ZIP: &str = "import sys, zipfile
with zipfile.ZipFile(sys.argv[1], 'w') as archive:
    for name, text in zip(sys.argv[2::2], sys.argv[3::2]):
        archive.writestr(name, text)";

const VERSIONS: &str = r#"
[go]
minimum = "1.26.0"

[groups.kubernetes]
module = "k8s.io/kubernetes"
version = "1.37.3"

[groups.pods]
module = "k8s.io/kubernetes"
version = "1.37.3"

# A comment that stays.
[groups.coredns]
dir = "pods"
module = "example.com/coredns"
version = "1.14.6"
"#;

struct Fixture {
    dir: TempDir,
}

impl Fixture {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Publishes a release of a module with one package that imports `imports`.
    fn publish(&self, module: &str, version: &str, go_mod: &str, imports: &[&str]) {
        let name = |suffix: &str| format!("proxy/{module}/@v/{version}.{suffix}");
        let go_mod = format!("module {module}\n\ngo 1.26.0\n\n{go_mod}\n");
        self.write(&name("info"), &format!("{{\"Version\": \"{version}\"}}"));
        self.write(&name("mod"), &go_mod);
        let imports: String = imports.iter().map(|path| format!("import _ \"{path}\"\n")).collect();
        let inside = |file: &str| format!("{module}@{version}/{file}");
        let mut zip = Command::new("python3");
        zip.args(["-c", ZIP]).arg(self.path(&name("zip")));
        zip.args([inside("go.mod"), go_mod, inside("package.go"), format!("package p\n{imports}")]);
        assert!(zip.status().unwrap().success());
    }

    /// Creates one of our Go programs that links `modules`, which are pinned to their versions from before the upgrade.
    fn pin(&self, name: &str, modules: &[&str], replaced: &str) {
        let (mut require, mut imports) = (String::new(), String::new());
        for module in modules {
            require += &format!("require {module}\n");
            imports += &format!("import _ \"{}\"\n", module.split(' ').next().unwrap());
        }
        let dir = format!("checkout/upstream/{name}");
        self.write(&format!("{dir}/go.mod"), &format!("module {name}\n\ngo 1.26.0\n\n{require}{replaced}\n"));
        self.write(&format!("{dir}/main.go"), &format!("package main\n{imports}func main() {{}}\n"));
    }

    fn with_modules(&self, command: &mut Command) {
        command.env("GOPROXY", format!("file://{}", self.path("proxy").display())).env("GOSUMDB", "off");
        command.env("GOMODCACHE", self.path("modules"));
    }

    fn upgrade(&self, group: &str, version: &str) {
        let mut upgrade = Command::new(env!("CARGO_BIN_EXE_xtask"));
        upgrade.args(["upgrade", group, version]).env("CARGO_MANIFEST_DIR", self.path("checkout/xtask"));
        self.with_modules(&mut upgrade);
        let output = upgrade.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

impl Drop for Fixture {
    /// Removes Go's module cache with `go clean`, because Go makes it read-only.
    fn drop(&mut self) {
        let mut clean = Command::new("go");
        self.with_modules(clean.args(["clean", "-modcache"]));
        clean.status().ok();
    }
}

#[test]
fn upgrade_of_kubernetes_changes_every_file_that_names_its_release() {
    let fixture = Fixture { dir: tempfile::tempdir().unwrap() };
    for (version, library) in [("1.37.3", "0.37.3"), ("1.38.1", "0.38.1")] {
        let go_mod = "require (\n\tk8s.io/api v0.0.0\n\texample.com/text v1.0.0\n)\n\nreplace k8s.io/api => ./staging/src/k8s.io/api";
        let imports = ["k8s.io/api", "example.com/text"];
        fixture.publish("k8s.io/kubernetes", &format!("v{version}"), go_mod, &imports);
        fixture.publish("k8s.io/api", &format!("v{library}"), "", &[]);
    }
    fixture.publish("example.com/text", "v1.0.0", "", &[]);
    fixture.publish("example.com/text", "v1.1.0", "", &[]);
    let text = "require example.com/text v1.1.0";
    fixture.publish("example.com/coredns", "v1.14.6", text, &["example.com/text"]);

    let library = "replace k8s.io/api => k8s.io/api v0.37.3";
    fixture.pin("kubernetes", &["k8s.io/kubernetes v1.37.3"], library);
    fixture.pin("pods", &["k8s.io/kubernetes v1.37.3", "example.com/coredns v1.14.6"], library);
    fixture.write("checkout/upstream/versions.toml", VERSIONS);
    fixture.write("checkout/docs/start.md", "box   Ready   v1.37.3\n");

    fixture.upgrade("kubernetes", "v1.38.1");
    assert_eq!(fixture.read("checkout/upstream/versions.toml"), VERSIONS.replace("1.37.3", "1.38.1"));
    assert_eq!(fixture.read("checkout/docs/start.md"), "box   Ready   v1.38.1\n");
    let go_mods =
        ["kubernetes", "pods"].map(|name| fixture.read(&format!("checkout/upstream/{name}/go.mod")));
    for go_mod in &go_mods {
        for line in ["k8s.io/kubernetes v1.38.1", "k8s.io/api => k8s.io/api v0.38.1"] {
            assert!(go_mod.contains(line), "no {line} in {go_mod}");
        }
    }
    // No program gets an older library than it requires.
    assert!(
        go_mods[0].contains("example.com/text v1.0.0") && go_mods[1].contains("example.com/text v1.1.0"),
        "{go_mods:?}"
    );
    assert!(fixture.path("checkout/upstream/pods/go.sum").exists());
}
