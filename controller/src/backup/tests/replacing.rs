//! Tests that a backup replaces a stopped cluster on each storage, and that the replaced data stays usable.

use std::path::{Path, PathBuf};

use testkit::database::{Database, Engine};
use worker::host::paths::Paths;

use super::*;
use crate::config::{Datastore, ExternalCluster};
use crate::datastore::tests::{PKI, postgres};
use crate::datastore::{self, Standing, existing};
use crate::pki::authorities;

const SAVED: &str = "/registry/configmaps/default/saved";
const LATER: &str = "/registry/configmaps/default/later";

fn try_replace(archive: &[u8], paths: &Paths, configured: Option<&Datastore>) -> Result<(), String> {
    let attempt = || {
        let restore = Restore::of_archive(archive, Destination::Occupied(paths))?;
        replace(restore, configured.cloned(), &tokio::runtime::Runtime::new().unwrap()).map(drop)
    };
    tokio::task::block_in_place(attempt).map_err(|error| with_causes(&error).to_string())
}

/// Returns a stopped cluster restored from the archive, with keys for raft and one object that the archive lacks.
async fn stopped_cluster(datastore: impl FnOnce(&Machine) -> Datastore) -> (Machine, Datastore) {
    let machine = Machine::without_keys();
    let datastore = datastore(&machine);
    try_replace(&archive(), &machine.paths, Some(&datastore)).unwrap();
    let running = machine.start(&datastore).await.unwrap();
    Client::of(&running.socket).unwrap().put(LATER, b"value".into()).await.unwrap();
    existing::remember(&datastore, &machine.paths).unwrap();
    running.stop().await;
    (machine, datastore)
}

/// Returns the archive, extended by a raft peer certificate for this machine. A controller would issue that certificate, but these
/// tests start only the datastore.
fn archive() -> Vec<u8> {
    changed(|files| {
        for name in ["etcd/ca.crt", "etcd/ca.key", "etcd/peer.crt", "etcd/peer.key"] {
            files.insert(format!("pki/{name}"), PKI.text(name).into_bytes());
        }
    })
}

async fn objects(machine: &Machine, datastore: &Datastore) -> Vec<&'static str> {
    let running = machine.start(datastore).await.unwrap();
    let mut found = Vec::new();
    for key in [SAVED, LATER] {
        found.extend(Client::of(&running.socket).unwrap().get(key).await.unwrap().map(|_| key));
    }
    running.stop().await;
    found
}

/// Opens the replaced data as a separate data directory, as the manual describes.
async fn objects_kept_in(directory: &Path) -> Vec<&'static str> {
    let machine = Machine::without_keys();
    fs::rename(directory, &machine.paths.data_dir).unwrap();
    objects(&machine, &machine.sqlite()).await
}

/// The content of all files, except for those of the run directory.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in
        fs::read_dir(directory).unwrap().map(Result::unwrap).filter(|entry| entry.file_name() != "run")
    {
        let name = PathBuf::from(entry.file_name());
        match entry.path().is_dir() {
            true => {
                all.extend(contents(&entry.path()).into_iter().map(|(path, bytes)| (name.join(path), bytes)))
            }
            false => drop(all.insert(name, fs::read(entry.path()).unwrap())),
        }
    }
    all
}

fn write_files(paths: &Paths, names: &[&str]) {
    for file in names.iter().map(|name| paths.data_dir.join(name)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "content").unwrap();
    }
}

