//! Plans upgrade three controllers and two workers without a registry, while a client writes and a web server in the cluster answers.

use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use controller::release::K0S;
use serde_json::json;
use testkit::dir::Dir;
use testkit::node::{Cluster, host};
use testkit::process::run;
use testkit::programs::{bin_dir, k0s};
use testkit::wait::until;
use testkit::{image, requirement};

use crate::pods::apply;
use crate::refusals::error_of;
use crate::releases::{self, NO_API, NO_NETWORK, NO_PODS, Site, images, update, version};
use crate::upgrade::{annotate, description, run_plan};

const BUNDLE: &str = "k0s-images.tar";
const APP: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: app}
spec:
  replicas: 2
  selector: {matchLabels: {app: app}}
  template:
    metadata: {labels: {app: app}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
      - name: app
        image: k0s.test/tools:1
        command: [sh, -c, 'echo hello > /index.html; exec httpd -f -p 8080 -h /']
        readinessProbe: {tcpSocket: {port: 8080}, timeoutSeconds: 10, periodSeconds: 2}
---
apiVersion: v1
kind: Service
metadata: {name: app}
spec: {clusterIP: 10.96.0.80, selector: {app: app}, ports: [{port: 8080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: app}
spec: {minAvailable: 1, selector: {matchLabels: {app: app}}}
---
# The replacement of this pod is scheduled on the cordoned node again.
apiVersion: apps/v1
kind: Deployment
metadata: {name: operator}
spec:
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations: [{operator: Exists}]
      nodeSelector: {kubernetes.io/hostname: worker-1}
      containers: [{name: app, image: 'k0s.test/tools:1', command: [sleep, '1000000']}]
";

/// Stops the clients when it is dropped, so that they also stop if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the path in an environment variable that `make test-long PART=plan` sets, or `None` if the test cannot run.
fn given(variable: &str) -> Option<PathBuf> {
    let (path, test) = (std::env::var_os(variable), std::thread::current().name()?.to_owned());
    let is_possible = requirement::is_met(path.is_some(), variable, &test) && host::is_possible(&test);
    path.filter(|_| is_possible).map(PathBuf::from)
}

fn site(file: &Path, bundle: &Path, prepare: impl Fn(&mut Cluster)) -> Site {
    let site =
        Site::new(&["controller-1", "controller-2", "controller-3", "worker-1", "worker-2"], |machine| {
            machine.has_konnectivity = true;
            fs::copy(file, machine.dir().join("k0s")).unwrap();
            fs::remove_file(machine.data_dir().join("images").join(BUNDLE)).unwrap();
            symlink(bundle, machine.data_dir().join("images/old.tar")).unwrap();
            prepare(machine);
        });
    apply(&site.machines[0], APP);
    site.machines[0].kubectl(&["rollout", "status", "deployment/app", "--timeout=240s"]);
    site.ends_on(&version(file));
    site
}

/// Runs `work`, and fails if any write or any request to the web server fails meanwhile.
fn under_load(site: &Site, work: impl FnOnce()) {
    let (stop, machines) = (AtomicBool::new(false), &site.machines);
    // The writer tries each controller in turn, as a kubelet does.
    let write = |n: &usize| {
        let body = json!({"metadata": {"name": format!("write-{n}")}});
        machines[..3].iter().any(|controller| {
            let (pki, port) = (controller.data_dir().join("pki"), machines[0].port);
            let code = controller.host().run(&format!(
                "cd {}; curl -s -m 10 -o /dev/null -w '%{{http_code}}' --noproxy '*' --cacert ca.crt --cert admin.crt --key admin.key \
                 --json '{body}' https://localhost:{port}/api/v1/namespaces/default/configmaps || true",
                pki.display()
            ));
            ["201", "409"].contains(&code.as_str())
        })
    };
    let read = |n: &usize| machines[3 + n % 2].host().page("10.96.0.80:8080").is_some();
    let repeat = |request: &(dyn Fn(&usize) -> bool + Sync)| {
        let numbers = (0..)
            .take_while(|_| !stop.load(Ordering::Relaxed))
            .inspect(|_| std::thread::sleep(Duration::from_millis(500)));
        Vec::from_iter(
            numbers.map(|n| (!request(&n)).then(|| format!("{n} at {:.0}", jiff::Timestamp::now()))),
        )
    };
    let [writes, reads] = std::thread::scope(|scope| {
        let (clients, stop) = ([scope.spawn(|| repeat(&write)), scope.spawn(|| repeat(&read))], Stop(&stop));
        work();
        drop(stop);
        clients.map(|client| client.join().unwrap())
    });
    eprintln!("{} writes and {} requests", writes.len(), reads.len());
    let failed = [&writes, &reads].map(|all| Vec::from_iter(all.iter().flatten()));
    assert!(failed.iter().all(Vec::is_empty), "writes and requests have failed: {failed:?}");
    assert_eq!(
        machines[0].kubectl(&["get", "configmaps", "-o", "name"]).matches("/write-").count(),
        writes.len()
    );
}

/// The part of an image's tag that names the release, such as `-k0s.101-`.
fn in_tags(release: &str) -> String {
    format!("-{}-", release.split_once('+').unwrap().1)
}

/// Writes an image bundle with the current images, under the names that the release `old` expects.
fn bundle_of_release(old: &Path, file: &Path) {
    let release = version(old);
    // The images of `+k0s.100` have the k0s project's names. Later releases put their number into the tag.
    let renames = if release.ends_with("+k0s.100") {
        let names = run(Command::new(old).args(["airgap", "list-images"]));
        Vec::from_iter(names.lines().map(|name| {
            let part = name.rsplit(['/', ':']).nth(1).unwrap();
            (format!("k0s-rs.invalid/{part}:[^\"]*"), name.to_owned())
        }))
    } else {
        vec![(regex::escape(&in_tags(K0S)), in_tags(&release))]
    };
    let mut archive = tar::Archive::new(fs::File::open(bin_dir().join(BUNDLE)).unwrap());
    let files = archive.entries().unwrap().flatten().filter(|entry| entry.size() > 0).map(|mut entry| {
        let (path, mut content) = (entry.path().unwrap().display().to_string(), Vec::new());
        entry.read_to_end(&mut content).unwrap();
        for (pattern, name) in renames.iter().filter(|_| path == "index.json") {
            let ours = regex::bytes::Regex::new(pattern).unwrap();
            content = ours.replace_all(&content, name.as_bytes()).into_owned();
        }
        (path, content)
    });
    fs::write(file, image::tar(files)).unwrap();
}

fn proxy_image(controller: &Cluster) -> String {
    controller.kubectl(&[
        "-n",
        "kube-system",
        "get",
        "daemonset/kube-proxy",
        "-o",
        "jsonpath={..containers[0].image}",
    ])
}

#[test]
fn an_earlier_release_takes_this_one_and_comes_back_from_bad_ones() {
    let (Some(old), dir) = (given("K0S_TEST_OLD_K0S"), Dir::new()) else { return };
    bundle_of_release(&old, &dir.path().join(BUNDLE));
    let site = site(&old, &dir.path().join(BUNDLE), |_| {});
    let (first, old_image) = (&site.machines[0], proxy_image(&site.machines[0]));
    under_load(&site, || {
        assert_eq!(run_plan(first, "images", json!([images(&bin_dir().join(BUNDLE))]))["state"], "Completed");
        annotate(first, "timeout=100s");
        for (id, defect, machine) in [
            ("api", NO_API, "controller-1"),
            ("pods", NO_PODS, "worker-1"),
            ("network", NO_NETWORK, "worker-1"),
        ] {
            let status =
                run_plan(first, id, json!([update(&releases::bad(&dir.path().join(id), &k0s(), defect))]));
            assert!(description(&status).starts_with(&format!("{machine}: went back")), "{status}");
            site.ends_on(&version(&old));
            assert_eq!(proxy_image(first), old_image);
        }
        annotate(first, "timeout-");
        assert_eq!(run_plan(first, "sound", json!([update(&k0s())]))["state"], "Completed");
        site.ends_on(K0S);
        let new_image = proxy_image(first);
        assert!(new_image.starts_with("k0s-rs.invalid/") && new_image.contains(&in_tags(K0S)), "{new_image}");

        first.k0s(&["upgrade", "--rollback", "--cluster"]);
        site.ends_on(&version(&old));
        assert_eq!(proxy_image(first), old_image);
    });
}

#[test]
fn the_next_minor_release_can_be_taken_back_until_all_controllers_have_it() {
    const REMOVED: &str = "storage.k8s.io/v1beta1";
    // This directory has the earlier release's k0s, programs and images.
    let Some(earlier) = given("K0S_TEST_EARLIER_MINOR") else { return };
    let site = site(&earlier.join("k0s"), &earlier.join(BUNDLE), |machine| {
        machine.use_programs(&earlier);
        let config = fs::read_to_string(machine.config()).unwrap();
        fs::write(
            machine.config(),
            config.replace("api: {", &format!("api: {{extraArgs: {{runtime-config: {REMOVED}=true}}, ")),
        )
        .unwrap();
    });
    let (first, old_image) = (&site.machines[0], proxy_image(&site.machines[0]));
    let new = releases::with_programs(&first.dir().join("new"), &k0s(), &bin_dir());
    let upgrade = |machine: &Cluster, flag| machine.command(&["upgrade", new.to_str().unwrap(), flag]);
    let emulates = |controller: &Cluster| {
        let server = &controller.kubectl_json(&["version"])["serverVersion"];
        server["minor"] != server["emulationMinor"]
    };
    under_load(&site, || {
        assert!(error_of(upgrade(&site.machines[3], "--dry-run")).contains("upgrade all controllers first"));
        let mut workers = update(&new);
        json_patch::merge(
            &mut workers["k0supdate"],
            &json!({"version": "v0.0.0", "forceupdate": true, "targets": {"controllers": null}}),
        );
        let status = run_plan(first, "skew", json!([images(&bin_dir().join(BUNDLE)), workers]));
        assert!(description(&status).contains("upgrade all controllers first"), "{status}");
        // A failed Plan removes the bundle that it has delivered.
        let bundle = site.machines[3].data_dir().join("images").join(BUNDLE);
        until("the bundle to be removed", || (!bundle.exists()).then_some(()));
        assert_eq!(run_plan(first, "images", json!([images(&bin_dir().join(BUNDLE))]))["state"], "Completed");

        run(&mut upgrade(first, "--dry-run"));
        site.machines[1].kubectl(&["get", "--raw", &format!("/apis/{REMOVED}/volumeattributesclasses")]);
        assert!(
            error_of(upgrade(first, "--dry-run"))
                .contains("removes volumeattributesclasses.storage.k8s.io v1beta1")
        );
        assert_eq!(run_plan(first, "removed", json!([update(&new)]))["state"], "Warning");

        run(&mut upgrade(first, "--ignore=removed-apis"));
        assert!(emulates(first) && proxy_image(first) == old_image);
        site.machines[1].k0s(&["upgrade", "--rollback", "--cluster"]);
        site.ends_on(&version(&earlier.join("k0s")));

        annotate(first, "ignore=removed-apis");
        assert_eq!(run_plan(first, "sound", json!([update(&new)]))["state"], "Completed");
        assert!(
            !site.machines[..3].iter().any(emulates)
                && proxy_image(first).contains(controller::release::KUBERNETES)
        );
        site.ends_on(K0S);
        assert!(error_of(first.command(&["upgrade", "--rollback", "--cluster"])).contains("only a restore"));
    });
}
