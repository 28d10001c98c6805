//! Tests of whole nodes, in a small cluster on a virtual clock.

mod cluster;
mod paths;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub(super) use self::cluster::TestHost;
use self::cluster::{Cluster, Host, address};
use super::*;
use crate::body::{Body, Lease, Role};
use crate::record::{Draft, Record};

const SECOND: Duration = Duration::from_secs(1);

fn lease(seconds: u32) -> Write {
    Write::Drafts(vec![Lease { seconds }.draft()])
}

fn verified(cluster: &Cluster, observer: usize, member: usize) -> Option<IpAddr> {
    cluster.hosts[observer].node.replica().members().0.get(&cluster.id(member))?.address
}

#[test]
fn a_record_is_neither_sent_nor_published_before_it_is_durable() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    let host = &mut cluster.hosts[1];
    let request = host.node.write(lease(60));
    let outputs = host.outputs();
    assert!(
        matches!(
            outputs[..],
            [Output::Disk(DiskChange::Records(_)), Output::Disk(DiskChange::Flush)]
        ),
        "{outputs:?}"
    );
    host.node.handle_flushed(&mut host.env);
    let outputs = host.outputs();
    let position = |is: fn(&Output) -> bool| outputs.iter().position(is).unwrap();
    let order = [
        position(|output| matches!(output, Output::OwnHead(_))),
        position(|output| matches!(output, Output::Push { .. })),
        position(|output| matches!(output, Output::State(_))),
        position(|output| matches!(output, Output::Written { .. })),
    ];
    assert!(order.is_sorted(), "{outputs:?}");
    let Output::Written { request: answered, result } = &outputs[order[3]] else { unreachable!() };
    assert_eq!(*answered, request);
    assert_eq!(result.as_ref().unwrap().nodes[&host.node.id()].lease, Some(60));
}

#[test]
fn a_write_to_a_full_disk_fails_and_is_undone() {
    let mut cluster = Cluster::with_roles(&[]);
    let (_, before) = pushed(&mut cluster, 0, lease(60));
    let host = &mut cluster.hosts[0];
    host.node.write(lease(70));
    host.outputs();
    host.node.handle_disk_full();
    let outputs = host.outputs();
    let [
        Output::Disk(DiskChange::ForgetRecords(_)),
        Output::Disk(DiskChange::Records(restored)),
        Output::Written { result: Err(WriteError::DiskFull), .. },
    ] = &outputs[..]
    else {
        panic!("{outputs:?}")
    };
    assert_eq!(restored.last(), before.last());
    let (_, after) = pushed(&mut cluster, 0, lease(80));
    assert_eq!(after[0].version, before[0].version + 1);
}

#[test]
fn queued_writes_share_one_flush_and_an_invalid_one_fails_alone() {
    let mut cluster = Cluster::with_roles(&[]);
    let mut write_all = |writes: Vec<Write>| {
        let before = cluster.hosts[0].flushes;
        let requests: Vec<_> = writes.into_iter().map(|w| cluster.hosts[0].node.write(w)).collect();
        cluster.settle();
        let host = &cluster.hosts[0];
        (
            requests.iter().map(|request| host.written[request]).collect::<Vec<_>>(),
            host.flushes - before,
        )
    };
    assert_eq!(write_all(vec![lease(10), lease(20), lease(30)]), (vec![true; 3], 1));
    let too_long = Draft { value: Some(vec![0; 1 << 20]), ..Lease { seconds: 10 }.draft() };
    let writes = vec![lease(40), Write::Drafts(vec![too_long]), lease(50)];
    assert_eq!(write_all(writes), (vec![true, false, true], 2));
}

/// Makes a host write, and returns its ID and the records that it pushes.
fn pushed(cluster: &mut Cluster, index: usize, write: Write) -> (NodeId, Vec<Record>) {
    let host = &mut cluster.hosts[index];
    host.node.write(write);
    let Output::Disk(DiskChange::Records(records)) = host.outputs().remove(0) else { panic!() };
    host.node.handle_flushed(&mut host.env);
    host.outputs();
    (host.node.id(), records)
}

