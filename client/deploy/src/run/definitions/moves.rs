//! The definitions of a service that moves to other networks.
//!
//! For the whole switch, the service is on the networks of both versions. Two labels tell the
//! agents which of them are active. Each host programs the standby networks in advance, and keeps
//! them for open connections afterwards.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use api::types::ServiceRequest;

use super::contracts::differs_only_in_networks;
use super::{ByName, Definitions, Names, Transition, switch_rule, without_switch};
use crate::model::{ServiceName, network_names};

/// The label that lists the networks of the version that gets traffic, separated by commas.
const ACTIVE_LABEL: &str = "overlayd.networks.active";
/// The label that lists the networks of the other version.
const STANDBY_LABEL: &str = "overlayd.networks.standby";
/// The default TTL of a service's DNS records.
pub(super) const DNS_TTL: Duration = Duration::from_secs(5);

/// The moves that an interrupted run has left.
pub(super) struct InterruptedMoves {
    /// Each of their definitions, with only the networks that are not active.
    standby_sides: ByName,
    /// The services whose versions share a network. Their containers keep getting traffic, so they
    /// need the service and its lists on the standby networks too.
    overlapping: Names,
    /// The services whose standby networks this run has given up.
    ended: RefCell<Names>,
}

impl InterruptedMoves {
    pub(super) fn new(live: &ByName) -> Self {
        let mut standby_sides = ByName::default();
        let mut overlapping = Names::new();
        for (name, staged) in live.iter().filter(|(_, own)| own.labels.contains_key(ACTIVE_LABEL)) {
            let mut active = staged.clone();
            remove_standby(&mut active);
            let mut standby = staged.clone();
            standby.networks.retain(|network, _| !active.networks.contains_key(network));
            if !standby.networks.is_empty() {
                standby_sides.insert(name, standby);
                let listed = staged.labels.get(STANDBY_LABEL).map_or("", String::as_str);
                let active = network_names(&active);
                if listed.split(',').any(|network| active.contains(&network.to_lowercase())) {
                    overlapping.insert(name.clone());
                }
            }
        }
        Self { standby_sides, overlapping, ended: RefCell::default() }
    }

    pub(super) fn standby_side(&self, name: &str) -> Option<&ServiceRequest> {
        self.standby_sides.get(name)
    }

    /// Whether the service was leaving `network`, and has no `allow_from` there. During the steps of
    /// a rolling update, the standby label lists the old networks, and not those that are added.
    pub(super) fn is_open_on_standby(&self, name: &str, network: &str) -> bool {
        let Some(side) = self.standby_side(name) else { return false };
        let listed = side.labels.get(STANDBY_LABEL).map_or("", String::as_str);
        // In other stages the label lists added networks too, which the list has protected so far.
        side.allow_from.is_none() && listed.split(',').any(|own| own.eq_ignore_ascii_case(network))
    }

    /// Whether another of the `saved` services reaches this one only on a standby network.
    pub(super) fn serves_on_standby(&self, key: &str, saved: &ByName) -> bool {
        let Some(standby) = self.standby_side(key) else { return false };
        saved
            .values()
            .any(|other| share_a_network(other, standby) && !share_a_network(other, &saved[key]))
    }

    /// Whether the service's containers of other networks still get traffic.
    pub(super) fn was_rolling(&self, key: &str, saved: &ByName) -> bool {
        self.overlapping.contains(&ServiceName::new(key))
            && saved.get(key).and_then(switch_rule).is_none()
    }
}

impl Definitions<'_> {
    /// Whether an interrupted move has left another service that reaches this one only on a standby
    /// network. The containers there stay until all services have moved, and outlast a rollback.
    pub(in crate::run) fn serves_on_standby(&self, key: &str) -> bool {
        self.moves.serves_on_standby(key, &self.saved)
    }

    /// Lets the next definition of a service drop the standby networks of an interrupted move.
    pub(in crate::run) fn end_move(&self, key: &str) {
        self.moves.ended.borrow_mut().insert(ServiceName::new(key));
    }

    /// Adds the standby networks on which a service [still serves](Self::serves_on_standby), or
    /// that its containers have beside an active one.
    pub(super) fn keep_standby(&self, definition: &mut ServiceRequest) {
        let name = ServiceName::new(&definition.name);
        let has_ended = self.moves.ended.borrow().contains(&name) && !self.is_rolling_back.get();
        let overlaps = self.moves.overlapping.contains(&name);
        if has_ended || !(overlaps || self.serves_on_standby(&name)) {
            return;
        }
        let ServiceRequest { networks, labels, .. } = definition;
        let active = Vec::from_iter(networks.keys().cloned()).join(",");
        for (network, attachment) in &self.moves.standby_sides[&name].networks {
            if !networks.keys().any(|known| known.eq_ignore_ascii_case(network)) {
                networks.insert(network.clone(), attachment.clone());
                labels.entry(ACTIVE_LABEL.into()).or_insert_with(|| active.clone());
                labels
                    .entry(STANDBY_LABEL.into())
                    .and_modify(|list| *list = format!("{list},{network}"))
                    .or_insert_with(|| {
                        // The next run must find the overlap too.
                        if overlaps { format!("{active},{network}") } else { network.clone() }
                    });
            }
        }
    }

    /// Adds the standby networks to a definition that belongs to a switch between networks.
    pub(super) fn with_standby(&self, definition: &ServiceRequest) -> ServiceRequest {
        let versions = self.saved.get(&definition.name).zip(self.wanted.get(&definition.name));
        let staged = versions.and_then(|(old, new)| Transition::new(old, new).stage(definition));
        staged.unwrap_or_else(|| definition.clone())
    }

    /// Whether a service is moving away from a network that another service also leaves.
    pub(in crate::run) async fn moves_with_others(&self, key: &str) -> bool {
        let name = ServiceName::new(key);
        let leaves = |service: &str, network: &str| {
            let is_on =
                |all: &ByName| all.get(service).map(|own| own.networks.contains_key(network));
            is_on(&self.saved) == Some(true) && is_on(&self.wanted) == Some(false)
        };
        let live = self.live.lock().await;
        let is_staged = live.get(&name).is_some_and(|own| own.labels.contains_key(STANDBY_LABEL));
        let old = self.saved.get(&name).filter(|_| is_staged);
        old.into_iter().flat_map(|old| old.networks.keys()).any(|network| {
            leaves(&name, network)
                && self.saved.keys().any(|other| *other != name && leaves(other, network))
        })
    }
}

