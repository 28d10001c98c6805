//! Assigns the published ports of a request and checks them for conflicts.
//!
//! Fixed ports are assigned first, then ports that a service already has and may keep, then free
//! ports. All services of a request are handled together, so that one can take a port that another
//! releases.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::types::{ApplyRequest, PortRequest, Published, run};
use codes::ErrorCode;
use gossip::service::PortsByNumber;
use gossip::service::{Protocol, PublishMode, PublishedPort, Service, SourceList, SpecError};
use gossip::{ClusterState, Hash, NodeId};

use super::Planner;
use crate::lists;

/// The planned ports of a service.
#[derive(Debug, Default)]
pub(super) struct Ports {
    /// Sorted, so that reordering the request is not a change.
    pub(super) ports: Vec<PublishedPort>,
    /// The ports that this plan chose, by index, each with a description of its range.
    pub(super) chosen: BTreeMap<usize, String>,
    /// The ports' own source lists, each with the indices of its ports.
    pub(super) sources: BTreeMap<SourceList, BTreeSet<usize>>,
    /// The source location of each port.
    places: Vec<Option<String>>,
}

impl<'a> Planner<'a> {
    /// Plans the published ports of the request's services, by service name.
    pub(super) fn ports(
        &mut self,
        request: &ApplyRequest,
        avoid: &AvoidedPorts,
    ) -> BTreeMap<String, Ports> {
        let mut asked = self.requested_ports(request);
        let others = self.unaffected_ports(request);
        for port in &mut asked {
            if let Published::Fixed(first) = port.request.published {
                port.settle(first);
            }
        }
        self.share(&mut asked);
        // Reuse the existing port numbers: first for unchanged entries, then for entries whose
        // other settings changed.
        keep(&mut asked, |is_same, has_same_list| is_same && has_same_list);
        keep(&mut asked, |is_same, _| is_same);
        keep(&mut asked, |_, _| true);
        self.choose(&mut asked, &others, avoid);
        let mut near = PortsByNumber::default();
        for (index, (port, _)) in others.iter().enumerate() {
            near.add(port, index);
        }
        for port in &asked {
            let Some(wanted) = &port.port else { continue };
            let others = near.near(wanted).into_iter().map(|index| others[index]);
            self.check_port(port, wanted, others);
        }
        let mut by_service: BTreeMap<String, Vec<RequestedPort<'_>>> = BTreeMap::new();
        for port in asked {
            by_service.entry(port.service.to_owned()).or_default().push(port);
        }
        by_service.into_iter().map(|(service, ports)| (service, settled(ports))).collect()
    }

    /// Switches a fixed port to host mode if several services of the request publish it.
    ///
    /// Compose accepts such a file, and users then start only one of the services. The routing mesh
    /// would have to assign the port to one service in advance. In host mode, the port is published
    /// where the containers run, and keeps its address and interface.
    fn share(&mut self, asked: &mut [RequestedPort<'_>]) {
        let mut by_number = PortsByNumber::default();
        let fixed = || asked.iter().enumerate().filter_map(|(at, p)| Some((at, p.port.as_ref()?)));
        fixed().for_each(|(at, port)| by_number.add(port, at));
        let is_shared = |(at, port): &(usize, &PublishedPort)| {
            let near = by_number.near(port).into_iter().map(|other| &asked[other]);
            let mut others = near.filter(|other| other.service != asked[*at].service);
            port.mode == PublishMode::Ingress
                && others.any(|other| other.port.as_ref().is_some_and(|p| p.collides(port)))
        };
        let shared: Vec<_> = fixed().filter(is_shared).map(|(at, _)| at).collect();
        let mut noticed = BTreeSet::new();
        for at in shared {
            let RequestedPort { name, port: Some(port), .. } = &mut asked[at] else { continue };
            port.mode = PublishMode::Host;
            if noticed.insert(name.clone()) {
                self.notices.add(
                    name,
                    "a host port that several services share is published only on the hosts that run them; \
                     run one of them per host, or give each its own port to use the routing mesh",
                );
            }
        }
    }

    /// Records an error in a service's specification, with the source location if it concerns a
    /// port.
    pub(super) fn report_spec_error(&mut self, name: &str, ports: &Ports, error: &SpecError) {
        let place = error.port().and_then(|index| ports.places.get(index)?.as_ref());
        let field = error.field();
        let message = match place {
            Some(place) => format!("{place}: service {name}: {error}"),
            None if field.is_empty() => format!("service {name}: {error}"),
            None => format!("service {name}: {field}: {error}"),
        };
        self.problem(Failure::bad_request(ErrorCode::BadService, message));
    }

    /// Collects the request's ports. Those that do not fit their range are reported and skipped.
    fn requested_ports<'b>(&mut self, request: &'b ApplyRequest) -> Vec<RequestedPort<'b>>
    where
        'a: 'b,
    {
        let mut asked = Vec::new();
        for service in &request.services {
            let name = format!("{}_{}", self.project, service.name);
            let existing = self.existing(&name);
            for request in &service.ports {
                let place = request.place.as_ref();
                let what = place.map_or_else(String::new, |place| format!("{place}: "));
                let what = format!("{what}service {name}");
                let nodes = self.nodes(&request.nodes, &what);
                let sources = self.valid(request.sources.as_ref().map(lists::sources), &what);
                let (first, last) = request.published.choices().unwrap_or((1, u16::MAX));
                let count = request.count;
                let enough = u32::from(first) + u32::from(count) <= u32::from(last) + 1;
                if first == 0 || count == 0 || !enough {
                    let message =
                        format!("{what}: {count} ports do not fit in the range {first}-{last}");
                    self.problem(Failure::bad_request(ErrorCode::BadRequest, message));
                    continue;
                }
                let name = name.clone();
                let service = service.name.as_str();
                let port = None;
                let chosen = false;
                asked.push(RequestedPort {
                    service,
                    name,
                    what,
                    existing,
                    request,
                    nodes,
                    sources,
                    port,
                    chosen,
                });
            }
        }
        asked
    }