/// The number of records in each write to the disk.
fn stored(host: &mut Host) -> Vec<usize> {
    let count = |output| match output {
        Output::Disk(DiskChange::Records(records)) => Some(records.len()),
        _ => None,
    };
    host.outputs().into_iter().filter_map(count).collect()
}

/// Delivers a write of one host to host 1 alone.
fn deliver(cluster: &mut Cluster, index: usize, write: Write) -> Vec<usize> {
    let (from, records) = pushed(cluster, index, write);
    let host = &mut cluster.hosts[1];
    host.node.handle_push(&mut host.env, from, records);
    stored(host)
}

#[test]
fn a_large_cluster_batches_a_burst_of_pushes_but_not_a_removal() {
    let mut cluster = Cluster::with_roles(&[Role::Worker; 18]);
    assert_eq!(deliver(&mut cluster, 2, lease(60)), [1]);
    for writer in 3..6 {
        assert_eq!(deliver(&mut cluster, writer, lease(60)), [0; 0]);
    }
    let mut batches = Vec::new();
    for _ in 0..100 {
        cluster.advance(Duration::from_millis(1));
        let host = &mut cluster.hosts[1];
        host.node.handle_timeout(&mut host.env);
        batches = stored(host);
        if !batches.is_empty() {
            break;
        }
    }
    assert_eq!(batches, [3]);

    assert_eq!(deliver(&mut cluster, 6, lease(60)), [0; 0]);
    let removed = cluster.id(7);
    assert_eq!(deliver(&mut cluster, 0, Write::Remove(removed))[0], 1);
    assert!(!cluster.hosts[1].node.replica().is_peer(removed));
}

#[test]
fn a_small_cluster_takes_each_push_at_once() {
    let mut cluster = Cluster::with_roles(&[Role::Worker; 3]);
    for writer in [2, 3] {
        assert_eq!(deliver(&mut cluster, writer, lease(60)), [1]);
    }
}

#[test]
fn an_address_is_verified_only_if_it_is_both_advertised_and_proved() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    let gateway = SocketAddr::from(([203, 0, 113, 9], 40_000));
    let natted = cluster.join(0, Role::Worker, |host| host.nat = Some(gateway));
    cluster.run(10 * SECOND);
    assert_eq!(verified(&cluster, 0, 1), Some(address(1).ip()));
    assert_eq!(cluster.hosts[0].node.proved()[&cluster.id(natted)], [gateway.ip()]);
    assert_eq!(verified(&cluster, 0, natted), None);
    let (id, host) = (cluster.id(natted), &mut cluster.hosts[0]);
    assert_eq!(host.node.address_of(&host.env, id), Some(gateway));
}

#[test]
fn a_silent_nat_mapping_is_refreshed_before_it_expires() {
    let mut cluster = Cluster::with_roles(&[]);
    let gateway = SocketAddr::from(([203, 0, 113, 9], 40_000));
    let natted = cluster.join(0, Role::Worker, |host| host.nat = Some(gateway));
    cluster.run(5 * SECOND);
    // Run only the tick and not SWIM, as in a large cluster, where probes of one member are minutes
    // apart.
    let mut keepalives = Vec::new();
    for second in 1..=100 {
        cluster.advance(SECOND);
        let host = &mut cluster.hosts[0];
        host.node.tick(&host.env);
        let before = cluster.hosts[natted].datagrams_sent;
        cluster.settle();
        keepalives.extend((cluster.hosts[natted].datagrams_sent > before).then_some(second));
    }
    assert_eq!(keepalives.len(), 5, "{keepalives:?}");
    assert!(keepalives.windows(2).all(|pair| pair[1] - pair[0] < 30), "{keepalives:?}");
}