impl Transition<'_> {
    /// How long after a switch clients may still use the other version's cached addresses.
    pub(in crate::run) fn dns_delay(self) -> Duration {
        if self.changes_networks() { DNS_TTL } else { Duration::ZERO }
    }

    fn changes_networks(self) -> bool {
        self.old.networks.keys().ne(self.new.networks.keys())
    }

    /// Extends [`Self::only_old`] or [`Self::only_new`] to the networks of both versions. Returns
    /// `None` for any other definition, and if the networks stay the same.
    fn stage(self, definition: &ServiceRequest) -> Option<ServiceRequest> {
        let Self { old, new, .. } = self;
        // A rolling update can keep the rule of an interrupted switch, and has its own sides.
        let is_unstaged = self.changes_networks() && !definition.labels.contains_key(ACTIVE_LABEL);
        let rule = switch_rule(definition).filter(|_| is_unstaged)?;
        let (active, standby) = if rule.weight == 0 { (old, new) } else { (new, old) };
        let mut staged = definition.clone();
        add_networks(&mut staged, standby);
        set_sides(&mut staged, &network_names(active), &network_names(standby));
        // If only the networks change, both versions can serve, so a cached VIP keeps working.
        if differs_only_in_networks(old, new) {
            staged.weights = without_switch(active).weights;
        }
        Some(staged)
    }
}

/// Adds those networks of `other` that `definition` lacks.
pub(super) fn add_networks(definition: &mut ServiceRequest, other: &ServiceRequest) {
    for (name, attachment) in &other.networks {
        if !definition.networks.keys().any(|known| known.eq_ignore_ascii_case(name)) {
            definition.networks.insert(name.clone(), attachment.clone());
        }
    }
}

/// Tells the agents which of a definition's networks are active, and which to keep programmed.
pub(super) fn set_sides(
    definition: &mut ServiceRequest,
    active: &BTreeSet<String>,
    standby: &BTreeSet<String>,
) {
    for (label, names) in [(ACTIVE_LABEL, active), (STANDBY_LABEL, standby)] {
        let names = Vec::from_iter(names.iter().map(String::as_str));
        definition.labels.insert(label.to_owned(), names.join(","));
    }
}

fn share_a_network(first: &ServiceRequest, second: &ServiceRequest) -> bool {
    first.networks.keys().any(|name| second.networks.contains_key(name))
}

/// Reduces a definition that an interrupted move has left to its active networks.
pub(super) fn remove_standby(definition: &mut ServiceRequest) {
    definition.labels.remove(STANDBY_LABEL);
    let Some(active) = definition.labels.remove(ACTIVE_LABEL) else { return };
    let is_active = |name: &String| active.split(',').any(|key| key.eq_ignore_ascii_case(name));
    if definition.networks.keys().any(is_active) {
        definition.networks.retain(|name, _| is_active(name));
    }
}

#[cfg(test)]
mod tests {
    use api::types::PortRequest;

    use super::*;

    fn web(network: &str, target: u16) -> ServiceRequest {
        let networks = [(network.to_owned(), Default::default())].into();
        ServiceRequest { networks, ports: vec![PortRequest::to(target)], ..Default::default() }
    }

    #[test]
    fn each_side_of_a_move_has_both_networks_and_resumes_as_its_own_version() {
        let (old, new) = (web("a", 80), web("b", 80));
        let transition = Transition::new(&old, &new);
        for (side, version) in [(transition.only_old(), &old), (transition.only_new(), &new)] {
            let mut staged = transition.stage(&side).expect("a move");
            assert!(staged.networks.keys().eq(["a", "b"]));
            remove_standby(&mut staged);
            assert_eq!(&staged, version);
        }
        assert_eq!(transition.stage(&new), None, "the final definition has no standby network");
    }

    #[test]
    fn a_move_that_also_changes_a_port_keeps_the_weights_of_the_switch() {
        let (old, new) = (web("a", 80), web("b", 81));
        let transition = Transition::new(&old, &new);
        for side in [transition.only_old(), transition.only_new()] {
            assert_eq!(transition.stage(&side).expect("a move").weights, side.weights);
        }
    }
}
