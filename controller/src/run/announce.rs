//! Announces that this machine is ready: in the log, to the service manager, and on a terminal with the commands to try next.
//! It then deletes the old data that a restore has replaced, because that data is no longer needed.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;
use tokio::sync::oneshot;
use worker::host::logs;
use worker::host::paths::{PathChoices, Paths};
use worker::status::problems;

use crate::backup::replaced;
use crate::os::blocking::blocking;
use crate::os::systemd::notify;

/// After this time, k0s tells systemd that it has started, even if it is not ready. Otherwise a tool that starts controllers one
/// after the other would wait forever, because the first controller cannot become ready without the others.
const NOTIFIED_AFTER_MAX: Duration = Duration::from_secs(90);

/// A command of k0s, and what it is for.
pub(super) type Next = (&'static str, &'static str);

pub(super) const NODES: Next = ("kubectl get nodes", "list the nodes");
pub(super) const TOKEN: Next = ("token create --role=worker", "make a token with which a worker joins");
const ALWAYS: [Next; 2] =
    [("status", "show the state of this machine"), ("logs -f", "follow the logs of all components")];

pub(super) struct Announcement {
    /// `node` or `controller`.
    pub subject: &'static str,
    pub started: Instant,
    pub paths: Paths,
    pub next: Vec<Next>,
}

impl Announcement {
    /// `components` receives a message when all processes run. This future never completes.
    pub async fn run(self, components: oneshot::Receiver<()>) {
        let mut components = pin!(async {
            // The sender is dropped if the start fails, and then there is nothing to announce.
            if components.await.is_err() {
                pending().await
            }
        });
        let is_late = tokio::time::timeout(NOTIFIED_AFTER_MAX, &mut components).await.is_err();
        notify(NotifyState::Ready).await;
        if is_late {
            notify(NotifyState::Status("see `k0s status`")).await;
            components.await;
        }
        problems::until_ready().await;
        tracing::info!("this {} is ready after {:.1} s", self.subject, self.started.elapsed().as_secs_f64());
        logs::show(&self.summary());
        blocking(move || replaced::remove_all(&self.paths)).await;
        pending().await
    }

    fn summary(&self) -> String {
        let lines = self
            .next
            .iter()
            .chain(&ALWAYS)
            .map(|(command, purpose)| format!("  # {purpose}\n  {}\n", self.typed(command)));
        format!(
            "\nk0s keeps running here until you press Ctrl-C. In another terminal:\n\n{}\n",
            lines.collect::<String>()
        )
    }

    /// The command as the user must type it: with the name by which k0s was called, and flags for non-default directories.
    fn typed(&self, command: &str) -> String {
        let quoted = |word: &str| {
            shlex::try_quote(word).map_or_else(|_| word.to_owned(), |quoted| quoted.into_owned())
        };
        let usual = |data_dir| {
            Paths::resolve(
                PathChoices { data_dir, ..PathChoices::default() },
                rustix::process::geteuid().is_root(),
            )
        };
        let Paths { data_dir, run_dir, .. } = &self.paths;
        let mut typed =
            format!("{} {command}", quoted(&std::env::args().next().unwrap_or_else(|| "k0s".to_owned())));
        if !usual(None).is_ok_and(|usual| usual.data_dir == *data_dir) {
            typed += &format!(" --data-dir {}", quoted(&data_dir.to_string_lossy()));
        }
        if !usual(Some(data_dir.clone())).is_ok_and(|usual| usual.run_dir == *run_dir)
            && *run_dir != data_dir.join("run")
        {
            typed += &format!(" --run-dir {}", quoted(&run_dir.to_string_lossy()));
        }
        typed
    }
}
