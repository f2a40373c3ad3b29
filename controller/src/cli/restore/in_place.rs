//! `k0s restore --replace` and `--rejoin`: finds the stopped controller of this machine, replaces its data, and
//! prints the next steps.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use worker::host::paths::{self, PathChoices, Paths};

use crate::backup::named::Outcome;
use crate::backup::{self, replaced};
use crate::cli::instance;
use crate::config::{self, Datastore, HostAddresses, Overrides, Source, StorageType};
use crate::machine::service::{self, Service};
use crate::operation::upgrade_record::{UpgradeRecord, UpgradeState};

pub struct Controller {
    pub paths: Paths,
    /// The arguments of the service, if one runs k0s on this data directory.
    of_service: Option<Vec<String>>,
}

impl Controller {
    /// Finds this machine's controller, and checks that its service is stopped. Without `--data-dir`, it uses
    /// the service's directories.
    pub fn find(choices: PathChoices) -> anyhow::Result<Controller> {
        let mut paths = instance::locate(choices)?.paths;
        let mut of_service = None;
        if let Some(service) = Service::installed() {
            let arguments = service.arguments()?;
            let directory = |flag| service::value(&arguments, flag).map(PathBuf::from);
            let data_dir = directory("data-dir").unwrap_or_else(|| paths::DEFAULT_DATA_DIR.into());
            if data_dir == paths.data_dir || paths::same_file(&data_dir, &paths.data_dir) {
                // Ask the service manager, because a service that keeps failing holds no lock between its starts.
                ensure!(
                    !service.is_active().unwrap_or(false),
                    "k0s must be down during the restore operation: stop the service {} with `k0s stop`",
                    service.role.service_name()
                );
                paths.bin_dir = paths.bin_dir.or_else(|| directory("bin-dir"));
                of_service = Some(arguments);
            }
        }
        ensure!(
            !UpgradeRecord::is_on_trial(&paths),
            "an upgrade is on trial (its new release is still being tested), and k0s would continue that upgrade on the restored \
             data: cancel the upgrade with `k0s upgrade --rollback`, and repeat this command"
        );
        Ok(Controller { paths, of_service })
    }

    /// The datastore of the next start. `None` if there is neither a service nor a `--config`.
    pub fn datastore(&self, given: Option<&Path>) -> anyhow::Result<Option<Datastore>> {
        if given.is_none() && self.of_service.is_none() {
            return Ok(None);
        }
        let file = given.map(Path::to_owned).or_else(|| self.flag("config").map(PathBuf::from));
        let data_dir = &self.paths.data_dir;
        // The default storage differs with --single. That does not matter, because both defaults use the data directory.
        let overrides = Overrides {
            storage: self.flag("storage").and_then(|storage| storage.parse().ok()),
            default_storage: StorageType::Etcd,
            data_dir,
        };
        let loaded = config::LoadedConfig::load(
            &Source::from_flag(file.as_deref()),
            &overrides,
            &HostAddresses::detect()?,
        );
        let spec = loaded.context("cannot find out which storage the restored cluster will use")?.config.spec;
        Ok(Some(spec.datastore(data_dir)?))
    }

    /// Returns the command that starts the service, or `None` if k0s is not installed as a service.
    pub fn start_command(&self) -> Option<String> {
        self.of_service.as_ref().map(|_| "k0s start".to_owned())
    }

    pub fn replace(
        &self,
        restore: backup::Restore<'_>,
        configured: Option<Datastore>,
    ) -> anyhow::Result<Vec<Outcome>> {
        let release = restore.origin().map(|origin| origin.release);
        let outcomes = backup::replace(restore, configured, &crate::cli::runtime()?)?;
        self.name_kept_data()?;
        eprintln!(
            "if the cluster has other controllers, run `k0s restore --rejoin` on each of them before you start k0s there. Otherwise \
             they continue with the old data"
        );
        if let Some(UpgradeRecord { state: UpgradeState::Installed, from, .. }) =
            UpgradeRecord::read(&self.paths)?
            && release.as_ref() == Some(&from)
        {
            eprintln!(
                "the backup is from before the last upgrade: to run {from} again, run `k0s upgrade --rollback` before you start k0s"
            );
        }
        Ok(outcomes)
    }

    pub fn prepare_to_rejoin(&self) -> anyhow::Result<()> {
        backup::prepare_to_rejoin(&self.paths)?;
        self.name_kept_data()?;
        let start = match (self.flag("token-file"), &self.of_service) {
            (Some(file), _) => format!("write it to {file}, and run `k0s start`"),
            (None, Some(_)) => "add it to the service with `k0s install controller --force --token-file FILE` and the service's other \
                                flags, and run `k0s start`"
                .to_owned(),
            (None, None) => "and start this controller with --token-file FILE".to_owned(),
        };
        eprintln!(
            "this controller joins at its next start: create a token on the restored controller with `k0s token create \
             --role=controller`, {start}"
        );
        Ok(())
    }

    fn name_kept_data(&self) -> anyhow::Result<()> {
        let kept = replaced::all(&self.paths)?;
        for directory in &kept {
            eprintln!("the replaced data is kept in {}", directory.display());
        }
        if !kept.is_empty() {
            eprintln!(
                "k0s deletes the replaced data when this controller is ready again. If you may need that data, copy it before you \
                 start k0s."
            );
        }
        Ok(())
    }

    fn flag(&self, name: &str) -> Option<String> {
        service::value(self.of_service.as_ref()?, name)
    }
}
