//! What a run changes in the networks, and the requests that undo it.

use std::collections::{BTreeMap, BTreeSet};

use api::compose::PROJECT;
use api::error::Failure;
use api::text::some_of;
use api::types::{ApplyRequest, Change, Network, NetworkRequest, NetworkState, Node};

use super::ByName;
use crate::run::cluster::Cluster;

/// The length of the shortest prefix that the agent accepts for an ID.
const MIN_ID_PREFIX: usize = 4;

/// The settings of networks, by their names in lower case.
pub(super) type Networks = BTreeMap<String, NetworkRequest>;

/// The cluster's networks before and after the files are applied. A new network is on both sides,
/// because it keeps its settings until it is removed.
#[derive(Default)]
pub(super) struct NetworkChanges {
    pub(super) before: Networks,
    pub(super) after: Networks,
    /// The names of the networks that the files add.
    pub(super) created: BTreeSet<String>,
    /// The requests that restore the updated networks.
    pub(super) undo: Vec<NetworkRequest>,
    /// Each updated network with the settings that change, as text.
    pub(super) descriptions: Vec<String>,
    /// The networks whose old egress nodes have all left the cluster.
    pub(super) lost_egress: Vec<String>,
    /// The existing networks that the files define and the project owns, in lower case.
    owned: BTreeSet<String>,
    /// The names of the existing networks, by ID.
    names: BTreeMap<String, String>,
}

impl NetworkChanges {
    /// Asks the agent what `request` would change. Only its plan tells which networks belong to the
    /// project, and what their MTU is.
    pub(super) async fn read(
        cluster: &Cluster<'_>,
        request: &ApplyRequest,
    ) -> Result<Self, Failure> {
        let dry_run = ApplyRequest {
            project: request.project.clone(),
            networks: request.networks.clone(),
            dry_run: true,
            ..ApplyRequest::default()
        };
        let (existing, planned) = tokio::join!(
            cluster.retry(|| cluster.agent.networks()),
            cluster.retry(|| cluster.agent.apply(&dry_run))
        );
        let mut changes = Self::new(&existing?, &request.networks, &planned?.changes);
        for name in request.networks.iter().map(|network| network.name.to_lowercase()) {
            let owner = changes.before.get(&name).and_then(|network| network.labels.get(PROJECT));
            if owner == Some(&request.project) {
                changes.owned.insert(name);
            }
        }
        if changes.undo.iter().any(|network| !network.egress.is_empty()) {
            changes.forget_removed_nodes(&cluster.retry(|| cluster.agent.nodes()).await?);
        }
        Ok(changes)
    }

    /// The agent refuses an egress node that is no longer a member.
    fn forget_removed_nodes(&mut self, members: &[Node]) {
        for network in self.undo.iter_mut().filter(|network| !network.egress.is_empty()) {
            network.egress.retain(|name| members.iter().any(|node| node.name == *name));
            if network.egress.is_empty() {
                network.egress.clone_from(&self.after[&network.name.to_lowercase()].egress);
                self.lost_egress.push(network.name.clone());
            }
        }
    }

    /// The requests that undo the changes, in order. The agent accepts routes only once a network
    /// is no longer isolated.
    pub(super) fn undo_steps(&self) -> Vec<Vec<NetworkRequest>> {
        let mut first = self.undo.clone();
        for network in &mut first {
            let current = &self.after[&network.name.to_lowercase()];
            if current.isolated {
                network.routes.clone_from(&current.routes);
            }
        }
        let mut steps = vec![first, self.undo.clone()];
        steps.dedup();
        steps
    }

    fn new(existing: &[Network], wanted: &[NetworkRequest], planned: &[Change]) -> Self {
        let mut changes = Self::default();
        for network in existing.iter().filter(|network| network.state() != NetworkState::Conflicted)
        {
            let driver = Some(network.driver.clone());
            let fixed = NetworkRequest { driver, ..NetworkRequest::default() };
            let settings = with_settings_of(network, &fixed);
            changes.before.insert(network.name.to_lowercase(), settings);
            changes.names.insert(network.id.clone(), network.name.clone());
        }
        changes.after.clone_from(&changes.before);
        for wanted in wanted {
            let name = wanted.name.to_lowercase();
            let change = planned.iter().find(|change| change.name.eq_ignore_ascii_case(&name));
            let Some(change) = change else { continue };
            let mut after = wanted.clone();
            if let Some(old) = existing.iter().find(|old| Some(&old.id) == change.id.as_ref()) {
                let fields = Vec::from_iter(change.fields.iter().map(|field| &field.field));
                // A file cannot lift the isolation that `policy isolate` has set.
                if !change.fields.iter().any(|field| field.field == "isolated") {
                    after.isolated = old.isolated;
                }
                changes.descriptions.push(format!("{} ({})", old.name, some_of(&fields)));
                changes.undo.push(undo(old, wanted, change));
            } else {
                changes.before.insert(name.clone(), wanted.clone());
                changes.created.insert(wanted.name.clone());
            }
            changes.after.insert(name, after);
        }
        changes
    }

