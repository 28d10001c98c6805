//! Host ports that services and endpoints publish.

pub(crate) mod health_check;
pub(crate) mod held;
pub(crate) mod per_endpoint;

use std::collections::BTreeMap;

use api::error::Failure;
use api::types::{Port, PortNotHeld, Service};
use desired::host_ports;
use gossip::service::PublishedPort;
use keeper::in_use::{self, PortInUse};
use keeper::ports::{HoldFailure, HostPort};

use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::docker_engine;
use crate::host::interfaces;

/// Runs [`in_use_here`] on another node. Only managers may call it, because it reveals that host's
/// processes.
pub(crate) const IN_USE: Call<Vec<PublishedPort>, Vec<PortInUse>> = Call::new("ports_in_use");

/// Which of these ports another process has bound on this node.
///
/// # Errors
/// The host's addresses cannot be listed.
pub(crate) async fn in_use_here(
    joined: &Joined,
    ports: &[PublishedPort],
) -> Result<Vec<PortInUse>, Failure> {
    let interfaces = interfaces::interfaces()?;
    let asked: Vec<_> = ports.iter().flat_map(|p| host_ports(p, None, &interfaces)).collect();
    let held = joined.host.local.borrow().held.clone();
    let mut in_use = in_use::by_others(asked, &held).await;
    joined.host.own_ports.explain(&joined.state().genesis, &mut in_use);
    docker_engine::name_projects(joined, &mut in_use).await;
    Ok(in_use)
}

/// The ports of a service that the keeper could not bind on this host.
pub(crate) fn not_held(
    service: &Service,
    refused: &BTreeMap<HostPort, HoldFailure>,
) -> Vec<PortNotHeld> {
    let is_of = |at: &HostPort, port: &Port| {
        let last = u32::from(port.published) + u32::from(port.count);
        at.protocol == port.protocol
            && (u32::from(port.published)..last).contains(&u32::from(at.port))
            && port.host_ip.is_none_or(|ip| at.address == Some(ip))
    };
    let own = refused.iter().filter(|(at, _)| service.ports.iter().any(|port| is_of(at, port)));
    own.map(|(at, why)| PortNotHeld { port: at.to_string(), reason: why.to_string() }).collect()
}
