//! Kubeconfig files with embedded credentials, as k0s writes and prints them.
//!
//! Invariant: a file contains everything that its client needs, and no path of this machine.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

pub struct Kubeconfig<'a> {
    pub server: &'a str,
    pub ca_certificate: &'a str,
    /// PEM text, like `client_key`.
    pub client_certificate: &'a str,
    pub client_key: &'a str,
    pub cluster: &'a str,
    pub context: &'a str,
    pub user: &'a str,
}

impl<'a> Kubeconfig<'a> {
    /// A kubeconfig with upstream's names for cluster, context and user.
    pub fn local(
        server: &'a str,
        ca_certificate: &'a str,
        client_certificate: &'a str,
        client_key: &'a str,
    ) -> Self {
        Kubeconfig {
            server,
            ca_certificate,
            client_certificate,
            client_key,
            cluster: "local",
            context: "Default",
            user: "user",
        }
    }
}

/// Writes YAML with one value on each line and quotes only where they are needed, because scripts parse kubeconfigs with awk and sed.
pub fn yaml(value: &impl Serialize) -> String {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options).expect("keys are strings, and values are plain")
}

impl fmt::Display for Kubeconfig<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scalar = |text: &str| yaml(&text).trim_end().to_owned();
        let cluster = scalar(self.cluster);
        let context = scalar(self.context);
        let user = scalar(self.user);
        write!(
            f,
            "apiVersion: v1\n\
             kind: Config\n\
             clusters:\n\
             - name: {cluster}\n  \
               cluster:\n    \
                 server: {server}\n    \
                 certificate-authority-data: {ca}\n\
             contexts:\n\
             - name: {context}\n  \
               context:\n    \
                 cluster: {cluster}\n    \
                 user: {user}\n\
             current-context: {context}\n\
             users:\n\
             - name: {user}\n  \
               user:\n    \
                 client-certificate-data: {certificate}\n    \
                 client-key-data: {key}\n",
            server = scalar(self.server),
            ca = STANDARD.encode(self.ca_certificate),
            certificate = STANDARD.encode(self.client_certificate),
            key = STANDARD.encode(self.client_key),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_is_yaml_with_embedded_data() {
        let text = Kubeconfig {
            context: "it's \"odd\": #1",
            ..Kubeconfig::local("https://localhost:6443", "ca", "cert", "key")
        }
        .to_string();
        assert!(text.contains("    server: https://localhost:6443\n"), "{text}");
        let value: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!(value["current-context"], "it's \"odd\": #1");
        assert_eq!(value["clusters"][0]["cluster"]["server"], "https://localhost:6443");
        assert_eq!(value["contexts"][0]["context"]["user"], "user");
        assert_eq!(value["users"][0]["user"]["client-key-data"], "a2V5");
    }
}