async fn is_replaced_twice_and_kept(machine: &Machine, datastore: &Datastore) {
    for _ in 0..2 {
        try_replace(&archive(), &machine.paths, Some(datastore)).unwrap();
    }
    let kept = replaced::all(&machine.paths).unwrap();
    assert_eq!(kept.len(), 2);
    assert_eq!(objects_kept_in(&kept[0]).await, [SAVED, LATER]);
    assert_eq!(objects(machine, datastore).await, [SAVED]);
    replaced::remove_all(&machine.paths);
    assert!(!kept[1].exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_and_raft_are_replaced() {
    let _alone = GROUP.lock().await;
    for datastore in [Machine::sqlite, |_: &Machine| raft()] {
        let (machine, datastore) = stopped_cluster(datastore).await;
        is_replaced_twice_and_kept(&machine, &datastore).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_is_replaced_at_the_path_of_the_configuration() {
    let _alone = GROUP.lock().await;
    let elsewhere = tempfile::tempdir().unwrap();
    let (machine, datastore) =
        stopped_cluster(|_| Datastore::Sqlite { file: elsewhere.path().join("k0s/own.db") }).await;
    assert!(try_replace(ARCHIVE, &machine.paths, None).unwrap_err().contains("Use --config"));
    let other = Datastore::Sqlite { file: elsewhere.path().join("other.db") };
    fs::write(elsewhere.path().join("other.db"), "another program's").unwrap();
    assert!(try_replace(ARCHIVE, &machine.paths, Some(&other)).unwrap_err().contains("has not used"));
    let second = Machine::with_keys();
    let running = second.start(&datastore).await.unwrap();
    assert!(try_replace(ARCHIVE, &machine.paths, Some(&datastore)).unwrap_err().contains("still uses"));
    running.stop().await;
    is_replaced_twice_and_kept(&machine, &datastore).await;
    let error = machine.start(&machine.sqlite()).await.err().unwrap().to_string();
    assert!(error.contains("kept its data in") && error.contains("own.db"), "{error}");
}

async fn database_is_replaced_when_no_controller_uses_it(engine: Engine) {
    let _alone = GROUP.lock().await;
    let (machine, datastore) = stopped_cluster(|_| postgres(&Database::shared(engine).endpoint())).await;
    let stranger = Machine::without_keys();
    let error = try_replace(ARCHIVE, &stranger.paths, Some(&datastore)).unwrap_err();
    assert!(error.contains("contains data that this controller has not used"), "{error}");

    let other = Machine::with_keys();
    let running = other.start(&datastore).await.unwrap();
    let error = try_replace(ARCHIVE, &machine.paths, Some(&datastore)).unwrap_err();
    assert!(error.contains("another controller still uses"), "{error}");
    running.stop().await;

    is_replaced_twice_and_kept(&machine, &datastore).await;
    let error = other.start(&datastore).await.err().unwrap().to_string();
    assert!(error.contains("contains another store"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_is_replaced_when_no_controller_uses_it() {
    database_is_replaced_when_no_controller_uses_it(Engine::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_is_replaced_when_no_controller_uses_it() {
    database_is_replaced_when_no_controller_uses_it(Engine::Mariadb).await;
}

#[test]
fn only_the_files_of_the_cluster_are_replaced() {
    let machine = Machine::without_keys();
    restore(ARCHIVE, &machine).unwrap();
    let replaced =
        ["etcd/member/snap/db", "datastore.moves", "db/incoming/db/state.db", "manifests/new/a.yaml"];
    let staying = [
        "upgrade/backup.tar.gz",
        "kubelet/pki/a",
        "kubelet.conf",
        "containerd/a",
        "images/a.tar",
        "db/notes",
    ];
    write_files(&machine.paths, &[&replaced[..], &staying].concat());
    try_replace(ARCHIVE, &machine.paths, None).unwrap();
    let kept = &replaced::all(&machine.paths).unwrap()[0];
    let places = |name: &str| [&machine.paths.data_dir, kept].map(|directory| directory.join(name).exists());
    assert_eq!(replaced.map(places), [[false, true]; 4]);
    assert_eq!(staying.map(places), [[true, false]; 6]);
}

#[test]
fn a_refusal_leaves_the_cluster_as_it_is() {
    let machine = Machine::with_keys();
    write_files(&machine.paths, &["db/state.db"]);
    existing::remember(&machine.sqlite(), &machine.paths).unwrap();
    let is_refused = |archive: &[u8], configured: Option<&Datastore>, expected: &str| {
        let before = contents(&machine.paths.data_dir);
        let error = try_replace(archive, &machine.paths, configured).unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert!(contents(&machine.paths.data_dir) == before && check_complete(&machine.paths).is_ok());
    };
    assert!(restore(ARCHIVE, &machine).unwrap_err().contains("add --replace"));
    is_refused(&ARCHIVE[..ARCHIVE.len() / 2], None, "the archive is damaged");
    is_refused(ARCHIVE, None, "a backup of another cluster");

    // The archive may be from before a rotation of the CA.
    fs::write(machine.paths.pki("ca.former"), &files()["pki/ca.crt"]).unwrap();
    is_refused(ARCHIVE, Some(&Datastore::ExternalEtcd(ExternalCluster::default())), "external etcd");

    // If the archive is from another cluster, moving `pki` away lets the restore proceed.
    fs::rename(machine.paths.pki_dir(), machine.paths.data_dir.join("pki.old")).unwrap();
    try_replace(ARCHIVE, &machine.paths, None).unwrap();
}

#[test]
fn an_interruption_after_any_file_is_completed_only_by_replace_and_loses_nothing() {
    let machine = Machine::without_keys();
    let paths = &machine.paths;
    restore(ARCHIVE, &machine).unwrap();
    let count = contents(&paths.data_dir).len();
    for moved in (0..count).step_by(testkit::effort::choose(9, 1)).chain([count]) {
        write_files(paths, &["db/raft/log", "pki/later.key"]);
        let mut before = contents(&paths.data_dir);
        before.remove(Path::new(".k0s-data-dir"));
        drop(replaced::Replaced::begin(paths).unwrap());
        for name in before.keys().take(moved) {
            let to = paths.database_dir().join("replacing").join(name);
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::rename(paths.data_dir.join(name), to).unwrap();
        }
        assert!(check_complete(paths).is_err());
        assert!(restore(ARCHIVE, &machine).unwrap_err().contains("add --replace"));
        try_replace(ARCHIVE, paths, None).unwrap();
        let kept = replaced::all(paths).unwrap();
        assert!(kept.len() == 1 && contents(&kept[0]) == before, "after {moved} files");
        assert!(check_complete(paths).is_ok() && paths.database().is_file());
        replaced::remove_all(paths);
    }
}

#[test]
fn db_may_be_a_disk_of_its_own_and_a_full_one_replaces_nothing() {
    crate::machine::reset::apart::run("db_may_be_a_disk_of_its_own_and_a_full_one_replaces_nothing", || {
        let machine = Machine::without_keys();
        let paths = &machine.paths;
        fs::create_dir(paths.database_dir()).unwrap();
        rustix::mount::mount(
            "tmpfs",
            paths.database_dir(),
            "tmpfs",
            rustix::mount::MountFlags::empty(),
            c"size=16m",
        )
        .unwrap();
        restore(ARCHIVE, &machine).unwrap();
        std::os::unix::fs::symlink("ca.crt", paths.pki("link.crt")).unwrap();
        let before = contents(&paths.data_dir);

        let filler = paths.database_dir().join("filler");
        fs::write(&filler, vec![1; 16 << 20]).unwrap_err();
        assert!(try_replace(ARCHIVE, paths, None).unwrap_err().contains("No space left"));
        fs::remove_file(&filler).unwrap();
        assert!(contents(&paths.data_dir) == before && check_complete(paths).is_ok());

        try_replace(ARCHIVE, paths, None).unwrap();
        let kept = &replaced::all(paths).unwrap()[0];
        assert!(
            contents(kept).into_iter().eq(before.into_iter().filter(|(name, _)| name != ".k0s-data-dir"))
        );
        assert!(kept.join("pki/link.crt").is_symlink() && paths.database().is_file());
        rustix::mount::unmount(paths.database_dir(), rustix::mount::UnmountFlags::empty()).unwrap();
    });
}

#[test]
fn replaced_data_is_not_deleted_while_the_controller_runs_on_it() {
    let machine = Machine::without_keys();
    (0..2).for_each(|_| try_replace(ARCHIVE, &machine.paths, None).unwrap());
    let file = replaced::all(&machine.paths).unwrap()[0].join("db/state.db");
    existing::remember(&Datastore::Sqlite { file: file.clone() }, &machine.paths).unwrap();
    replaced::remove_all(&machine.paths);
    assert!(file.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_must_rejoin_keeps_its_data_and_creates_no_cluster() {
    let _alone = GROUP.lock().await;
    assert!(
        prepare_to_rejoin(&Machine::without_keys().paths).unwrap_err().to_string().contains("--data-dir")
    );
    let (machine, datastore) = stopped_cluster(|_| raft()).await;
    assert!(prepare_to_rejoin(&machine.paths).unwrap_err().to_string().contains("has not started yet"));
    // Remove the restore's note file, as the first start of a whole controller would.
    fs::remove_file(machine.paths.database_dir().join(crate::backup::new_life::NOTE)).unwrap();
    (0..2).for_each(|_| prepare_to_rejoin(&machine.paths).unwrap());
    assert_eq!(datastore::standing(&datastore, &machine.paths).unwrap(), Standing::New);
    assert!(authorities::are_imported(&machine.paths.pki_dir()));
    assert_eq!(objects_kept_in(&replaced::all(&machine.paths).unwrap()[0]).await, [SAVED, LATER]);
}
