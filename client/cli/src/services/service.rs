//! `overlayd service`: lists services and backends, and drains and moves them.

use api::client::Client;
use api::error::Failure;
use api::text::{health_text, millis, some_of};
use api::types::{
    Affinity, Backend, DrainRequest, EndpointMode, FailoverStatus, MoveRequest, Port, PortNotHeld,
    PublishMode, Selector, Service, ServiceDetail, SourceIp,
};
use clap::Subcommand;
use deploy::ServiceStatus;

use super::apply::logs;
use super::hosts::SshArgs;
use super::listings::services::replicas;
use super::listings::{ListArgs, all_services, one_service};
use super::lookup::resolve_service;
use super::stack::{releases, update};
use super::{access, removal};
use crate::terminal::output::{
    Fields, Io, ListFormat, ShowFormat, Table, id_cell, labels, list, list_or_none, short,
};

/// Commands on services.
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// List services
    ///
    /// The filters are `id`, `label`, `mode` and `name`. Images, Swarm's modes, and the replicas of
    /// a Swarm service on the host's network are read over SSH.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        list: ListArgs,
        #[command(flatten)]
        ssh: SshArgs,
    },
    /// Show the details and backends of a service
    Inspect {
        /// Service name, full name (PROJECT_NAME) or ID
        service: String,
        #[command(flatten)]
        format: ShowFormat,
        #[command(flatten)]
        ssh: SshArgs,
    },
    /// List a service's backends, their health, and why any gets no traffic
    ///
    /// With --filter, --format, --no-trunc, --no-resolve or several services, it lists containers as
    /// `overlayd stack ps` does. It also does so for a service that is on no overlayd network.
    Ps(one_service::PsArgs),
    /// Print the logs of a service's containers on all hosts, in time order
    Logs(logs::ServiceLogsArgs),
    /// Restart the containers of services, one at a time
    ///
    /// Each container is drained first, and must become ready before the next one restarts. It keeps
    /// its image, settings and data. The command stops at the first container that fails.
    Restart(super::restart::RestartArgs),
    /// Set the number of replicas in the saved release, and deploy it
    ///
    /// The next deployment from files returns to the number in the files.
    Scale(releases::ScaleArgs),
    /// Set a service's image or replicas in the saved release, and deploy it; or restart it
    ///
    /// The next deployment from files returns to the values in the files. For other changes, edit
    /// the files.
    Update(update::UpdateArgs),
    /// Run a command or a shell in a replica, on any host
    ///
    /// Runs `docker exec` over SSH. The command reads standard input, and gets a terminal if both
    /// input and output are one. Exits with the command's exit code, or with 125 if overlayd fails.
    Exec(access::ExecArgs),
    /// Run a command or a job in a new container, which is removed afterwards
    ///
    /// The container has the settings, secrets, networks and restrictions of the service's current
    /// release, and gets no traffic. The command reads standard input, and gets a terminal if both
    /// input and output are one. Exits with the command's exit code, or with 125 if overlayd fails.
    Run(access::OneOffArgs),
    /// Forward a port of 127.0.0.1 to a replica, on any host
    ///
    /// Prints the local address, and runs until Ctrl-C. The service needs no published port, and
    /// its image no tools. On another host, the SSH user must be root or in the group `overlayd`.
    Forward(access::ForwardArgs),
    /// Remove services; in a Swarm stack, also their containers
    ///
    /// A service of `overlayd stack deploy` also leaves the saved release, and its volumes stay. The
    /// containers of any other service keep running, and stay attached and restricted.
    #[command(alias = "remove")]
    Rm(removal::RemoveArgs),
    /// Pin a single-replica service to another node; its data is not copied
    Move {
        /// Service name, full name (PROJECT_NAME) or ID
        service: String,
        /// Node name or ID prefix
        node: String,
    },
    /// Stop sending new connections to backends
    ///
    /// A container is drained on all its networks. Open connections are closed after the service's
    /// grace period.
    Drain {
        /// Service name, full name (PROJECT_NAME) or ID
        service: String,
        /// Endpoint name, NODE/NAME or ID, or a container's ID
        #[arg(required = true, value_name = "BACKEND")]
        backends: Vec<String>,
        /// Send new connections to the backends again
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        format: ListFormat,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: ServiceCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        ServiceCommand::Ls { list, ssh } => {
            all_services::ls(client, list, &ssh.into_options(client), io).await
        }
        ServiceCommand::Inspect { service, format, ssh } => {
            if let Some(detail) = one_service::definition(client, &service).await? {
                return format.print(&detail, details, io);
            }
            let found = resolve_service(client, &service).await?;
            let status = one_service::status(client, &found, &ssh.into_options(client), io).await?;
            format.print(&status, one_service::details, io)
        }
        ServiceCommand::Ps(args) => one_service::ps(client, args, io).await,
        ServiceCommand::Logs(args) => logs::for_service(client, args, io).await,
        ServiceCommand::Restart(args) => super::restart::run(client, args, io).await,
        ServiceCommand::Scale(args) => Box::pin(releases::scale(client, args, io)).await,
        ServiceCommand::Update(args) => Box::pin(update::run(client, args, io)).await,
        ServiceCommand::Exec(args) => access::exec(client, args, io).await,
        ServiceCommand::Run(args) => access::run(client, args, io).await,
        ServiceCommand::Forward(args) => access::forward(client, args, io).await,
        ServiceCommand::Rm(args) => removal::run(client, args, io).await,
        ServiceCommand::Move { service, node } => {
            require_network(client, &service).await?;
            client.move_service(&service, &MoveRequest { node: node.clone() }).await?;
            io.answer(&format!("{service}\n"))?;
            Ok(0)
        }
        ServiceCommand::Drain { service, backends, undo, format } => {
            require_network(client, &service).await?;
            let mut drained = Vec::new();
            for backend in backends {
                let backend =
                    client.drain_backend(&service, &backend, &DrainRequest { undo }).await;
                drained.push(backend?);
            }
            format.print(&drained, |backend| &backend.id, backend_table, io)
        }
    }
}

