//! Renders services, backends and standbys with overlayd's own columns.

use api::text::{health_text, millis, some_of};
use api::types::{
    Affinity, Backend, EndpointMode, FailoverStatus, Port, PortNotHeld, PublishMode, Selector,
    Service, ServiceDetail, SourceIp,
};
use deploy::ServiceStatus;

use super::services::replicas;
use crate::terminal::output::{Fields, Table, id_cell, labels, list, list_or_none};

/// How many replicas get traffic, and where.
fn replica_rule(service: &Service) -> String {
    match (service.is_limited_to_one_replica(), &service.home) {
        (true, Some(home)) => format!("one, on {home}"),
        (true, None) => "one".into(),
        (false, _) => "any number".into(),
    }
}

/// The ready backends, out of the replicas that `overlayd up` deployed or else out of all backends.
fn readiness(service: &Service) -> String {
    let Service { ready, backends, missing, .. } = *service;
    let running = match service.replicas {
        Some(replicas) if missing > 0 => format!("{ready}/{replicas} ({missing} missing)"),
        Some(replicas) => format!("{ready}/{replicas}"),
        None if backends == 0 && service.completed.is_none() => "no container yet".into(),
        None => format!("{ready}/{backends}"),
    };
    match service.completed {
        Some(completed) => format!("{running} ({completed} completed)"),
        None => running,
    }
}

/// `others` are on no overlayd network.
pub(super) fn table(services: &[Service], others: &[ServiceStatus], no_trunc: bool) -> String {
    let mut table =
        Table::new(["name", "id", "mode", "networks", "vips", "ports", "backends", "state"]);
    for service in services {
        table.row([
            service.name.clone(),
            id_cell(&service.id, no_trunc),
            mode(service.mode).to_owned(),
            list(service.networks.iter().map(|on| &on.network)),
            list(service.networks.iter().flat_map(|on| &on.vips)),
            list(service.ports.iter().map(in_short)),
            readiness(service),
            service.state.clone(),
        ]);
    }
    for service in others {
        let [id, mode, networks, vips, ports]: [String; 5] = Default::default();
        let name = service.name.clone();
        let is_known = service.containers.iter().all(|own| own.observed || own.node_down);
        let count = if is_known { replicas(service) } else { format!("?/{}", service.desired) };
        table.row([name, id, mode, networks, vips, ports, count, "active".into()]);
    }
    if services.iter().any(|service| service.failover.is_some()) {
        let cell = |service: &Service| service.failover.as_ref().map(standbys).unwrap_or_default();
        table.column("standbys", services.iter().map(cell).chain(std::iter::repeat(String::new())));
    }
    table.render()
}

fn standbys(failover: &FailoverStatus) -> String {
    match failover.critical_nodes.as_slice() {
        [] => failover.summary(),
        nodes => format!("{} (at risk: needs {})", failover.summary(), some_of(nodes)),
    }
}

/// The standbys in the order in which they start, after a blank line. Empty if there are none.
pub(super) fn standby_table(failover: Option<&FailoverStatus>) -> String {
    let Some(failover) = failover.filter(|failover| !failover.standbys.is_empty()) else {
        return String::new();
    };
    let mut table = Table::new(["standby", "node", "state"]);
    for standby in &failover.standbys {
        table.row([standby.container.clone(), standby.node.clone(), standby.state.as_str().into()]);
    }
    format!("\n{}", table.render())
}

pub(in crate::services) fn backend_table(backends: &[Backend], no_trunc: bool) -> String {
    let mut table =
        Table::new(["name", "id", "network", "node", "addresses", "health", "weight", "traffic"]);
    for backend in backends {
        table.row([
            backend.name.clone(),
            // An external backend has an address but no id.
            if backend.node == "-" { "-".into() } else { id_cell(&backend.id, no_trunc) },
            backend.network.clone(),
            backend.node.clone(),
            list(&backend.ips),
            backend.health.clone(),
            backend.weight.to_string(),
            traffic(backend),
        ]);
    }
    table.render()
}

fn traffic(backend: &Backend) -> String {
    let Some(reason) = &backend.reason else { return "yes".into() };
    match backend.connections_end_ms {
        Some(left) if left > 0 => {
            format!("no: {reason}; its connections end in {}", millis(left.div_ceil(1000) * 1000))
        }
        _ => format!("no: {reason}"),
    }
}

