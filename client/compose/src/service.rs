//! Parses one entry of `services` into a service request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::compose::{HOSTNAME, default_select};
use api::names::{check_service_name, resolvable_alias};
use api::types::{
    Affinity, Dialect, EndpointMode, HealthCheck, HealthGate, PortRequest, Probe, ServiceOnNetwork,
    ServiceRequest, SwarmService,
};
use types::spec::{External, SpecError};

use super::allow_from;
use super::checks::Claims;
use super::diagnostic::Findings;
use super::document::STACK_NAME;
use super::duration;
use super::fields;
use super::health;
use super::keys;
use super::lists;
use super::model::Network;
use super::mounts::word;
use super::node::{Entry, Map, Node};
use super::ports;
use super::select;

/// The context that all services of a stack are parsed in.
pub(super) struct Reader<'a> {
    pub(super) project: &'a str,
    pub(super) dialect: Dialect,
    pub(super) networks: &'a BTreeMap<String, Network>,
    /// Keys of networks that are left to the container engine.
    pub(super) foreign: &'a BTreeSet<String>,
    /// See [`crate::Startup::engine_published`].
    pub(super) engine_published: &'a BTreeSet<String>,
    /// Active profiles.
    pub(super) profiles: &'a [String],
    pub(super) claims: &'a mut Claims,
    /// Collects [`crate::Startup::closed_ports`].
    pub(super) closed_ports: &'a mut BTreeMap<String, Vec<PortRequest>>,
    pub(super) findings: &'a mut Findings,
}

