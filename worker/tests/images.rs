//! Image bundles and a real containerd.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use testkit::disk::{self, Disk};
use testkit::image::{self, Image, MANIFEST_TYPE, descriptor, digest};
use testkit::process::Process;
use testkit::programs::{bin_dir, upstream};
use testkit::requirement;
use worker::role::containerd::client::Client;
use worker::role::images::{Bundles, Progress};
use worker::status::problems::{self, Severity};

const PATIENCE: Duration = Duration::from_secs(60);
const PINNED: &str = "io.cri-containerd.pinned";

#[tokio::test]
async fn images_are_pinned_as_long_as_a_file_has_them() {
    // Unpacking an image mounts its layers.
    if !requirement::is_root("images_are_pinned_as_long_as_a_file_has_them") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let containerd = Containerd::start(dir.path()).await;
    let directory = dir.path().join("images");
    fs::create_dir(&directory).unwrap();
    let ctr = bin_dir().join("ctr");
    let socket = containerd.socket.clone();
    let mut bundles = Bundles { directory, ctr, socket, progress: Progress::default() };
    let write =
        |file: &str, content: Vec<u8>| fs::write(dir.path().join("images").join(file), content).unwrap();

    let name = "io.containerd.image.name";
    write("replaced.tar", archive(name, "example.com/a:1"));
    write("stays.tar", archive("org.opencontainers.image.ref.name", "example.com/b:1"));
    let late = archive(name, "example.com/c:1");
    write("late.tar", late[..late.len() / 2].to_vec());
    bundles.update().await;
    assert_eq!(containerd.pinned().await, ["example.com/a:1", "example.com/b:1"]);

    // Each new state of the directory must be scanned twice, because a file may still be growing.
    write("replaced.tar", archive(name, "example.com/a:2"));
    write("late.tar", late);
    bundles.look().await;
    assert_eq!(containerd.pinned().await, ["example.com/a:1", "example.com/b:1"]);
    bundles.look().await;
    assert_eq!(containerd.pinned().await, ["example.com/a:2", "example.com/b:1", "example.com/c:1"]);

    // Cause a failure that is unrelated to the files, by making containerd unreachable.
    fs::remove_file(dir.path().join("images/late.tar")).unwrap();
    write("new.tar", archive(name, "example.com/d:1"));
    let socket = std::mem::replace(&mut bundles.socket, dir.path().join("missing"));
    for _ in 0..2 {
        bundles.look().await;
    }
    bundles.socket = socket;
    for _ in 0..2 {
        bundles.look().await;
    }
    assert_eq!(containerd.pinned().await, ["example.com/a:2", "example.com/b:1", "example.com/d:1"]);

    // Pods name an image by tag or by digest, whichever of them the bundle has.
    let manifest = |content: &str| digest(&Image::new(content).manifest);
    let client = Client::new(&containerd.socket);
    let by_digest = format!("example.com/d@{}", manifest("example.com/d:1"));
    assert!(client.image(&by_digest).await.unwrap().is_some());
    let tagged = "example.com/e:1";
    let by_digest = format!("example.com/e@{}", manifest("e"));
    let both = format!("{tagged}@{}", manifest("e"));
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzip2.write_all(&archive_of(Image::new("e"), name, &both)).unwrap();
    write("pinned.tar.bz2", bzip2.finish().unwrap());
    write("pinned.tar.bz2.sha256", b"00  pinned.tar.bz2\n".to_vec());
    write("unnamed.tar", archive("other", "f"));
    write("unfinished.tar.partial", archive(name, "example.com/g:1"));
    write("wrong.tar", b"<html>".to_vec());
    bundles.update().await;
    assert_eq!(containerd.pinned().await[3..], [tagged, &both, &by_digest]);
    let problems = problems::current();
    let severity = |file: &str| {
        problems.iter().find(|problem| problem.message.contains(file)).map(|problem| problem.severity)
    };
    assert_eq!([".sha256", "unnamed.tar", ".partial"].map(severity), [Some(Severity::Warning); 3]);
    assert_eq!((severity("wrong.tar"), problems.len()), (Some(Severity::Error), 4), "{problems:?}");

    // Remove the aliases, which an earlier release would not have created.
    let mut remove = Command::new(&bundles.ctr);
    remove
        .arg("--address")
        .arg(&containerd.socket)
        .args(["-n", "k8s.io", "images", "rm", tagged, &by_digest]);
    assert!(remove.output().unwrap().status.success());
    bundles.progress = Progress::default();
    bundles.update().await;
    assert_eq!(containerd.pinned().await[3..], [tagged, &both, &by_digest]);

    fs::remove_dir_all(&bundles.directory).unwrap();
    bundles.update().await;
    assert_eq!((containerd.pinned().await, problems::current()), (vec![], vec![]));
}

