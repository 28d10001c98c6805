//! Validates a service specification without cluster state. The API and Compose files share these
//! checks.

use std::collections::BTreeMap;

use super::{
    Affinity, EndpointMode, External, HealthCheck, HealthGate, PortNames, Probe, Protocol,
    PublishMode, PublishedPort, Selector, ServiceSpec,
};

/// A validation error in a service specification. [`field`](Self::field) gives its location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// An invalid name.
    #[error(
        "{name:?} is not a valid name for {what}: use at most {MAX_NAME} lower-case letters, digits, - and _, and dots except in a project"
    )]
    Name {
        /// The field that holds the value.
        field: String,
        /// The kind of object that is named.
        what: &'static str,
        /// The name.
        name: String,
    },
    /// `tasks.` is the prefix under which backends resolve.
    #[error(
        "{name:?} is not a valid name for a service: the prefix \"tasks.\" is reserved for the DNS records of backends"
    )]
    Tasks {
        /// The name.
        name: String,
    },
    /// The value of `prefer_same` cannot be the key of a node label.
    #[error("`prefer_same` must be the key of a node label, such as zone")]
    PreferSame,
    /// A selector is missing or empty.
    #[error("the selector is empty")]
    SelectsNothing,
    /// An external backend is invalid, or there are too many.
    #[error(
        "external backends must be outside the cluster, and a service can have at most {}",
        External::MAX
    )]
    External,
    /// A service with external backends cannot publish ports.
    #[error(
        "a service with backends outside the cluster publishes no ports; remove its published ports"
    )]
    ExternalPorts,
    /// A service with external backends cannot have `allow_from`, because policies apply only to
    /// endpoints.
    #[error(
        "a service with backends outside the cluster cannot have `allow_from`: policies apply only to endpoints"
    )]
    ExternalPolicy,
    /// A weight out of range.
    #[error("weight {weight} is out of range: use 0 to {MAX_WEIGHT}")]
    Weight {
        /// The weight.
        weight: u16,
    },
    /// An invalid label name.
    #[error("a label name must have 1 to {MAX_LABEL} bytes")]
    Label {
        /// The field that holds the value.
        field: String,
    },
    /// DNS round robin has no virtual IP for the routing mesh to forward to.
    #[error(
        "endpoint mode dnsrr cannot publish {port} on every node: use mode host, or endpoint mode vip"
    )]
    DnsrrIngress {
        /// The index in the service's list of ports.
        index: usize,
        /// The port.
        port: String,
    },
    /// DNS round robin cannot have affinity, because clients choose the backend.
    #[error("endpoint mode dnsrr does not support client affinity: use endpoint mode vip")]
    DnsrrAffinity,
    /// Round robin has no virtual address.
    #[error("endpoint mode dnsrr has no virtual IP")]
    DnsrrVip,
    /// An invalid port range.
    #[error(
        "invalid port range (published {published}, target {target}, count {count}): ports are 1 to 65535"
    )]
    PortRange {
        /// The index in the service's list of ports.
        index: usize,
        /// The first host port.
        published: u16,
        /// The first backend port.
        target: u16,
        /// The number of ports.
        count: u16,
    },
    /// The routing mesh does not support the protocol.
    #[error("{port}: published ports support only tcp and udp")]
    PortProtocol {
        /// The index in the service's list of ports.
        index: usize,
        /// The port.
        port: String,
    },
    /// Published twice by one service.
    #[error("{port} is published twice: it overlaps {other}")]
    PortTwice {
        /// The index in the service's list of ports.
        index: usize,
        /// The port.
        port: String,
        /// The port that it overlaps.
        other: String,
    },
    /// More ports than can be published at once.
    #[error(
        "cannot publish {ports} ports in {entries} entries: the limit is {MAX_PORTS} ports in {MAX_ENTRIES} entries"
    )]
    TooManyPorts {
        /// The number of entries.
        entries: usize,
        /// The total number of ports.
        ports: usize,
    },
    /// An invalid host address.
    #[error("{host_ip} is not a valid host address")]
    HostIp {
        /// The index in the service's list of ports.
        index: usize,
        /// The address.
        host_ip: std::net::IpAddr,
    },
    /// An invalid port name.
    #[error(
        "{name:?} is not a valid port name: use at most 63 lower-case letters, digits, - and _"
    )]
    PortName {
        /// The index in the service's list of ports.
        index: usize,
        /// The name.
        name: String,
    },
    /// An invalid interface name.
    #[error(
        "{name:?} is not a valid interface name: use 1 to 15 bytes, without spaces, slashes or colons"
    )]
    Interface {
        /// The index in the service's list of ports.
        index: usize,
        /// The name.
        name: String,
    },
    /// An invalid range of exposed ports.
    #[error("exposed ports must be 1 to 65535, and a range must start with its lower port")]
    Expose,
    /// An invalid entry of `port_names`.
    #[error(
        "invalid named port {name:?}: use a name of at most 62 lower-case letters, digits, - and _ that is not a number, and single ports from 1 to 65535"
    )]
    NamedPort {
        /// The name.
        name: String,
    },
    /// Too many entries in `port_names`.
    #[error("a service can have at most {MAX_ENTRIES} named ports")]
    TooManyNamedPorts,
    /// Too many entries in `links`.
    #[error("a service can have at most {MAX_ENTRIES} links")]
    TooManyLinks,
    /// Too many entries in `static_addresses`.
    #[error("a service can reserve at most {MAX_STATIC_ADDRESSES} static addresses")]
    TooManyStaticAddresses,
    /// Too many entries in `port_sources`.
    #[error(
        "the ports of a service can have at most {MAX_PORT_SOURCES} source ranges together; use wider ranges, or one list for the service"
    )]
    TooManySources,
    /// A duration out of range.
    #[error("{value_ms} ms is out of range: use {least_ms} ms to 24 h")]
    Time {
        /// The field that holds the value.
        field: &'static str,
        /// The time.
        value_ms: u64,
        /// The minimum.
        least_ms: u64,
    },
    /// A health check that can never fail.
    #[error("a health check needs at least one retry")]
    Retries,
    /// An invalid probe.
    #[error("{reason}")]
    Probe {
        /// What is wrong with the probe.
        reason: &'static str,
    },
    /// The service has no network.
    #[error("the service is not on any network")]
    NoNetwork,
    /// Too long for a record.
    #[error(
        "the service definition is {len} bytes long; the limit is {MAX_LEN}, so shorten its labels or lists"
    )]
    TooLong {
        /// Its length.
        len: usize,
    },
}

