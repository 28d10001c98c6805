//! Resumes the TCP connections whose conntrack entries have expired or were flushed. Without its
//! entry, a server's segments miss the NAT, and a client that only reads would wait forever.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::error::Chain;
use desired::services::{EndpointMode, ServiceTable};
use loadbalancer::MESH_MARK;
use overlay::NetnsKey;
use overlay::kernel::{Kernel, LostConnection};
use tokio::task::JoinSet;
use tracing::debug;
use types::spec::Protocol;

use crate::dataplane::fast_path::FastPathState;
use crate::dataplane::reconcile::{Handle, Target};

/// Runs for the life of a membership.
pub(crate) async fn run(
    kernel: Kernel,
    fast_path: Arc<FastPathState>,
    reconcile: Handle,
) -> anyhow::Result<()> {
    let mut targets = reconcile.targets();
    let mut resuming = JoinSet::new();
    loop {
        let losses = kernel.lost_connections().await;
        let Some(target) = targets.wait_for(Option::is_some).await?.clone() else { continue };
        for (ns, mut lost) in losses {
            retain_own(&mut lost, &ns, &target);
            if !lost.is_empty() {
                resuming.spawn(resume(kernel.clone(), fast_path.clone(), ns, lost));
            }
        }
        while resuming.try_join_next().is_some() {}
    }
}

async fn resume(
    kernel: Kernel,
    fast_path: Arc<FastPathState>,
    ns: NetnsKey,
    lost: Vec<LostConnection>,
) {
    debug!(%ns, connections = lost.len(), "resuming connections without a conntrack entry");
    // The client's response must pass the router.
    if let NetnsKey::Network(vni) = ns {
        let flows = lost.iter().map(|connection| (Protocol::Tcp.number(), connection.after_nat));
        fast_path.forget_flows(vni, &Vec::from_iter(flows)).await;
    }
    if let Err(error) = kernel.resume_connections(&ns, lost).await {
        debug!(%ns, error = %Chain(&error), "cannot resume connections");
    }
}

/// Keeps the connections whose NAT or return path overlayd has set up.
fn retain_own(lost: &mut Vec<LostConnection>, ns: &NetnsKey, target: &Target) {
    let has_nat = |connection: &LostConnection| connection.before_nat != connection.after_nat;
    match ns {
        NetnsKey::Host => lost.retain(|connection| {
            let [client, _] = connection.before_nat;
            let [_, server] = connection.after_nat;
            let networks = target.desired.intent.networks.values();
            let mut subnets = networks.flat_map(|network| &network.gateways);
            let is_outbound = subnets.any(|subnet| subnet.contains(&client.ip()));
            // The server of a published port, or a client on the host.
            let is_on_uplink = |end: SocketAddr| desired::is_uplink(&target.inputs.state, end.ip());
            has_nat(connection) && (is_outbound || is_on_uplink(server) || is_on_uplink(client))
        }),
        NetnsKey::Network(_) => {
            lost.retain(|connection| has_nat(connection) || connection.mark & MESH_MARK != 0);
        }
        NetnsKey::Sandbox(_) => {
            let balanced = balanced_addresses(&target.desired.services);
            lost.retain(|connection| {
                let [_, server] = connection.before_nat;
                has_nat(connection) && balanced.contains(&server.ip())
            });
        }
        NetnsKey::Tunnels => lost.clear(),
    }
}

/// The VIPs and the node addresses for which sandboxes do DNAT.
fn balanced_addresses(table: &ServiceTable) -> BTreeSet<IpAddr> {
    let mut addresses: BTreeSet<_> = table.nodes.iter().map(|node| node.address).collect();
    for service in table.services.values().flat_map(|services| services.values()) {
        if let EndpointMode::Vip(vips) = &service.mode {
            addresses.extend(vips);
        }
    }
    addresses
}