    /// Whether a network is the project's own, and not an external one or that of another project.
    pub(super) fn is_own(&self, network: &NetworkRequest) -> bool {
        self.created.contains(&network.name) || self.owned.contains(&network.name.to_lowercase())
    }

    /// The name of the network that a definition refers to by its name, its ID or a prefix of that.
    pub(super) fn resolve<'a>(&'a self, reference: &'a str) -> &'a str {
        let key = reference.to_lowercase();
        if self.after.contains_key(&key) || key.len() < MIN_ID_PREFIX {
            return reference;
        }
        let mut matches = self.names.iter().filter(|(id, _)| id.starts_with(&key));
        match (matches.next(), matches.next()) {
            (Some((_, name)), None) => name.as_str(),
            _ => reference,
        }
    }

    /// Copies the definitions, with names in place of the IDs of networks.
    pub(super) fn with_names(&self, definitions: &ByName) -> ByName {
        let mut named = definitions.clone();
        for definition in named.values_mut() {
            for (reference, attachment) in std::mem::take(&mut definition.networks) {
                definition.networks.insert(self.resolve(&reference).to_owned(), attachment);
            }
        }
        named
    }

    /// Lists each network of the definitions that cannot be resolved as one without restrictions.
    pub(super) fn assume_unknown_are_open(&mut self, definitions: &ByName) {
        for reference in definitions.values().flat_map(|definition| definition.networks.keys()) {
            let name = self.resolve(reference).to_owned();
            self.after
                .entry(name.to_lowercase())
                .or_insert_with(|| NetworkRequest { name, ..NetworkRequest::default() });
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.created.is_empty() && self.undo.is_empty()
    }

    /// Whether the `allow_to` or the isolation of a network changes.
    pub(super) fn changes_access(&self, name: &str) -> bool {
        let name = name.to_lowercase();
        let both = self.before.get(&name).zip(self.after.get(&name));
        both.is_some_and(|(old, new)| old.allow_to != new.allow_to || old.isolated != new.isolated)
    }
}

/// The request that returns a network to `old`, after `wanted` has made `change`.
fn undo(old: &Network, wanted: &NetworkRequest, change: &Change) -> NetworkRequest {
    let mut request = with_settings_of(old, wanted);
    if let Some(mtu) = change.fields.iter().find(|field| field.field == "mtu") {
        request.mtu = mtu.before.as_ref().and_then(|text| text.parse().ok());
    }
    request
}

/// Gives `base` the listed settings of `network` that `apply` can change. Every field is named, so
/// that a new setting cannot be missed.
fn with_settings_of(network: &Network, base: &NetworkRequest) -> NetworkRequest {
    let base = base.clone();
    let network = network.clone();
    NetworkRequest {
        name: network.name,
        parent: network.parent,
        parents: network.parents,
        routes: network.routes,
        egress: network.egress,
        ipv4_only_dns: Some(network.ipv4_only_dns),
        discovery: Some(network.discovery),
        discovery_labels: Some(network.discovery_labels),
        internal: network.internal,
        isolated: network.isolated,
        allow_to: network.allow_to.map(BTreeSet::from_iter),
        multicast: network.multicast,
        hosts: network.hosts,
        labels: network.labels,
        mtu: base.mtu,
        driver: base.driver,
        mode: base.mode,
        subnets: base.subnets,
        gateways: base.gateways,
        ip_ranges: base.ip_ranges,
        aux_addresses: base.aux_addresses,
        ipv4: base.ipv4,
        ipv6: base.ipv6,
        encrypted: base.encrypted,
    }
}

#[cfg(test)]
mod tests {
    use api::types::FieldChange;
    use serde_json::json;

    use super::*;

    #[test]
    fn isolation_ends_only_if_the_agent_plans_that() {
        let listed = json!([{
            "id": "1", "name": "back", "driver": "overlay", "vni": 1, "subnets": [],
            "gateways": [], "encrypted": false, "internal": false, "isolated": true,
            "labels": {}, "endpoints": 0, "state": "active",
        }]);
        let existing: Vec<Network> = serde_json::from_value(listed).expect("the API's form");
        let wanted = [NetworkRequest { name: "back".into(), ..NetworkRequest::default() }];
        for (field, is_opened) in [("mtu", false), ("isolated", true)] {
            let change = Change {
                action: "update".into(),
                subject: "network".into(),
                name: "back".into(),
                id: Some("1".into()),
                fields: vec![FieldChange { field: field.into(), before: None, after: None }],
            };
            let changes = NetworkChanges::new(&existing, &wanted, &[change]);
            assert_eq!(changes.changes_access("back"), is_opened, "{field}");
        }
    }
}
