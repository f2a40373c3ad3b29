//! Upstream's `K0sVars`: the paths of a running k0s, as published in its status and its runtime configuration.
//!
//! Invariant: all of upstream's keys are present, even those for features that this release lacks, because k0sctl and scripts
//! read them. The values come from `Paths`, and commands that look for the running instance read them back.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::host::paths::Paths;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct K0sVars {
    #[serde(rename = "InvocationID")]
    pub invocation_id: String,
    pub admin_kube_config_path: PathBuf,
    pub bin_dir: PathBuf,
    pub cert_root_dir: PathBuf,
    pub data_dir: PathBuf,
    pub kubelet_root_dir: PathBuf,
    pub etcd_cert_dir: PathBuf,
    pub etcd_data_dir: PathBuf,
    pub kine_socket_path: PathBuf,
    pub konnectivity_socket_dir: PathBuf,
    pub kubelet_auth_config_path: PathBuf,
    pub manifests_dir: PathBuf,
    pub run_dir: PathBuf,
    pub konnectivity_kube_config_path: PathBuf,
    #[serde(rename = "OCIBundleDir")]
    pub oci_bundle_dir: PathBuf,
    pub default_storage_type: String,
    pub runtime_config_path: PathBuf,
    pub status_socket_path: PathBuf,
    pub startup_config_path: PathBuf,
    pub helm_home: PathBuf,
    pub helm_repository_cache: PathBuf,
    pub helm_repository_config: PathBuf,
    /// Not in upstream: `--bin-dir`, the directory that executables are started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_bin_dir: Option<PathBuf>,
}

impl K0sVars {
    /// `startup_config` is the configuration file that was read, if there was one.
    pub fn new(paths: &Paths, invocation_id: String, startup_config: Option<&Path>) -> K0sVars {
        let helm_home = paths.helm_dir();
        K0sVars {
            invocation_id,
            admin_kube_config_path: paths.admin_kubeconfig(),
            bin_dir: paths.staged_bin_dir(),
            cert_root_dir: paths.pki_dir(),
            data_dir: paths.data_dir.clone(),
            kubelet_root_dir: paths.kubelet_dir(),
            etcd_cert_dir: paths.pki("etcd"),
            etcd_data_dir: paths.etcd_dir(),
            kine_socket_path: paths.datastore_socket(),
            konnectivity_socket_dir: paths.konnectivity_socket_dir(),
            kubelet_auth_config_path: paths.kubelet_kubeconfig(),
            manifests_dir: paths.manifests_dir(),
            run_dir: paths.run_dir.clone(),
            konnectivity_kube_config_path: paths.pki("konnectivity.conf"),
            oci_bundle_dir: paths.images_dir(),
            default_storage_type: "etcd".to_owned(),
            runtime_config_path: paths.runtime_config(),
            status_socket_path: paths.status_socket.clone(),
            startup_config_path: startup_config.unwrap_or(Path::new("")).to_owned(),
            helm_repository_cache: helm_home.join("cache"),
            helm_repository_config: helm_home.join("repositories.yaml"),
            helm_home,
            external_bin_dir: paths.bin_dir.clone(),
        }
    }

    pub fn paths(&self) -> Paths {
        Paths {
            data_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            status_socket: self.status_socket_path.clone(),
            bin_dir: self.external_bin_dir.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::paths::PathChoices;

    #[test]
    fn keys_are_upstreams_and_paths_can_be_read_back() {
        let paths = Paths::resolve(PathChoices::default(), true).unwrap();
        let vars = K0sVars::new(&paths, "id".into(), Some(Path::new("/etc/k0s/k0s.yaml")));
        assert_eq!(vars.paths(), paths);
        let json = serde_json::to_value(&vars).unwrap();
        let mut keys: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
        keys.sort_unstable();
        assert_eq!(
            keys.join(" "),
            "AdminKubeConfigPath BinDir CertRootDir DataDir DefaultStorageType EtcdCertDir EtcdDataDir HelmHome \
             HelmRepositoryCache HelmRepositoryConfig InvocationID KineSocketPath KonnectivityKubeConfigPath \
             KonnectivitySocketDir KubeletAuthConfigPath KubeletRootDir ManifestsDir OCIBundleDir RunDir \
             RuntimeConfigPath StartupConfigPath StatusSocketPath"
        );
    }
}
