//! Probes of the controllers: a write and its watch event, admission, and each API server's connection to each node.

use std::net::IpAddr;
use std::pin::pin;

use futures::TryStreamExt;
use futures::future::{join, join_all};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{AttachParams, ListParams, LogParams, PostParams, WatchEvent, WatchParams};
use kube::client::Body;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use worker::role::readiness::diagnosis::{CHECK_LABEL, seconds, text};
use worker::status::Status;

use super::api::{Api, Kind, document};
use super::pods::{self, Server};
use super::{Check, Fault, clocks, in_pod, name};
use crate::config::join_host_port;
use crate::kubernetes::api_servers;
use crate::kubernetes::controller_list::{self, ADDRESS, LABELS, NODE};
use crate::machine::service;
use crate::operation::probe::Probe;

/// A controller that has not renewed its lease for this long may have been replaced, so its failure is only a warning.
const GONE_AFTER_SECONDS: i64 = 3600;

/// A controller whose API server is ready.
pub struct Controller {
    pub name: String,
    /// Name of the controller's lease. It is empty if the cluster cannot have a second controller.
    pub lease: String,
    pub is_own: bool,
    api: Api,
}

/// The value of this machine's `--node-name`, or else its host name.
pub fn own_name(status: &Result<Status, Fault>) -> String {
    let given = status.as_ref().ok().and_then(|status| service::value(&status.args, "node-name"));
    given.unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned()).to_lowercase()
}

/// Returns the controller or witness that a lease describes, unless that machine has stopped.
pub fn listed(lease: &Value) -> Option<controller_list::Controller> {
    controller_list::Controller::of(&serde_json::from_value(lease.clone()).ok()?)
        .filter(|found| !found.has_stopped)
}