impl SpecError {
    /// The path of the invalid field within the specification: `ports[1]`, `health.interval`.
    pub fn field(&self) -> String {
        match self {
            Self::Name { field, .. } | Self::Label { field } => field.clone(),
            Self::Tasks { .. } => "name".into(),
            Self::SelectsNothing => "select".into(),
            Self::PortName { index, .. } => format!("ports[{index}].name"),
            Self::DnsrrIngress { index, .. }
            | Self::PortRange { index, .. }
            | Self::PortProtocol { index, .. }
            | Self::PortTwice { index, .. }
            | Self::HostIp { index, .. }
            | Self::Interface { index, .. } => format!("ports[{index}]"),
            Self::TooManyPorts { .. } | Self::TooManySources => "ports".into(),
            Self::DnsrrAffinity => "affinity".into(),
            Self::DnsrrVip | Self::NoNetwork => "networks".into(),
            Self::Expose => "expose".into(),
            Self::NamedPort { .. } | Self::TooManyNamedPorts => "port_names".into(),
            Self::TooManyLinks => "links".into(),
            Self::External | Self::ExternalPorts | Self::ExternalPolicy => "external".into(),
            Self::TooManyStaticAddresses => "static_addresses".into(),
            Self::Weight { .. } => "weights".into(),
            Self::PreferSame => "prefer_same".into(),
            Self::Time { field, .. } => (*field).into(),
            Self::Retries => "health.retries".into(),
            Self::Probe { .. } => "health.probe".into(),
            Self::TooLong { .. } => String::new(),
        }
    }

