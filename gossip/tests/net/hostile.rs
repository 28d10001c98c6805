//! Invalid input from non-members.

use bytes::Bytes;
use gossip::Role;
use tokio::net::UdpSocket;

use crate::node::{Host, LONG};

#[tokio::test]
async fn garbage_on_the_port_changes_nothing() {
    let a = Host::new("a", 51).init().await;
    let token = a.mint(Role::Worker, None).await;
    let b = Host::new("b", 52).join(a.advertise, &token).await;
    let non_member = UdpSocket::bind("127.0.0.53:0").await.expect("loopback");
    let before = a.state().refused.len();
    for round in 0..2_000_u32 {
        let mut bytes = vec![0; 1 + (round as usize * 7) % 1_400];
        bytes.iter_mut().for_each(|byte| *byte = rand::random());
        // The first byte alternates between an encrypted datagram, a QUIC Initial packet and a
        // random value.
        bytes[0] = [0x20, 0xc0, rand::random()][round as usize % 3];
        if round % 3 == 0 && bytes.len() > 18 {
            bytes[1] = 1;
            bytes[2..18].copy_from_slice(b.id().as_bytes());
        }
        non_member.send_to(&bytes, a.advertise).await.expect("loopback");
    }
    a.handle.call(b.id(), Bytes::from_static(b"hello"), LONG).await.expect("an answer");
    b.handle.call(a.id(), Bytes::from_static(b"hello"), LONG).await.expect("an answer");
    let c = Host::new("c", 54).join(a.advertise, &token).await;
    b.sees("c", |state| state.nodes.contains_key(&c.id())).await;
    assert_eq!(a.state().refused.len(), before);
}