#[test]
fn routes_are_looked_up_once_a_second_and_a_change_is_followed() {
    let mut cluster = Cluster::with_roles(&[]);
    let second = SocketAddr::from(([198, 51, 100, 1], 7947));
    let member = cluster.join(0, Role::Worker, |host| host.others = vec![second]);
    cluster.run(5 * SECOND);
    let before = cluster.hosts[0].env.route_lookups.get();
    cluster.run(10 * SECOND);
    assert_eq!(cluster.hosts[0].env.route_lookups.get() - before, 10 * 2);
    assert_eq!(verified(&cluster, 0, member), Some(address(member).ip()));
    cluster.hosts[0].env.unroutable.insert(address(member));
    cluster.run(SECOND);
    let (id, host) = (cluster.id(member), &mut cluster.hosts[0]);
    assert_eq!(host.node.usable(&host.env, id), [second]);
}

#[test]
fn a_failed_dial_fails_its_initiator_and_holds_back_messages_but_not_requests() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    let (peer, host) = (cluster.id(1), &mut cluster.hosts[0]);
    host.node.pool.remove_peer(peer);
    let requests = [(); 2].map(|()| host.node.connect(&mut host.env, Target::Member(peer)));
    let [Output::Dial { dial, .. }] = host.outputs()[..] else { panic!("expected one dial") };
    host.node.handle_dialled(&mut host.env, dial, DialResult::Failed);
    let answer = |output| match output {
        Output::Connected { request, result } => (request, result),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        host.outputs().into_iter().map(answer).collect::<Vec<_>>(),
        [(requests[0], Err(ConnectError::Failed(dial))), (requests[1], Err(ConnectError::Retry))]
    );
    host.node.send(&host.env, peer, Message::Push(Vec::new()));
    assert!(host.outputs().is_empty(), "the peer is in backoff");
    host.node.connect(&mut host.env, Target::Member(peer));
    assert!(matches!(host.outputs()[..], [Output::Dial { .. }]));
}

#[test]
fn a_dial_is_cancelled_when_nothing_waits_for_it() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    let (peer, host) = (cluster.id(1), &mut cluster.hosts[0]);
    host.node.pool.remove_peer(peer);
    for target in [Target::Member(peer), Target::OtherAddresses(peer), Target::Address(address(9))]
    {
        let request = host.node.connect(&mut host.env, target);
        let [Output::Dial { dial, .. }] = host.outputs()[..] else { panic!("expected one dial") };
        host.node.cancel_connect(request);
        assert!(matches!(host.outputs()[..], [Output::CancelDial(cancelled)] if cancelled == dial));
    }
    let requests = [(); 2].map(|()| host.node.connect(&mut host.env, Target::Member(peer)));
    assert!(matches!(host.outputs()[..], [Output::Dial { .. }]));
    host.node.cancel_connect(requests[0]);
    assert!(host.outputs().is_empty(), "another request waits");
    host.node.send(&host.env, peer, Message::Push(Vec::new()));
    host.node.cancel_connect(requests[1]);
    assert!(host.outputs().is_empty(), "a message waits");
}

#[test]
fn a_request_does_not_wait_behind_the_dials_of_unreachable_members() {
    let mut cluster = Cluster::with_roles(&[]);
    let Host { node, env, .. } = &mut cluster.hosts[0];
    for n in 100..200 {
        let addresses = vec![address(n)];
        let target = contacts::DialTarget { addresses, is_known: false, is_new: false };
        node.contacts.set(env.now, NodeId::from_bytes([n as u8; 16]), Some(target));
    }
    (0..10).for_each(|_| node.contact_members(env));
    let host = &mut cluster.hosts[0];
    assert!(matches!(host.outputs()[..], [Output::Dial { .. }, ..]));
    host.node.connect(&mut host.env, Target::Address(address(9)));
    assert!(matches!(host.outputs()[..], [Output::Dial { address: to, .. }] if to == address(9)));
}

