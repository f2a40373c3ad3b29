//! Tests `make run` with a file server and a registry on another machine. They serve our builds at the paths of the official downloads.

use std::fs;
use std::path::Path;
use std::process::Command;

use controller::config::ClusterConfig;
use controller::release::{VERSIONS, architecture};
use serde_json::Value;
use testkit::dir::Dir;
use testkit::node::network::{self, Network};
use testkit::node::{host, send};
use testkit::process::run;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;

use crate::charts::{LOGIN, serve};

const PUBLISH: &str = r#"
    into() { mkdir -p "$root/$1" && cd "$root/$1"; }
    into dl.k8s.io/v$kubernetes/bin/linux/$arch
    for name in kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubectl kubelet; do
        ln -s "$bin/$name" . && sha256sum $name | head -c 64 >$name.sha256
    done
    into github.com/opencontainers/runc/releases/download/v$runc
    ln -s "$bin/runc" runc.$arch
    { echo '-----BEGIN PGP SIGNED MESSAGE-----' && sha256sum /dev/null runc.$arch; } >runc.sha256sum
    archive() { tar -ch -C "$bin" --hard-dereference --transform "s|^|$2/|" $3 | gzip -1 >$1 && sha256sum $1 >$1.sha256sum; }
    into github.com/containerd/containerd/releases/download/v$containerd
    archive containerd-static-$containerd-linux-$arch.tar.gz bin 'containerd ctr containerd-shim-runc-v2'
    into get.helm.sh
    archive helm-$("$bin/helm" version --short | cut -d+ -f1)-linux-$arch.tar.gz linux-$arch helm
"#;
const SETTINGS: &str = "ip -brief address; ip route; cat /proc/sys/net/ipv4/ip_forward";

/// Stores each image of a bundle below `root`, at the paths that a registry serves. Each image is stored under one of `names`: the
/// name that ends with the same path component as the image's own name.
fn push(root: &Path, bundle: &str, names: &[String]) {
    run(Command::new("tar").arg("-xf").arg(bin_dir().join(bundle)).current_dir(root));
    let index: Value = serde_json::from_slice(&fs::read(root.join("index.json")).unwrap()).unwrap();
    for image in index["manifests"].as_array().unwrap() {
        let part = image["annotations"]["io.containerd.image.name"]
            .as_str()
            .unwrap()
            .split(['/', ':'])
            .nth(1)
            .unwrap();
        let name = names.iter().find(|name| name.contains(&format!("/{part}:"))).unwrap();
        let (repository, tag) = name.split_once('/').unwrap().1.split_once(':').unwrap();
        let dir = root.join("v2").join(repository).join("blobs");
        fs::create_dir_all(&dir).unwrap();
        std::os::unix::fs::symlink(&dir, dir.with_file_name("manifests")).unwrap();
        for blob in fs::read_dir(root.join("blobs/sha256")).unwrap().flatten() {
            fs::hard_link(blob.path(), dir.join(format!("sha256:{}", blob.file_name().display()))).unwrap();
        }
        fs::hard_link(dir.join(image["digest"].as_str().unwrap()), dir.join(tag)).unwrap();
    }
}

/// Stops the cluster when it is dropped, so that it also stops if the test fails.
struct Running(std::process::Child);

impl Drop for Running {
    fn drop(&mut self) {
        send("TERM", self.0.id());
        self.0.wait().unwrap();
    }
}

fn a_pulled_web_server_answers(programs: &str, prepare: impl FnOnce(&Path, &mut Command)) {
    let (dir, network) = (Dir::new(), Network::new(2));
    let (root, data) = (dir.path(), dir.path().join("data"));
    push(root, "test-images.tar", &["registry.test/tools:1".to_owned()]);
    let serve_on_second = || {
        network.enter(2);
        serve(&network::address(2), root.to_owned())
    };
    let server = std::thread::scope(|scope| scope.spawn(serve_on_second).join().unwrap());
    let registries = "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = '/etc/k0s/registries'\n";
    let mirror = format!("server = 'http://{server}'\n[header]\nauthorization = '{LOGIN}'\n");
    for (name, text) in
        [("containerd.d/mirror.toml", registries), ("registries/_default/hosts.toml", &mirror)]
    {
        let file = data.join("host/etc/k0s").join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
    let mut make = network.command(1);
    make.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../xtask/run.sh")).arg(&data).arg("");
    make.env("K0S_BUILT", k0s().parent().unwrap())
        .env("PROGRAMS", programs)
        .env("MIRROR", format!("http://me:hunter2@{server}"));
    make.envs([("NO_PROXY", "*"), ("no_proxy", "*")]).stdout(fs::File::create(root.join("log")).unwrap());
    prepare(root, &mut make);
    let before = network.run(1, SETTINGS);
    let mut running = Running(make.spawn().unwrap());
    let mut kubectl = |line: &str| {
        until(line, || {
            assert_eq!(running.0.try_wait().unwrap(), None);
            let output = network
                .command(1)
                .arg(k0s())
                .args(["kubectl", "--data-dir"])
                .arg(&data)
                .args(line.split(' '))
                .output()
                .unwrap();
            output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
        })
    };
    kubectl("create deployment web --image=registry.test/tools:1 -- httpd -f -p 8080 -h /etc");
    kubectl("create service nodeport web --tcp=80:8080 --node-port=30080");
    kubectl("rollout status deployment/web --timeout=20s");
    let address = kubectl("get nodes -ojsonpath={..addresses[0].address}");
    let curl = format!("curl -s --max-time 3 --noproxy '*' http://{address}:30080/hostname || :");
    until("the web server's page", || network.run(1, &curl).starts_with("web-").then_some(()));
    drop(running);
    assert_eq!(network.run(1, SETTINGS), before);
}

#[test]
fn a_cluster_of_built_programs_pulls_from_its_machines_network() {
    if host::is_possible("a_cluster_of_built_programs_pulls_from_its_machines_network") {
        a_pulled_web_server_answers("built", |_, _| {});
    }
}

#[test]
fn a_cluster_of_published_programs_needs_neither_go_nor_apt() {
    if !host::is_possible("a_cluster_of_published_programs_needs_neither_go_nor_apt") {
        return;
    }
    a_pulled_web_server_answers("published", |root, make| {
        let versions = [
            ("kubernetes", VERSIONS.kubernetes),
            ("containerd", VERSIONS.containerd),
            ("runc", VERSIONS.runc),
            ("arch", architecture()),
        ];
        run(Command::new("sh").args(["-ec", PUBLISH]).envs(versions).env("root", root).env("bin", bin_dir()));
        push(
            root,
            "k0s-images.tar",
            &Vec::from_iter(controller::airgap::images(&ClusterConfig::default(), false)),
        );
        for tool in ["go", "apt-get", "dpkg-deb"] {
            std::os::unix::fs::symlink("/bin/false", root.join(tool)).unwrap();
        }
        make.env("K0S_CACHE_DIR", root.join("cache"))
            .env("PATH", format!("{}:{}", root.display(), std::env::var("PATH").unwrap()));
    });
}
