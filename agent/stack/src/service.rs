//! Parses one entry of `services` into a service request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::compose::default_select;
use api::types::{Affinity, EndpointMode, PortRequest, PublishMode, ServiceRequest, SourceIp};
use words::spec::Party;
use words::spec::{External, SpecError};

use super::checks::Claims;
use super::diagnostic::{Findings, Place};
use super::duration;
use super::fields;
use super::health;
use super::keys;
use super::model::Network;
use super::node::{Entry, Kind, Map, Node};
use super::ports::{self, Defaults};
use super::select;

/// The context that all services of a stack are parsed in.
pub(super) struct Reader<'a> {
    pub(super) project: &'a str,
    pub(super) networks: &'a BTreeMap<String, Network>,
    /// Keys of networks that are left to the container engine.
    pub(super) foreign: &'a [String],
    /// Active profiles.
    pub(super) profiles: &'a [String],
    pub(super) claims: &'a mut Claims,
    pub(super) findings: &'a mut Findings,
}

impl Reader<'_> {
    /// Parses a service, with its networks by Compose key. `None` if it is invalid, inactive or left to the container engine.
    pub(super) fn read(&mut self, entry: &Entry) -> Option<ServiceRequest> {
        let key = &entry.key;
        let what = format!("service `{key}`");
        let map = keys::SERVICE.check(&what, &entry.node, self.findings)?;
        self.check_extends(map);
        if !self.is_active(map, entry) || self.has_own_network_mode(map, &what) {
            return None;
        }
        let name = self.name(entry)?;
        let deploy =
            map.get("deploy").and_then(|node| keys::DEPLOY.check("`deploy`", node, self.findings));
        let x = map
            .get("x-overlayd")
            .and_then(|node| keys::X_SERVICE.check("`x-overlayd`", node, self.findings));
        let get_x = |key: &str| x.and_then(|x| x.get(key));

        let endpoint_mode = deploy.and_then(|deploy| deploy.get("endpoint_mode"));
        let endpoint_mode = endpoint_mode.and_then(|node| {
            let modes = [("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)];
            fields::choice("`endpoint_mode`", &modes, node, self.findings)
        });
        let mode = endpoint_mode.unwrap_or(EndpointMode::Vip);
        let mut networks = self.attachments(&name, entry, map);
        if networks.is_empty() {
            // Else an unknown network was reported.
            if !self.foreign.is_empty() {
                let message = format!(
                    "{what} is left to the container engine: it is not on any overlayd network"
                );
                self.findings.notice(&entry.place, message);
            }
            return None;
        }
        self.links(key, map);
        if let Some(node) = get_x("vip") {
            if mode == EndpointMode::Dnsrr {
                self.findings.error(
                    &node.place,
                    format!("{what} cannot have a `vip` with `endpoint_mode: dnsrr`"),
                );
            }
            self.vips(key, node, &mut networks);
        }
        let mut nodes = |key: &str| {
            let read = |node| fields::nodes(&format!("`{key}`"), node, self.findings);
            get_x(key).map(read).unwrap_or_default()
        };
        let (nodes, ingress) = (nodes("nodes"), nodes("ingress"));
        let ports = self.ports(key, map, x, mode, (&nodes, &ingress));
        let expose = map.get("expose").map(|node| ports::expose(&what, node, self.findings));
        let port_names = get_x("port_names").map(|node| ports::names(node, self.findings));
        let health = health::read(map.get("healthcheck"), get_x("healthcheck"), self.findings);
        let allow_from = get_x("allow_from").map(|node| self.allow_from(node));
        let external =
            get_x("external").map(|node| self.external(node, &ports, allow_from.is_some()));
        let findings = &mut *self.findings;
        let affinity = get_x("affinity").and_then(|node| {
            let choices = [("none", Affinity::None), ("client-ip", Affinity::ClientIp)];
            let affinity = fields::choice("`affinity`", &choices, node, findings)?;
            if affinity == Affinity::ClientIp && mode == EndpointMode::Dnsrr {
                let message =
                    format!("{what} cannot have `affinity: client-ip` with `endpoint_mode: dnsrr`");
                findings.error(&node.place, message);
            }
            Some(affinity)
        });
        let select = get_x("select").and_then(|node| select::read(node, findings));
        Some(ServiceRequest {
            select: select.unwrap_or_else(|| {
                default_select(self.project, key, &name).iter().map(Into::into).collect()
            }),
            name,
            networks,
            nodes,
            mode,
            ports,
            expose: expose.unwrap_or_default(),
            port_names: port_names.unwrap_or_default(),
            health,
            weights: get_x("weight")
                .map(|node| select::weights(node, findings))
                .unwrap_or_default(),
            affinity: affinity.unwrap_or(Affinity::None),
            local_first: get_x("local_first")
                .and_then(|node| fields::boolean("`local_first`", node, findings))
                .unwrap_or(false),
            drain_grace_ms: drain(get_x("drain"), map.get("stop_grace_period"), findings)
                .map(duration::millis),
            labels: labels(&what, map, deploy, findings),
            allow_from,
            // `containers::complete` sets these three, which depend on the rest of the file.
            host_data: false,
            static_addresses: BTreeSet::new(),
            one_replica: false,
            external: external.unwrap_or_default(),
        })
    }

    /// Parses `external`, the backends outside the cluster.
    fn external(
        &mut self,
        node: &Node,
        ports: &[PortRequest],
        is_closed: bool,
    ) -> BTreeSet<String> {
        if is_closed {
            self.findings.error(&node.place, SpecError::ExternalPolicy.to_string());
        }
        if !ports.is_empty() {
            self.findings.error(&node.place, SpecError::ExternalPorts.to_string());
        }
        let a = "`HOST:PORT` of a backend outside the cluster, such as 192.0.2.1:5432";
        let items = fields::one_or_list("`external`", node, self.findings);
        let parsed = items
            .iter()
            .filter_map(|item| fields::parsed::<External>("`external`", a, item, self.findings));
        parsed.map(|external| external.to_string()).collect()
    }

    /// Parses `allow_from`, the endpoints that may connect.
    fn allow_from(&mut self, node: &Node) -> BTreeSet<String> {
        let mut allowed = BTreeSet::new();
        for item in fields::one_or_list("`allow_from`", node, self.findings) {
            let a = "a service, `*`, or a label as `KEY=VALUE`";
            let party = fields::parsed::<Party>("`allow_from`", a, item, self.findings);
            if let Some(Party::Named(name)) = &party {
                self.claims.allowed(name, &item.place);
            }
            allowed.extend(party.map(|party| party.to_string()));
        }
        allowed
    }

    fn name(&mut self, entry: &Entry) -> Option<String> {
        let name = entry.key.to_lowercase();
        if !fields::is_dns_name(&name, &entry.place, self.findings) {
            return None;
        }
        if name.starts_with("tasks.") {
            let message = format!(
                "`{name}` is not a valid service name: the prefix `tasks.` is reserved for the DNS records of backends"
            );
            self.findings.error(&entry.place, message);
            return None;
        }
        self.claims.service(&name, &entry.key, &entry.place);
        Some(name)
    }

    fn check_extends(&mut self, map: &Map) {
        let Some(node) = map.get("extends").filter(|node| node.kind() != Kind::Text) else {
            return;
        };
        let Some(extends) = keys::EXTENDS.check("`extends`", node, self.findings) else { return };
        if let Some(file) = extends.get("file") {
            self.findings
                .notice(&file.place, "`extends` with `file` is ignored by overlayd")
                .hint("pass that file with `-f` as well");
        } else if extends.get("service").is_none() {
            self.findings.error(&node.place, "`extends` requires `service`");
        }
    }

    fn is_active(&mut self, map: &Map, entry: &Entry) -> bool {
        let Some(node) = map.get("profiles") else { return true };
        let items = fields::list("`profiles`", node, self.findings);
        let profiles: Vec<_> = items
            .iter()
            .filter_map(|item| fields::word("a profile", item, self.findings))
            .collect();
        let active = profiles.is_empty()
            || self.profiles.iter().any(|active| active == "*" || profiles.contains(active));
        if !active {
            self.findings.notice(
                &entry.place,
                format!(
                    "service `{}` is skipped: none of its profiles is active ({})",
                    entry.key,
                    profiles.join(", ")
                ),
            );
        }
        active
    }

    fn has_own_network_mode(&mut self, map: &Map, what: &str) -> bool {
        let Some(entry) = map.entry("network_mode").filter(|entry| !entry.node.is_null()) else {
            return false;
        };
        let Some(mode) = fields::text("`network_mode`", &entry.node, self.findings) else {
            return true;
        };
        if mode.is_empty() {
            return false;
        }
        if let Some(networks) = map.entry("networks") {
            self.findings
                .error(
                    &entry.place,
                    format!("{what} cannot have both `network_mode` and `networks`"),
                )
                .related(&networks.place, "`networks` is set here");
        }
        self.findings.notice(
            &entry.place,
            format!("{what} is left to the container engine: its `network_mode` is `{mode}`"),
        );
        true
    }

    fn ports(
        &mut self,
        key: &str,
        map: &Map,
        x: Option<&Map>,
        endpoint_mode: EndpointMode,
        (nodes, ingress): (&BTreeSet<String>, &BTreeSet<String>),
    ) -> Vec<PortRequest> {
        let source_ip = x.and_then(|x| x.get("source_ip")).and_then(|node| {
            fields::choice("`source_ip`", &ports::SOURCE_IPS, node, self.findings)
        });
        let interface = x
            .and_then(|x| x.get("interface"))
            .and_then(|node| ports::interface_name(node, self.findings));
        let source_ip = source_ip.unwrap_or(SourceIp::Keep);
        let defaults = Defaults { interface, source_ip, ingress, nodes };
        let Some(node) = map.get("ports") else { return Vec::new() };
        let ports = ports::read(&format!("service `{key}`"), node, &defaults, self.findings);
        for (port, place) in &ports {
            if endpoint_mode == EndpointMode::Dnsrr && port.mode == PublishMode::Ingress {
                let message = format!(
                    "service `{key}` cannot publish an ingress port with `endpoint_mode: dnsrr`"
                );
                self.findings.error(place, message).hint(
                    "set `mode: host` to publish the port on the backends' hosts, or use `endpoint_mode: vip`",
                );
            }
        }
        let mut kept: Vec<(PortRequest, Place)> = Vec::with_capacity(ports.len());
        for (port, place) in ports {
            // As in Compose, a later file may say more of a port that an earlier one has.
            let known = kept
                .iter_mut()
                .find(|(other, first)| first.file != place.file && is_same_port(other, &port));
            match known {
                Some(known) => *known = (port, place),
                None => kept.push((port, place)),
            }
        }
        let sum: u32 = kept.iter().map(|(port, _)| u32::from(port.count)).sum();
        if kept.len() > MOST_ENTRIES || sum > MOST_PORTS {
            let message =
                format!("service `{key}` publishes {sum} ports in {} entries", kept.len());
            let most = format!("the limit is {MOST_PORTS} ports in {MOST_ENTRIES} entries");
            self.findings.error(&node.place, message).hint(most);
        }
        for (port, place) in &kept {
            self.claims.port(key, port, place);
        }
        kept.into_iter().map(|(port, _)| port).collect()
    }
}

/// Whether two entries describe the same published port.
fn is_same_port(a: &PortRequest, b: &PortRequest) -> bool {
    let place = |p: &PortRequest| (p.host_ip, p.target, p.count, p.published, p.protocol);
    place(a) == place(b)
}

fn drain(ours: Option<&Node>, grace: Option<&Node>, findings: &mut Findings) -> Option<Duration> {
    let mut read = |what: &str, node: Option<&Node>| {
        let node = node?;
        let value = fields::duration(what, node, findings)?;
        fields::within(what, value, 0, node, findings);
        Some(value)
    };
    let grace = read("`stop_grace_period`", grace);
    read("`drain`", ours).or(grace)
}

fn labels(
    what: &str,
    map: &Map,
    deploy: Option<&Map>,
    findings: &mut Findings,
) -> BTreeMap<String, String> {
    let what = format!("`labels` of {what}");
    let nodes = [map.get("labels"), deploy.and_then(|deploy| deploy.get("labels"))];
    nodes.into_iter().flatten().flat_map(|node| fields::labels(&what, node, findings)).collect()
}

/// Most entries under `ports`, and ports in them; records hold no more.
const MOST_ENTRIES: usize = 256;
const MOST_PORTS: u32 = 4_096;