#[tokio::test]
async fn files_of_an_imported_image_survive_a_power_cut() {
    if !disk::is_possible("files_of_an_imported_image_survive_a_power_cut") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::mount(dir.path()).unwrap();
    let containerd = Containerd::start(dir.path()).await;
    let directory = dir.path().join("images");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("a.tar"), archive("io.containerd.image.name", "example.com/a:1")).unwrap();
    let ctr = bin_dir().join("ctr");
    let socket = containerd.socket.clone();
    Bundles { directory, ctr, socket, progress: Progress::default() }.update().await;
    disk.cut_power([containerd.process.id()]).unwrap();
    drop(containerd);
    disk.restore_power().unwrap();
    let unpacked = dir.path().join("root/io.containerd.snapshotter.v1.overlayfs/snapshots/1/fs/file");
    assert_eq!(fs::read_to_string(unpacked).unwrap(), "example.com/a:1");
}

/// An OCI layout with one image, whose name is in this annotation.
fn archive(annotation: &str, name: &str) -> Vec<u8> {
    archive_of(Image::new(name), annotation, name)
}

fn archive_of(image: Image, annotation: &str, name: &str) -> Vec<u8> {
    let mut manifest = descriptor(MANIFEST_TYPE, &image.manifest);
    manifest["annotations"] = json!({annotation: name});
    let mut files = vec![
        ("oci-layout".to_owned(), json!({"imageLayoutVersion": "1.0.0"}).to_string().into_bytes()),
        (
            "index.json".to_owned(),
            json!({"schemaVersion": 2, "manifests": [manifest]}).to_string().into_bytes(),
        ),
    ];
    let blobs = image.blobs.into_iter().chain([image.manifest]);
    files.extend(blobs.map(|blob| (format!("blobs/{}", digest(&blob).replace(':', "/")), blob)));
    image::tar(files)
}

/// A containerd that only stores images. It runs no pods, and creates no directory such as `/opt/containerd`.
struct Containerd {
    process: Process,
    socket: PathBuf,
}

impl Containerd {
    async fn start(dir: &Path) -> Containerd {
        let quoted = |name: &str| json!(dir.join(name)).to_string();
        let configuration = format!(
            "version = 3\nroot = {}\nstate = {}\n\
             disabled_plugins = [\"io.containerd.cri.v1.runtime\", \"io.containerd.grpc.v1.cri\", \
             \"io.containerd.internal.v1.opt\", \"io.containerd.nri.v1.nri\"]\n\
             [grpc]\naddress = {}\n[ttrpc]\naddress = {}\n",
            quoted("root"),
            quoted("state"),
            quoted("socket"),
            quoted("socket.ttrpc"),
        );
        fs::write(dir.join("config.toml"), configuration).unwrap();
        let mut command = Command::new(upstream("containerd"));
        let process = Process::start(command.arg("--config").arg(dir.join("config.toml")), &dir.join("log"));
        let containerd = Containerd { process, socket: dir.join("socket") };
        let started = Instant::now();
        while Client::new(&containerd.socket).images_with_label(PINNED).await.is_err() {
            let log = || fs::read_to_string(dir.join("log")).unwrap();
            assert!(started.elapsed() < PATIENCE, "containerd does not answer: {}", log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        containerd
    }

    async fn pinned(&self) -> Vec<String> {
        let images = Client::new(&self.socket).images_with_label(PINNED).await.unwrap();
        let mut names: Vec<String> = images.into_iter().map(|image| image.name).collect();
        names.sort();
        names
    }
}
