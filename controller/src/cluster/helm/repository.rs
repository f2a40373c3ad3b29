//! The repository of a chart, and the files and arguments that Helm needs for it.
//!
//! Invariant: a password is passed in a file in the operation's private directory, never in an argument.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use serde_json::json;

use super::program::Home;
use crate::config::Repository;
use crate::kubernetes::reconcile::api;
use crate::kubernetes::resources::chart::{Chart, NAMESPACE, SecretRef};

/// The name under which Helm knows the repository. The configured name is not used, because it could also name a directory.
const NAME: &str = "k0s-repository";

fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().unwrap_or_default()
}

fn is_path(chart: &str) -> bool {
    chart.starts_with(['/', '.'])
}

/// Finds the chart's repository: by name if `chart` is `NAME/CHART`, and by host if it is a URL.
pub fn of_chart<'a>(chart: &str, repositories: &'a [Repository]) -> Option<&'a Repository> {
    let fitting = repositories.iter().filter(|repository| match chart.contains("://") {
        true => host(&repository.url) == host(chart),
        false => !is_path(chart) && repository.name == host(chart),
    });
    // Harbor and Nexus serve OCI and HTTP repositories on the same host, so prefer the repository of the same type as the chart.
    fitting.min_by_key(|repository| repository.url.starts_with("oci://") != chart.starts_with("oci://"))
}

/// Returns the repository that the Chart object specifies, with the settings from its Secret. If the object specifies no
/// repository, looks the chart up in the `known` repositories.
async fn resolve(
    client: &Client,
    chart: &Chart,
    known: &[Repository],
    home: &Home,
) -> Result<Option<Repository>, String> {
    let Some(own) = chart.spec.repository.clone() else {
        return Ok(of_chart(&chart.spec.chart_name, known).cloned());
    };
    let mut repository = Repository {
        name: NAME.to_owned(),
        url: own.url,
        insecure: Some(own.insecure),
        ca_file: own.ca_file,
        cert_file: own.cert_file,
        key_file: own.key_file,
        username: own.username,
        password: own.password.into(),
    };
    let SecretRef { name, namespace } = &own.config_from.unwrap_or_default().secret_ref;
    if name.is_empty() {
        return Ok(Some(repository));
    }
    let namespace = if namespace.is_empty() { NAMESPACE } else { namespace };
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &api::path_segment(namespace));
    let secret = secrets.get(&api::path_segment(name)).await;
    let secret =
        secret.map_err(|error| format!("repository.configFrom.secretRef: {}", api::reason(&error)))?;
    for (key, value) in secret.data.unwrap_or_default() {
        let text = String::from_utf8_lossy(&value.0).trim_end_matches(['\r', '\n']).to_owned();
        match key.as_str() {
            _ if text.is_empty() => {}
            "url" => repository.url = text,
            "username" => repository.username = text,
            "password" => repository.password = text.into(),
            "insecure" => repository.insecure = Some(text == "true"),
            "ca.crt" => repository.ca_file = home.write(&key, &value.0)?,
            "tls.crt" => repository.cert_file = home.write(&key, &value.0)?,
            "tls.key" => repository.key_file = home.write(&key, &value.0)?,
            _ => {}
        }
    }
    Ok(Some(repository))
}

/// Returns the chart reference to pass to Helm, and the arguments that Helm needs to fetch the chart.
pub async fn prepare(
    client: &Client,
    chart: &Chart,
    known: &[Repository],
    home: &mut Home,
) -> Result<(String, Vec<String>), String> {
    let name = chart.spec.chart_name.as_str();
    if is_path(name) {
        return Ok((name.to_owned(), vec!["--dependency-update".to_owned()]));
    }
    let Some(repository) = resolve(client, chart, known, home).await? else {
        return match name.contains("://") {
            true => Ok((name.to_owned(), Vec::new())),
            false => Err(format!(
                "chartname {name:?} names no repository of spec.extensions.helm.repositories: write REPOSITORY/CHART, oci://HOST/CHART or an absolute path"
            )),
        };
    };
    let Repository { url, username, password, ca_file, cert_file, key_file, .. } = &repository;
    let is_insecure = repository.insecure == Some(true);
    home.hide(password.reveal());
    let mut arguments = vec![format!("--insecure-skip-tls-verify={is_insecure}")];
    if !name.contains("://") {
        if url.is_empty() {
            return Err("repository.url is missing".to_owned());
        }
        let entry = json!({
            "name": NAME, "url": url, "username": username, "password": password.reveal(),
            "caFile": ca_file, "certFile": cert_file, "keyFile": key_file, "insecure_skip_tls_verify": is_insecure,
        });
        home.write("repositories.yaml", json!({"repositories": [entry]}).to_string().as_bytes())?;
        home.update_repository().await?;
        return Ok((format!("{NAME}/{}", name.split_once('/').map_or(name, |(_, chart)| chart)), arguments));
    }
    if !username.is_empty() {
        let auth = STANDARD.encode(format!("{username}:{}", password.reveal()));
        home.write("registry.json", json!({"auths": {host(name): {"auth": auth}}}).to_string().as_bytes())?;
    }
    let files = [("ca-file", ca_file), ("cert-file", cert_file), ("key-file", key_file)];
    let files = files.into_iter().filter(|(_, file)| !file.is_empty());
    arguments.extend(files.map(|(flag, file)| format!("--{flag}={file}")));
    arguments.push(format!("--plain-http={}", url.starts_with("http://")));
    Ok((name.to_owned(), arguments))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_takes_the_repository_of_its_kind() {
        let known = ["https://a/charts", "oci://a"]
            .map(|url| Repository { url: url.to_owned(), ..Repository::default() });
        assert_eq!(of_chart("oci://a/app", &known).unwrap().url, "oci://a");
        assert_eq!(of_chart("oci://a/app", &known[..1]).unwrap().url, "https://a/charts");
    }
}
