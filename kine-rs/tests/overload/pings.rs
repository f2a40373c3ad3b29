//! Keepalive pings are counted as grpc-go counts them. A real etcd is the reference.

use crate::http2::{ACK, Client, DATA, GOAWAY, Goaway, HEADERS, PING};
use crate::servers::{Inside, Process};
use kine_rs::config::{Config, Connections};
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use std::net::SocketAddr;
use std::time::Duration;

const ENHANCE_YOUR_CALM: u32 = 11;
/// The server disconnects a client when it receives this many pings in a row.
const PINGS_MAX: usize = 4;
const MANY: usize = 50;

/// Sends a ping. Returns true if the server answers it, and false if the server sends GOAWAY.
fn ping(client: &mut Client) -> bool {
    client.send(PING, 0, 0, b"12345678");
    let answer = client.until(|frame| (frame.kind == PING && frame.flags & ACK != 0) || frame.kind == GOAWAY);
    answer.expect("the connection goes on").kind == PING
}

/// Sends `PINGS_MAX` pings, of which all but the last must be answered. Returns the server's GOAWAY frame.
fn ping_too_often(client: &mut Client) -> Option<Goaway> {
    for _ in 1..PINGS_MAX {
        assert!(ping(client), "too early");
    }
    client.send(PING, 0, 0, b"12345678");
    client.goaway()
}

fn too_many_pings(last_stream: u32) -> Option<Goaway> {
    Some(Goaway { last_stream, code: ENHANCE_YOUR_CALM, reason: "too_many_pings".into() })
}

fn get(client: &mut Client) -> u32 {
    let stream =
        client.call("/etcdserverpb.KV/Range", &RangeRequest { key: "k".into(), ..Default::default() });
    client.until(|frame| frame.kind == HEADERS && frame.ends(stream)).expect("answered");
    stream
}

/// Opens a watch, so that the connection has a request in progress.
fn watch(client: &mut Client) -> u32 {
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let stream = client.open("/etcdserverpb.Watch/Watch");
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    client.message(stream, &request, false);
    client.until(|frame| frame.kind == DATA && frame.stream == stream).expect("created");
    stream
}

fn pings_are_counted(address: SocketAddr) {
    // Ping without a request in progress.
    assert_eq!(ping_too_often(&mut Client::connect(address)), too_many_pings(0));
    // Ping after a finished request. The server has just sent an answer, so it does not count the next ping.
    let mut client = Client::connect(address);
    let stream = get(&mut client);
    assert_eq!(ping_too_often(&mut client), too_many_pings(stream));
    // Ping with a request in progress, more often than every five seconds. A delayed ping is not counted, so more may be needed.
    let mut client = Client::connect(address);
    let stream = watch(&mut client);
    assert!((1..PINGS_MAX).all(|_| ping(&mut client)), "too early");
    while ping(&mut client) {}
    assert_eq!(client.goaway(), too_many_pings(stream));
    // Each answer to a request resets the count.
    let mut client = Client::connect(address);
    for _ in 0..MANY {
        get(&mut client);
        assert!(ping(&mut client) && ping(&mut client) && ping(&mut client));
    }
    // Acknowledgements of pings that the server never sent do not count as pings.
    let mut client = Client::connect(address);
    for _ in 0..MANY {
        client.send(PING, ACK, 0, b"12345678");
    }
    assert!(ping(&mut client));
}

#[test]
fn a_client_that_pings_too_often_is_disconnected_as_by_etcd() {
    pings_are_counted(Process::etcd(&[]).address());
    let server = Inside::start(Config::default());
    pings_are_counted(server.address());
    server.stop();
}

/// With a minimum interval near zero, no ping is too early. Pings without a request in progress are still limited.
fn pings_at_leisure(address: SocketAddr) {
    let mut client = Client::connect(address);
    let stream = watch(&mut client);
    assert!((0..MANY).all(|_| ping(&mut client)));
    get(&mut client);
    assert!((0..MANY).all(|_| ping(&mut client)), "{stream} is still under way");
    assert_eq!(ping_too_often(&mut Client::connect(address)), too_many_pings(0));
}

#[test]
fn a_client_that_respects_the_minimum_ping_interval_is_never_cut_off() {
    pings_at_leisure(Process::etcd(&["--grpc-keepalive-min-time=1ns"]).address());
    let connections =
        Connections { client_ping_interval_min: Some(Duration::from_nanos(1)), ..Connections::default() };
    let server = Inside::start(Config { connections, ..Config::default() });
    pings_at_leisure(server.address());
    server.stop();
}
