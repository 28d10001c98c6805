//! Selects and judges a service's backends.

use api::types::{Backend, BackendHealth};
use desired::Unreachable;
use gossip::service::Service;
use gossip::{Endpoint, EndpointId, Network};
use requests::names;

use super::{Path, Planner};
use crate::diagnostics::why::client::replicas_of;
use crate::diagnostics::why::facts::Direction;
use crate::diagnostics::why::finding::{Finding, Stage, clauses, untrusted};

/// Which backends a connection may go to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// Those that the load balancer of the path's origin selects.
    Balanced,
    /// Those on the origin, as for a port in host mode.
    OnOrigin,
    /// All but this one, unless it is alone. Replicas reach each other by address, ready or not.
    PeersOf(EndpointId),
}

impl Planner<'_> {
    /// Selects the backends that get connections from the path's origin.
    pub(super) fn backends(
        &self,
        path: &mut Path,
        network: &Network,
        service: &Service,
        ipv4: bool,
        choice: Choice,
    ) {
        let state = self.state;
        let origin = path.origin;
        // Unreachable hosts are left to the tunnel stage, which can say what is broken.
        let Unreachable { ended, outside, .. } = self.unreachable.clone();
        let observed = Unreachable { ended, outside, ..Unreachable::default() };
        let rows = requests::services::backends(state, &observed, &service.id.to_string());
        let endpoint = |row: &Backend| state.endpoints.get(&row.id.parse().ok()?);
        let mut rows = rows.unwrap_or_default();
        rows.retain(|row| {
            endpoint(row).is_none_or(|endpoint| {
                endpoint.body.network == network.id
                    && (choice != Choice::OnOrigin || endpoint.node == origin)
            })
        });
        for row in &mut rows {
            if let Some(endpoint) = endpoint(row) {
                row.name = names::display_name(endpoint, state);
            }
        }
        let any_ready = rows.iter().any(|row| row.ready);
        let selected = rows.iter().filter(|row| row.ready || !any_ready);
        let mut selected: Vec<&Endpoint> = selected.filter_map(endpoint).collect();
        if service.body.spec.local_first && selected.iter().any(|server| server.node == origin) {
            selected.retain(|endpoint| endpoint.node == origin);
        }
        let site_label = service.body.spec.prefer_same.as_deref();
        let is_same_site = |server: &&Endpoint| {
            site_label.is_some_and(|key| state.have_same_label(key, [origin, server.node]))
        };
        if selected.iter().any(is_same_site) {
            selected.retain(is_same_site);
        }
        if let Choice::PeersOf(client) = choice {
            let replicas = replicas_of(state, service);
            let mut peers: Vec<_> = replicas.iter().map(|replica| replica.endpoint).collect();
            peers.retain(|peer| peer.body.network == network.id && peer.body.id != client);
            if !peers.is_empty() {
                selected = peers;
            }
        }
        path.set_servers(state, &selected, ipv4);
        let is_external = service.external().next().is_some();
        if is_external && selected.is_empty() && !path.is_published {
            path.forwarder = Some((origin, Direction::Outbound));
        }
        if is_external && !any_ready && origin != self.this {
            let reason = format!(
                "only {} knows the health of its external backends",
                state.node_name(origin)
            );
            return path.findings.push(Stage::Backends.not_checked(reason));
        }
        let finding = health(&service.name(), &network.settings.name, &rows);
        if rows.is_empty() { path.stop(finding) } else { path.findings.push(finding) }
    }
}

fn health(service: &str, network: &str, rows: &[Backend]) -> Finding {
    if rows.is_empty() {
        return Stage::Backends.fail(
            format!("service {service} has no backend on network {network}"),
            "Start its containers, with the project name that the service was applied with.",
        );
    }
    let (ready, others): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.ready);
    let describe = |row: &&Backend| {
        let host = if row.node == "-" { String::new() } else { format!(" on {}", row.node) };
        let reason = row
            .reason
            .as_ref()
            .map(|reason| format!(", because {}", untrusted(api::mask::reason(reason))));
        format!("{}{host}{}", row.name, reason.unwrap_or_default())
    };
    let groups = [&ready, &others].into_iter().filter(|group| !group.is_empty());
    let groups = groups.map(|group| clauses(&group.iter().map(describe).collect::<Vec<_>>()));
    let groups = groups.collect::<Vec<_>>().join("; not ");
    let message = format!("{} of {} healthy: {groups}", ready.len(), rows.len());
    // Only unhealthy or starting backends indicate a fault. The other reasons are intentional.
    let is_sick = others
        .iter()
        .any(|row| matches!(row.health(), BackendHealth::Unhealthy | BackendHealth::Starting));
    let action = if is_sick { "Make the health check pass" } else { "Put a backend into service" };
    let hint = format!("{action}; for details, run overlayd service ps {service}");
    match (ready.is_empty(), is_sick) {
        (true, _) => Stage::Backends.fail(message, hint),
        (false, true) => Stage::Backends.warn(message, hint),
        (false, false) => Stage::Backends.ok(message),
    }
}
