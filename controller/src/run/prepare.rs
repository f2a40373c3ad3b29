//! The steps of k0s's startup that come before the first process: directories, locks, joining, certificates, and the list of
//! components with their arguments (the plan).
//!
//! Invariant: every step can be repeated, so the next start completes an interrupted start. `--init-only` runs only these steps.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use worker::host::executables::{self, MissingExecutable, SearchPath};
use worker::host::files::{self, Access, FileError};
use worker::host::instance::RuntimeLock;
use worker::host::ownership::{Directory, Purpose};
use worker::host::paths::Paths;
use worker::role;

use super::{ControllerOptions, RunError, facts};
use crate::backup;
use crate::config::K0sConfig;
use crate::datastore::members::Place;
use crate::datastore::name_of_member;
use crate::join::client::Joined;
use crate::join::entry::{self, Entrant, Wanted};
use crate::os::accounts::{Account, Accounts};
use crate::pki::Authorities;
use crate::plan::{self, Facts, Plan};
use crate::rotation::certificates::Certificates;

const DIRECTORY_MODE: u32 = 0o755;
const AUDIT_MODE: u32 = 0o700;
const CONFIGURATION_MODE: u32 = 0o644;

/// Creates, marks and locks the directories, so that no other k0s uses them, and unpacks the programs embedded in the k0s binary
/// (see [`executables::stage`]). Existing directories keep their mode.
pub(super) fn claim_directories(paths: &Paths, is_repeatable: bool) -> Result<RuntimeLock, RunError> {
    paths.check()?;
    claim(Purpose::Data.of(&paths.data_dir), "--data-dir")?;
    claim(Purpose::Run.of(&paths.run_dir), "--run-dir")?;
    for path in [paths.staged_bin_dir(), paths.manifests_dir()] {
        let created = match path.is_dir() {
            true => files::check_writable(&path),
            false => files::ensure_directory(&path, Access::new(DIRECTORY_MODE)),
        };
        created.map_err(|source| RunError::Directory { path, flag: "--data-dir", source })?;
    }
    let lock = RuntimeLock::take(paths)?;
    backup::check_complete(paths)?;
    executables::stage(paths, is_repeatable)?;
    worker::host::logs::keep_in(paths);
    Ok(lock)
}

/// Makes and marks the kubelet's directory, unless it is a part of the data directory.
pub(super) fn claim_kubelet_directory(worker: &role::Config) -> Result<(), RunError> {
    let path = &worker.kubelet.root_dir;
    match *path == worker.paths.kubelet_dir() && !path.is_symlink() {
        true => Ok(()),
        false => claim(Purpose::Kubelet.of(path), "--kubelet-root-dir"),
    }
}

fn claim(directory: Directory, flag: &'static str) -> Result<(), RunError> {
    let claimed =
        directory.claim(Access::new(DIRECTORY_MODE)).and_then(|()| files::check_writable(directory.path));
    claimed.map_err(|source| RunError::Directory { path: directory.path.to_owned(), flag, source })
}

/// Everything that a start needs before its first process.
pub(super) struct Prepared {
    pub certificates: Certificates,
    pub plan: Plan,
    pub facts: Facts,
    pub search: SearchPath,
    /// The configuration for kube-apiserver. It is always this controller's own configuration, and never the cluster-wide one.
    pub of_api_server: K0sConfig,
}

/// Joins a cluster if necessary. Returns whether the CAs must be created or imported. After a join, also returns the new
/// membership in the raft group.
pub(super) async fn authorities(
    options: &ControllerOptions,
    wanted: Wanted,
) -> Result<(Authorities, Option<Place>), RunError> {
    let entrant = Entrant {
        token: options.token.as_ref(),
        datastore: &options.datastore,
        paths: &options.paths,
        member_name: name_of_member(&options.config.spec.storage.etcd),
        settings: facts::common(options),
    };
    Ok(match entry::enter_as(entrant, wanted).await? {
        Some(Joined { authorities, place }) => (Authorities::Import(Box::new(authorities)), place),
        None => (Authorities::Create, None),
    })
}

