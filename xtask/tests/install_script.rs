//! Tests `install.sh` with small releases, all of whose files have valid signatures.

use std::path::Path;
use std::process::Command;

/// `release N` writes the directory N, `swap FROM TO` serves one signed file under the name of another, and `install N` runs the script.
const FUNCTIONS: &str = r#"
    arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/; s/^armv.*/arm/')
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out key
    openssl pkey -pubout -in key -out key.pub
    release() (
        mkdir $1; cd $1
        sed "s/@RELEASE@/v1.37.3+k0s.$1/; s|@ADDRESS@|${2:-}|" "$SCRIPT" >install.sh
        printf '#!/bin/sh\necho v1.37.3+k0s.%s\n' $1 >k0s-v1.37.3+k0s.$1-$arch
        echo "k0s-rs.invalid/kube-proxy:v1.37.3-k0s.$1-7a" >index.json
        tar -cf k0s-airgap-bundle-v1.37.3+k0s.$1-$arch index.json
        for file in *; do sha256sum $file >$file.sha256; openssl dgst -sha256 -sign ../key $file | base64 >$file.sig; done
    )
    swap() { for end in '' .sha256 .sig; do cp $1$end $2$end; done; }
    install() { K0S_INSTALL_PATH=$PWD/bin K0S_DATA_DIR=data K0S_RELEASE_KEY=key.pub sh $1/install.sh $1 2>&1 || true; }
    release 99; release 100; release 101
    install 100
"#;

#[test]
fn only_the_files_of_its_release_are_installed_and_an_older_one_only_when_asked() {
    for (script, message, installed) in [
        ("install 101; install 101; bin/k0s.previous", "--start\nv1.37.3+k0s.100", "101"),
        ("sh 101/install.sh 2>&1 || true", "give the URL", "100"),
        (
            "release 102 file://$PWD/102; K0S_INSTALL_PATH=bin K0S_DATA_DIR=data K0S_RELEASE_KEY=key.pub sh <102/install.sh",
            "k0s.102 is installed",
            "102",
        ),
        ("install 99", "is older", "100"),
        ("export K0S_ALLOW_DOWNGRADE=1; install 99", "k0s.99 is installed", "99"),
        ("swap 99/k0s-v*$arch 101/k0s-v*$arch; install 101", "is v1.37.3+k0s.99, so", "100"),
        ("swap 101/k0s-air*$arch 101/k0s-v*$arch; install 101", "is no program", "100"),
        ("swap 101/install.sh 101/k0s-v*$arch; install 101", "is no k0s", "100"),
        ("swap 99/k0s-air*$arch 101/k0s-air*$arch; install 101", "images of this release", "100"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut shell = Command::new("sh");
        shell.current_dir(&dir).env("SCRIPT", Path::new(env!("CARGO_MANIFEST_DIR")).join("install.sh"));
        let output = shell.args(["-ec", &format!("{FUNCTIONS} {script}; bin/k0s")]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            text.contains(message) && text.ends_with(&format!("k0s.{installed}\n")),
            "{script}: {output:?}"
        );
    }
}