#[test]
fn repeated_claims_of_a_removal_queue_a_bounded_number_of_dials() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    for id in (1_000..1_100).map(ConnectionId) {
        let handshake = cluster.handshake(1, id, address(1));
        let Host { node, env, .. } = &mut cluster.hosts[0];
        node.handle_incoming(env, handshake).unwrap();
        node.handle_closed(env, id, true);
    }
    let Host { node, env, .. } = &mut cluster.hosts[0];
    let mut dials = 0;
    while let Some(output) = node.poll_output(env) {
        if let Output::Dial { dial, .. } = output {
            node.handle_dialled(env, dial, DialResult::Failed);
            dials += 1;
        }
    }
    assert_eq!(dials, 16);
}

#[test]
fn an_incoming_connection_carries_what_waited_for_a_dial() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    let handshake = cluster.handshake(1, ConnectionId(1_000), address(1));
    let (peer, host) = (cluster.id(1), &mut cluster.hosts[0]);
    host.node.pool.remove_peer(peer);
    host.node.send(&host.env, peer, Message::Push(Vec::new()));
    assert!(matches!(host.outputs()[..], [Output::Dial { .. }]));
    host.node.handle_incoming(&mut host.env, handshake).unwrap();
    let is_sent =
        |output: &Output| matches!(output, Output::Push { connection: ConnectionId(1_000), .. });
    assert!(host.outputs().iter().any(is_sent));
}

#[test]
fn a_removed_node_is_cut_off_and_learns_of_it_by_dialling_again() {
    let mut cluster = Cluster::with_roles(&[Role::Worker]);
    let removed = cluster.id(1);
    cluster.hosts[0].node.write(Write::Remove(removed));
    cluster.settle();
    assert_eq!(cluster.hosts[1].node.removed(), Some("h0"));
    let manager = &cluster.hosts[0];
    assert!(!manager.node.pool.any_open(&manager.env));
    assert!(manager.node.proved().is_empty() && !manager.node.sealer.has_peer(removed));
    let request = cluster.hosts[1].node.write(lease(60));
    cluster.settle();
    assert!(!cluster.hosts[1].written[&request]);
}

/// Manager 0 removes manager 1 without knowing that manager 1 has admitted a worker. Returns the
/// worker.
fn remove_an_issuer_in_a_partition(cluster: &mut Cluster) -> usize {
    cluster.hosts[0].is_cut_off = true;
    let worker = cluster.join(1, Role::Worker, |_| {});
    cluster.run(5 * SECOND);
    let issuer = cluster.id(1);
    cluster.hosts[0].node.write(Write::Remove(issuer));
    cluster.settle();
    cluster.hosts[0].is_cut_off = false;
    worker
}

#[test]
fn a_manager_readmits_a_worker_whose_issuer_was_removed() {
    let mut cluster = Cluster::with_roles(&[Role::Manager, Role::Manager]);
    let worker = remove_an_issuer_in_a_partition(&mut cluster);
    cluster.run(20 * SECOND);
    assert_eq!(cluster.hosts[worker].node.removed(), None);
    let admitted_by = cluster.hosts[0].node.state().nodes[&cluster.id(worker)].admitted_by;
    assert_eq!(admitted_by.map(|(by, _)| by), Some(cluster.id(2)));
}

#[test]
fn a_worker_that_no_manager_readmits_stops_after_the_grace_period() {
    let mut cluster = Cluster::with_roles(&[Role::Manager]);
    let worker = remove_an_issuer_in_a_partition(&mut cluster);
    for _ in 0..30 {
        if cluster.hosts[worker].node.orphaned.is_none() {
            cluster.run(SECOND);
        }
    }
    cluster.run(3 * SECOND);
    assert_eq!(cluster.hosts[worker].node.removed(), None);
    cluster.run(3 * SECOND);
    let by = cluster.hosts[worker].node.removed();
    assert_eq!(by, Some("h0, together with h1, which had admitted it"));
}