/// Refuses a service that is on no overlayd network, which the agent would call unknown.
async fn require_network(client: &Client, name: &str) -> anyhow::Result<()> {
    if one_service::definition(client, name).await?.is_none()
        && let Ok(found) = resolve_service(client, name).await
    {
        let message = format!("{found} is on no overlayd network, so it has no backends");
        let hint = "change its placement or replicas in the file, and deploy it";
        return Err(Failure::new(message).hint(hint).into());
    }
    Ok(())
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

pub(super) fn backend_table(backends: &[Backend]) -> String {
    let mut table =
        Table::new(["name", "id", "network", "node", "addresses", "health", "weight", "traffic"]);
    for backend in backends {
        table.row([
            backend.name.clone(),
            // An external backend has an address but no id.
            if backend.node == "-" { "-".into() } else { short(&backend.id).to_owned() },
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
            format!(
                "no: {reason}; its connections from this host end in {}",
                millis(left.div_ceil(1000) * 1000)
            )
        }
        _ => format!("no: {reason}"),
    }
}

fn details(detail: &ServiceDetail) -> String {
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
        .field("local first", service.local_first)
        .field("drain", millis(service.drain_grace_ms))
        .field("health", api::mask::health(&health_text(&service.health)))
        .field("allow from", service.allow_from.as_ref().map_or_else(|| "all".into(), list))
        .field("external", list(&service.external))
        .field(
            "replicas",
            match (service.one_replica, &service.home) {
                (true, Some(home)) => format!("one, on {home}"),
                (true, None) => "one".into(),
                (false, _) => "any number".into(),
            },
        )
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
        text.push_str(&backend_table(&detail.serving));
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
}