    /// The index of the invalid published port, if the error concerns one.
    pub fn port(&self) -> Option<usize> {
        match self {
            Self::DnsrrIngress { index, .. }
            | Self::PortRange { index, .. }
            | Self::PortProtocol { index, .. }
            | Self::PortTwice { index, .. }
            | Self::PortName { index, .. }
            | Self::HostIp { index, .. }
            | Self::Interface { index, .. } => Some(*index),
            _ => None,
        }
    }
}

impl ServiceSpec {
    /// The shortest time between two health checks.
    pub const MIN_INTERVAL_MS: u64 = MIN_INTERVAL_MS;
    /// The upper limit of every duration in a specification.
    pub const MAX_TIME_MS: u64 = DAY_MS;

    /// Whether `key` can be the key of a label.
    pub fn is_label_key(key: &str) -> bool {
        (1..=MAX_LABEL).contains(&key.len())
    }

    /// Runs all validation that needs no cluster state.
    ///
    /// # Errors
    /// Returns every validation error.
    pub fn check(&self) -> Result<(), Vec<SpecError>> {
        result(spec_errors(self))
    }
}

/// Validates a list of published ports, of a service or an endpoint.
///
/// # Errors
/// Returns every validation error.
pub fn check_ports(ports: &[PublishedPort]) -> Result<(), Vec<SpecError>> {
    result(port_errors(EndpointMode::Vip, ports))
}

