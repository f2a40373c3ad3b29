//! Derives the environment of a component from that of k0s, by the rules of upstream k0s.
//!
//! Does no I/O. The code that builds a component's spec calls it, and the supervisor passes on exactly the spec's environment.

use std::path::Path;

/// Marks a process as started by k0s, as upstream does.
pub const MANAGED: (&str, &str) = ("_K0S_MANAGED", "yes");

/// Name prefixes of the variables that components do not inherit. These are the service manager's variables (with which a
/// component could impersonate k0s), k0s's own variables (such as the join token), and the variables for k0s's database.
const NOT_INHERITED: [&str; 11] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_",
    "LISTEN_PID",
    "LISTEN_FD",
    "CREDENTIALS_DIRECTORY",
    "K0S_",
    "KINE_",
    "MYSQL_",
    "PGPASS",
    "PGSSL",
    "DATABASE_URL",
];
/// A variable counts as a secret if its name contains one of these words.
const OF_SECRETS: [&str; 6] = ["PASSWORD", "PASSWD", "PASSPHRASE", "SECRET", "TOKEN", "KEY"];
/// Name prefixes of the secrets that plugins of the kubelet and of containerd need to log in to a cloud's registry.
const OF_CLOUDS: [&str; 4] = ["AWS_", "AZURE_", "GOOGLE_", "ALIBABA_"];
const PULL_IMAGES: [&str; 2] = ["kubelet", "containerd"];
const PROXIES: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];

fn is_inherited(name: &str, component: &str) -> bool {
    let name = name.to_uppercase();
    let begins_with = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
    let is_secret = name.split('_').any(|word| OF_SECRETS.contains(&word));
    // Leave out proxy variables meant for other components, because a proxy URL may contain a password.
    let is_proxy_of_another =
        PROXIES.iter().any(|proxy| name.strip_suffix(proxy).is_some_and(|rest| rest.ends_with('_')));
    let is_needed = PULL_IMAGES.contains(&component) && begins_with(&OF_CLOUDS);
    !begins_with(&NOT_INHERITED) && !is_proxy_of_another && (!is_secret || is_needed)
}

/// Returns the environment for `component`, sorted by name: all of `inherited` except k0s's own variables and secrets.
///
/// A variable prefixed with the upper-cased component name and `_` (`CONTAINERD_HTTPS_PROXY`, `KUBE_APISERVER_HTTPS_PROXY`) loses
/// that prefix and overrides the plain variable. Dashes in the component name may be written as they are or, because shells
/// cannot export them, as `_`. `bin_dir` comes first in `PATH`.
pub fn component_environment(
    component: &str,
    inherited: impl IntoIterator<Item = (String, String)>,
    bin_dir: &Path,
) -> Vec<(String, String)> {
    let exact = format!("{}_", component.to_uppercase());
    let exportable = exact.replace('-', "_");
    let mut plain = std::collections::BTreeMap::new();
    let mut own = Vec::new();
    for (name, value) in inherited {
        let bare = name.strip_prefix(&exact).or_else(|| name.strip_prefix(&exportable));
        match bare {
            Some(bare) if !bare.is_empty() => own.push((bare.to_owned(), value)),
            _ if !is_inherited(&name, component) => {}
            _ => {
                plain.insert(name, value);
            }
        }
    }
    plain.extend(own);
    let path = match plain.get("PATH") {
        Some(path) if !path.is_empty() => format!("{}:{path}", bin_dir.display()),
        _ => bin_dir.display().to_string(),
    };
    plain.insert("PATH".to_owned(), path);
    plain.insert(MANAGED.0.to_owned(), MANAGED.1.to_owned());
    plain.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(component: &str, inherited: &[(&str, &str)], expected: &[(&str, &str)]) {
        let owned = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
            pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
        };
        let environment = component_environment(component, owned(inherited), Path::new("/k0s/bin"));
        assert_eq!(environment, owned(expected));
    }

    #[test]
    fn prefixed_variables_win_over_plain_ones_in_either_order() {
        let expected = [("HTTPS_PROXY", "own"), ("PATH", "/k0s/bin"), MANAGED];
        check("containerd", &[("CONTAINERD_HTTPS_PROXY", "own"), ("HTTPS_PROXY", "all")], &expected);
        check("containerd", &[("HTTPS_PROXY", "all"), ("CONTAINERD_HTTPS_PROXY", "own")], &expected);
        check("kube-apiserver", &[("KUBE_APISERVER_HTTPS_PROXY", "own"), ("HTTPS_PROXY", "all")], &expected);
        check("kube-apiserver", &[("KUBE-APISERVER_HTTPS_PROXY", "own"), ("HTTPS_PROXY", "all")], &expected);
    }

    #[test]
    fn bin_dir_leads_path_and_the_service_managers_variables_are_not_inherited() {
        check(
            "kubelet",
            &[("PATH", "/usr/bin:/bin"), ("NOTIFY_SOCKET", "/run/notify"), ("LANG", "C")],
            &[("LANG", "C"), ("PATH", "/k0s/bin:/usr/bin:/bin"), MANAGED],
        );
    }

    #[test]
    fn a_secret_reaches_only_the_component_that_it_is_for() {
        let names = [
            "AWS_SECRET_ACCESS_KEY",
            "CONTAINERD_HTTPS_PROXY",
            "GITHUB_TOKEN",
            "HTTPS_PROXY",
            "KUBE_SCHEDULER_API_KEY",
            "MYSQL_PWD",
            "PGPASSWORD",
            "SSL_CERT_FILE",
            payload::LAUNCHED_FROM,
        ];
        let inherited = |component| {
            let all = component_environment(
                component,
                names.map(|name| (name.to_owned(), String::new())),
                Path::new("/bin"),
            );
            all.into_iter().map(|(name, _)| name).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(inherited("kube-scheduler"), "API_KEY HTTPS_PROXY PATH SSL_CERT_FILE _K0S_MANAGED");
        assert_eq!(inherited("kubelet"), "AWS_SECRET_ACCESS_KEY HTTPS_PROXY PATH SSL_CERT_FILE _K0S_MANAGED");
    }
}
