//! Turns `spec.registries` into containerd's files, and keeps them in a Secret that nodes may read.
//!
//! Invariant: a registry whose CA or login cannot be read keeps its previous files, and does not block other registries. Every
//! round reads `spec.registries` again, together with the files and Secrets that it names, so no change needs a restart.

mod hosts_file;

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::DeleteParams;
use serde_json::{Value, json};
use worker::host::causes::with_causes;
use worker::host::text;

use self::hosts_file::{Access, CAS, Files};
use crate::cluster::context::{Context, SYSTEM};
use crate::cluster::objects;
use crate::config::registries::{Registry, has_certificate};
use crate::config::{self, Source};
use crate::kubernetes::reconcile::{
    Cache, Decision, Describe, Failure, Memory, Part, Subject, Watches, api, named,
};
use crate::machine::airgap::login;
use crate::os::blocking::blocking;

/// Name of the Secret that the nodes read.
const NAME: &str = "k0s-registries";
const SUBJECT: &str = "registries";
/// The limit of Kubernetes for the data of a Secret.
const SECRET_BYTES_MAX: usize = 1 << 20;
const READ_EVERY: Duration = Duration::from_secs(10);

/// The files of each registry, by the name of its directory.
type Directories = BTreeMap<String, Files>;

pub struct Registries {
    cx: Context,
    published: Cache<Directories>,
    /// The last valid content of `k0s.yaml`, and the `spec.registries` in it.
    of_file: Memory<(Vec<u8>, Vec<Registry>)>,
}

pub struct Facts {
    registries: Vec<(Registry, Result<Access, Failure>)>,
    published: Option<Directories>,
}

/// Returns a Role and a RoleBinding called `name` that let nodes read the Secret. Join tokens do not get this permission.
pub fn rights(name: &str) -> [Value; 2] {
    let group = "rbac.authorization.k8s.io";
    let metadata = json!({"name": name, "namespace": SYSTEM, "labels": objects::common_labels("registries")});
    let rule = json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": [NAME], "verbs": ["get", "list", "watch"]});
    [
        json!({"apiVersion": format!("{group}/v1"), "kind": "Role", "metadata": metadata, "rules": [rule]}),
        json!({
            "apiVersion": format!("{group}/v1"),
            "kind": "RoleBinding",
            "metadata": metadata,
            "roleRef": {"apiGroup": group, "kind": "Role", "name": name},
            "subjects": [{"apiGroup": group, "kind": "Group", "name": "system:nodes"}],
        }),
    ]
}

impl Registries {
    pub fn new(cx: Context, watches: &mut Watches) -> Registries {
        watches.value(&cx.desired);
        let published = watches.cache(cx.within::<Secret>(SYSTEM), named(NAME), |secret| {
            Some(
                secret
                    .data
                    .and_then(|data| serde_json::from_slice(&data.get("files")?.0).ok())
                    .unwrap_or_default(),
            )
        });
        let of_file = Memory::<(Vec<u8>, _)>::default();
        of_file.get().1 = cx.own.spec.registries.clone();
        Registries { cx, published, of_file }
    }

    async fn setting(&self) -> Result<Vec<Registry>, Failure> {
        if self.cx.settings.has_dynamic_config {
            return Ok(self.cx.desired.borrow().of_objects().ok_or(Failure::Unknown)?.spec.registries);
        }
        if let Some(file) = &self.cx.settings.config_file
            && let Ok(text) = read(&file.to_string_lossy()).await
            && self.of_file.get().0 != text.as_bytes()
        {
            let invalid = |error| {
                format!(
                    "the previous registry settings stay in use, because {} is not valid: {}",
                    file.display(),
                    with_causes(&error)
                )
            };
            if let Some(registries) = config::registries_in(text.as_bytes()).map_err(invalid)? {
                *self.of_file.get() = (text.into_bytes(), registries);
            }
        }
        Ok(self.of_file.get().1.clone())
    }

