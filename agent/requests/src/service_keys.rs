//! Lists the keys of a service for conversions, plans and events.

use std::collections::BTreeMap;

use api::text::{comma_separated, health_text, millis};
use api::types::Weight;
use gossip::service::{Affinity, EndpointMode, HealthGate, ServiceSpec};

/// Completes a literal of `ServiceRequest`, `ServiceSpec` or `Service` with the keys that all three
/// have, from another of them. The compiler still reports a missing field.
macro_rules! with_plain_keys {
    ($source:ident, $target:ident { $($other_fields:tt)* }) => {
        $target {
            mode: $source.mode,
            expose: $source.expose.clone(),
            port_names: $source.port_names.clone(),
            links: $source.links.clone(),
            affinity: $source.affinity,
            local_first: $source.local_first,
            prefer_same: $source.prefer_same.clone(),
            health: $source.health.clone(),
            labels: $source.labels.clone(),
            one_replica: $source.one_replica,
            weights: $source.weights.iter().map(Into::into).collect(),
            $($other_fields)*
        }
    };
}
pub(crate) use with_plain_keys;

/// The keys that are not at their default, as a plan shows them. The plan adds the selectors, ports,
/// address lists and labels.
pub(crate) fn non_default_values(spec: &ServiceSpec) -> BTreeMap<String, String> {
    let mut facts = BTreeMap::new();
    let mut fact = |field: &str, text: String| facts.insert(field.to_owned(), text);
    if spec.mode == EndpointMode::Dnsrr {
        fact("endpoint mode", "dnsrr".into());
    }
    if !spec.expose.is_empty() {
        fact("expose", comma_separated(&spec.expose));
    }
    for (name, ports) in &spec.port_names {
        fact(&format!("SRV name {name}"), comma_separated(ports));
    }
    for (alias, target) in &spec.links {
        fact(&format!("link {alias}"), target.clone());
    }
    if !spec.weights.is_empty() {
        fact("weights", comma_separated(spec.weights.iter().map(Weight::from)));
    }
    if spec.affinity == Affinity::ClientIp {
        fact("affinity", "client-ip".into());
    }
    if spec.local_first {
        fact("local first", "true".into());
    }
    if let Some(key) = &spec.prefer_same {
        fact("prefer same", key.clone());
    }
    if spec.drain_grace_ms != ServiceSpec::DRAIN_GRACE_MS {
        fact("drain", millis(spec.drain_grace_ms));
    }
    if spec.health != HealthGate::default() {
        fact("health", health_text(&spec.health));
    }
    if let Some(list) = spec.allowed_clients() {
        let from: Vec<_> = list.texts();
        fact("allow from", if from.is_empty() { "nobody".into() } else { comma_separated(from) });
    }
    if !spec.external.is_empty() {
        fact("external", comma_separated(&spec.external));
    }
    if spec.one_replica {
        fact("replicas", "1".into());
    }
    facts
}

/// Each key's name in events, and whether it differs. The event adds the ports, the health check
/// and the selectors.
pub fn differences(old: &ServiceSpec, new: &ServiceSpec) -> Vec<(&'static str, bool)> {
    vec![
        ("endpoint mode", old.mode != new.mode),
        ("exposed ports", old.expose != new.expose),
        ("port names", old.port_names != new.port_names),
        ("weights", old.weights != new.weights),
        ("affinity", old.affinity != new.affinity),
        ("local preference", old.local_first != new.local_first),
        ("prefer_same", old.prefer_same != new.prefer_same),
        ("drain grace", old.drain_grace_ms != new.drain_grace_ms),
        ("allowed clients", old.allowed_clients() != new.allowed_clients()),
        ("allow_to", old.allow_to != new.allow_to),
        ("sources", old.sources != new.sources || old.port_sources != new.port_sources),
        ("replicas", old.one_replica != new.one_replica),
        ("external backends", old.external != new.external),
        ("links", old.links != new.links),
        ("labels", old.labels != new.labels || old.swarm != new.swarm),
        ("bind mounts", old.host_data != new.host_data),
        ("static addresses", old.static_addresses != new.static_addresses),
    ]
}