    /// The ports of the services that the request neither updates nor removes.
    fn unaffected_ports(&self, request: &ApplyRequest) -> Vec<ExistingPort<'a>> {
        let asked: BTreeSet<_> = request.services.iter().map(|service| &service.name).collect();
        let of_project = |s: &Service| s.body.spec.project.as_deref() == Some(self.project);
        let stays = |s: &&Service| {
            let is_asked = s.conflict.is_none() && asked.contains(&s.body.spec.name);
            !of_project(s) || !is_asked && !request.prune
        };
        let services = self.state.services.values().filter(stays);
        services.flat_map(|s| s.body.spec.ports.iter().map(move |port| (port, s))).collect()
    }

    /// Assigns a free port to each entry that has none yet. The start of the search depends on the
    /// service's name, so that partitioned managers rarely give two services the same port.
    fn choose(
        &mut self,
        asked: &mut [RequestedPort<'_>],
        others: &[ExistingPort<'_>],
        avoid: &AvoidedPorts,
    ) {
        for index in 0..asked.len() {
            let port = &asked[index];
            let request = asked[index].request;
            let Some((first, last)) = request.published.choices() else { continue };
            if port.port.is_some() {
                continue;
            }
            let whole = PublishedPort { count: last - first + 1, ..request.at(first) };
            let settled = asked.iter().filter_map(|other| other.port.as_ref());
            let near = others.iter().map(|(other, _)| *other).chain(settled);
            let near: Vec<_> = near.filter(|other| other.overlaps(&whole)).collect();
            let own = self.own_ports(request.protocol, &port.nodes);
            let seed =
                Hash::of(&[b"ovl-port", port.name.as_bytes(), &request.target.to_be_bytes()]);
            let [high, low, ..] = seed.truncated();
            let is_free = |wanted: &PublishedPort| {
                let is_taken =
                    |port| own.contains_key(&port) || avoid.contains(&(request.protocol, port));
                !near.iter().any(|other| other.overlaps(wanted)) && !wanted.ports().any(is_taken)
            };
            match request.choose(u16::from_be_bytes([high, low]), is_free) {
                Some(start) => {
                    asked[index].settle(start);
                    asked[index].chosen = true;
                }
                None => {
                    let free = free_ports(request.count);
                    let protocol = request.protocol;
                    let message =
                        format!("{}: there is no {free} in {first}-{last}/{protocol}", port.what);
                    self.problem(Failure::conflict(ErrorCode::PortTaken, message));
                }
            }
        }
    }

    /// Reports a port that is reserved by the cluster, or published by a service outside the
    /// request.
    fn check_port<'b>(
        &mut self,
        port: &RequestedPort<'_>,
        wanted: &PublishedPort,
        mut others: impl Iterator<Item = ExistingPort<'b>>,
    ) {
        let what = &port.what;
        let own = self.own_ports(wanted.protocol, &wanted.nodes);
        if let Some((own, does)) = wanted.ports().find_map(|number| own.get_key_value(&number)) {
            self.problem(
                Failure::conflict(
                    ErrorCode::PortTaken,
                    format!("{what}: port {own}/udp is reserved by the cluster for {does}"),
                )
                .hint("publish another port"),
            );
        }
        if port.holds(wanted) {
            return;
        }
        if let Some((_, holder)) = others.find(|(other, _)| other.collides(wanted)) {
            let by = self.state.node_name(holder.body.requested_by);
            let is_leftover = holder.body.spec.project.as_deref() == Some(self.project);
            let holder = holder.name();
            let hint = if is_leftover {
                format!(
                    "if {holder} was renamed, deploy or apply the whole project with --prune, or run `overlayd service rm {holder}` first; otherwise publish another port"
                )
            } else {
                format!(
                    "publish another port, or remove this one from {holder} and deploy or apply its project"
                )
            };
            self.problem(
                Failure::conflict(
                    ErrorCode::PortTaken,
                    format!(
                        "{what}: port {wanted} is published by service {holder}, created by {by}"
                    ),
                )
                .hint(hint),
            );
        }
    }

    /// The ports that the cluster itself uses on `nodes`, each with its purpose. An empty `nodes`
    /// means all.
    fn own_ports(
        &self,
        protocol: Protocol,
        nodes: &BTreeSet<NodeId>,
    ) -> BTreeMap<u16, &'static str> {
        if protocol != Protocol::Udp {
            return BTreeMap::new();
        }
        let mut ports = cluster_udp_ports(self.state, nodes);
        ports.extend(self.state.hub.iter().map(|hub| (hub.port, "the link to the hub")));
        ports
    }
}

