//! The PKI directory as a whole: first start, later starts, interrupted starts, a user's own files, a joining controller.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;

use rcgen::KeyPair;

use super::certificate::Authority;
use super::certificate::tests::{expiry, is_valid};
use super::*;
use crate::config::release;

const HOUR: Duration = Duration::from_secs(3600);

fn now() -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
}

fn request() -> Request {
    Request {
        server_names: ["localhost", "127.0.0.1"].map(Name::parse).into(),
        authority_lifetime: 87_600 * HOUR,
        leaf_lifetime: 8_760 * HOUR,
        accounts: Accounts::default(),
        local_api_url: "https://localhost:6443".into(),
        peer: None,
        serves_join_api: false,
    }
}

fn start_at(dir: &Path, now: OffsetDateTime) -> Result<Issued, PkiError> {
    let signers = Authorities::Create.establish(dir, &request(), now)?;
    leaves::issue(dir, &signers, &request(), now)
}

fn start(dir: &Path) {
    start_at(dir, now()).unwrap();
}

/// Fills a directory with the files of one start. All tests share that start, because generating RSA keys is slow.
fn complete(dir: &Path) {
    static MADE: LazyLock<Vec<(OsString, Vec<u8>)>> = LazyLock::new(|| {
        let made = tempfile::tempdir().unwrap();
        start(made.path());
        let files = fs::read_dir(made.path()).unwrap().map(Result::unwrap);
        files.map(|file| (file.file_name(), fs::read(file.path()).unwrap())).collect()
    });
    for (name, content) in MADE.iter() {
        fs::write(dir.join(name), content).unwrap();
    }
}

fn files(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| {
            let entry = entry.unwrap();
            let mode = entry.metadata().unwrap().mode() & 0o777;
            format!("{mode:o} {}", entry.file_name().to_str().unwrap())
        })
        .collect();
    names.sort();
    names
}

fn text(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap()
}

fn pair(dir: &Path, name: &str) -> CertifiedKey {
    CertifiedKey { certificate: text(dir, &format!("{name}.crt")), key: text(dir, &format!("{name}.key")) }
}

#[test]
fn first_start_makes_upstreams_files_and_no_secret_is_readable_by_a_group() {
    let dir = tempfile::tempdir().unwrap();
    start(dir.path());
    let expected = "\
        600 admin.conf|600 admin.key|600 apiserver-kubelet-client.key|600 ca.key|600 ccm.conf|600 ccm.key|\
        600 front-proxy-ca.key|600 front-proxy-client.key|600 konnectivity.conf|600 konnectivity.key|600 sa.key|600 scheduler.conf|600 scheduler.key|600 server.key|\
        644 admin.crt|644 apiserver-kubelet-client.crt|644 ca.crt|644 ccm.crt|644 front-proxy-ca.crt|\
        644 front-proxy-client.crt|644 konnectivity.crt|644 sa.pub|644 scheduler.crt|644 server.crt";
    assert_eq!(files(dir.path()).join("|"), expected);
    assert_eq!(fs::metadata(dir.path()).unwrap().mode() & 0o777, DIRECTORY_MODE);
    assert!(is_valid(&pair(dir.path(), "server"), &pair(dir.path(), "ca")));
    assert!(is_valid(&pair(dir.path(), "front-proxy-client"), &pair(dir.path(), "front-proxy-ca")));
}

#[test]
fn every_start_renews_the_certificates_and_keeps_keys_and_authorities() {
    let dir = tempfile::tempdir().unwrap();
    complete(dir.path());
    // Restart in the seventh month. Without a renewal, the certificates would expire in the twelfth month.
    let later = now() + 30 * 24 * HOUR * 7;
    let ca = pair(dir.path(), "ca");
    let server = pair(dir.path(), "server");
    start_at(dir.path(), later).unwrap();
    for name in ["server", "admin", "ccm", "scheduler", "apiserver-kubelet-client", "front-proxy-client"] {
        assert_eq!(
            expiry(&text(dir.path(), &format!("{name}.crt"))),
            later + request().leaf_lifetime,
            "{name}"
        );
    }
    assert_eq!(pair(dir.path(), "ca"), ca);
    assert_eq!(pair(dir.path(), "server").key, server.key);
}

#[test]
fn certificates_are_due_when_a_third_of_their_life_is_left_or_the_clock_went_back() {
    let dir = tempfile::tempdir().unwrap();
    complete(dir.path());
    let issued = start_at(dir.path(), now()).unwrap();
    assert!(!issued.are_due(now()) && !issued.are_due(now() + 5_839 * HOUR));
    assert!(issued.are_due(now() + 5_840 * HOUR) && issued.are_due(now() - HOUR));
}

#[test]
fn start_completes_what_an_interrupted_start_has_left() {
    let dir = tempfile::tempdir().unwrap();
    complete(dir.path());
    let ca = pair(dir.path(), "ca");
    for name in ["ca.crt", "server.crt", "server.key", "sa.pub", "admin.conf"] {
        fs::remove_file(dir.path().join(name)).unwrap();
    }
    start(dir.path());
    assert_eq!(pair(dir.path(), "ca").key, ca.key);
    assert!(is_valid(&pair(dir.path(), "server"), &ca));
    assert!(text(dir.path(), "admin.conf").contains("client-key-data"));
    assert!(dir.path().join("sa.pub").exists());
}