pub(in crate::services) fn details(detail: &ServiceDetail) -> String {
    let service = &detail.service;
    let mut fields = Fields::default();
    fields
        .field("name", &service.name)
        .field("id", &service.id)
        .field(
            "state",
            match &service.detail {
                Some(detail) => format!("{}: {detail}", service.state),
                None => service.state.clone(),
            },
        )
        .field("endpoint mode", mode(service.mode))
        .field("selects", alternatives(&service.select))
        .field(
            "on nodes",
            if service.nodes.is_empty() { "all".into() } else { list(&service.nodes) },
        );
    for on in &service.networks {
        fields
            .field(&format!("network {}", on.network), list(&on.vips))
            .field("  aliases", list(&on.aliases));
    }
    for port in &service.ports {
        fields.field("port", in_full(port));
        if let Some(ranges) = port.sources.as_ref().or(service.sources.as_ref()) {
            fields.field("  sources", list_or_none(ranges));
        }
    }
    for PortNotHeld { port, reason } in &detail.not_held {
        fields.field("  not bound here", format!("{port}: {reason}"));
    }
    if let Some(entries) = &service.allow_to {
        fields.field("allow to", list_or_none(entries));
    }
    for (alias, target) in &service.links {
        fields.field("link", format!("{alias} -> {target}"));
    }
    for (name, ports) in &service.port_names {
        fields.field("named port", format!("{name}: {}", list(ports)));
    }
    fields
        .field("expose", list(&service.expose))
        .field("weights", list(&service.weights))
        .field("affinity", affinity(service.affinity))
        .field("local first", service.local_first);
    if let Some(key) = &service.prefer_same {
        fields.field("prefer same", key);
    }
    fields
        .field("drain", millis(service.drain_grace_ms))
        .field("health", api::mask::health(&health_text(&service.health)))
        .field("allow from", service.allow_from.as_ref().map_or_else(|| "all".into(), list))
        .field("external", list(&service.external))
        .field("replicas", replica_rule(service))
        .field("labels", labels(&service.labels))
        .field("requested by", &service.requested_by)
        .field("revision", service.revision)
        .field("backends", format!("{}, {} ready", service.backends, service.ready));
    if service.replicas.is_some() || service.completed.is_some() {
        fields.field("replicas", readiness(service));
    }
    if let Some(failover) = &service.failover {
        fields.field("standbys", standbys(failover));
    }
    let mut text = fields.render();
    if !detail.serving.is_empty() {
        text.push('\n');
        text.push_str(&backend_table(&detail.serving, false));
    }
    text + &standby_table(service.failover.as_ref())
}

fn in_short(port: &Port) -> String {
    let conflict = if port.conflicts.is_empty() { "" } else { " (conflict)" };
    format!("{port}{conflict}")
}

fn in_full(port: &Port) -> String {
    let mut text = port.to_string();
    if let Some(name) = &port.name {
        text += &format!(", named {name}");
    }
    if port.mode == PublishMode::Host {
        text += ", mode host";
    }
    if port.source_ip == SourceIp::Snat {
        text += ", source ip snat";
    }
    if !port.nodes.is_empty() {
        text += &format!(", on {}", port.nodes.join(", "));
    }
    for conflict in &port.conflicts {
        text += &format!(", conflict: held by {conflict}");
    }
    text
}

fn mode(mode: EndpointMode) -> &'static str {
    match mode {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    }
}

fn affinity(affinity: Affinity) -> &'static str {
    match affinity {
        Affinity::None => "none",
        Affinity::ClientIp => "client-ip",
    }
}

fn alternatives(select: &[Selector]) -> String {
    select.iter().map(ToString::to_string).collect::<Vec<_>>().join(", or ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deployed_service_is_compared_with_its_replicas() {
        let web =
            Service { replicas: Some(3), backends: 4, ..crate::fixtures::services().remove(0) };
        assert_eq!(readiness(&Service { ready: 3, ..web.clone() }), "3/3");
        assert_eq!(readiness(&Service { ready: 2, missing: 1, ..web }), "2/3 (1 missing)");
    }

    #[test]
    fn standbys_are_shown_only_if_a_service_fails_over() {
        use api::types::{StandbyState, StandbyStatus};
        let standby = |state| StandbyStatus { node: "h2".into(), container: "c1".into(), state };
        let failover = Some(FailoverStatus {
            standbys: [StandbyState::Running, StandbyState::Idle].map(standby).into(),
            critical_nodes: vec!["h2".into()],
        });
        assert_eq!(
            Vec::from_iter(standby_table(failover.as_ref()).split_whitespace()).join(" "),
            "STANDBY NODE STATE c1 h2 running c1 h2 idle"
        );
        let plain = crate::fixtures::services().remove(0);
        let services = [Service { failover, ..plain.clone() }, plain];
        let text = table(&services, &[], false);
        let last_column: Vec<_> =
            text.lines().filter_map(|line| line.rsplit("  ").next()).collect();
        assert_eq!(last_column, ["STANDBYS", "1 idle, 1 running (at risk: needs h2)", "-"]);
        assert!(!table(&services[1..], &[], false).contains("STANDBYS"));
    }

    #[test]
    fn pin_is_not_shown_for_a_service_with_standbys() {
        use api::types::{StandbyState, StandbyStatus};
        let plain = crate::fixtures::services().remove(0);
        let mut web = Service { one_replica: true, home: Some("h1".into()), ..plain };
        assert_eq!(replica_rule(&web), "one, on h1");
        let standby =
            StandbyStatus { node: "h2".into(), container: "c1".into(), state: StandbyState::Idle };
        web.failover = Some(FailoverStatus { standbys: vec![standby], critical_nodes: Vec::new() });
        assert_eq!(replica_rule(&web), "any number");
    }
}