/// The UDP ports of gossip and of the networks' tunnels on `nodes`, each with its purpose. An empty
/// `nodes` means all. The hub's port is not included.
pub fn cluster_udp_ports(
    state: &ClusterState,
    nodes: &BTreeSet<NodeId>,
) -> BTreeMap<u16, &'static str> {
    let genesis = &state.genesis;
    let selected = state.nodes.values().filter(|node| nodes.is_empty() || nodes.contains(&node.id));
    let facts = selected.filter_map(|node| node.facts.as_ref());
    let gossip = facts.map(|facts| (facts.advertise.port(), "gossip (`ports.gossip`)"));
    gossip
        .chain([
            (genesis.vxlan_port, "VXLAN (`ports.vxlan`)"),
            (genesis.wireguard_port, "WireGuard (`ports.wireguard`)"),
            (genesis.encrypted_port, "encrypted networks (`ports.encrypted`)"),
        ])
        .collect()
}

/// A port of one service of the request.
struct RequestedPort<'a> {
    service: &'a str,
    /// The service's full name.
    name: String,
    /// The prefix of error messages.
    what: String,
    existing: Option<&'a Service>,
    request: &'a PortRequest,
    nodes: BTreeSet<NodeId>,
    sources: Option<SourceList>,
    /// The port, once it is assigned.
    port: Option<PublishedPort>,
    /// Whether this plan chose the port number.
    chosen: bool,
}

/// Ports that automatic assignment skips.
type AvoidedPorts = BTreeSet<(Protocol, u16)>;

/// A port that the request does not affect, and its service.
type ExistingPort<'a> = (&'a PublishedPort, &'a Service);

impl RequestedPort<'_> {
    fn at(&self, first: u16) -> PublishedPort {
        PublishedPort { nodes: self.nodes.clone(), ..self.request.at(first) }
    }

    fn settle(&mut self, first: u16) {
        self.port = Some(self.at(first));
    }

    /// Whether its service holds the port already.
    fn holds(&self, port: &PublishedPort) -> bool {
        let ports = self.existing.iter().flat_map(|s| s.body.spec.ports.iter().zip(&s.ports));
        ports.filter(|(_, claimed)| claimed.conflict.is_none()).any(|(held, _)| held.is_at(port))
    }
}

/// Gives each unassigned entry a port that its service already holds for the same target, if
/// `is_match` accepts it. Its arguments say whether the settings and the source list are unchanged.
fn keep(asked: &mut [RequestedPort<'_>], is_match: impl Fn(bool, bool) -> bool) {
    for index in 0..asked.len() {
        let port = &asked[index];
        let Some((first, last)) = port.request.published.choices() else { continue };
        let (None, Some(existing)) = (&port.port, port.existing) else { continue };
        let held = existing.body.spec.ports.iter().zip(&existing.ports).enumerate();
        let held = held.filter(|(_, (_, claimed))| claimed.conflict.is_none());
        let last = last - (port.request.count - 1);
        let mut pairs = held.map(|(at, (held, _))| (at, held, port.at(held.published)));
        let kept = pairs.find(|(at, held, current)| {
            let target = |p: &PublishedPort| (p.target, p.count, p.protocol);
            let mut taken = asked.iter().filter_map(|other| other.port.as_ref());
            (first..=last).contains(&held.published)
                && target(held) == target(current)
                && is_match(
                    *held == current,
                    existing.body.spec.own_sources_of(*at) == port.sources.as_ref(),
                )
                && !taken.any(|taken| taken.overlaps(current))
        });
        let kept = kept.map(|(.., current)| current);
        asked[index].port = kept;
    }
}

fn settled(mut asked: Vec<RequestedPort<'_>>) -> Ports {
    asked.retain(|port| port.port.is_some());
    asked.sort_by_key(|asked| {
        let place = |p: &PublishedPort| (p.published, p.protocol, p.host_ip, p.target);
        (asked.port.as_ref().map(place), asked.request.interface.clone())
    });
    let mut ports = Ports::default();
    for (index, port) in asked.into_iter().enumerate() {
        if let (true, Some((first, last))) = (port.chosen, port.request.published.choices()) {
            let free = free_ports(port.request.count);
            let range = run(first, last - first + 1);
            ports.chosen.insert(index, format!("a {free} of {range}"));
        }
        if let Some(list) = port.sources {
            ports.sources.entry(list).or_default().insert(index);
        }
        ports.places.push(port.request.place.clone());
        ports.ports.extend(port.port);
    }
    ports
}

fn free_ports(count: u16) -> String {
    match count {
        1 => "free port".into(),
        count => format!("free run of {count} ports"),
    }
}
