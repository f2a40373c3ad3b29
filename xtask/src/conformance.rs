//! `cargo xtask conformance`: runs Kubernetes' conformance tests on a cluster of one node.
//!
//! The tests and the images of their pods are built from upstream's sources. The cluster runs in an isolated host (`host.sh`)
//! without a registry or internet access, and stops when this command ends.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::cache::Cache;
use crate::versions::Versions;
use crate::{cargo, images, upstream};

/// Tests that cannot pass in this cluster. In the order of this list, they need a second node (two tests), an image with a setuid
/// program, the error text of BusyBox's shell, and a registry (two tests).
const SKIPPED: &str = "at least two untainted nodes|should rollback without unnecessary restarts|\
                       should not allow privilege escalation when false|\
                       should not write to root filesystem|pull policy of Always|\
                       server and client pods to establish an mTLS connection";
/// Limit on the time until the node and the system pods are ready, on a busy machine.
const START_MAX: Duration = Duration::from_secs(300);

#[derive(Args)]
pub struct Options {
    /// Run only tests whose name matches this regular expression
    #[arg(default_value = "", hide_default_value = true)]
    pattern: String,
    /// Number of tests that run at the same time. Tests that disturb other tests run alone, at the end
    #[arg(long, default_value_t = 4, value_name = "N")]
    parallel: u32,
    /// Existing k0s executable [default: a release build of this checkout]
    #[arg(long, value_name = "FILE")]
    k0s: Option<PathBuf>,
}

pub fn run(root: &Path, cache: &Cache, versions: &Versions, options: &Options) -> Result<()> {
    let programs = upstream::for_node(cache, versions)?;
    let tests = upstream::build(cache, versions, &["conformance", "conformance-programs"])?;
    let sources = root.join("upstream");
    let system = images::build(cache, versions, &sources)?.system;
    let bundles = [system, images::for_conformance(cache, versions, &sources)?];
    let k0s = cargo::given_or_built_k0s(root, options.k0s.as_deref())?;

    let dir = cache.scratch("conformance");
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    let cluster = Cluster::start(root, dir, k0s, &programs, &bundles)?;
    cluster.wait_until_ready()?;
    let kubeconfig = cluster.dir.join("admin.conf");
    fs::write(&kubeconfig, cluster.output(&["kubeconfig", "admin"])?).context("cannot write admin.conf")?;

    let mut ginkgo = Command::new(tests.join("ginkgo"));
    ginkgo.arg(format!("--procs={}", options.parallel)).args([
        "--timeout=6h",
        "--silence-skips",
        "--no-color",
    ]);
    ginkgo.args(["--focus", &format!(r"{}.*\[Conformance\]", options.pattern), "--skip", SKIPPED]);
    ginkgo.arg(tests.join("e2e.test")).arg("--").arg("--kubeconfig").arg(&kubeconfig);
    ginkgo
        .arg("--kubectl-path")
        .arg(programs.join("kubectl"))
        .arg("--report-dir")
        .arg(cluster.dir.join("report"));
    ginkgo.args(["--provider=skeleton", "--disable-log-dump"]);
    cargo::run(&mut ginkgo).with_context(|| format!("logs and reports are in {}", cluster.dir.display()))
}

/// A running `k0s controller --single`, which is stopped when this value is dropped.
struct Cluster {
    dir: PathBuf,
    k0s: PathBuf,
    host: Child,
}

impl Cluster {
    fn start(root: &Path, dir: PathBuf, k0s: PathBuf, programs: &Path, bundles: &[PathBuf]) -> Result<Self> {
        let images = dir.join("images");
        fs::create_dir_all(&images).with_context(|| format!("cannot create {}", images.display()))?;
        for bundle in bundles {
            let name = bundle.file_name().expect("a bundle has a name");
            symlink(bundle, images.join(name))
                .with_context(|| format!("cannot link {}", bundle.display()))?;
        }
        let log = dir.join("k0s.log");
        let log = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let mut host = Command::new(root.join("xtask/host.sh"));
        host.arg(&dir)
            .arg(&k0s)
            .args(["controller", "--single", "--config"])
            .arg(root.join("xtask/run.yaml"));
        host.arg("--data-dir").arg(&dir).arg("--run-dir").arg(dir.join("run")).arg("--bin-dir").arg(programs);
        host.stdin(Stdio::null()).stdout(log.try_clone().context("cannot share the log")?).stderr(log);
        let host = host.spawn().context("cannot run xtask/host.sh")?;
        Ok(Self { dir, k0s, host })
    }

    fn wait_until_ready(&self) -> Result<()> {
        let deadline = Instant::now() + START_MAX;
        let questions: [&[&str]; 2] = [
            &["wait", "--for=condition=Ready", "nodes", "--all", "--timeout=5s"],
            &["wait", "--for=condition=Ready", "pods", "--all", "--namespace=kube-system", "--timeout=5s"],
        ];
        for question in questions {
            while let Err(error) = self.output(&[&["kubectl"], question].concat()) {
                if Instant::now() > deadline {
                    return Err(error
                        .context(format!("the cluster is not ready; see {}/k0s.log", self.dir.display())));
                }
                thread::sleep(Duration::from_secs(1));
            }
        }
        Ok(())
    }

    /// Runs a `k0s` command against this cluster, and returns its standard output.
    fn output(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.k0s);
        command.args(arguments).arg("--data-dir").arg(&self.dir).arg("--run-dir").arg(self.dir.join("run"));
        let output = command.output().with_context(|| format!("cannot run {}", self.k0s.display()))?;
        if !output.status.success() {
            bail!("k0s {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // When `host.sh` is terminated, it stops everything that runs in its isolated host.
        let pid = self.host.id().to_string();
        if Command::new("kill").arg(&pid).status().is_ok_and(|status| status.success()) {
            self.host.wait().ok();
        }
    }
}
