//! Public items of `role` from earlier releases that have been superseded. They convert their arguments and call the new API.

pub(crate) mod profile;

use std::convert::Infallible;
use std::sync::OnceLock;

use crate::host::paths::Paths;
use crate::role::bootstrap::Join;
use crate::role::iptables::ModeChoice;
use crate::role::kubelet::KubeletOptions;
use crate::role::{Config, Worker, WorkerError};

/// The value of [`Config::k0s_number`] for [`Worker::run`].
#[doc(hidden)]
pub static OWN_RELEASE: OnceLock<u32> = OnceLock::new();

/// The worker settings that exist in every release. [`Config`] has these settings and those that were added later.
#[derive(Debug, Clone)]
pub struct Options {
    pub paths: Paths,
    pub join: Join,
    pub kubelet: KubeletOptions,
    /// Name of the worker profile.
    pub profile: String,
    /// Minor release of Kubernetes: `1.37`.
    pub release: String,
    /// URL of the user's own container runtime; `None` runs containerd.
    pub own_runtime: Option<String>,
    /// The pause image to use until the worker profile is known.
    pub pause_image: String,
    pub iptables_mode: ModeChoice,
    pub containerd_log_level: String,
    /// The environment variables of k0s. Components inherit some of them.
    pub environment: Vec<(String, String)>,
}

impl From<Options> for Config {
    fn from(options: Options) -> Config {
        Config {
            paths: options.paths,
            join: options.join,
            kubelet: options.kubelet,
            profile: options.profile,
            kubernetes_minor: options.release,
            k0s_number: None,
            own_runtime: options.own_runtime,
            pause_image: options.pause_image,
            iptables_mode: options.iptables_mode,
            containerd_log_level: options.containerd_log_level,
            has_selinux: false,
            environment: options.environment,
        }
    }
}

impl Worker {
    /// Sets the value of [`Config::has_selinux`] for [`Worker::run`].
    #[doc(hidden)]
    pub fn set_selinux(&mut self, is_on: bool) {
        self.compat_has_selinux = is_on;
    }

    /// Like [`Worker::run_with`], but takes [`Options`].
    pub async fn run(
        &mut self,
        options: &Options,
        ready: impl AsyncFnOnce(),
    ) -> Result<Infallible, WorkerError> {
        let config = self.config_from(options);
        self.run_with(&config, ready).await
    }

    fn config_from(&self, options: &Options) -> Config {
        Config {
            k0s_number: OWN_RELEASE.get().copied(),
            has_selinux: self.compat_has_selinux,
            ..options.clone().into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::paths::PathChoices;
    use crate::supervise::{CgroupUse, Launcher, LauncherConfig};

    #[tokio::test]
    async fn the_released_setter_and_static_still_configure_a_worker() {
        let dir = tempfile::tempdir().unwrap();
        let choices = PathChoices { data_dir: Some(dir.path().to_owned()), ..Default::default() };
        let mut options = Options {
            paths: Paths::resolve(choices, false).unwrap(),
            join: Join::Cluster(None),
            kubelet: KubeletOptions::default(),
            profile: "small".into(),
            release: "1.37".into(),
            own_runtime: None,
            pause_image: "pause:1".into(),
            iptables_mode: ModeChoice::Auto,
            containerd_log_level: "info".into(),
            environment: Vec::new(),
        };
        let launcher = LauncherConfig { state_dir: dir.path().join("processes"), cgroups: CgroupUse::Never };
        let mut worker = Worker::new(Launcher::open(launcher).unwrap());
        assert!(!worker.config_from(&options).has_selinux);

        worker.set_selinux(true);
        OWN_RELEASE.set(7).unwrap();
        let config = worker.config_from(&options);
        assert!(config.has_selinux);
        assert_eq!(config.k0s_number, Some(7));
        assert_eq!(
            [config.profile, config.kubernetes_minor, config.pause_image, config.containerd_log_level],
            ["small", "1.37", "pause:1", "info"]
        );

        // An invalid node name makes the start fail before it changes anything on this machine.
        options.kubelet.extra_args.insert("hostname-override".into(), "no_name".into());
        let Err(error) = worker.run(&options, async || {}).await;
        assert!(matches!(error, WorkerError::Name(_)), "{error}");
    }
}