impl Reader<'_> {
    /// Parses a service, with its networks by Compose key. `None` if it is invalid, inactive or
    /// left to the container engine.
    pub(super) fn read(&mut self, entry: &Entry) -> Option<ServiceRequest> {
        let key = &entry.key;
        let what = format!("service `{key}`");
        let map = keys::SERVICE.check(&what, &entry.node, self.findings)?;
        // A provider starts no containers, so only `x-overlayd` can give its service backends.
        let has_no_backends = map.get("provider").is_some() && map.get("x-overlayd").is_none();
        if !self.is_active(map, entry) || has_no_backends {
            return None;
        }
        let is_ours = !self.has_own_network_mode(map, &what);
        let Some(name) = is_ours.then(|| self.name(entry)).flatten() else {
            self.refuse_restrictions(map, &what);
            return None;
        };
        let deploy =
            map.get("deploy").and_then(|node| keys::DEPLOY.check("`deploy`", node, self.findings));
        let x = map
            .get("x-overlayd")
            .and_then(|node| keys::X_SERVICE.check("`x-overlayd`", node, self.findings));
        let get_x = |key: &str| x.and_then(|x| x.get(key));

        let endpoint_mode = deploy.and_then(|deploy| fields::given(deploy, "endpoint_mode"));
        let endpoint_mode = endpoint_mode.and_then(|node| {
            let modes = [("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)];
            fields::choice("`endpoint_mode`", &modes, node, self.findings)
        });
        let mode = endpoint_mode.unwrap_or(EndpointMode::Vip);
        let mut networks = self.attachments(entry, map);
        let hostname = self.fixed_hostname(&name, map, &networks);
        self.add_container_aliases(&name, entry, map, &mut networks);
        if networks.is_empty() {
            // Check the restrictions only if some network is left to the container engine.
            // Otherwise the service names an unknown network, which was already reported.
            if !self.foreign.is_empty() {
                self.refuse_restrictions(map, &what);
            }
            return None;
        }
        self.claims.links.read(key, map, self.findings);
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
        let on: Vec<_> = networks.keys().map(String::as_str).collect();
        self.check_bypasses(entry, map, &on);
        let ports = self.ports(key, map, x, (&on, mode), (&nodes, &ingress));
        let expose = map.get("expose").map(|node| ports::expose(&what, node, self.findings));
        let port_names = get_x("port_names").map(|node| ports::names(node, self.findings));
        let health = health::read(map.get("healthcheck"), get_x("healthcheck"), self.findings);
        self.check_probe(&health, map);
        let allow_from =
            get_x("allow_from").map(|node| allow_from::read(node, self.claims, self.findings));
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
        let mut service = ServiceRequest {
            select: select.unwrap_or_else(|| {
                default_select(self.project, key, &name).iter().map(Into::into).collect()
            }),
            name,
            lenient_aliases: has_invalid_alias(&networks),
            // `Links::resolve` adds the links once all services are known.
            links: BTreeMap::new(),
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
            prefer_same: get_x("prefer_same").and_then(|node| node_label(node, findings)),
            drain_grace_ms: drain(
                get_x("drain"),
                fields::given(map, "stop_grace_period"),
                findings,
            )
            .map(duration::millis),
            labels: labels(&what, map, deploy, findings),
            swarm: (self.dialect == Dialect::Swarm)
                .then(|| swarm_service(self.project, map, deploy)),
            allow_from,
            allow_to: lists::allow_to(map, findings),
            sources: lists::sources(map, findings),
            // `containers::complete` sets these three, which depend on the rest of the file.
            host_data: false,
            static_addresses: BTreeSet::new(),
            one_replica: false,
            external: external.unwrap_or_default(),
        };
        service.labels.extend(hostname.map(|hostname| (HOSTNAME.to_owned(), hostname)));
        Some(service)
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

    /// Adds a notice if a service without an image has a health-check command. The command needs a
    /// container or `overlayd run`, and such a service may have neither.
    fn check_probe(&mut self, health: &HealthGate, map: &Map) {
        if let HealthGate::Check(HealthCheck { probe: Probe::Exec { .. }, .. }) = health
            && map.get("image").or(map.get("build")).is_none()
            && let Some(entry) = map.entry("healthcheck")
        {
            self.findings
                .notice(&entry.place, "a health-check command runs only in Docker containers and under `overlayd run`")
                .hint("any other backend needs `x-overlayd: {healthcheck: {tcp: PORT}}`, or `http`");
        }
    }

    /// The service's name in DNS. Compose also allows names that DNS does not, such as `web-`.
    fn name(&mut self, entry: &Entry) -> Option<String> {
        let key = &entry.key;
        if key.is_empty() || !key.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
        {
            self.findings
                .error(&entry.place, format!("`{key}` is not a valid service name"))
                .hint("use letters, digits, `.`, `-` and `_`");
            return None;
        }
        let name = key.to_lowercase();
        if check_service_name(&name).is_err() || name.starts_with("tasks.") {
            let message = format!(
                "service `{key}` is left to the container engine: it gets no VIP and no routing mesh ports"
            );
            self.findings
                .notice(&entry.place, message)
                .hint("rename it: at most 240 characters, and no prefix `tasks.`");
            return None;
        }
        self.claims.service(&name, &entry.key, &entry.place);
        Some(name)
    }

    fn is_active(&mut self, map: &Map, entry: &Entry) -> bool {
        let Some(node) = map.get("profiles") else { return true };
        for item in fields::list("`profiles`", node, self.findings) {
            fields::text("a profile", item, self.findings);
        }
        let active = super::profiles::is_active(map, self.profiles);
        if !active {
            self.findings
                .notice(
                    &entry.place,
                    "a service is skipped, because none of its profiles is active",
                )
                .hint("pass the same `--profile` as to Compose");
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
        if let Some(networks) = map.entry("networks")
            && networks.node.map().is_some_and(|networks| !networks.entries.is_empty())
        {
            self.findings
                .error(
                    &entry.place,
                    format!("{what} cannot have both `network_mode` and `networks`"),
                )
                .related(&networks.place, "`networks` is set here");
        }
        if mode == "host" {
            self.refuse_host_addresses(map);
        }
        // The other modes use the ports of the host or of another container.
        if matches!(mode.as_str(), "bridge" | "default") && map.get("ports").is_some() {
            let hint = self.findings.advice().ports_on_bridge;
            self.findings
                .notice(
                    &entry.place,
                    "with this `network_mode`, only the container's own host publishes its ports",
                )
                .hint(hint);
        }
        true
    }
}

/// Parses `prefer_same`. It also takes the label as a placement constraint names it.
fn node_label(node: &Node, findings: &mut Findings) -> Option<String> {
    let text = fields::text("`prefer_same`", node, findings)?;
    let key = text.strip_prefix("node.labels.").unwrap_or(&text);
    if !types::spec::check::is_node_label_key(key) {
        findings.error(&node.place, SpecError::PreferSame.to_string());
        return None;
    }
    Some(key.to_owned())
}

/// Whether the agent has to rewrite or ignore one of the aliases.
fn has_invalid_alias(attachments: &BTreeMap<String, ServiceOnNetwork>) -> bool {
    let mut aliases = attachments.values().flat_map(|on| &on.aliases);
    aliases.any(|alias| resolvable_alias(alias).as_ref() != Some(alias))
}

fn drain(ours: Option<&Node>, grace: Option<&Node>, findings: &mut Findings) -> Option<Duration> {
    let grace = grace.and_then(|node| {
        // For Docker, a negative grace period means waiting forever. The agent clamps long periods.
        let negated = node.scalar().and_then(|text| duration::parse(text.strip_prefix('-')?));
        match negated {
            Some(period) if period.is_zero() => Some(period),
            Some(_) => Some(Duration::MAX),
            None => fields::duration("`stop_grace_period`", node, findings),
        }
    });
    let Some(node) = ours else { return grace };
    let value = fields::duration("`drain`", node, findings)?;
    fields::within("`drain`", value, 0, node, findings);
    Some(value)
}

/// What Swarm's API shows of a service. [`labels`] reports the invalid labels.
fn swarm_service(project: &str, map: &Map, deploy: Option<&Map>) -> SwarmService {
    let own_labels = |owner| labels("", owner, None, &mut Findings::default());
    let of_service = deploy.map(own_labels).unwrap_or_default();
    let (container_values, container_only): (_, BTreeMap<_, _>) =
        own_labels(map).into_iter().partition(|(key, _)| of_service.contains_key(key));
    let mode = deploy.and_then(|deploy| word(deploy, "mode"));
    SwarmService {
        stack: word(map, STACK_NAME).unwrap_or(project).to_owned(),
        global: matches!(mode, Some("global" | "global-job")),
        container_only: container_only.into_keys().collect(),
        container_values,
    }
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
