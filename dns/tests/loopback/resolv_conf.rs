//! Tests of forwarding to the servers in `resolv.conf`. These have port 53, so each test runs in a
//! network namespace of its own.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::sync::atomic::Ordering;

use dns::server::{Forwarder, Sockets};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use nix::sched::{CloneFlags, unshare};

use crate::mock_upstream::{
    Script, Upstream, address, answer_to, next_message, refuses, send, upstream_on,
};
use crate::test_server::{ask_udp, query, serve, zones};

/// Moves the test's thread, which runs all its tasks, to a new network namespace.
fn enter_namespace() {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    ip(&["link", "set", "lo", "up"]);
}

fn ip(args: &[&str]) {
    assert!(Command::new("ip").args(args).status().unwrap().success(), "ip {args:?}");
}

fn upstream_at(at: &str, script: Script) -> Upstream {
    let udp = UdpSocket::bind(at).unwrap();
    let tcp = TcpListener::bind(at).unwrap();
    upstream_on(Sockets { udp, tcp }, script)
}

/// Resolves an external name, without EDNS, on a host that has this `resolv.conf`.
async fn resolve_with(resolv_conf: &str) -> Message {
    let file = tempfile::NamedTempFile::with_prefix("ovt-").unwrap();
    fs::write(&file, resolv_conf).unwrap();
    let served = serve(&zones(None), Forwarder::with_resolv_conf(file.path().into()));
    ask_udp(served.at, &query("example.com.", RecordType::A)).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_default_server_and_a_link_local_one_are_used() {
    enter_namespace();
    ip(&["address", "add", "fe80::53/64", "dev", "lo", "nodad"]);
    for (resolv_conf, at) in
        [("search lan\n", "127.0.0.1:53"), ("nameserver fe80::53%lo\n", "[fe80::53%1]:53")]
    {
        let _upstream = upstream_at(at, address);
        let reply = resolve_with(resolv_conf).await;
        assert_eq!(reply.answers.len(), 1, "{resolv_conf}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_ninth_server_is_ignored() {
    enter_namespace();
    let _refusing = upstream_at("127.0.0.2:53", refuses);
    let _working = upstream_at("127.0.0.3:53", address);
    for (earlier, expected) in [(7, ResponseCode::NoError), (8, ResponseCode::ServFail)] {
        let resolv_conf = "nameserver 127.0.0.2\n".repeat(earlier) + "nameserver 127.0.0.3\n";
        assert_eq!(resolve_with(&resolv_conf).await.metadata.response_code, expected);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn use_vc_forwards_over_tcp() {
    enter_namespace();
    let upstream = upstream_at("127.0.0.1:53", address);
    for (resolv_conf, uses_udp) in [("options use-vc\n", false), ("", true)] {
        assert_eq!(resolve_with(resolv_conf).await.answers.len(), 1);
        assert_eq!(upstream.asked.load(Ordering::SeqCst) > 0, uses_udp);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn edns0_adds_edns_to_a_query() {
    enter_namespace();
    for (resolv_conf, has_edns) in [("options edns0\n", true), ("", false)] {
        let upstream = tokio::net::UdpSocket::bind("127.0.0.1:53").await.unwrap();
        let respond = async {
            let (asked, from) = next_message(&upstream).await;
            assert_eq!(asked.edns.is_some(), has_edns);
            send(&upstream, &answer_to(&asked), from).await;
        };
        let (reply, ()) = tokio::join!(resolve_with(resolv_conf), respond);
        assert_eq!(reply.answers.len(), 1);
    }
}