/// Whether `name` can name a service or an alias: lower-case letters, digits, `-`, `_` and dots, in
/// any order, as in Compose. A name that DNS cannot express, such as `a..b`, does not resolve.
pub fn check_name(name: &str) -> bool {
    (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(|b| b == b'.' || is_label_byte(b))
}

/// Whether `name` can name a project: as [`check_name`], without dots.
pub fn is_project_name(name: &str) -> bool {
    check_name(name) && !name.contains('.')
}

/// Whether a specification is within the size limits that the view enforces, since its writer may
/// have skipped validation.
pub fn is_bounded(spec: &ServiceSpec) -> bool {
    too_many_ports(&spec.ports).is_none()
        && !has_too_many(&spec.port_names)
        && spec.links.len() <= MAX_ENTRIES
        && spec.port_sources.len() <= MAX_ENTRIES
        && spec.has_valid_allowed_ports()
}

/// The validation errors of a service's named ports.
pub fn port_name_errors(names: &PortNames) -> Vec<SpecError> {
    if has_too_many(names) {
        return vec![SpecError::TooManyNamedPorts];
    }
    let invalid = names.iter().filter(|(name, ports)| {
        // The leading underscore takes one of the DNS label's 63 bytes. A numeric name would shadow
        // the port with that number.
        let is_name = is_label(name) && name.len() < 63 && name.parse::<u64>().is_err();
        let are_single = ports.iter().all(|port| port.first > 0 && port.first == port.last);
        !is_name || ports.is_empty() || !are_single
    });
    invalid.map(|(name, _)| SpecError::NamedPort { name: name.clone() }).collect()
}

fn has_too_many(names: &PortNames) -> bool {
    names.values().map(|ports| ports.len().max(1)).sum::<usize>() > MAX_ENTRIES
}

/// `Ok` if `errors` is empty.
pub fn result(errors: Vec<SpecError>) -> Result<(), Vec<SpecError>> {
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Whether a node label can have this key.
pub fn is_node_label_key(key: &str) -> bool {
    let is_reserved = |c: char| c.is_whitespace() || c.is_control() || "=!".contains(c);
    (1..=255).contains(&key.len()) && !key.contains(is_reserved)
}

/// The validation errors of a specification.
pub fn spec_errors(spec: &ServiceSpec) -> Vec<SpecError> {
    let mut errors: Vec<_> = name_error("name", "a service", &spec.name).into_iter().collect();
    if spec.name.starts_with("tasks.") {
        errors.push(SpecError::Tasks { name: spec.name.clone() });
    }
    if let Some(project) = spec.project.as_ref().filter(|project| !is_project_name(project)) {
        let field = "project".into();
        let what = "a project";
        errors.push(SpecError::Name { field, what, name: project.clone() });
    }
    errors.extend(label_error("labels", &spec.labels));
    if spec.external.len() > External::MAX || !spec.external.iter().all(External::is_good) {
        errors.push(SpecError::External);
    }
    if !spec.external.is_empty() && !spec.ports.is_empty() {
        errors.push(SpecError::ExternalPorts);
    }
    if !spec.external.is_empty() && spec.allow_from.is_some() {
        errors.push(SpecError::ExternalPolicy);
    }
    if spec.select.is_empty() || spec.select.contains(&Selector::default()) {
        errors.push(SpecError::SelectsNothing);
    }
    errors
        .extend(spec.select.iter().filter_map(|selector| label_error("select", &selector.labels)));
    let weights = spec.weights.iter().map(|rule| rule.weight);
    let wrong = weights.filter(|weight| *weight > MAX_WEIGHT);
    errors.extend(wrong.map(|weight| SpecError::Weight { weight }));
    if spec.prefer_same.as_deref().is_some_and(|key| !is_node_label_key(key)) {
        errors.push(SpecError::PreferSame);
    }
    if spec.mode == EndpointMode::Dnsrr && spec.affinity != Affinity::None {
        errors.push(SpecError::DnsrrAffinity);
    }
    if spec.expose.iter().any(|ports| ports.first == 0 || ports.first > ports.last) {
        errors.push(SpecError::Expose);
    }
    errors.extend(port_name_errors(&spec.port_names));
    if spec.links.len() > MAX_ENTRIES {
        errors.push(SpecError::TooManyLinks);
    }
    let linked = spec.links.iter().flat_map(|(alias, target)| [alias, target]);
    errors.extend(linked.filter_map(|name| name_error("links", "a link", name)));
    errors.extend(port_errors(spec.mode, &spec.ports));
    if spec.port_sources.keys().map(|list| list.ranges().len()).sum::<usize>() > MAX_PORT_SOURCES {
        errors.push(SpecError::TooManySources);
    }
    if spec.static_addresses.len() > MAX_STATIC_ADDRESSES {
        errors.push(SpecError::TooManyStaticAddresses);
    }
    errors.extend(time_error("drain", spec.drain_grace_ms, 0));
    if let HealthGate::Check(check) = &spec.health {
        errors.extend(health_errors(check));
    }
    errors
}

fn port_errors(mode: EndpointMode, ports: &[PublishedPort]) -> Vec<SpecError> {
    if let Some(error) = too_many_ports(ports) {
        return vec![error];
    }
    let mut errors = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let PublishedPort { published, target, count, .. } = *port;
        let ends = |first: u16| u32::from(first) + u32::from(count) - 1 <= u32::from(u16::MAX);
        if published == 0 || target == 0 || count == 0 || !ends(published) || !ends(target) {
            errors.push(SpecError::PortRange { index, published, target, count });
            continue;
        }
        if port.protocol == Protocol::Sctp {
            errors.push(SpecError::PortProtocol { index, port: port.to_string() });
        }
        if mode == EndpointMode::Dnsrr && port.mode == PublishMode::Ingress {
            errors.push(SpecError::DnsrrIngress { index, port: port.to_string() });
        }
        if let Some(other) = ports[..index].iter().find(|other| other.overlaps(port)) {
            let port = port.to_string();
            let other = other.to_string();
            errors.push(SpecError::PortTwice { index, port, other });
        }
        if let Some(host_ip) = port.host_ip.filter(|ip| ip.is_multicast() || is_broadcast(ip)) {
            errors.push(SpecError::HostIp { index, host_ip });
        }
        if let Some(name) = port.interface.as_ref().filter(|name| !is_interface(name)) {
            errors.push(SpecError::Interface { index, name: name.clone() });
        }
        if let Some(name) = port.name.as_ref().filter(|name| !is_label(name)) {
            errors.push(SpecError::PortName { index, name: name.clone() });
        }
    }
    errors
}

fn too_many_ports(ports: &[PublishedPort]) -> Option<SpecError> {
    let sum = ports.iter().map(|port| usize::from(port.count)).sum();
    let error = SpecError::TooManyPorts { entries: ports.len(), ports: sum };
    (ports.len() > MAX_ENTRIES || sum > MAX_PORTS).then_some(error)
}

fn health_errors(health: &HealthCheck) -> Vec<SpecError> {
    let mut errors = Vec::new();
    errors.extend(time_error("health.interval", health.interval_ms, MIN_INTERVAL_MS));
    errors.extend(time_error("health.timeout", health.timeout_ms, 1));
    errors.extend(time_error("health.start_period", health.start_period_ms, 0));
    errors.extend(time_error("health.start_interval", health.start_interval_ms, MIN_INTERVAL_MS));
    if health.retries == 0 {
        errors.push(SpecError::Retries);
    }
    let bad = |text: &str| text.chars().any(|c| c.is_control() || c.is_whitespace());
    let reason = match &health.probe {
        Probe::Tcp { port: 0 } | Probe::Http { port: 0, .. } => Some("port 0 cannot be probed"),
        Probe::Tcp { .. } => None,
        Probe::Http { path, .. } if !path.starts_with('/') => Some("the path must start with /"),
        Probe::Http { path, .. } if bad(path) => Some("the path must not contain spaces"),
        Probe::Http { host: Some(host), .. } if host.is_empty() || bad(host) => {
            Some("the Host header must be a name without spaces")
        }
        Probe::Http { .. } => None,
        Probe::Exec { command } if command.first().is_none_or(String::is_empty) => {
            Some("the command must start with a program name")
        }
        Probe::Exec { command } if command.iter().any(|word| word.contains('\0')) => {
            Some("the command must not contain a NUL byte")
        }
        Probe::Exec { .. } => None,
    };
    errors.extend(reason.map(|reason| SpecError::Probe { reason }));
    errors
}

/// The validation error of the name in `field`, if any.
pub fn name_error(field: &str, what: &'static str, name: &str) -> Option<SpecError> {
    let error = || SpecError::Name { field: field.into(), what, name: name.into() };
    (!check_name(name)).then(error)
}

fn label_error(field: &str, labels: &BTreeMap<String, String>) -> Option<SpecError> {
    let bad = labels.keys().any(|key| !ServiceSpec::is_label_key(key));
    bad.then(|| SpecError::Label { field: field.into() })
}

fn time_error(field: &'static str, value_ms: u64, least_ms: u64) -> Option<SpecError> {
    let error = SpecError::Time { field, value_ms, least_ms };
    (!(least_ms..=DAY_MS).contains(&value_ms)).then_some(error)
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(is_label_byte)
}

fn is_label_byte(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte)
}