pub(super) async fn prepare(
    options: &ControllerOptions,
    authorities: Authorities,
) -> Result<Prepared, RunError> {
    options.worker.iter().try_for_each(claim_kubelet_directory)?;
    let accounts = Accounts::of_this_process(&options.config.spec.install_config.users)?;
    accounts.announce(&options.paths.data_dir);
    let search = SearchPath::of(&options.paths);
    let konnectivity = facts::konnectivity(options, &search)?;
    let facts = Facts { konnectivity, ..facts::of_plan(options, accounts.clone()) };
    let plan = planned(&options.config, &facts, &search)?;
    let mut request = facts::of_pki(options, accounts);
    if matches!(&authorities, Authorities::Import(bundle) if bundle.datastore_ca.is_none()) {
        // The cluster has sent no CA for datastore members, so no member certificate can be issued.
        request.peer = None;
    }
    let certificates = Certificates::issue(authorities, options.paths.clone(), request).await?;
    facts.accounts.check_access(&options.paths.pki_dir())?;
    open_own_files(&options.config, &facts)?;
    prepare_audit_log(&plan, &facts)?;
    for (file, content) in
        plan::hardening::files(&options.paths).iter().filter(|_| options.config.is_hardened())
    {
        files::ensure(file, content.to_string().as_bytes(), Access::new(CONFIGURATION_MODE))?;
    }
    for warning in super::check::of_settings(options).warnings {
        tracing::warn!("{warning}");
    }
    if facts.konnectivity.is_some() {
        prepare_konnectivity(&options.paths, &facts.accounts)?;
    }
    Ok(Prepared { certificates, plan, facts, search, of_api_server: options.config.clone() })
}

/// Makes kube-apiserver's user the owner of the private files in `pki` that kube-apiserver's arguments name. After a restore, root
/// owns those files.
fn open_own_files(config: &K0sConfig, Facts { paths, accounts, .. }: &Facts) -> Result<(), FileError> {
    let raw = config.spec.api.raw_args.iter().filter_map(|argument| argument.rsplit('=').next());
    let named = config
        .spec
        .api
        .extra_args
        .values()
        .map(String::as_str)
        .chain(raw)
        .map(|value| paths.data_dir.join(value));
    for file in named.filter(|file| file.parent() == Some(&paths.pki_dir())) {
        if let Some(found) = file
            .symlink_metadata()
            .ok()
            .filter(|found| found.is_file() && found.uid() == 0 && found.mode() & 0o004 == 0)
        {
            files::set_access(
                &file,
                Access::owned_by(found.mode() & 0o777, accounts.owner(Account::KubeApiserver)),
            )?;
        }
    }
    Ok(())
}

/// Creates the audit log's directory if it is missing, because kube-apiserver's user cannot create it. An existing directory
/// keeps its owner.
fn prepare_audit_log(plan: &Plan, facts: &Facts) -> Result<(), FileError> {
    let api_server = plan.stages.iter().flatten().find(|spec| spec.name == plan::KUBE_APISERVER);
    let log = api_server.and_then(|spec| plan::last_value(&spec.args, "audit-log-path"));
    let log = log.map(|log| facts.paths.data_dir.join(log));
    match log.as_deref().and_then(Path::parent).filter(|directory| !directory.exists()) {
        Some(directory) => files::ensure_directory(
            directory,
            Access::owned_by(AUDIT_MODE, facts.accounts.owner(Account::KubeApiserver)),
        ),
        None => Ok(()),
    }
}

/// Creates the directory of konnectivity-server's socket, and the egress configuration that points kube-apiserver to the socket.
fn prepare_konnectivity(paths: &Paths, accounts: &Accounts) -> Result<(), FileError> {
    let access = Access::owned_by(DIRECTORY_MODE, accounts.owner(Account::Konnectivity));
    files::ensure_directory(&paths.konnectivity_socket_dir(), access)?;
    let configuration = plan::egress_configuration(paths).to_string();
    files::ensure(&paths.konnectivity_config(), configuration.as_bytes(), Access::new(CONFIGURATION_MODE))
}

/// Returns the components and their arguments (the plan), with the names of the executables replaced by their paths.
pub(super) fn planned(
    config: &K0sConfig,
    facts: &Facts,
    search: &SearchPath,
) -> Result<Plan, MissingExecutable> {
    let mut plan = plan::of_control_plane(config, facts);
    for spec in plan.stages.iter_mut().flatten() {
        spec.executable = search.find(&spec.name)?;
    }
    Ok(plan)
}