    async fn access(&self, registry: &Registry) -> Result<Access, Failure> {
        let Registry { host, ca_file, login_file, login_secret, .. } = registry;
        let mut access = Access { ca: registry.ca.clone(), authorization: None };
        if !ca_file.is_empty() {
            let pem = Some(read(ca_file).await.describe("caFile")?).filter(|pem| has_certificate(pem));
            access.ca += &format!("\n{}", pem.ok_or(format!("caFile: {ca_file} has no PEM certificate"))?);
        }
        if !login_file.is_empty() {
            let missing = format!(
                "loginFile: {login_file} must contain either one line USER:PASSWORD, or a login for {host} in `auths`"
            );
            access.authorization =
                Some(authorization(&read(login_file).await.describe("loginFile")?, host).ok_or(missing)?);
        }
        if !login_secret.is_empty() {
            let secret = self.cx.within::<Secret>(SYSTEM).get_opt(&api::path_segment(login_secret)).await?;
            let data = secret
                .ok_or(format!("loginSecret: kube-system has no Secret {login_secret}"))?
                .data
                .unwrap_or_default();
            let field = |name: &str| {
                Some(text::decode(&data.get(name)?.0).ok()?.trim_end_matches(['\r', '\n']).to_owned())
            };
            let found = field(".dockerconfigjson")
                .and_then(|text| authorization(&text, host))
                .or_else(|| Some(login::basic(&field("username")?, &field("password")?)));
            access.authorization = Some(found.ok_or(format!(
                "loginSecret: {login_secret} must contain either the keys username and \
                password, or a login for {host} in .dockerconfigjson"
            ))?);
        }
        Ok(access)
    }
}

async fn read(file: &str) -> Result<String, String> {
    let path = std::path::PathBuf::from(file);
    let read = move || match path.metadata()?.is_file() {
        true => Source::File(path).read(),
        // Reading a pipe would block.
        false => Err(std::io::Error::other("it is not a regular file")),
    };
    let bytes =
        blocking(read).await.map_err(|error| format!("cannot read {file}: {error}"))?.unwrap_or_default();
    Ok(text::decode(&bytes).map_err(|error| format!("{file} {error}"))?.into_owned())
}

fn authorization(text: &str, host: &str) -> Option<String> {
    if text.trim_start().starts_with('{') {
        return login::stored(&serde_json::from_str(text).ok()?, host);
    }
    let (user, password) =
        Some(text.trim_matches(['\r', '\n'])).filter(|line| !line.contains('\n'))?.split_once(':')?;
    Some(login::basic(user, password))
}

/// If the files do not fit into the Secret, returns a message that says so and names the registry with the largest CA.
fn oversize(
    wanted: Option<&Directories>,
    registries: &[(Registry, Result<Access, Failure>)],
) -> Option<String> {
    let bytes = Some(json!(wanted).to_string().len()).filter(|bytes| *bytes > SECRET_BYTES_MAX)?;
    let sizes = registries
        .iter()
        .map(|(registry, access)| (access.as_ref().map_or(0, |it| it.ca.len()), &registry.host));
    let (largest, host) = sizes.max()?;
    Some(format!(
        "spec.registries needs {} KiB, and its Secret can hold 1024 KiB; the largest CA is that of {host}, with {} KiB",
        bytes / 1024,
        largest / 1024
    ))
}

impl Part for Registries {
    type Facts = Facts;
    /// `None` deletes the Secret.
    type Step = Option<Directories>;

    fn subject(&self) -> Subject {
        Subject::error(SUBJECT)
    }

    async fn observe(&self) -> Result<Facts, Failure> {
        let mut facts = Facts { registries: Vec::new(), published: self.published.only()? };
        for registry in self.setting().await? {
            let access = self.access(&registry).await;
            facts.registries.push((registry, access));
        }
        Ok(facts)
    }

    fn decide(Facts { registries, published }: Facts, decision: &mut Decision<Self::Step>) {
        let mut wanted = Directories::new();
        for (registry, access) in &registries {
            if let Err(failure) = access {
                decision.failed(
                    Subject::error(format!("{SUBJECT}: {}", registry.host)).remedy(
                        "correct this setting; until then, nodes keep their last settings for this registry",
                    ),
                    failure.clone(),
                );
            }
            let name = hosts_file::directory(registry);
            let files =
                hosts_file::files(registry, &registries).or_else(|| published.as_ref()?.get(name).cloned());
            wanted.extend(files.map(|files| (name.to_owned(), files)));
        }
        // If a registry keeps its previous files, also keep the CAs that those files name.
        let accesses = registries.iter().filter_map(|(_, access)| access.as_ref().ok());
        let mut cas = published.as_ref().and_then(|all| all.get(CAS)).cloned().unwrap_or_default();
        cas.extend(accesses.map(|access| hosts_file::ca_file(&access.ca)));
        cas.retain(|name, _| wanted.values().flat_map(Files::values).any(|text| text.contains(name)));
        wanted.extend((!cas.is_empty()).then(|| (CAS.to_owned(), cas)));
        let wanted = Some(wanted).filter(|wanted| !wanted.is_empty());
        if let Some(message) = oversize(wanted.as_ref(), &registries) {
            let remedy =
                "keep only the CAs that each registry needs in its caFile; nodes keep their last settings";
            decision.problem(Subject::error(SUBJECT).key("size").remedy(remedy), message);
        } else if wanted != published {
            decision.step(Subject::error(SUBJECT), wanted);
        }
        decision.again_after = Some(READ_EVERY);
    }

