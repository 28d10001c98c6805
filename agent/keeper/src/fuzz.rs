//! Fuzz target: the frames between the agent and the keeper, and the datagrams that ask for exited
//! endpoints. `fuzz/README.md` describes the interface.
//!
//! A message is a type (one byte) and its content. Frames go through a real socket pair.

use std::fmt::Debug;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;

use dns::{Zones, ZonesChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use types::{EndpointId, MacAddr, NodeId, SealPublicKey};

use crate::ended::LivenessMessage;
use crate::frames::Frames;
use crate::message::{Reply, Request};

/// Requests and replies, alone and as streams of frames, and a datagram.
pub fn seeds() -> Vec<Vec<Vec<u8>>> {
    let requests = requests().into_iter().map(encoded::<Request>).collect::<Vec<_>>();
    let replies = replies().into_iter().map(encoded::<Reply>);
    let asked = LivenessMessage { nonce: [1; 16], endpoints: vec![ENDPOINT; 2] };
    let streams = requests.chunks(3).map(|some| some.iter().flat_map(|json| frame(json)).collect());
    let mut seeds: Vec<(u8, Vec<u8>)> = streams.map(|stream| (STREAM, stream)).collect();
    seeds.extend(requests.into_iter().map(|json| (REQUEST, json)));
    seeds.extend(replies.map(|json| (REPLY, json)));
    seeds.push((DATAGRAM, asked.encode()));
    seeds.into_iter().map(|(kind, content)| vec![[vec![kind], content].concat()]).collect()
}

/// Decodes the messages, and returns whether all are valid.
///
/// # Panics
/// A message changes when it is encoded and decoded again, or frames are not the bytes that were
/// sent.
pub fn run(messages: &[Vec<u8>]) -> bool {
    let mut zones = Zones::default();
    messages.iter().all(|message| match message.split_first() {
        Some((&STREAM, bytes)) => stream(bytes),
        Some((&REQUEST, json)) => {
            round_trip(json).map(|request| apply(request, &mut zones)).is_some()
        }
        Some((&REPLY, json)) => round_trip::<Reply>(json).is_some(),
        Some((&DATAGRAM, bytes)) => LivenessMessage::decode(bytes)
            .inspect(|asked| assert_eq!(asked.encode(), bytes))
            .is_some(),
        _ => false,
    })
}

/// Compares the received frames with a direct reading of the bytes.
fn stream(bytes: &[u8]) -> bool {
    let (mut writer, reader) = UnixStream::pair().expect("a socket pair");
    writer.set_nonblocking(true).expect("a socket option");
    reader.set_nonblocking(true).expect("a socket option");
    if writer.write_all(bytes).is_err() {
        return false;
    }
    drop(writer);
    RUNTIME.block_on(async {
        let mut frames = Frames::new(reader.try_into().expect("a socket in the runtime"));
        let mut rest = bytes;
        loop {
            let expected = next_frame(&mut rest);
            match frames.receive::<Request>().await {
                Ok(Some((request, descriptors))) => {
                    assert_eq!(Some(request), expected);
                    assert!(descriptors.is_empty());
                }
                end => {
                    assert_eq!(expected, None, "a valid frame is rejected: {end:?}");
                    assert_eq!(end.is_ok(), rest.is_empty());
                    return end.is_ok();
                }
            }
        }
    })
}

/// Takes a valid frame without descriptors from the start of `bytes`.
fn next_frame(bytes: &mut &[u8]) -> Option<Request> {
    let (len, rest) = bytes.split_first_chunk()?;
    let len = u32::from_be_bytes(*len) as usize;
    let (json, rest) = rest.strip_prefix(&[0])?.split_at_checked(len)?;
    let request = serde_json::from_slice(json).ok()?;
    *bytes = rest;
    Some(request)
}

fn frame(json: &[u8]) -> Vec<u8> {
    let len = u32::try_from(json.len()).expect("a short seed");
    [&len.to_be_bytes()[..], &[0], json].concat()
}

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(json: &[u8]) -> Option<T> {
    let message: T = serde_json::from_slice(json).ok()?;
    let again = serde_json::to_vec(&message).expect("a decoded message encodes");
    assert_eq!(serde_json::from_slice::<T>(&again).expect("an encoded message decodes"), message);
    Some(message)
}

/// Checks that applying the diff between any two states of the zones turns the first into the
/// second.
fn apply(request: Request, zones: &mut Zones) {
    let (Request::Zones(change) | Request::Domain { zones: change, .. }) = request else { return };
    let mut copy = zones.clone();
    change.apply(zones);
    ZonesChange::between(&copy, zones).apply(&mut copy);
    assert_eq!(copy, *zones);
}

fn encoded<T: Serialize + DeserializeOwned>(message: Value) -> Vec<u8> {
    let message: T = serde_json::from_value(message).expect("a valid seed");
    serde_json::to_vec(&message).expect("a message encodes")
}

fn requests() -> Vec<Value> {
    let served = json!({
        "ports": [{"protocol": "tcp", "first": 80, "last": 81, "name": "http"}],
        "targets": [{"name": "web", "weight": 1}],
    });
    let zone = json!({
        "name": "app",
        "names": {"web": ["10.128.0.2", "fd00::2"], "old": null},
        "pointers": {"10.128.0.2": "web"},
        "services": {"web": served},
    });
    let zones = json!({
        "networks": {"1": zone, "2": null},
        "sandboxes": {"s": {"networks": ["1"], "host": ["10.128.0.1"], "forward": true}},
        "ttl": 5,
        "upstreams": {"servers": ["192.0.2.53:53"]},
    });
    let key = "hmac-sha256:ns2.example.:MDEyMzQ1Njc4OWFiY2RlZg==";
    let secret = [1; 32];
    let boot = [2; 16];
    let life =
        json!({"process": {"pid": 7, "start_ticks": 8, "boot": boot}, "namespace": "/run/n"});
    let tunnels = json!({
        "own": {"secret": secret, "address": "fd00::1", "listen": "[::]:7949", "port": 7950},
        "peers": [{"id": NODE, "key": KEY, "address": "fd00::2", "endpoints": ["192.0.2.2:7949"]}],
        "networks": {"4096": [[MacAddr([2; 6]), 0]]},
    });
    let names = json!({"sandbox": "s", "addresses": ["198.51.100.7", "2001:db8::7"]});
    let container = json!({"name": "web", "ports": [[80, "tcp"]], "addresses": ["10.128.0.2"]});
    let network = json!({"subnets": ["10.128.0.0/24"], "containers": {"ab": container}});
    vec![
        json!({"hello": {"protocol": 6, "build": "0.1.0", "role": "agent"}}),
        json!({"zones": zones}),
        json!("stop"),
        json!({"domain": {"zones": {}, "settings": {"subnets": ["10.128.0.0/24"], "keys": [key]}}}),
        json!({"serve": {"sandbox": "s", "netns": "/run/n", "id": {"dev": 4, "ino": 5}}}),
        json!({"drop": {"sandbox": "s"}}),
        json!({"lives": {"gone": [ENDPOINT], "new": [[ENDPOINT, life]]}}),
        json!({"tunnels": tunnels}),
        json!({"hold": {"ports": [{"port": port(), "count": 1}]}}),
        json!({"release": {"ports": [port()]}}),
        json!({"hello": {"protocol": 6, "build": "0.2.0", "role": "visitor", "resolved_names": names}}),
        json!({"discovery": {"network": "app", "change": {"whole": network}}}),
    ]
}

fn replies() -> Vec<Value> {
    let peer = json!({"key": KEY, "endpoint": "192.0.2.2:7949", "handshake_seconds": 3});
    let hello = json!({
        "protocol": 6,
        "build": "0.1.0",
        "pid": 7,
        "serving": {"s": {"dev": 4, "ino": 5}},
        "socket": "127.0.0.11:53",
        "holding": [port()],
        "tunnels": {"peers": [peer], "drops": {"foreign": 1}},
    });
    vec![
        json!({"hello": hello}),
        json!("done"),
        json!({"denied_names": [{"name": "a", "queries": 2, "first_unix_ms": 1, "last_unix_ms": 3}]}),
        json!({"refused": {"reason": "no"}}),
        json!({"resolved_names": {"198.51.100.7": "example.com", "2001:db8::7": "example.com"}}),
    ]
}

fn port() -> Value {
    json!({"protocol": "tcp", "port": 80, "address": "192.0.2.1"})
}

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_io().build().expect("a runtime"));

const ENDPOINT: EndpointId = EndpointId::from_bytes([3; 16]);
const NODE: NodeId = NodeId::from_bytes([4; 16]);
const KEY: SealPublicKey = SealPublicKey([5; 32]);

/// The bytes of a connection.
const STREAM: u8 = 0;
/// The JSON of a request.
const REQUEST: u8 = 1;
/// The JSON of a reply.
const REPLY: u8 = 2;
/// A datagram from another host.
const DATAGRAM: u8 = 3;

#[cfg(test)]
#[path = "../../../fuzz/mutate.rs"]
mod mutate;

#[test]
fn mutated_frames_round_trip_or_are_rejected() {
    mutate::check(seeds(), run, 2_000);
}
