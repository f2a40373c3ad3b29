//! `k0s airgap` pulls images from a registry into an archive.

use serde_json::json;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use testkit::image::{Image, MANIFEST_TYPE, digest};
use testkit::programs::{bin_dir, k0s};

#[test]
fn images_of_a_registry_are_bundled() {
    let registry = start_registry(Image::new("bundled"), Login::None);
    let dir = tempfile::tempdir().unwrap();
    let bundle = dir.path().join("bundle.tar");
    let bundling = |image: &str| {
        let mut command = Command::new(k0s());
        command.args(["airgap", "bundle-artifacts", "--insecure-registries=plain-http", "--bin-dir"]);
        command.arg(bin_dir()).arg("--output").arg(&bundle).arg(format!("{registry}/{image}"));
        command
    };
    let refused = bundling("test/missing:1").output().unwrap();
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(1) && error.contains("test/missing:1: not found"), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

    let output = bundling("test/image:1").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let archive = fs::read(&bundle).unwrap();
    let archive = String::from_utf8_lossy(&archive);
    let image = Image::new("bundled");
    for blob in image.blobs.iter().chain([&image.manifest]) {
        assert!(archive.contains(&digest(blob).replace(':', "/")), "a part of the image is missing");
    }
    // A node imports the image under this name.
    assert!(archive.contains(&format!("\"io.containerd.image.name\":\"{registry}/test/image:1\"")));
}

#[test]
fn the_stored_login_is_used_and_a_pinned_image_keeps_tag_and_digest() {
    let dir = tempfile::tempdir().unwrap();
    let manifest = digest(&Image::new("private").manifest);
    for login in [Login::Basic, Login::Token] {
        let registry = start_registry(Image::new("private"), login);
        let bundle = |config: serde_json::Value| {
            fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
            let mut command = Command::new(k0s());
            command.args(["airgap", "bundle-artifacts", "--insecure-registries=plain-http", "--bin-dir"]);
            // Write through a symlink, so that a k0s that wrongly replaces its output file cannot replace `/dev/stdout`.
            command.arg(bin_dir()).arg("-o").arg(dir.path().join("link"));
            command.arg(format!("{registry}/test/image:1@{manifest}"));
            command.env("DOCKER_CONFIG", dir.path()).output().unwrap()
        };
        std::os::unix::fs::symlink("/dev/stdout", dir.path().join("link")).unwrap();
        let refused = bundle(json!({"auths": {&registry: {"username": "me", "password": "wrong"}}}));
        let error = String::from_utf8(refused.stderr).unwrap();
        assert!(!refused.status.success() && error.contains("the stored login was not accepted"), "{error}");

        let output = bundle(json!({"auths": {&registry: {"auth": CREDENTIALS}}}));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let archive = String::from_utf8_lossy(&output.stdout);
        for ending in [":1".to_owned(), format!("@{manifest}")] {
            assert!(
                archive.contains(&format!("\"io.containerd.image.name\":\"{registry}/test/image{ending}\""))
            );
        }
        fs::remove_file(dir.path().join("link")).unwrap();
    }
}

/// `me:secret` in Base64.
const CREDENTIALS: &str = "bWU6c2VjcmV0";

#[derive(Clone, Copy)]
enum Login {
    None,
    Basic,
    /// The client exchanges its credentials for a token at `/token`.
    Token,
}

/// Starts a registry that serves one image, `test/image:1`, until the test process exits. Returns its address.
fn start_registry(image: Image, login: Login) -> String {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        listener.incoming().for_each(|client| answer(&client.unwrap(), &image, login))
    });
    address
}

fn answer(mut client: &TcpStream, image: &Image, login: Login) {
    let mut lines = BufReader::new(client).lines().map_while(Result::ok);
    let request = lines.next().unwrap_or_default();
    let headers: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let has = |authorization: &str| headers.contains(&format!("Authorization: {authorization}"));
    let (method, path) = request.split_once(' ').unwrap_or_default();
    let path = path.split([' ', '?']).next().unwrap_or_default();
    let has_credentials = has(&format!("Basic {CREDENTIALS}"));
    let challenge = match login {
        Login::Basic if !has_credentials => Some("Basic realm=\"test\"".to_owned()),
        Login::Token if !(has("Bearer bought") || has_credentials && path == "/token") => {
            Some(format!("Bearer realm=\"http://{}/token\",service=\"test\"", client.local_addr().unwrap()))
        }
        _ => None,
    };
    if let Some(challenge) = challenge {
        let head = format!("401 Unauthorized\r\nWWW-Authenticate: {challenge}\r\nContent-Length: 0");
        write!(client, "HTTP/1.1 {head}\r\nConnection: close\r\n\r\n").ok();
        return;
    }
    let token = json!({"token": "bought"}).to_string().into_bytes();
    let manifest = digest(&image.manifest);
    let found = match path.strip_prefix("/v2/test/image/").and_then(|path| path.split_once('/')) {
        Some(("manifests", name)) if name == "1" || name == manifest => {
            Some((MANIFEST_TYPE, &image.manifest))
        }
        Some(("blobs", name)) => {
            let blob = image.blobs.iter().find(|blob| digest(blob) == name);
            blob.map(|blob| ("application/octet-stream", blob))
        }
        _ => (path == "/token").then_some(("application/json", &token)),
    };
    let head = match found {
        Some((kind, content)) => format!(
            "200 OK\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nDocker-Content-Digest: {}",
            content.len(),
            digest(content)
        ),
        None => "404 Not Found\r\nContent-Length: 0".to_owned(),
    };
    let body = found.filter(|_| method == "GET").map(|(_, content)| content.as_slice()).unwrap_or_default();
    // The client may close the connection before it has read the whole response.
    client
        .write_all(&[format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n").as_bytes(), body].concat())
        .ok();
}
