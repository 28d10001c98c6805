//! The model of how the agent changes and lists networks.

use api::compose::PROJECT;
use api::error::Failure;
use api::types::{Change, FieldChange, Network, NetworkRequest};
use serde_json::{Value, json};

use super::state::{Records, State};

/// The settings after `wanted` is applied. Three of them keep their value if it omits them, and are
/// stored only if they differ from their default.
pub(super) fn applied(records: &Records, wanted: &NetworkRequest) -> NetworkRequest {
    let mut next = wanted.clone();
    next.labels.remove(PROJECT);
    if let Some(old) = records.networks.get(&wanted.name) {
        next.discovery = next.discovery.or(old.discovery);
        next.discovery_labels = next.discovery_labels.or(old.discovery_labels.clone());
        next.ipv4_only_dns = next.ipv4_only_dns.or(old.ipv4_only_dns);
    }
    next.discovery.take_if(|is_on| !*is_on);
    next.discovery_labels.take_if(|prefixes| prefixes.is_empty());
    next.ipv4_only_dns.take_if(|is_on| *is_on);
    next
}

/// Refuses routes on a network that is still isolated, and egress nodes that are no members.
pub(super) fn check(state: &State, wanted: &NetworkRequest) -> Result<(), Failure> {
    let old = state.records().networks.get(&wanted.name);
    if !wanted.routes.is_empty() && old.is_some_and(|old| old.isolated) {
        return Err(Failure::new("a network cannot have both policies and routes"));
    }
    if !wanted.egress.iter().all(|node| state.hosts.contains_key(node.as_str())) {
        return Err(Failure::new("no such node"));
    }
    Ok(())
}

/// The change that applying `wanted` makes, if any.
pub(super) fn plan(records: &Records, wanted: &NetworkRequest) -> Option<Change> {
    let old = records.networks.get(&wanted.name).map(|old| &**old);
    let next = applied(records, wanted);
    if old == Some(&next) {
        return None;
    }
    let before = json!(old);
    let after = json!(next);
    let text = |value: &Value| (!value.is_null()).then(|| value.to_string());
    let keys = ["allow_to", "discovery", "discovery_labels", "ipv4_only_dns", "isolated", "mtu"];
    let fields = keys.into_iter().filter(|key| before[*key] != after[*key]).map(|key| {
        FieldChange { field: key.into(), before: text(&before[key]), after: text(&after[key]) }
    });
    Some(Change {
        action: if old.is_some() { "update" } else { "create" }.into(),
        subject: "network".into(),
        name: next.name,
        id: old.map(|old| old.name.clone()),
        fields: fields.collect(),
    })
}

/// A network as the API lists it, which is without its MTU.
pub(super) fn describe(network: &NetworkRequest) -> Network {
    let mut listed = json!(network);
    listed["id"] = json!(network.name);
    listed["driver"] = json!("overlay");
    listed["vni"] = json!(1);
    listed["gateways"] = json!([]);
    listed["encrypted"] = json!(false);
    listed["ipv4_only_dns"] = json!(network.ipv4_only_dns.unwrap_or(true));
    listed["labels"][PROJECT] = json!("shop");
    listed["endpoints"] = json!(0);
    listed["state"] = json!("active");
    serde_json::from_value(listed).expect("the API's form")
}
