//! Tests that the files which the configuration refers to are found, saved, and restored on another machine.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;
use worker::host::paths::PathChoices;

use super::*;

/// A machine with `etc` in the place of `/etc/k0s`.
struct Site {
    directory: TempDir,
    paths: Paths,
}

impl Site {
    fn new() -> Site {
        let directory = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(directory.path().join("data")), ..PathChoices::default() };
        Site { paths: Paths::resolve(choices, false).unwrap(), directory }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.at(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    /// Saves the files that these kube-apiserver arguments refer to, and reads them back from the archive.
    fn saved(&self, arguments: Value) -> NamedFiles {
        let configuration = json!({"spec": {"api": {"extraArgs": arguments}}}).to_string();
        for (name, content) in NamedFiles::on_machine(&configuration, &self.paths).to_directory() {
            self.write(&format!("archive/{IN_ARCHIVE}/{name}"), content);
        }
        NamedFiles::in_archive(&self.at("archive"), configuration.as_bytes(), Path::new("/unused"))
    }

    fn restore(&self, files: &NamedFiles) -> Vec<Outcome> {
        files.put_below(&self.at("etc"), &self.paths).unwrap()
    }
}

fn lacks(files: &NamedFiles) -> Vec<String> {
    files.lacks().iter().map(ToString::to_string).collect()
}

#[test]
fn every_kind_of_field_is_searched_and_outputs_are_left_out() {
    let spec = json!({
        "api": {"extraArgs": {
            "audit-log-path": "/no", "runtime-config": "api/all=true", "v": "2", "cloud-config": "",
            "encryption-provider-config": "/a/../1", "tls-sni-cert-key": "./2,3:example.com",
        }},
        "scheduler": {"rawArgs": ["--config", "/4", "--log-file=/no"]},
        "storage": {"kine": {
            "extraArgs": {"ca-file": "/5"},
            "dataSource": "postgres://a:b?c@db/k0s?sslrootcert=system&password_file=%2F6",
        }},
        "backup": {"s3": {"credentialsFile": "/7"}},
        "registries": [{"host": "a"}, {"loginFile": "/8"}],
        "extensions": {"helm": {
            "repositories": [{"keyfile": "/9"}],
            "charts": [{"chartname": "own/shop"}, {"chartname": "./charts/10"}],
        }},
    });
    let flags = ["--kube-controller-manager-extra-args".to_owned(), "--root-ca-file /11 --v=2".to_owned()];
    let found = references::in_configuration(json!({"spec": spec}).to_string().as_bytes(), &flags);
    let paths = Vec::from_iter(found.iter().map(|reference| reference.path.to_str().unwrap()));
    assert_eq!(paths, ["/1", "2", "3", "/4", "/5", "/11", "/7", "/9", "/8", "charts/10", "/6"]);
    assert_eq!(found[0].named_by, "spec.api.extraArgs[encryption-provider-config]");
}

#[test]
fn files_and_the_files_that_they_name_return_to_an_empty_machine() {
    let site = Site::new();
    let webhook = site.write("etc/hook/config", "clusters: [{cluster: {certificate-authority: ../ca.crt}}]");
    let ca = site.write("etc/ca.crt", "the CA");
    let policy = site.write("data/audit/policy.yaml", "rules: []");
    let files =
        site.saved(json!({"audit-policy-file": "audit/policy.yaml", "audit-webhook-config-file": webhook}));
    for name in ["etc", "data"] {
        fs::remove_dir_all(site.at(name)).unwrap();
    }
    assert_eq!(site.restore(&files), [policy, webhook, ca.clone()].map(Outcome::Created));
    assert_eq!(fs::read_to_string(&ca).unwrap(), "the CA");
    assert_eq!(site.restore(&files), []);
}

#[test]
fn a_private_file_stays_private_and_goes_to_its_component_once() {
    let site = Site::new();
    let key = site.write("etc/key", "secret");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    let files = site.saved(json!({"tls-private-key-file": key}));
    fs::remove_file(&key).unwrap();
    site.restore(&files);
    assert_eq!(key.metadata().unwrap().mode() & 0o777, 0o600);

    let own = rustix::process::geteuid();
    let user = if own.is_root() { 65534 } else { own.as_raw() };
    // The system user does not exist at the first start.
    for uid in [None, Some(user), Some(user + 1)] {
        placement::give(&site.paths, |_| uid).unwrap();
    }
    assert_eq!(key.metadata().unwrap().uid(), user);
}

#[test]
fn a_different_file_is_never_replaced() {
    let site = Site::new();
    let keys = site.write("etc/keys.yaml", "old");
    let files = site.saved(json!({"encryption-provider-config": keys}));
    fs::write(&keys, "new").unwrap();
    let [Outcome::Differs { copy, .. }] = &site.restore(&files)[..] else { panic!("no difference") };
    assert_eq!([&keys, copy].map(|file| fs::read_to_string(file).unwrap()), ["new", "old"]);
}

#[test]
fn a_file_elsewhere_is_put_in_place_only_by_the_advised_command() {
    let site = Site::new();
    for (name, argument) in [
        ("my files/a", site.at("my files/a")),
        ("my files/b", site.at("etc/../my files/b")),
        ("my files/c", "../my files/c".into()),
        ("my files/d", "link/d".into()),
    ] {
        let file = site.write(name, name);
        fs::create_dir_all(&site.paths.data_dir).unwrap();
        symlink(site.at("my files"), site.at("data/link")).unwrap();
        let files = site.saved(json!({"token-auth-file": argument}));
        fs::remove_file(&file).unwrap();
        let [outcome @ Outcome::Kept { .. }] = &site.restore(&files)[..] else { panic!("{name}") };
        assert!(!file.exists(), "{name}");
        let message = outcome.to_string();
        assert!(
            Command::new("sh").args(["-c", message.split('`').nth(1).unwrap()]).status().unwrap().success()
        );
        assert_eq!(fs::read_to_string(&file).unwrap(), name);
        fs::remove_file(site.at("data/link")).unwrap();
    }
}

#[test]
fn a_file_that_cannot_be_saved_is_named_with_the_reason() {
    let site = Site::new();
    let large = site.write("etc/large", vec![0; FILE_BYTES_MAX as usize + 1]);
    let files = site.saved(json!({"a-file": site.at("etc"), "b-file": large, "c-file": "absent"}));
    let expected = ["a-file] names: it is not a regular file", "larger than 8 MiB", "absent, which"];
    assert_eq!(lacks(&files).len(), expected.len());
    for (lack, expected) in lacks(&files).iter().zip(expected) {
        assert!(lack.contains(expected), "{lack}");
    }
    assert_eq!(site.restore(&files), Vec::from_iter(files.lacks().into_iter().map(Outcome::Lacking)));
}

#[test]
fn an_archive_of_an_earlier_release_has_only_the_files_in_its_directories() {
    let site = Site::new();
    let keys = site.write("etc/keys.yaml", "resources: []");
    site.write("archive/pki/keys.yaml", "resources: []");
    let read = |file: &Path| {
        let configuration = json!({"spec": {"api": {"extraArgs": {"encryption-provider-config": file}}}});
        NamedFiles::in_archive(
            &site.at("archive"),
            configuration.to_string().as_bytes(),
            &site.paths.data_dir,
        )
    };
    assert!(lacks(&read(&keys))[0].ends_with("did not save it"));
    assert_eq!(read(&keys).encryption_without_kms(), None);
    for file in ["pki/keys.yaml".into(), site.paths.pki("keys.yaml")] {
        assert_eq!(read(&file).encryption_without_kms().unwrap(), r#"{"resources":[]}"#);
    }
}

#[test]
fn an_index_leads_to_no_file_outside_of_the_archive() {
    let site = Site::new();
    let keys = site.write("etc/keys.yaml", "resources: []");
    let index = json!({"dataDir": "/", "files": [{"path": keys, "copy": keys}]});
    site.write(&format!("archive/{IN_FILES}/index.json"), index.to_string());
    let files = site.saved(json!({"encryption-provider-config": keys}));
    assert_eq!((lacks(&files).len(), files.encryption_without_kms()), (1, None));
}

#[test]
fn keys_in_a_kms_are_lacking_and_a_drill_does_not_ask_for_them() {
    let site = Site::new();
    let kms = json!({"kms": {"name": "vault", "endpoint": "unix:///run/kms.sock"}});
    let own = json!({"secretbox": {"keys": []}});
    let with =
        |first: Value, second: Value| json!({"resources": [{"providers": first}, {"providers": second}]});
    let keys = site.write("etc/keys.yaml", with(json!([kms, own]), json!([kms])).to_string());
    let files = site.saved(json!({"encryption-provider-config": keys}));
    assert!(lacks(&files)[0].contains("the keys of the KMS provider \"vault\""));
    let used: Value = serde_json::from_str(&files.encryption_without_kms().unwrap()).unwrap();
    assert_eq!(used, with(json!([own]), json!([{"identity": {}}])));
}
