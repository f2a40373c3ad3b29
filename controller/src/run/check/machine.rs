//! Compares a node's options with this machine: its addresses, ports, files, datastore and join token.
//!
//! Only reads. Each function returns one message for each reason why a start would fail here.

use std::error::Error;
use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use worker::host::causes::with_causes;
use worker::host::executables::{self, SearchPath};
use worker::host::instance::{self, Instance};
use worker::host::join_token::Role;
use worker::host::paths::Paths;
use worker::host::ports;

use super::{listeners, peer_listener, plan_of};
use crate::backup;
pub use crate::compat::run::check::machine::{addresses, controller};
use crate::config::Datastore;
use crate::datastore::existing::{self, ExistingError};
use crate::datastore::members::Members;
use crate::datastore::{self, DatastoreError, Standing};
use crate::join::entry::{EntryError, TokenSource};
use crate::pki::authorities;
use crate::plan::{self, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER};
use crate::run::ControllerOptions;

/// Time for a running datastore to list its members.
const MEMBERS_WITHIN: Duration = Duration::from_secs(5);
/// Name prefixes of the processes that belong to the old, running k0s. They stop with that k0s, so their ports are no conflict.
const OF_K0S: [&str; 5] = ["k0s", "kube-", "konnectivity", "etcd", "kine"];

/// Runs all checks except for the pre-flight checks. `token` is the join token that the start will have.
pub(crate) async fn of_controller(options: &ControllerOptions, token: Option<&TokenSource>) -> Vec<String> {
    let mut problems = missing_addresses(options);
    problems.extend(directories(&options.paths));
    problems.extend(ports_in_use(options));
    if !options.is_witness {
        problems.extend(missing_files(options));
    }
    problems.extend(authorities::check_existing(&options.paths.pki_dir()).err().map(text));
    problems.extend(store(options, token).err());
    problems.extend(other_members(options).await);
    problems
}

pub fn worker(paths: &Paths, token: Option<&TokenSource>) -> Vec<String> {
    let mut problems = directories(paths);
    if let Some(token) = token.filter(|_| !paths.kubelet_kubeconfig().exists()) {
        problems.extend(check_token(token, Role::Worker).err());
    }
    problems
}

/// Returns a reason why the service may be unable to find or run its programs. This is only a warning, because the user may still
/// install the programs or fix the directories' permissions before the service starts.
pub fn doubts(paths: &Paths, is_controller: bool) -> Option<String> {
    let name = if is_controller { plan::KUBE_APISERVER } else { "kubelet" };
    if paths.bin_dir.is_none() && executables::has_programs_inside() {
        return None;
    }
    let program = match SearchPath::of(paths).find(name) {
        Ok(program) => std::fs::canonicalize(&program).unwrap_or(program),
        Err(missing) => return Some(text(missing)),
    };
    let is_closed =
        |dir: &&Path| is_controller && dir.metadata().is_ok_and(|found| found.mode() & 0o001 == 0);
    let closed = program.ancestors().skip(1).find(is_closed)?.display();
    Some(format!(
        "the system user of {name} may not enter {closed}, so it cannot run its program: move the programs, or make the directory \
         accessible to all users"
    ))
}

