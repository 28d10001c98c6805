//! Sends the same frames to two hosts, and compares what they deliver and reject. One enforces the
//! policies with the router's nftables rules, as 0.5.0 does, and the other with the stage.

mod conversations;
mod differences;

use std::collections::BTreeSet;
use std::net::IpAddr;

use fastpath::flow_table::{Capacity, FlowTable};
use overlay::policies::{AllowRule, Policies};
use overlay::{MacAddr, RemoteRouter};

use crate::common::{APP, Lab, lab, mac};
use crate::stage;
use crate::wires::{Outcome, Wire, Wires, add_endpoints};

/// The isolated endpoints. Each has its own group, with the same number.
const ISOLATED: [u8; 3] = [3, 4, 8];
const OWN_ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 1];
const REMOTE_ROUTER: [u8; 6] = [2, 0xaa, 0, 0, 1, 2];

/// The first host has the rules, and the second the stage.
struct Twins {
    wires: [Wires; 2],
    table: FlowTable,
    lab: Lab,
}

impl Twins {
    async fn start() -> Self {
        let mut lab = lab();
        for host in &mut lab.hosts {
            add_endpoints(host);
            let network = host.network(APP);
            network.router_mac = MacAddr(OWN_ROUTER);
            let router: RemoteRouter = network.routers.values().next().expect("a router").clone();
            network.routers = [(MacAddr(REMOTE_ROUTER), router)].into_iter().collect();
        }
        lab.hosts[0].network(APP).policies = Some(policies(&[]));
        lab.publish(&[]).await;
        let table = stage::load(&lab.hosts[1], Capacity { established: 4096, transient: 16_384 });
        stage::act_on_verdicts(&lab.hosts[1], &policies(&[]));
        let mut twins = Self { wires: lab.hosts.each_ref().map(Wires::open), table, lab };
        twins.allow(&[]).await;
        twins
    }

    /// Replaces the allow rules.
    async fn allow(&mut self, rules: &[AllowRule]) {
        let [reference, subject] = &mut self.lab.hosts;
        reference.network(APP).policies = Some(policies(rules));
        reference.settle().await;
        stage::sync(subject, &mut self.table, &policies(rules));
    }

    /// The outcomes with the rules and with the stage.
    fn send(&self, wire: Wire, addresses: [IpAddr; 2], frames: &[Vec<u8>]) -> [Outcome; 2] {
        self.wires.each_ref().map(|wires| wires.send(wire, addresses, frames))
    }
}

fn policies(rules: &[AllowRule]) -> Policies {
    Policies {
        isolated: ISOLATED.map(|n| (mac(APP, n), u32::from(n))).into_iter().collect(),
        allowed: BTreeSet::from_iter(rules.iter().copied()),
        record_connections: false,
    }
}