fn is_broadcast(ip: &std::net::IpAddr) -> bool {
    matches!(ip, std::net::IpAddr::V4(ip) if ip.is_broadcast())
}

/// Applies the kernel's `dev_valid_name`. The name and its terminating zero must fit IFNAMSIZ
/// (`linux/if.h`).
fn is_interface(name: &str) -> bool {
    let bad = |c: char| c.is_whitespace() || c.is_control() || "/:".contains(c);
    (1..=15).contains(&name.len()) && name != "." && name != ".." && !name.contains(bad)
}

/// The maximum number of entries in a list of published ports.
const MAX_ENTRIES: usize = 256;
/// The maximum number of ports that one service publishes.
const MAX_PORTS: usize = 4_096;
/// Longest name of a project, a service or a network. A network's name must fit in the alias of its
/// interfaces.
pub const MAX_NAME: usize = 240;
/// Longest key of a label, in bytes.
const MAX_LABEL: usize = 256;
/// The maximum length of an encoded service. It leaves room in the record for claims from earlier
/// revisions and for extension fields.
pub const MAX_LEN: usize = 48 * 1024;
/// The maximum number of static addresses that one service reserves.
pub const MAX_STATIC_ADDRESSES: usize = 256;
/// The maximum number of ranges in the distinct source lists of one service's ports.
pub const MAX_PORT_SOURCES: usize = 2_048;
/// The maximum weight of a backend.
const MAX_WEIGHT: u16 = 1_000;
const MIN_INTERVAL_MS: u64 = 100;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[cfg(test)]
mod tests {
    use super::*;

