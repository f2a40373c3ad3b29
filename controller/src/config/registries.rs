//! `spec.registries`: mirrors, CAs and logins of container registries, for all nodes.

use reqwest::Url;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::field::{Field, section};
use super::problem::{FieldPath, Report, quoted};
use super::secret::{HIDDEN, hidden_in};
use super::{ParseError, document};

/// The host that matches every registry.
pub const ANY: &str = "*";

section! {
    pub struct Registry: rules {
        /// As in the names of images, or in the URL of a mirror. The mirrors of `*` serve all registries that have no mirrors of their own.
        host "host": String = String::new(),
        /// URLs that are tried in this order, before the registry itself.
        mirrors "mirrors": Vec<String> = Vec::new(),
        /// PEM text of CAs that are trusted for this host, beside those of the machine.
        ca "ca": String = String::new(),
        /// A file with such CAs, on every controller.
        ca_file "caFile": String = String::new(),
        /// A file on every controller, with `USER:PASSWORD` or as `docker login` writes it.
        login_file "loginFile": String = String::new(),
        /// A Secret in `kube-system`, with `username` and `password` or with `.dockerconfigjson`.
        login_secret "loginSecret": String = String::new(),
        /// Accepts any certificate.
        insecure_skip_verify "insecureSkipVerify": bool = false,
        /// Connects without TLS.
        plain_http "plainHTTP": bool = false,
    }
}

pub(super) fn refuse_duplicates(registries: &[Registry], at: &FieldPath, report: &mut Report) {
    for (n, Registry { host, .. }) in registries.iter().enumerate() {
        if registries[..n].iter().any(|earlier| earlier.host == *host) {
            report.duplicate(&at.index(n).child("host"), host);
        }
    }
}

/// Reads `spec.registries` from a file, and ignores its other fields. Returns `None` for an empty file, which an editor may leave
/// for a moment while saving.
pub fn registries_in(text: &[u8]) -> Result<Option<Vec<Registry>>, ParseError> {
    let root = document::parse(text)?.root;
    let at = FieldPath::from("spec.registries");
    let mut registries: Vec<Registry> = Vec::new();
    let mut report = Report::default();
    let mut fields = root["spec"].as_object().into_iter().flatten();
    if let Some((_, given)) =
        fields.find(|(name, value)| name.eq_ignore_ascii_case("registries") && !value.is_null())
    {
        registries.read(given.clone(), &at, &mut report);
    }
    registries.check(&at, &mut report);
    refuse_duplicates(&registries, &at, &mut report);
    report.into_warnings()?;
    Ok((!root.is_null()).then_some(registries))
}

/// Returns `configuration` with the `spec.registries` of `file`, or `None` if the registries are unchanged or not valid.
pub fn with_registries_of(configuration: &str, file: &[u8]) -> Option<String> {
    let [old, new] = [configuration.as_bytes(), file].map(|text| registries_in(text).ok().flatten());
    let mut root = document::parse(configuration.as_bytes()).ok().filter(|_| old != new)?.root;
    root["spec"]["registries"] = new?.write();
    root.as_object().map(document::write)
}

/// Host and port of a mirror, as its URL has them.
pub fn host_of(mirror: &str) -> &str {
    mirror.split('/').nth(2).unwrap_or_default()
}

pub fn has_certificate(pem: &str) -> bool {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .is_ok_and(|der| x509_parser::parse_x509_certificate(&der).is_ok())
}

fn is_host(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c))
        && Url::parse(&format!("https://{text}")).is_ok()
}

impl Registry {
    fn rules(&self, at: &FieldPath, report: &mut Report) {
        let only_mirrors =
            Registry { host: ANY.to_owned(), mirrors: self.mirrors.clone(), ..Registry::default() };
        if self.host == ANY && *self != only_mirrors {
            report.forbidden(
                at,
                "the host `*` takes only mirrors: put a mirror's CA and login into a separate entry for the mirror's host",
            );
        } else if self.host != ANY && !is_host(&self.host) {
            let shown = self.host.rsplit('@').next().unwrap_or_default();
            report.invalid(&at.child("host"), quoted(shown), "must be a host with an optional port, such as registry.example.com:5000, without a login, a scheme or a path");
        }
        for (n, mirror) in self.mirrors.iter().enumerate() {
            let has_scheme = ["https://", "http://"].iter().any(|scheme| mirror.starts_with(scheme));
            let is_plain = mirror.chars().all(|c| c.is_ascii_graphic() && !"?#%".contains(c));
            if !(has_scheme && is_plain && is_host(host_of(mirror))) {
                report.invalid(&at.child("mirrors").index(n), quoted(&hidden_in(mirror)), "must be a URL such as \
                    https://mirror.example.com:5000. Put the mirror's login into a separate entry for the mirror's host");
            } else if self.mirrors[..n].contains(mirror) {
                report.duplicate(&at.child("mirrors").index(n), mirror);
            }
        }
        if !self.ca.is_empty() && !has_certificate(&self.ca) {
            report.invalid(
                &at.child("ca"),
                HIDDEN,
                "must be the PEM text of a certificate: to give a path, use caFile",
            );
        }
        for (field, file) in [("caFile", &self.ca_file), ("loginFile", &self.login_file)] {
            if !file.is_empty() && !file.starts_with('/') {
                report.invalid(&at.child(field), quoted(file), "must be an absolute path");
            }
        }
        if !self.login_file.is_empty() && !self.login_secret.is_empty() {
            report.forbidden(&at.child("loginSecret"), "cannot be combined with loginFile");
        }
    }
}
