//! A client that writes ConfigMaps and Secrets through any controller that answers, and remembers those that were acknowledged.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use kube::api::PostParams;
use serde_json::json;
use testkit::node::network::Network;

/// The time limit of a write. After an error or a timeout the object may or may not exist, so the next write uses a new name.
const WRITE_MAX: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct Server {
    pub url: String,
    /// The client reads this file again after each failure, because a rotation replaces it.
    pub kubeconfig: PathBuf,
}

#[derive(Default)]
pub struct Shared {
    pub servers: Mutex<Vec<Server>>,
    /// The names of the objects whose writes were acknowledged, in order. Each object also has its name in `data.name`. The lock is held
    /// during a write.
    pub acknowledged: tokio::sync::Mutex<Vec<String>>,
    is_over: AtomicBool,
}

pub struct Client {
    pub shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    pub fn start(network: &Arc<Network>, machine: usize) -> Client {
        let shared = Arc::new(Shared::default());
        let network = Arc::clone(network);
        let own = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            network.enter(machine);
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(write(&own));
        });
        Client { shared, thread: Some(thread) }
    }

    pub fn acknowledged(&self) -> Vec<String> {
        self.shared.acknowledged.blocking_lock().clone()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().ok();
    }
}

async fn write(shared: &Shared) {
    let mut client = None;
    for number in (0..).take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
        tokio::time::sleep(PAUSE).await;
        // Switch to another controller after a failure, and also now and then without a failure.
        if client.is_none() || number % 7 == 0 {
            let servers = shared.servers.lock().unwrap().clone();
            client = connect(servers.get(number % servers.len().max(1))).await;
        }
        let Some(connected) = client.clone() else { continue };
        let mut acknowledged = shared.acknowledged.lock().await;
        match tokio::time::timeout(WRITE_MAX, create(connected, number)).await {
            Ok(Ok(name)) => acknowledged.push(name),
            _ => client = None,
        }
    }
}

async fn connect(server: Option<&Server>) -> Option<kube::Client> {
    let kubeconfig = kube::config::Kubeconfig::read_from(&server?.kubeconfig).ok()?;
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &Default::default()).await.ok()?;
    config.cluster_url = server?.url.parse().unwrap();
    config.proxy_url = None;
    kube::Client::try_from(config).ok()
}

async fn create(client: kube::Client, number: usize) -> kube::Result<String> {
    let name = format!("write-{number}");
    let object = json!({"metadata": {"name": name}, "data": {"name": name}});
    if number.is_multiple_of(3) {
        let secret: Secret =
            serde_json::from_value(json!({"metadata": object["metadata"], "stringData": object["data"]}))
                .unwrap();
        Api::default_namespaced(client).create(&PostParams::default(), &secret).await?;
    } else {
        let config_map: ConfigMap = serde_json::from_value(object).unwrap();
        Api::default_namespaced(client).create(&PostParams::default(), &config_map).await?;
    }
    Ok(name)
}