    use crate::spec::{Exposed, Weight};

    fn fields(spec: &ServiceSpec) -> Vec<String> {
        spec.check().err().unwrap_or_default().iter().map(SpecError::field).collect()
    }

    #[test]
    fn links_are_dns_names_and_bounded() {
        let mut spec = ServiceSpec::new("web");
        spec.links = [("a b".into(), "db".into()), ("db".into(), String::new())].into();
        assert_eq!(fields(&spec), ["links", "links"]);
        spec.links = (0..256).map(|n| (format!("db{n}"), "db".into())).collect();
        assert_eq!((spec.check(), is_bounded(&spec)), (Ok(()), true));
        spec.links.insert("more".into(), "db".into());
        assert_eq!((spec.check(), is_bounded(&spec)), (Err(vec![SpecError::TooManyLinks]), false));
    }

    fn health(probe: Probe) -> HealthCheck {
        HealthCheck {
            probe,
            interval_ms: 30_000,
            timeout_ms: 30_000,
            retries: 3,
            start_period_ms: 0,
            start_interval_ms: 5_000,
        }
    }

    fn texts(change: impl FnOnce(&mut ServiceSpec)) -> Vec<String> {
        let mut spec = ServiceSpec::new("web");
        change(&mut spec);
        spec.check().err().unwrap_or_default().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn good_specifications_pass() {
        let mut spec = ServiceSpec::new("web");
        assert_eq!(spec.check(), Ok(()));
        spec.project = Some("shop".into());
        spec.ports = vec![PublishedPort::new(80, 8080), PublishedPort::new(443, 8443)];
        spec.ports.push(PublishedPort { count: 11, ..PublishedPort::new(65_525, 65_525) });
        spec.ports.push(PublishedPort { protocol: Protocol::Udp, ..PublishedPort::new(443, 443) });
        let probe = Probe::Http { port: 80, path: "/up?x=1".into(), host: None };
        spec.health = HealthGate::Check(health(probe));
        assert_eq!(spec.check(), Ok(()));
    }

    #[test]
    fn round_robin_refuses_the_mesh_and_takes_ports_of_hosts() {
        let dnsrr = |mode| {
            texts(|spec| {
                spec.mode = EndpointMode::Dnsrr;
                spec.ports = vec![PublishedPort { mode, ..PublishedPort::new(80, 80) }];
            })
        };
        assert_eq!(dnsrr(PublishMode::Host), [""; 0]);
        assert_eq!(
            dnsrr(PublishMode::Ingress),
            [
                "endpoint mode dnsrr cannot publish 80/tcp on every node: use mode host, or endpoint mode vip"
            ]
        );
    }

    #[test]
    fn sctp_is_not_published() {
        let sctp = PublishedPort { protocol: Protocol::Sctp, ..PublishedPort::new(80, 80) };
        let messages = texts(|spec| spec.ports = vec![sctp]);
        assert_eq!(messages, ["80/sctp: published ports support only tcp and udp"]);
    }

    #[test]
    fn a_port_published_twice_names_both() {
        let twice = texts(|spec| {
            let range = PublishedPort { count: 10, ..PublishedPort::new(80, 80) };
            spec.ports = vec![range, PublishedPort::new(85, 1)];
        });
        assert_eq!(twice, ["85/tcp is published twice: it overlaps 80-89/tcp"]);
    }

    #[test]
    fn named_ports_are_single_bounded_and_fit_a_dns_label() {
        let port = |first, last| Exposed { first, last, protocol: Protocol::Tcp };
        let errors = |name: &str, ports: &[Exposed]| {
            port_name_errors(&[(name.to_owned(), ports.iter().copied().collect())].into()).len()
        };
        assert_eq!(errors("mongodb", &[port(1, 1), port(2, 2)]), 0);
        assert_eq!(errors(&"a".repeat(62), &[port(1, 1)]), 0);
        for name in ["", "80", "a.b", "Http", &"a".repeat(63)] {
            assert_eq!(errors(name, &[port(1, 1)]), 1, "{name}");
        }
        for ports in [&[][..], &[port(0, 0)], &[port(1, 2)]] {
            assert_eq!(errors("http", ports), 1, "{ports:?}");
        }
        let mut spec = ServiceSpec::new("web");
        spec.port_names.insert("http".into(), (1..=257).map(|n| port(n, n)).collect());
        assert_eq!(spec.check(), Err(vec![SpecError::TooManyNamedPorts]));
        assert!(!is_bounded(&spec));
    }

    #[test]
    fn all_errors_are_reported_at_once_with_their_fields() {
        let mut spec = ServiceSpec::new("Web");
        spec.project = Some("a.b".into());
        spec.labels = [(String::new(), String::new())].into();
        spec.select = vec![Selector::default()];
        spec.weights = vec![Weight { backends: Selector::default(), weight: 1_001 }];
        spec.mode = EndpointMode::Dnsrr;
        spec.affinity = Affinity::ClientIp;
        spec.expose = [Exposed { first: 9, last: 8, protocol: Protocol::Tcp }].into();
        spec.ports = vec![PublishedPort {
            mode: PublishMode::Host,
            host_ip: Some([224, 0, 0, 1].into()),
            interface: Some("a/b".into()),
            name: Some("a.b".into()),
            ..PublishedPort::new(80, 80)
        }];
        spec.ports.push(PublishedPort { count: 2, ..PublishedPort::new(65_535, 1) });
        spec.drain_grace_ms = DAY_MS + 1;
        let probe = Probe::Exec { command: Vec::new() };
        let check = HealthCheck { interval_ms: 1, retries: 0, ..health(probe) };
        spec.health = HealthGate::Check(check);
        let expected = [
            "name",
            "project",
            "labels",
            "select",
            "weights",
            "affinity",
            "expose",
            "ports[0]",
            "ports[0]",
            "ports[0].name",
            "ports[1]",
            "drain",
            "health.interval",
            "health.retries",
            "health.probe",
        ];
        assert_eq!(fields(&spec), expected);
    }

    #[test]
    fn a_range_of_too_many_ports_is_refused_before_it_is_looked_at() {
        let many = PublishedPort { count: 4_097, ..PublishedPort::new(1, 1) };
        assert_eq!(texts(|spec| spec.ports = vec![many]).len(), 1);
        let mut spec = ServiceSpec::new("web");
        spec.ports = vec![PublishedPort::new(80, 80); 257];
        assert!(!is_bounded(&spec));
        assert_eq!(fields(&spec), ["ports"]);
    }

    #[test]
    fn services_and_projects_take_the_names_that_compose_allows() {
        for good in ["web", "a_b-c.d1", "-a", "a-", "a..b", ".a", &"a".repeat(240)] {
            let project = Some(good.replace('.', "_"));
            assert_eq!(ServiceSpec { project, ..ServiceSpec::new(good) }.check(), Ok(()));
        }
        for bad in ["", "Web", "a b", "a/b", "ä", &"a".repeat(241)] {
            assert!(!check_name(bad) && !is_project_name(bad), "{bad}");
        }
        assert_eq!(fields(&ServiceSpec::new("tasks.web")), ["name"]);
    }
}