/// Reports each configured listen address that this machine does not have.
pub(crate) fn missing_addresses(options: &ControllerOptions) -> Vec<String> {
    let is_missing = |address: &IpAddr| {
        TcpListener::bind((*address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    };
    let mut problems = Vec::new();
    for claim in listeners(options, &plan_of(options)) {
        let Some(address) = claim.address.filter(is_missing) else { continue };
        let field = match claim.component {
            KUBE_CONTROLLER_MANAGER => "spec.controllerManager.extraArgs[bind-address]",
            KUBE_SCHEDULER => "spec.scheduler.extraArgs[bind-address]",
            _ if claim.configured_by.starts_with("spec.api.") => "spec.api.address",
            _ => claim.configured_by,
        };
        problems.push(format!(
            "{field}: this machine does not have the address {address}, so k0s cannot listen on it: correct the field, or remove it to \
             use the default"
        ));
    }
    problems.dedup();
    problems
}

fn directories(paths: &Paths) -> Vec<String> {
    let mut problems: Vec<String> = paths.check().err().map(text).into_iter().collect();
    problems.extend(backup::check_complete(paths).err().map(text));
    if let Some(bin_dir) = paths.bin_dir.as_ref().filter(|bin_dir| !bin_dir.is_dir()) {
        problems.push(format!("--bin-dir: {} is not a directory", bin_dir.display()));
    }
    for (path, flag) in [(&paths.data_dir, "--data-dir"), (&paths.run_dir, "--run-dir")] {
        if let Some(file) = path.ancestors().find(|part| part.exists() && !part.is_dir()) {
            problems.push(format!("{} is not a directory: choose another {flag}", file.display()));
        }
    }
    problems
}

fn ports_in_use(options: &ControllerOptions) -> Vec<String> {
    if !matches!(instance::of_running_instance(&options.paths), Ok(Instance::NotRunning)) {
        return Vec::new();
    }
    let is_foreign = |holder: &String| !OF_K0S.iter().any(|name| holder.starts_with(name));
    let taken =
        listeners(options, &plan_of(options)).into_iter().filter_map(|claim| ports::check(&[claim]).err());
    taken.filter(|taken| taken.holder.as_ref().is_some_and(is_foreign)).map(text).collect()
}

/// Returns the conflict if another process listens on the port for the datastore's other members.
pub(crate) fn taken_peer_port(options: &ControllerOptions) -> Option<ports::PortInUse> {
    let own = format!("(pid {})", std::process::id());
    let taken = ports::check(&[peer_listener(options)?]).err()?;
    taken.holder.as_ref().is_some_and(|holder| !holder.ends_with(&own)).then_some(taken)
}

/// Reports missing files that a component is told to read. Files in k0s's own directories are skipped: a start creates them.
fn missing_files(options: &ControllerOptions) -> Vec<String> {
    let paths = &options.paths;
    let mut problems = Vec::new();
    for spec in plan_of(options).stages.iter().flatten() {
        let flags = spec.args.iter().filter_map(|argument| argument.strip_prefix("--")?.split('=').next());
        for flag in
            flags.filter(|flag| (flag.ends_with("file") || flag.ends_with("config")) && *flag != "log-file")
        {
            let file = paths.data_dir.join(plan::last_value(&spec.args, flag).unwrap_or_default());
            let is_own = file.starts_with(&paths.data_dir) || file.starts_with(&paths.run_dir);
            if !is_own && matches!(file.try_exists(), Ok(false)) {
                let name = &spec.name;
                let file = file.display();
                problems.push(format!("{file} does not exist, and {name} needs it for --{flag}: create it, or correct the configuration"));
            }
        }
    }
    let certificate =
        crate::config::CUSTOM_CERTIFICATE.map(|flag| (flag, options.config.spec.api.extra_args.get(flag)));
    for (flag, file) in certificate {
        if let Some(file) = file.filter(|file| matches!(paths.data_dir.join(file).try_exists(), Ok(false))) {
            problems.push(format!(
                "spec.api.extraArgs[{flag}]: {file} does not exist: create it, or correct the configuration"
            ));
        }
    }
    problems
}

/// Predicts whether `join::entry` or the datastore would refuse the start.
fn store(options: &ControllerOptions, token: Option<&TokenSource>) -> Result<(), String> {
    let datastore = &options.datastore;
    let paths = &options.paths;
    match (datastore::standing(datastore, paths).map_err(text)?, token) {
        (Standing::Left, _) => Err(text(EntryError::HasLeft { data_dir: paths.data_dir.clone() })),
        (Standing::Belongs, _) | (Standing::New, None) => existing::check(datastore, paths).map_err(text),
        (_, None) => Err(text(EntryError::TokenMissing { data_dir: paths.data_dir.clone() })),
        (_, Some(_)) if !datastore.kind().is_shared() => Err(text(EntryError::NotShared)),
        (_, Some(token)) => check_token(token, Role::Controller),
    }
}

/// Asks the running datastore whether it has members that the new options would leave behind.
async fn other_members(options: &ControllerOptions) -> Option<String> {
    let is_raft = matches!(options.datastore, Datastore::Raft { .. });
    if is_raft && !options.single || !matches!(existing::Held::read(&options.paths), Ok(existing::Held::Raft))
    {
        return None;
    }
    let members = Members::of(&options.paths.datastore_socket());
    match tokio::time::timeout(MEMBERS_WITHIN, members.known()).await.ok()?.ok()?.members.len() {
        0 | 1 => None,
        members if is_raft => Some(text(DatastoreError::NotSingle(members - 1))),
        members => (!options.datastore.kind().is_shared()).then(|| text(ExistingError::Shared(members - 1))),
    }
}

/// Checks a join token. A token file that is absent or empty is accepted, because machine images get their token later.
fn check_token(token: &TokenSource, role: Role) -> Result<(), String> {
    match token {
        TokenSource::File(file) if !file.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) => {
            Ok(())
        }
        TokenSource::File(file) => {
            token.read(role).map(drop).map_err(|error| format!("{}: {}", file.display(), text(error)))
        }
        _ => token.read(role).map(drop).map_err(text),
    }
}

fn text(error: impl Error + 'static) -> String {
    with_causes(&error).to_string()
}