    async fn act(&self, wanted: &Option<Directories>) -> Result<(), Failure> {
        let secrets = self.cx.within::<Secret>(SYSTEM);
        let Some(wanted) = wanted else {
            return api::optional(secrets.delete(NAME, &DeleteParams::default()).await)
                .map(drop)
                .describe("cannot delete their Secret");
        };
        let metadata = json!({"name": NAME, "labels": objects::common_labels("registries")});
        let data = json!({"files": ByteString(json!(wanted).to_string().into_bytes())});
        api::apply(
            &secrets,
            &json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}),
        )
        .await
        .map(drop)
        .describe("cannot write their Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decided(login: Result<Access, Failure>, published: Option<Directories>) -> Directories {
        let text = b"spec: {registries: [{host: 'mirror:5000'}, {host: '*', mirrors: ['https://mirror:5000/v2/cache']}, {host: a}, {host: b, mirrors: ['http://other']}]}";
        let accesses = [login].into_iter().chain(std::iter::repeat_with(|| Ok(Access::default())));
        let registries = config::registries_in(text).unwrap().unwrap().into_iter().zip(accesses).collect();
        Decision::of::<Registries>(Facts { registries, published }).steps()[0].clone().unwrap()
    }

    #[test]
    fn a_login_goes_only_to_its_host_and_its_loss_keeps_the_last_files() {
        let mut files =
            decided(Ok(Access { ca: String::new(), authorization: authorization("u:p:q\r\n", "") }), None);
        let (own, of_mirror) =
            files["a"]["hosts.toml"].split_once("[host.\"https://mirror:5000/v2/cache\"]").unwrap();
        assert!(
            !own.contains("Basic")
                && of_mirror.contains("Basic dTpwOnE=")
                && of_mirror.contains("override_path = true")
        );
        assert!(!files["b"]["hosts.toml"].contains("Basic"));
        // containerd tries the `[host]` tables first.
        let (last, first) =
            files["mirror:5000"]["hosts.toml"].split_once("[host.\"https://mirror:5000\"]").unwrap();
        assert!(last.contains("Basic") && !last.contains("[host.") && !first.contains("Basic"));
        let all = files.clone();
        files.remove("b");
        assert_eq!(decided(Err("gone".to_owned().into()), Some(files)), all);
    }

    #[test]
    fn the_ca_of_a_mirror_is_stored_once_and_stays_while_its_file_cannot_be_read() {
        let with_ca = |bytes: usize| {
            let ca =
                format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", "A".repeat(bytes));
            Ok(Access { ca, authorization: None })
        };
        let files = decided(with_ca(600_000), None);
        let [name] = Vec::from_iter(files[CAS].keys())[..] else { panic!("{:?}", files[CAS].keys()) };
        for directory in ["mirror:5000", "_default", "a"] {
            assert!(files[directory]["hosts.toml"].contains(&format!("ca = \"../+cas/{name}\"")));
        }
        assert_eq!(files.keys().next().unwrap(), CAS);
        let mut earlier = files.clone();
        earlier.remove("b");
        assert!(decided(Err("gone".to_owned().into()), Some(earlier)) == files);

        let [registry] =
            config::registries_in(b"spec: {registries: [{host: a}]}").unwrap().unwrap().try_into().unwrap();
        let facts = Facts { registries: vec![(registry, with_ca(1_100_000))], published: None };
        Decision::of::<Registries>(facts).assert(&["the largest CA is that of a"]);
    }

    #[test]
    fn mistakes_name_their_field_and_no_password() {
        for (entries, expected) in [
            ("{host: 'https://a'}", "[0].host"),
            ("{host: ..}", "[0].host"),
            ("{host: a}, {host: a}", "[1].host"),
            ("{host: a, mirrors: ['https://u:hush@m']}", "[0].mirrors[0]"),
            ("{host: a, ca: /etc/ca.crt}", "to give a path, use caFile"),
            ("{host: '*', loginSecret: s}", "only mirrors"),
        ] {
            let error = with_causes(
                &config::registries_in(format!("spec: {{registries: [{entries}]}}").as_bytes()).unwrap_err(),
            );
            assert!(error.contains(expected) && !error.contains("hush"), "{error}");
        }
    }
}
