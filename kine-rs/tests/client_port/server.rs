//! A server in this process.

use kine_rs::backend::Endpoint;
use kine_rs::config::{Config, Listen};
use kine_rs::embed::Datastore;
use std::net::SocketAddr;
use std::time::Duration;
use testkit::http::{self, Answer};
use tonic::transport::Channel;

pub struct Server {
    datastore: Datastore,
}

impl Server {
    pub fn start(config: Config) -> Server {
        Server::start_at(vec![Listen::Tcp(([127, 0, 0, 1], 0).into())], config)
    }

    pub fn start_at(listen: Vec<Listen>, config: Config) -> Server {
        let config = Config { endpoint: Endpoint::Memory, listen, ..config };
        Server { datastore: Datastore::start(config).expect("the server starts") }
    }

    pub fn address(&self) -> SocketAddr {
        self.datastore.addresses()[0]
    }

    pub fn addresses(&self) -> &[SocketAddr] {
        self.datastore.addresses()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    pub async fn connect(&self) -> Channel {
        testkit::server::connect(&self.url()).await.expect("the server listens")
    }

    pub fn get(&self, path: &str) -> Answer {
        http::get(self.address(), path)
    }

    pub fn post(&self, path: &str, body: &str) -> Answer {
        http::post(self.address(), path, body)
    }

    pub fn stop(self) {
        self.datastore.stop(Duration::from_secs(5));
    }
}
