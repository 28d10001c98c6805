//! Allocations that need the ranges of several owners at once.

use std::collections::BTreeSet;
use std::net::IpAddr;

use allocator::{AddressError, Addresses};
use futures_util::future::{join, join_all};
use gossip::net::rpc::SpaceRequest;
use gossip::{Body as _, NetworkId, RingId, Role};
use tokio::time::timeout;

use crate::node::{Node, TIMEOUT, cluster, endpoint};

/// Allocates a VIP for each entry, which lists the addresses that its service requires.
async fn take_vips(
    manager: &Node,
    network: NetworkId,
    wanted: &[Vec<IpAddr>],
) -> Result<Vec<Addresses>, (usize, AddressError)> {
    let names: Vec<_> = (0..wanted.len()).map(|number| format!("s{number}")).collect();
    let services: Vec<_> =
        names.iter().zip(wanted).map(|(name, wanted)| (name.as_str(), wanted.as_slice())).collect();
    manager.addresses.take_vips(network, &services, &BTreeSet::new()).await
}

/// Creates a /24 on the first node, and waits until all nodes know it.
async fn network(nodes: &[Node]) -> NetworkId {
    let app = nodes[0].network("app", "10.0.0.0/24").await;
    for node in nodes {
        node.sees("the network", |state| state.networks.contains_key(&app)).await;
    }
    app
}

#[tokio::test]
async fn batch_gets_the_last_address_from_managers_and_workers() {
    let nodes = cluster().await;
    let app = network(&nodes).await;
    for node in &nodes[1..] {
        node.attach(app, &[]).await.expect("free");
    }
    let taken = take_vips(&nodes[0], app, &vec![Vec::new(); 250]).await.expect("250 are free");
    assert_eq!(BTreeSet::from_iter(taken.iter().map(|vips| vips.ipv4)).len(), 250);
}

#[tokio::test]
async fn batch_gets_many_specific_addresses_of_another_manager() {
    let nodes = cluster().await;
    let app = network(&nodes).await;
    let wanted: Vec<_> = (130..200).map(|last| vec![IpAddr::from([10, 0, 0, last])]).collect();
    take_vips(&nodes[0], app, &wanted).await.expect("all are free");
}

#[tokio::test]
async fn batch_collects_a_fragmented_range() {
    let first = Node::first().await;
    let app = first.network("app", "10.0.0.0/25").await;
    // It would share the network with the second manager in one piece.
    first.keeps_up.abort();
    let second = first.admit(1, Role::Manager).await;
    for index in 2..80 {
        let ring = RingId::Addresses4(app);
        let request = SpaceRequest { ring, want: Some((index, index)), known: Vec::new() };
        first.addresses.answer(second.id(), &request).await.expect("free");
    }
    take_vips(&first, app, &vec![Vec::new(); 125]).await.expect("125 are free");
}

#[tokio::test]
async fn batch_that_cannot_fit_leaves_the_other_owners_their_ranges() {
    let nodes = cluster().await;
    let app = network(&nodes).await;
    let owned = nodes[0].owned(RingId::Addresses4(app));
    let refused = take_vips(&nodes[0], app, &vec![Vec::new(); 254]).await;
    let (position, error) = refused.expect_err("253 are free");
    assert_eq!(position, 253);
    assert_eq!(
        error.to_string(),
        "254 services need an address, but network app (10.0.0.0/24) has only 253 free"
    );
    assert_eq!(nodes[0].owned(RingId::Addresses4(app)), owned);
}

#[tokio::test]
async fn endpoints_that_start_at_once_on_a_worker_fill_the_network() {
    let nodes = cluster().await;
    let app = network(&nodes).await;
    let attached = join_all((0..253).map(|_| nodes[2].attach(app, &[]))).await;
    let addresses = attached.into_iter().map(|address| address.expect("253 are free"));
    assert_eq!(BTreeSet::from_iter(addresses).len(), 253);
}

#[tokio::test]
async fn burst_of_specific_addresses_on_a_worker_waits_for_its_records() {
    let owner = Node::first().await;
    let worker = owner.admit(1, Role::Worker).await;
    let app = owner.network("app", "10.0.0.0/24").await;
    worker.sees("the network", |state| state.networks.contains_key(&app)).await;
    let take = async |last| worker.take(app, &[IpAddr::from([10, 0, 0, last])]).await;
    let mut reserved = Vec::new();
    for last in 2..34 {
        reserved.push(take(last).await.expect("free"));
    }
    let mut refusals = owner.refusals.subscribe();
    let record = async {
        refusals.wait_for(|count| *count > 0).await.expect("it serves");
        let drafts = reserved.iter().map(|taken| endpoint(app, taken).draft());
        worker.gossip.write(drafts.collect()).await.expect("the records are written");
    };
    let both = timeout(TIMEOUT * 2, join(take(34), record)).await;
    both.expect("the owner refuses once").0.expect("the address is free");
}