#[test]
fn a_users_ca_is_kept_and_everything_is_issued_by_it() {
    let dir = tempfile::tempdir().unwrap();
    let own = users_ca();
    fs::write(dir.path().join("ca.crt"), &own.certificate).unwrap();
    fs::write(dir.path().join("ca.key"), &own.key).unwrap();
    start(dir.path());
    assert_eq!(pair(dir.path(), "ca"), own);
    assert!(is_valid(&pair(dir.path(), "server"), &own));
}

fn users_ca() -> CertifiedKey {
    let key = KeyPair::generate().unwrap().serialize_pem();
    Authority::create("Our Company", key, 9_000 * HOUR, now()).unwrap().pem
}

#[test]
fn ca_without_its_key_or_with_another_one_is_refused_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let own = users_ca();
    fs::write(dir.path().join("ca.crt"), &own.certificate).unwrap();
    let error = start_at(dir.path(), now()).unwrap_err();
    assert!(matches!(error, PkiError::AuthorityWithoutKey { .. }), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    fs::write(dir.path().join("ca.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    let error = start_at(dir.path(), now()).unwrap_err();
    assert!(error.to_string().ends_with("ca.crt cannot be used"), "{error}");
    assert_eq!(text(dir.path(), "ca.crt"), own.certificate);
}

#[test]
fn damaged_leaves_are_issued_again_and_a_damaged_ca_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    complete(dir.path());
    fs::write(dir.path().join("server.crt"), b"\xff\xfe\x00").unwrap();
    fs::write(dir.path().join("ccm.key"), "").unwrap();
    fs::write(dir.path().join("admin.conf"), b"apiVersion: v1\nclus\xff").unwrap();
    start(dir.path());
    for name in ["server", "ccm"] {
        assert!(is_valid(&pair(dir.path(), name), &pair(dir.path(), "ca")), "{name}");
    }
    assert!(text(dir.path(), "admin.conf").contains("client-key-data"));

    for (file, content) in [("ca.crt", &b"\xff\xfe"[..]), ("ca.key", b"")] {
        let intact = fs::read(dir.path().join(file)).unwrap();
        fs::write(dir.path().join(file), content).unwrap();
        let error = start_at(dir.path(), now()).unwrap_err();
        assert!(error.to_string().ends_with(&format!("{file} cannot be used")), "{error}");
        assert_eq!(fs::read(dir.path().join(file)).unwrap(), content);
        fs::write(dir.path().join(file), intact).unwrap();
    }
    start(dir.path());
}

#[test]
fn older_public_keys_of_service_accounts_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    complete(dir.path());
    let path = dir.path().join("sa.pub");
    let ours = fs::read_to_string(&path).unwrap();
    let older = KeyPair::generate().unwrap().public_key_pem();
    fs::write(&path, older.clone() + &ours).unwrap();
    start(dir.path());
    assert_eq!(fs::read_to_string(&path).unwrap(), older.clone() + &ours);
    fs::write(&path, older).unwrap();
    start(dir.path());
    assert_eq!(fs::read_to_string(&path).unwrap(), ours);
}

#[test]
fn no_ca_is_created_while_the_clock_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let error = start_at(dir.path(), release::MADE_AFTER - HOUR).unwrap_err();
    assert!(matches!(error, PkiError::ClockBehind { .. }), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn joining_controller_imports_all_authorities_and_never_creates_one() {
    let first = tempfile::tempdir().unwrap();
    let joining = tempfile::tempdir().unwrap();
    complete(first.path());
    let bundle = Bundle::read(first.path()).unwrap();
    let import = Authorities::Import(Box::new(bundle.clone()));
    let signers = import.establish(joining.path(), &request(), now()).unwrap();
    leaves::issue(joining.path(), &signers, &request(), now()).unwrap();
    assert_eq!(Bundle::read(joining.path()).unwrap(), bundle);
    assert!(is_valid(&pair(joining.path(), "front-proxy-client"), &bundle.front_proxy_ca));

    // As after a crash between two files of the import.
    for missing in ["sa.key", "front-proxy-ca.key", "front-proxy-ca.crt"] {
        fs::remove_file(joining.path().join(missing)).unwrap();
        let error = start_at(joining.path(), now()).unwrap_err();
        assert!(error.to_string().contains(missing), "{error}");
        import.establish(joining.path(), &request(), now()).unwrap();
    }
    assert_eq!(Bundle::read(joining.path()).unwrap(), bundle);
}

#[test]
fn client_certificates_cannot_replace_k0s_own() {
    let dir = tempfile::tempdir().unwrap();
    start(dir.path());
    let content = || -> BTreeSet<_> {
        fs::read_dir(dir.path()).unwrap().map(|file| fs::read(file.unwrap().path()).ok()).collect()
    };
    let issue = |name: &str| {
        issue_client(
            dir.path(),
            certificate::Subject { common_name: name.into(), organization: None },
            HOUR,
            now(),
        )
    };
    let before = content();
    for name in ["ca", "admin", "a/b"] {
        assert!(issue(name).is_ok(), "{name}");
    }
    assert!(content() == before);
    assert!(matches!(issue(""), Err(PkiError::UserName { .. })));
}