impl Check<'_> {
    /// Creates the check's Job, and verifies that a watch receives the event for it.
    pub(super) async fn write_and_watch(&self) -> Result<(), Fault> {
        let jobs = self.api.system::<Job>();
        let own = &WatchParams::default()
            .fields(&format!("metadata.name={}", self.objects.name))
            .disable_bookmarks();
        let events = jobs.call(|jobs| async move { jobs.watch(own, "").await }).await?;
        let job = jobs.create(&self.objects.job(self.pod_spec(&Value::Null))).await?;
        self.objects.owner.get_or_init(|| job.metadata.uid.unwrap_or_default());
        match self.api.with(async |_| pin!(events).try_next().await).await {
            Ok(Some(WatchEvent::Added(_))) => Ok(()),
            _ => Err(Fault::new(
                "a write was accepted, but a watch did not receive its event",
                "see `k0s status` and `k0s logs kube-apiserver`",
            )),
        }
    }

    /// Tests admission with a dry run of a pod in `default`, because most webhooks skip `kube-system`. A denial by a policy is
    /// not a fault.
    pub(super) async fn admit(&self) {
        let pod = json!({"metadata": {"name": self.objects.name, "labels": {CHECK_LABEL: self.objects.name}}, "spec": self.pod_spec(&Value::Null)});
        let dry_run = PostParams { dry_run: true, ..PostParams::default() };
        let admitted = self.api.with(async |client| {
            let pod: Pod = serde_json::from_value(pod).map_err(kube::Error::SerdeError)?;
            match kube::Api::namespaced(client, "default").create(&dry_run, &pod).await {
                Err(kube::Error::Api(status)) if status.code < 500 || status.message.contains("denied") => {
                    Ok(())
                }
                answer => answer.map(drop),
            }
        });
        let fault = |fault: Fault| {
            Fault::new(
                format!("no pod can be created in the namespace default: {}", fault.cause),
                super::api::WEBHOOKS,
            )
        };
        self.outcomes.add(Probe::Admission, "", admitted.await.map_err(fault));
    }

    /// The leases of the controllers and the witnesses.
    pub(super) fn leases(&self) -> Kind<'_, Lease> {
        self.api.within("kube-node-lease")
    }

    /// Probes this controller and every other controller that has not released its lease. Returns the controllers that are ready.
    pub(super) async fn controllers(&self) -> Vec<Controller> {
        let own = &self.options.config.spec.api;
        let mut leases =
            self.leases().list(ListParams::default().labels(LABELS), document).await.unwrap_or_else(
                |fault| {
                    self.outcomes.add(Probe::Api, "", Err(fault));
                    Vec::new()
                },
            );
        leases.retain(|lease| listed(lease).is_some());
        // If two leases have the same address, the one that was renewed last wins.
        leases.sort_by_key(|lease| seconds(&lease["spec"]["renewTime"]));
        let mut all = std::collections::BTreeMap::<IpAddr, &Value>::from([(own.address, &Value::Null)]);
        all.extend(leases.iter().filter_map(|lease| {
            Some((text(&lease["metadata"]["annotations"][ADDRESS]).parse().ok()?, lease))
        }));
        let own_name = own_name(&self.own_status().await);
        let ask = async |(address, lease): (IpAddr, &Value)| {
            let is_own = address == own.address;
            let place = join_host_port(address, own.port.get());
            let machine = if is_own {
                own_name.clone()
            } else {
                text(&lease["metadata"]["annotations"][NODE]).to_owned()
            };
            let api =
                Api::new(self.options, &if is_own { own.local_url() } else { format!("https://{place}") });
            let before = Timestamp::now().as_second();
            match time_of(&api).await {
                Ok(time) => {
                    self.outcomes.add(Probe::Api, &machine, Ok(()));
                    clocks::compare(&machine, time, before, &self.outcomes);
                    return Some(Controller { name: machine, lease: name(lease).to_owned(), is_own, api });
                }
                Err(Fault { cause, remedy }) => {
                    let gone = format!(
                        "run `k0s status` on that controller; if the controller is gone for good, run `k0s kubectl -n kube-node-lease \
                         delete lease {}`",
                        name(lease)
                    );
                    let fault = Fault::new(
                        format!("the API server at {place} is not ready: {cause}"),
                        if is_own { remedy } else { gone },
                    );
                    match !is_own && seconds(&lease["spec"]["renewTime"]) < Some(before - GONE_AFTER_SECONDS)
                    {
                        true => self.outcomes.warn(Probe::Api, &machine, fault),
                        false => self.outcomes.add(Probe::Api, &machine, Err(fault)),
                    }
                }
            }
            None
        };
        join_all(all.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    pub(super) async fn reach_pods(&self, controllers: &[Controller], servers: &[Server]) {
        let servers = servers.iter().filter(|server| self.covers(name(&server.node)));
        let reach = async |(controller, server): (&Controller, &Server)| {
            let subject = format!("{} to {}", controller.name, name(&server.node));
            let (logs, exec) = join(
                self.repeat(async || read_log(&controller.api, server).await),
                self.repeat(async || execute(&controller.api, server).await),
            )
            .await;
            // The error for a refused WebSocket gives no reason, so prefer the error from reading the logs.
            let exec = exec.map_err(|own| logs.clone().err().unwrap_or(own));
            for (probe, result) in [(Probe::Logs, logs), (Probe::Exec, exec)] {
                let explain = |Fault { cause, .. }| {
                    Fault::new(
                        format!("the API server cannot reach the pod: {cause}"),
                        api_servers::remedy_for_kubelet(&cause),
                    )
                };
                self.outcomes.add(probe, &subject, result.map_err(explain));
            }
        };
        join_all(
            servers
                .flat_map(|server| controllers.iter().map(move |controller| (controller, server)))
                .map(reach),
        )
        .await;
    }
}

/// Fails unless the API server is ready. Returns the server's time in seconds since the epoch.
pub async fn time_of(api: &Api) -> Result<Option<i64>, Fault> {
    let (head, body) = api
        .with(async |client| {
            let request =
                hyper::Request::get("/readyz").body(Body::empty()).expect("the request is constant");
            let (head, body) = client.send(request).await?.into_parts();
            Ok((head, body.collect_bytes().await?))
        })
        .await?;
    if !head.status.is_success() {
        let failed: String = String::from_utf8_lossy(&body)
            .lines()
            .filter_map(|line| Some(format!(", {}", line.strip_prefix("[-]")?)))
            .collect();
        return Err(Fault::new(format!("{}{failed}", head.status), "see `k0s logs kube-apiserver`"));
    }
    let date = head.headers.get(hyper::header::DATE);
    Ok(date
        .and_then(|date| jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date.as_bytes()).ok())
        .map(Timestamp::as_second))
}

async fn read_log(api: &Api, server: &Server) -> Result<(), Fault> {
    let beginning = &LogParams { limit_bytes: Some(1024), ..LogParams::default() };
    let log =
        api.system::<Pod>().call(|pods| async move { pods.logs(name(&server.pod), beginning).await }).await?;
    (server.program.is_none() || log.contains(in_pod::GREETING))
        .then_some(())
        .ok_or(Fault::new(format!("the test pod's log has unexpected content: {log:?}"), ""))
}

async fn execute(api: &Api, server: &Server) -> Result<(), Fault> {
    let command = server
        .program
        .map_or(vec!["/pause", "-v"], |program| [pods::command(program), vec!["version"]].concat());
    let status = api
        .with(async |client| {
            let pods = kube::Api::<Pod>::namespaced(client, "kube-system");
            let mut process =
                pods.exec(name(&server.pod), command, &AttachParams::default().stderr(false)).await?;
            let status = process.take_status().expect("it is taken once");
            let mut output = process.stdout().expect("it was asked for");
            let has_output = output.read_u8().await.is_ok();
            Ok(status.await.filter(|status| has_output || status.message.is_some()).unwrap_or_default())
        })
        .await?;
    match status.status.as_deref() {
        Some("Success") => Ok(()),
        _ => Err(Fault::new(
            status.message.unwrap_or("a command in the test pod printed nothing".to_owned()),
            "",
        )),
    }
}
