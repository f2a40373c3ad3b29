//! A throw-away control plane for `k0s sandbox`, either empty or with a copy of a backup. The functions here block.
//!
//! It is kube-apiserver on a private datastore, with kube-controller-manager and kube-scheduler as its clients. None of a
//! controller's parts runs, so a copy takes no backup, installs no chart and follows no Plan. `family` makes sure that the
//! sandbox's processes do not outlive the command.

pub mod family;

use std::path::PathBuf;

use anyhow::Context;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::{Api, DeleteParams, ListParams};
use worker::host::executables::SearchPath;

use crate::backup::history::api_server::{
    self, ACCOUNTS_KEY, ApiServer, CA_CERTIFICATE, CA_KEY, Content, KUBECONFIG, Program, Store,
};
use crate::plan::{KUBE_APISERVER, KUBE_CONTROLLER_MANAGER, KUBE_SCHEDULER};

/// kube-controller-manager creates this service account. No pod is admitted until the account exists.
const DEFAULT_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

pub struct Sandbox {
    // Declared first, so that the clients are stopped before the API server.
    clients: Vec<Program>,
    server: ApiServer,
}

impl Sandbox {
    /// Starts an empty sandbox, and returns when kube-controller-manager has created the default service account.
    pub fn start_new(search: &SearchPath) -> anyhow::Result<Sandbox> {
        let file = search.find(KUBE_APISERVER)?;
        let mut sandbox = Sandbox::of(ApiServer::start(&file, Store::open(None)?, Content::New, &[])?);
        sandbox.start_controllers(search)?;
        let Sandbox { clients, server } = &mut sandbox;
        api_server::until_served(&server.store.runtime, &server.client, DEFAULT_ACCOUNT, &mut clients[0])?;
        Ok(sandbox)
    }

    /// A sandbox without kube-controller-manager and kube-scheduler.
    pub fn of(server: ApiServer) -> Sandbox {
        Sandbox { clients: Vec::new(), server }
    }

    pub fn start_controllers_on_copy(&mut self, search: &SearchPath) -> anyhow::Result<()> {
        self.remove_aggregated_apis()
            .context("cannot remove the APIServices from the sandbox's copy of the backup")?;
        self.start_controllers(search)
    }

    fn start_controllers(&mut self, search: &SearchPath) -> anyhow::Result<()> {
        let common = [
            format!("--kubeconfig={KUBECONFIG}"),
            "--leader-elect=false".to_owned(),
            "--secure-port=0".to_owned(),
            "--kube-api-qps=200".to_owned(),
            "--kube-api-burst=400".to_owned(),
        ];
        let of_manager = vec![
            format!("--root-ca-file={CA_CERTIFICATE}"),
            format!("--cluster-signing-cert-file={CA_CERTIFICATE}"),
            format!("--cluster-signing-key-file={CA_KEY}"),
            format!("--service-account-private-key-file={ACCOUNTS_KEY}"),
            // By default, kube-controller-manager creates and searches a directory outside the sandbox.
            "--flex-volume-plugin-dir=volume-plugins".to_owned(),
        ];
        for (name, mut arguments) in [(KUBE_CONTROLLER_MANAGER, of_manager), (KUBE_SCHEDULER, Vec::new())] {
            arguments.extend_from_slice(&common);
            self.clients.push(Program::start(&search.find(name)?, &arguments, self.server.directory())?);
        }
        Ok(())
    }

    /// Deletes the aggregated APIs. A copy cannot reach their servers, and an unavailable API blocks the deletion of namespaces.
    fn remove_aggregated_apis(&self) -> kube::Result<()> {
        let services = Api::<APIService>::all(self.server.client.clone());
        let aggregated = ListParams::default().labels("!kube-aggregator.kubernetes.io/automanaged");
        self.server
            .store
            .runtime
            .block_on(services.delete_collection(&DeleteParams::default(), &aggregated))
            .map(drop)
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.server.directory().join(KUBECONFIG)
    }

    pub fn programs(&mut self) -> impl Iterator<Item = &mut Program> {
        self.clients.iter_mut().chain([&mut self.server.program])
    }
}
