//! Starts and stops endpoints on one host, as an agent does: it takes addresses from the allocator
//! and then writes the records. Managers also create and remove networks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use allocator::{Allocator, Claim, Environment, SubnetRequest};
use gossip::{
    Body, EndpointBody, NetworkBody, NetworkId, NetworkRemoval, NetworkSettings, NodeId, Tag,
};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::agent::Handle;
use crate::cluster::{self, Networks, PERMANENT_MANAGERS};
use crate::invariants::Checker;
use crate::network::HostId;

pub(crate) struct Workload {
    pub(crate) host: HostId,
    pub(crate) node: NodeId,
    pub(crate) networks: Networks,
    /// The most endpoints that start at once on the large network.
    pub(crate) burst: usize,
    pub(crate) is_enabled: Rc<Cell<bool>>,
    pub(crate) changes_networks: Rc<Cell<bool>>,
    pub(crate) allocator: Arc<Allocator>,
    pub(crate) gossip: Handle,
    pub(crate) checker: Rc<RefCell<Checker>>,
    pub(crate) rng: StdRng,
}

impl Workload {
    pub(crate) async fn run(mut self) {
        loop {
            let hosts = self.gossip.state().borrow().nodes.len().max(1) as u64;
            let pause = Duration::from_millis(self.rng.random_range(20..PAUSE_PER_HOST_MS * hosts));
            self.gossip.sleep(pause).await;
            if !self.is_enabled.get() {
                continue;
            }
            let may_change = self.changes_networks.get() && self.host < PERMANENT_MANAGERS;
            if may_change && self.rng.random_ratio(1, 6) {
                self.change_network().await;
                continue;
            }
            let (network, burst) = if self.rng.random() {
                (self.networks.large, self.burst)
            } else {
                (self.networks.small, 2)
            };
            let state = self.gossip.state().borrow().clone();
            let own = state.endpoints.with(Tag::Node(network, self.node));
            let own: Vec<_> = own.map(|endpoint| &*endpoint.body).collect();
            let count = self.rng.random_range(1..=burst);
            if own.len() > self.rng.random_range(0..BURSTS_PER_HOST * burst) {
                self.stop(&own[..count.min(own.len())]).await;
            } else {
                self.start(network, count).await;
            }
        }
    }

    /// Creates a network, or removes one that this host has created.
    async fn change_network(&mut self) {
        let state = self.gossip.state().borrow().clone();
        let fixed = [self.networks.large, self.networks.small];
        let all = state.networks.values();
        let mut own =
            all.filter(|network| network.body.creator == self.node && !fixed.contains(&network.id));
        if let Some(network) = own.nth(self.rng.random_range(0..NETWORKS_PER_HOST)) {
            let _ = self.gossip.write(vec![NetworkRemoval { network: network.id }.draft()]).await;
            return;
        }
        let wanted = SubnetRequest { subnet4: true, ..SubnetRequest::default() };
        let Ok(numbers) = self.allocator.take_numbers(&wanted).await else { return };
        let body = cluster::network(&mut self.rng, self.node, numbers.vni);
        let body = NetworkBody { subnet4: numbers.subnet4, ..body };
        let settings = NetworkSettings::new(body.id(), body.id().short().as_str(), self.node);
        let _ = self.gossip.write(vec![body.draft(), settings.draft()]).await;
    }

    async fn start(&mut self, network: NetworkId, count: usize) {
        let (mut bodies, mut reservations) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let claim = Claim { network, name: None, wanted: &[] };
            // The network may be full, or its owners unreachable.
            let Ok(addresses) = self.allocator.take_addresses(&claim).await else { break };
            let address = addresses.ipv4.expect("an IPv4 network");
            let body = cluster::endpoint(&mut self.rng, network, address);
            self.checker.borrow_mut().allocated(self.host, body.id, address);
            bodies.push(body);
            reservations.push(addresses);
        }
        if bodies.is_empty() {
            return;
        }
        let written = self.gossip.write(bodies.iter().map(Body::draft).collect()).await;
        let mut checker = self.checker.borrow_mut();
        for body in bodies {
            match written {
                Ok(_) => checker.started(body.id),
                Err(_) => checker.stopped(body.id),
            }
        }
    }

    async fn stop(&self, bodies: &[&EndpointBody]) {
        bodies.iter().for_each(|body| self.checker.borrow_mut().stopped(body.id));
        if self.gossip.write(bodies.iter().map(|body| body.tombstone()).collect()).await.is_ok() {
            bodies.iter().for_each(|body| self.checker.borrow_mut().deleted(self.host, body.id));
        }
    }
}

/// The longest pause grows with the cluster, so that all hosts together act about 25 times a
/// second.
const PAUSE_PER_HOST_MS: u64 = 80;
/// A host has at most about this many bursts of endpoints on a network.
const BURSTS_PER_HOST: usize = 4;
/// A manager has at most about this many networks of its own.
const NETWORKS_PER_HOST: usize = 6;
