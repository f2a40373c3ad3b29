//! Description of a component as plain data: what to run, and how to keep it running.
//!
//! `controller::plan` creates these descriptions. The supervisor reads them, and never changes them.

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
pub use rustix::process::Signal;

use crate::host::accounts::User;

/// Default time for a component to become ready. On a slow machine kube-apiserver needs more than upstream's two minutes, because the pods
/// start at the same time.
pub const READY_WITHIN: Duration = Duration::from_secs(300);
/// Default interval of the probe of a ready component (as upstream k0s).
pub const CHECK_EVERY: Duration = Duration::from_secs(10);
/// Default time for a component to stop (as upstream k0s).
pub const STOP_GRACE: Duration = Duration::from_secs(5);
/// Time after which a process without a probe counts as ready.
pub const SETTLE: Duration = Duration::from_secs(1);

/// One supervised process of a node.
#[derive(Clone, Debug)]
pub struct ComponentSpec {
    /// The component's name in logs, in the status, and in the names of its state files. Only lower-case letters, digits and `-`.
    pub name: String,
    /// Absolute path; PATH is not searched.
    pub executable: PathBuf,
    /// The arguments without `argv[0]`. Every user of the machine can see them, so they must not contain secrets.
    pub args: Vec<String>,
    /// The whole environment: nothing is inherited. See [`component_environment`](super::component_environment).
    pub env: Vec<(String, String)>,
    /// The account to switch to, which needs root; `None` keeps the account of k0s.
    pub user: Option<User>,
    /// Lets `user` listen on ports below 1024.
    pub binds_low_ports: bool,
    /// Must exist and be accessible to `user`.
    pub working_dir: PathBuf,
    pub readiness: Readiness,
    /// Time for the component to become ready, before its start counts as failed.
    pub ready_within: Duration,
    /// Interval of the probe once the component is ready. The results go to the status and the log, and never cause a restart.
    pub check_every: Duration,
    pub stop: StopPolicy,
    pub restart: Backoff,
    /// A value that identifies the content of the files that the process reads only when it starts, such as a kubeconfig. Applying
    /// a spec with another value restarts the component.
    pub files_generation: u64,
}

impl ComponentSpec {
    /// A component with the usual policies, no arguments, an empty environment and `/` as its directory.
    pub fn new(name: impl Into<String>, executable: impl Into<PathBuf>) -> ComponentSpec {
        ComponentSpec {
            name: name.into(),
            executable: executable.into(),
            args: Vec::new(),
            env: Vec::new(),
            user: None,
            binds_low_ports: false,
            working_dir: PathBuf::from("/"),
            readiness: Readiness::RunningFor(SETTLE),
            ready_within: READY_WITHIN,
            check_every: CHECK_EVERY,
            stop: StopPolicy::default(),
            restart: Backoff::default(),
            files_generation: 0,
        }
    }

    /// Returns true if both start the same process: executable, arguments, environment, account, directory and files are equal.
    pub fn starts_the_same_process(&self, other: &ComponentSpec) -> bool {
        let process = |spec: &ComponentSpec| {
            let ComponentSpec { name, executable, args, env, user, working_dir, files_generation, .. } =
                spec.clone();
            (name, executable, args, env, user, working_dir, files_generation)
        };
        process(self) == process(other)
    }
}

/// The condition under which a process counts as ready. After a restart, the new process has to become ready again.
#[derive(Clone)]
pub enum Readiness {
    /// Ready after the process has run for this long.
    RunningFor(Duration),
    /// Ready when the probe succeeds. The probe is called every 100 ms until then, afterwards every `check_every`, and never
    /// concurrently.
    Probe(Arc<dyn Probe>),
}

impl Readiness {
    /// Uses an async closure as the probe. Its error says in a few words why the component is not ready yet.
    pub fn probe<F, R>(probe: F) -> Readiness
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), String>> + Send + 'static,
    {
        Readiness::Probe(Arc::new(ProbeFn(probe)))
    }
}

impl fmt::Debug for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Readiness::RunningFor(settle) => f.debug_tuple("RunningFor").field(settle).finish(),
            Readiness::Probe(_) => f.write_str("Probe"),
        }
    }
}

/// Asks a running component whether it is ready. A probe that takes longer than five seconds is dropped and counts as "not
/// ready".
pub trait Probe: Send + Sync {
    /// # Errors
    /// Reason why the component is not ready yet, in a few words.
    fn probe(&self) -> BoxFuture<'_, Result<(), String>>;
}

struct ProbeFn<F>(F);

impl<F, R> Probe for ProbeFn<F>
where
    F: Fn() -> R + Send + Sync,
    R: Future<Output = Result<(), String>> + Send + 'static,
{
    fn probe(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin((self.0)())
    }
}

/// How a component is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StopPolicy {
    /// Sent to the main process only, which is expected to end its own children.
    pub signal: Signal,
    /// Processes that are left after this time are killed.
    pub grace: Duration,
    pub descendants: Descendants,
}

impl Default for StopPolicy {
    fn default() -> StopPolicy {
        StopPolicy { signal: Signal::TERM, grace: STOP_GRACE, descendants: Descendants::Kill }
    }
}

/// Decides whether the processes that a component has started keep running when the component's main process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Descendants {
    /// The descendants are killed before the component is started again or reported as stopped.
    Kill,
    /// The descendants keep running, like containerd's shims, which keep the containers running while containerd restarts.
    Keep,
}

/// Delays before the restart of a component that ended by itself. The delay begins at `first`, and doubles each time up to `max`.
/// Up to a quarter is subtracted at random, so that components that ended together do not start together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
    /// A component that was ready and ran this long is healthy: its next delay is `first` again.
    pub healthy_after: Duration,
    /// Number of consecutive exits after which a component that was never ready is marked as failed and not restarted. A
    /// component that was ready once is restarted for ever.
    pub starts_max: u32,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff {
            first: Duration::from_millis(100),
            max: Duration::from_secs(30),
            healthy_after: Duration::from_secs(60),
            starts_max: 5,
        }
    }
}
