//! Removes the iptables rules with which upstream's k0s redirects a virtual address to its proxy.
//!
//! Upstream adds a rule at each start, and removes one only at a clean stop. The remaining rules redirect to the port of
//! upstream's proxy on the machine's own address, where nothing listens any more.

use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;
use worker::host::executables::SearchPath;
use worker::host::paths::Paths;

use crate::config::ClusterSpec;

const RULES_MAX: usize = 10_000;
const COMMAND_WITHIN: Duration = Duration::from_secs(10);

/// Failures are ignored here, because `proxy::report_silence` reports the effect of a rule that remains.
pub async fn remove_redirects(spec: ClusterSpec, paths: Paths) {
    let Some(settings) = spec.network.keepalived() else { return };
    let search = SearchPath::of(&paths);
    let port = spec.api.port.get();
    let to = settings.user_space_proxy_bind_port.get();
    for address in spec.network.virtual_addresses() {
        let family = if address.is_ipv6() { "ip6" } else { "ip" };
        // Run legacy iptables only if its `nat` table exists already, because the command would load that table.
        let has_legacy = std::fs::read_to_string(format!("/proc/net/{family}_tables_names"))
            .is_ok_and(|tables| tables.contains("nat"));
        let programs = ["xtables-nft-multi"].into_iter().chain(has_legacy.then_some("xtables-legacy-multi"));
        let rule = format!(
            "{family}tables -w -t nat -D PREROUTING -p tcp -d {address} --dport {port} -j REDIRECT --to-port {to}"
        );
        for program in Vec::from_iter(programs.flat_map(|name| search.find(name))) {
            for _ in 0..RULES_MAX {
                match timeout(
                    COMMAND_WITHIN,
                    Command::new(&program).args(rule.split(' ')).kill_on_drop(true).output(),
                )
                .await
                {
                    Ok(Ok(output)) if output.status.success() => {
                        tracing::info!("removed upstream's redirection of {address}")
                    }
                    _ => break,
                }
            }
        }
    }
}
