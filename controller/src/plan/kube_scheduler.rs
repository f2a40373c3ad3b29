//! kube-scheduler: its arguments and its port.

use worker::host::arguments::{Arguments, Overridden};

use super::{Facts, Process};
use crate::config::K0sConfig;
use crate::os::accounts::Account;

pub const NAME: &str = "kube-scheduler";

const SECURE_PORT: u16 = 10259;

pub(super) fn process(config: &K0sConfig, facts: &Facts, overridden: &mut Vec<Overridden>) -> Process {
    let scheduler = &config.spec.scheduler;
    let mut arguments = Arguments::default();
    for kubeconfig in ["kubeconfig", "authentication-kubeconfig", "authorization-kubeconfig"] {
        arguments.set(kubeconfig, facts.paths.pki("scheduler.conf").display());
    }
    arguments.set("bind-address", "127.0.0.1");
    arguments.set("leader-elect", facts.has_peers);
    arguments.set("profiling", false);
    arguments.set("v", facts.log_levels.of(NAME));
    overridden.extend(arguments.override_with(NAME, &scheduler.extra_args, "spec.scheduler.extraArgs"));
    super::set_feature_gates(&mut arguments, NAME, &config.spec);
    let port = super::loopback_port(
        NAME,
        &arguments,
        &scheduler.raw_args,
        SECURE_PORT,
        "spec.scheduler.extraArgs[secure-port]",
    );
    Process {
        name: NAME,
        account: Account::KubeScheduler,
        argv: arguments.into_argv(&scheduler.raw_args),
        readiness: super::healthz(&port),
        ports: vec![port],
        stop_grace: worker::supervise::STOP_GRACE,
        files_generation: facts.renewals,
    }
}
