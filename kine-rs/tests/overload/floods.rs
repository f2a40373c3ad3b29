//! Abuse of the HTTP/2 protocol, up to its limits and beyond. The server closes the offending connection and keeps serving.

use crate::http2::{
    CONTINUATION, Client, DATA, END_HEADERS, Goaway, HEADERS, RST_STREAM, frame, literal, request_headers,
};
use crate::servers::Inside;
use kine_rs::config::{Config, Connections};
use prost::Message;
use proto::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest};
use std::net::SocketAddr;

const CANCEL: [u8; 4] = [0, 0, 0, 8];
const COMPRESSION_ERROR: u32 = 9;
const ENHANCE_YOUR_CALM: u32 = 11;
const REFUSED_STREAM: [u8; 4] = [0, 0, 0, 7];
const RANGE: &str = "/etcdserverpb.KV/Range";

fn get(client: &mut Client) -> bool {
    let stream = client.call(RANGE, &RangeRequest { key: "k".into(), ..Default::default() });
    client.until(|frame| frame.ends(stream)).is_some()
}

fn serves_others(address: SocketAddr) {
    assert!(get(&mut Client::connect(address)));
}

/// Opens and resets this many streams in one burst.
fn reset_rapidly(address: SocketAddr, streams: usize) -> Client {
    let mut client = Client::connect(address);
    assert!(get(&mut client));
    let headers = request_headers(RANGE);
    let burst: Vec<u8> = (3..)
        .step_by(2)
        .take(streams)
        .flat_map(|stream| {
            [frame(HEADERS, END_HEADERS, stream, &headers), frame(RST_STREAM, 0, stream, &CANCEL)]
        })
        .flatten()
        .collect();
    // The server may close the connection while the burst is being sent.
    client.try_send_bytes(&burst).ok();
    client
}

#[test]
fn a_burst_of_cancelled_requests_is_taken_and_an_endless_one_is_not() {
    let server = Inside::start(Config::default());
    let mut client = reset_rapidly(server.address(), 500);
    client.skip_streams(501);
    assert!(get(&mut client), "500 cancelled requests are no attack");
    // hyper accepts streams between two reads. Resets count toward the limit only if they arrive faster than hyper accepts the
    // streams, so retry until that happens.
    let flooded = (0..).find_map(|_| reset_rapidly(server.address(), 100_000).goaway());
    let Some(Goaway { code, reason, .. }) = flooded else { unreachable!("an endless search") };
    assert_eq!((code, reason.as_str()), (ENHANCE_YOUR_CALM, "too_many_resets"));
    serves_others(server.address());
    server.stop();
}

#[test]
fn headers_are_limited_in_size_and_in_number_of_frames() {
    let server = Inside::start(Config::default());
    let headers = |count: usize| -> Vec<u8> {
        let value = "v".repeat(100);
        let more = (0..count).flat_map(|n| literal(&format!("x-{n}"), &value));
        request_headers(RANGE).into_iter().chain(more).collect()
    };
    // HTTP/2 counts each header as its length plus 32 bytes.
    let ask = |headers: &[u8]| {
        let mut client = Client::connect(server.address());
        let mut pieces = headers.chunks(16 << 10);
        let first = pieces.next().expect("there are headers");
        client.send(HEADERS, 0, 1, first);
        for piece in pieces {
            client.try_send(CONTINUATION, 0, 1, piece).ok();
        }
        client.try_send(CONTINUATION, END_HEADERS, 1, &[]).ok();
        client.try_send(DATA, 1, 1, &[0, 0, 0, 0, 3, 0x0a, 1, b'k']).ok();
        client
    };
    let answered =
        |mut client: Client| client.until(|frame| frame.kind == DATA && frame.stream == 1).is_some();
    assert!(answered(ask(&headers(100))), "14 KB of headers are taken");
    let mut refused = ask(&headers(150));
    let end = refused.until(|frame| frame.ends(1)).expect("answered");
    assert_eq!(end.kind, HEADERS, "a status and no more: 431");
    let goaway = ask(&headers(2_000)).goaway().expect("told why");
    assert!([COMPRESSION_ERROR, ENHANCE_YOUR_CALM].contains(&goaway.code), "{goaway:?}");
    serves_others(server.address());
    server.stop();
}

#[test]
fn endless_headers_close_the_connection() {
    let server = Inside::start(Config::default());
    let mut client = Client::connect(server.address());
    client.send(HEADERS, 0, 1, &request_headers(RANGE));
    // The frames can be empty, because the limit is on their number.
    while client.try_send(CONTINUATION, 0, 1, &[]).is_ok() {}
    let goaway = client.goaway();
    // The connection may have been reset before this client could read the GOAWAY frame.
    if let Some(goaway) = goaway {
        assert_eq!((goaway.code, goaway.reason.as_str()), (ENHANCE_YOUR_CALM, "too_many_continuations"));
    }
    serves_others(server.address());
    server.stop();
}

#[test]
fn streams_beyond_the_bound_of_a_connection_are_refused() {
    const STREAMS: u32 = 10;
    let connections = Connections { concurrent_streams_max: STREAMS, ..Connections::default() };
    let server = Inside::start(Config { connections, ..Config::default() });
    let mut client = Client::connect(server.address());
    assert!(get(&mut client), "the settings are known from here on");
    let streams: Vec<u32> = (0..=STREAMS).map(|_| client.open("/etcdserverpb.Watch/Watch")).collect();
    let refused = client.until(|frame| frame.kind == RST_STREAM).expect("one is refused");
    assert_eq!((refused.stream, refused.payload.as_slice()), (streams[10], REFUSED_STREAM.as_slice()));
    client.send(RST_STREAM, 0, streams[0], &CANCEL);
    assert!(get(&mut client), "the place of one that has ended is free");
    server.stop();
}

#[test]
fn a_burst_of_lease_renewals_does_not_end_the_connection() {
    let server = Inside::start(Config::default());
    let mut client = Client::sending(server.address());
    client.allow(0, 1 << 24);
    let stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive");
    let request = LeaseKeepAliveRequest { id: 1 << 60 }.encode_to_vec();
    let message = [&[0, 0, 0, 0, request.len() as u8][..], &request].concat();
    let renewals = client.window(stream) as usize / message.len();
    client.try_send_bytes(&frame(DATA, 0, stream, &message).repeat(renewals)).expect("sent");
    assert!(get(&mut client), "{:?}", client.goaway());
    server.stop();
}

#[test]
fn empty_frames_do_not_keep_the_server_busy() {
    let server = Inside::start(Config::default());
    let mut client = Client::connect(server.address());
    let stream = client.open("/etcdserverpb.Watch/Watch");
    while client.try_send(DATA, 0, stream, &[]).is_ok() {}
    if let Some(goaway) = client.goaway() {
        assert_eq!((goaway.code, goaway.reason.as_str()), (ENHANCE_YOUR_CALM, "too_many_data_frames"));
    }
    serves_others(server.address());
    server.stop();
}
