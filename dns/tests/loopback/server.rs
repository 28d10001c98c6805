//! Tests of the queries that the sandbox DNS server answers itself.

use std::net::IpAddr;
use std::sync::Arc;

use dns::server::Forwarder;
use dns::{Scope, ScopedName, Zones, ZonesChange};
use hickory_proto::op::{Edns, Message, MessageType};
use hickory_proto::rr::RecordType;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use crate::test_server::{addresses, ask_on, ask_udp, query, serve, within_timer_budget, zones};

/// The zones of a container whose services are not known yet. `web` may turn out to be its own
/// name.
pub(crate) fn unidentified() -> Zones {
    let mut zones = zones(None);
    zones.networks.get_mut("n").unwrap().scoped_names.insert("web".into());
    Arc::make_mut(zones.sandboxes.get_mut("s").unwrap()).unidentified = true;
    zones
}

#[tokio::test]
async fn query_for_a_service_waits_until_the_sandbox_is_identified() {
    let server = serve(&unidentified(), Forwarder::new());
    let web = query("web.app.", RecordType::A);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for message in [&web, &query("many.", RecordType::AAAA)] {
        socket.send_to(&message.to_vec().unwrap(), server.at).await.unwrap();
    }
    let receive = async || {
        let mut buffer = [0; 4096];
        let len = socket.recv(&mut buffer).await.unwrap();
        Message::from_vec(&buffer[..len]).unwrap()
    };
    assert_eq!(receive().await.queries[0].name().to_ascii(), "many.", "other names do not wait");

    let (mut identified, own) = (zones(None), IpAddr::from([10, 128, 0, 7]));
    let scope = Scope { addresses: vec![own], names: [("web".into(), ScopedName::Own)].into() };
    identified.networks.get_mut("n").unwrap().scopes.insert("s".into(), scope);
    server.zones.apply(ZonesChange::whole(&identified));
    assert_eq!(addresses(&receive().await), [own]);
}

#[tokio::test]
async fn sandbox_that_is_never_identified_gets_the_shared_answer() {
    let server = serve(&unidentified(), Forwarder::new());
    let mut stream = TcpStream::connect(server.at).await.unwrap();
    let reply = ask_on(&mut stream, &query("web.", RecordType::A)).await;
    assert_eq!(addresses(&reply), [IpAddr::from([10, 128, 0, 2])]);
}

#[tokio::test]
async fn own_address_stays_first_while_the_others_rotate() {
    let (mut zones, own) = (zones(None), IpAddr::from([10, 128, 1, 50]));
    let names = [("many".into(), ScopedName::OwnFirst)].into();
    let scope = Scope { addresses: vec![own], names };
    zones.networks.get_mut("n").unwrap().scopes.insert("s".into(), scope);
    let server = serve(&zones, Forwarder::new());
    let mut stream = TcpStream::connect(server.at).await.unwrap();
    for id in 0..3 {
        let mut message = query("many.", RecordType::A);
        message.metadata.id = id.into();
        let found = addresses(&ask_on(&mut stream, &message).await);
        assert_eq!((&found[..2], found.len()), (&[own, [10, 128, 1, id].into()][..], 100));
    }
}

#[tokio::test]
async fn own_names_are_answered_by_both_transports_and_follow_the_zones() {
    let served = serve(&zones(None), Forwarder::new());
    let web = query("web.", RecordType::A);
    assert_eq!(addresses(&ask_udp(served.at, &web).await), [IpAddr::from([10, 128, 0, 2])]);

    let mut stream = TcpStream::connect(served.at).await.unwrap();
    assert_eq!(addresses(&ask_on(&mut stream, &web).await), [IpAddr::from([10, 128, 0, 2])]);

    let mut moved = zones(None);
    moved.networks.get_mut("n").unwrap().names.insert("web".into(), vec![[10, 128, 0, 9].into()]);
    served.zones.apply(ZonesChange::between(&zones(None), &moved));
    assert_eq!(addresses(&ask_udp(served.at, &web).await), [IpAddr::from([10, 128, 0, 9])]);
    assert_eq!(addresses(&ask_on(&mut stream, &web).await), [IpAddr::from([10, 128, 0, 9])]);
}

#[tokio::test]
async fn long_answer_is_truncated_over_udp_and_complete_over_tcp() {
    let served = serve(&zones(None), Forwarder::new());
    let mut many = query("many.", RecordType::A);
    let mut edns = Edns::new();
    edns.set_max_payload(1232);
    many.set_edns(edns);
    let cut = ask_udp(served.at, &many).await;
    assert!(cut.metadata.truncation && cut.answers.len() > 50, "{}", cut.answers.len());
    let mut stream = TcpStream::connect(served.at).await.unwrap();
    assert_eq!(ask_on(&mut stream, &many).await.answers.len(), 100);
}

#[tokio::test]
async fn quiet_connections_leave_room_for_datagrams_and_garbage_ends_a_connection() {
    let served = serve(&zones(None), Forwarder::new());
    let mut idle = Vec::new();
    for _ in 0..40 {
        idle.push(TcpStream::connect(served.at).await.unwrap());
    }
    let reply = ask_udp(served.at, &query("web.", RecordType::A)).await;
    assert_eq!(reply.answers.len(), 1);

    let web = query("web.", RecordType::A);
    assert_eq!(within_timer_budget(5_000, ask_on(&mut idle[39], &web)).await.answers.len(), 1);

    // A message that is not a query closes the connection without a reply.
    let mut response = query("web.", RecordType::A);
    response.metadata.message_type = MessageType::Response;
    let packet = response.to_vec().unwrap();
    let stream = &mut idle[0];
    stream.write_u16(packet.len().try_into().unwrap()).await.unwrap();
    stream.write_all(&packet).await.unwrap();
    let mut rest = Vec::new();
    within_timer_budget(5_000, stream.read_to_end(&mut rest)).await.unwrap();
    assert!(rest.is_empty());
}

#[tokio::test]
async fn storm_of_nonsense_leaves_the_server_answering() {
    let served = serve(&zones(None), Forwarder::new());
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    // A linear congruential generator (Knuth's constants), so that every run sends the same
    // packets.
    let mut state = 1u64;
    let mut next = move || {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 33) as u8
    };
    for _ in 0..2000 {
        let mut packet: Vec<u8> = (0..next()).map(|_| next()).collect();
        if let [_, _, flags, ..] = &mut packet[..] {
            *flags &= 0x7f; // Clear the QR bit, because responses are ignored.
        }
        socket.send_to(&packet, served.at).await.unwrap();
    }
    for packet in [vec![0, 0], vec![0, 1, 9], [vec![0xff, 0xff], vec![0; 70_000]].concat()] {
        let mut stream = TcpStream::connect(served.at).await.unwrap();
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(&packet).await;
    }
    let reply = ask_udp(served.at, &query("web.", RecordType::A)).await;
    assert_eq!(addresses(&reply), [IpAddr::from([10, 128, 0, 2])]);
    let mut stream = TcpStream::connect(served.at).await.unwrap();
    assert_eq!(ask_on(&mut stream, &query("web.", RecordType::A)).await.answers.len(), 1);
}
