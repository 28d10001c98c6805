//! Restores the network settings that `apply` keeps when a file omits them: `discovery`,
//! `discovery_labels` and `ipv4_only_dns`.
//!
//! Replaying a file cannot undo them, so a release saves their values. A rollback restores only
//! those that a later file has set, because `overlayd network update` may have changed the others.

use std::collections::{BTreeMap, BTreeSet};

use api::compose::PROJECT;
use api::types::{ApplyRequest, Network, NetworkRequest, NetworkUpdate};

/// The settings of each network, by its name.
pub(crate) type NetworkSettings = BTreeMap<String, NetworkUpdate>;

/// The files that were deployed after the target of a rollback.
pub(crate) struct LaterFiles {
    pub(crate) networks: Vec<NetworkRequest>,
    /// Whether one of them cannot be read.
    pub(crate) is_incomplete: bool,
}

/// The settings that the networks have once `request` is applied to the `existing` ones.
pub(crate) fn after(request: &ApplyRequest, existing: &[Network]) -> NetworkSettings {
    let settings = request.networks.iter().map(|wanted| {
        let stated = stated(wanted);
        let kept = find(existing, wanted).map_or_else(|| defaults(wanted), current);
        let settings = NetworkUpdate {
            encrypted: None,
            ipv4_only_dns: stated.ipv4_only_dns.or(kept.ipv4_only_dns),
            discovery: stated.discovery.or(kept.discovery),
            discovery_labels: stated.discovery_labels.or(kept.discovery_labels),
        };
        (wanted.name.clone(), settings)
    });
    settings.collect()
}

/// Adds the `saved` settings to the request of a rollback. Returns a notice for each that stays.
pub(crate) fn restore(
    request: &mut ApplyRequest,
    saved: &NetworkSettings,
    later: &LaterFiles,
    existing: &[Network],
) -> Vec<String> {
    let mut notices = Vec::new();
    for wanted in &mut request.networks {
        let live = find(existing, wanted);
        let owner = live.and_then(|live| live.labels.get(PROJECT));
        if owner.is_some_and(|owner| *owner != request.project) {
            continue;
        }
        let mut network = Restoration {
            wanted: wanted.clone(),
            saved: saved.get(&wanted.name),
            live: live.map(current),
            later,
            flags: Vec::new(),
        };
        let dns = network.value("ipv4-only-dns", |all| all.ipv4_only_dns, bool::to_string);
        let discovery = network.value("discovery", |all| all.discovery, bool::to_string);
        let labels = network.value("discovery-labels", |all| all.discovery_labels.clone(), list);
        wanted.ipv4_only_dns = wanted.ipv4_only_dns.or(dns);
        wanted.discovery = wanted.discovery.or(discovery);
        wanted.discovery_labels = wanted.discovery_labels.take().or(labels);
        if !network.flags.is_empty() {
            let name = &wanted.name;
            notices.push(format!(
                "the rollback is partial: network {name} keeps settings that the release's file \
                 omits; to reset them, run `overlayd network update {name} {}`",
                network.flags.join(" ")
            ));
        }
    }
    notices
}

/// What is known about one network in a rollback.
struct Restoration<'a> {
    wanted: NetworkRequest,
    /// Absent if the release has no network settings.
    saved: Option<&'a NetworkUpdate>,
    live: Option<NetworkUpdate>,
    later: &'a LaterFiles,
    /// The flags of `network update` that would reset the settings which stay.
    flags: Vec<String>,
}

impl Restoration<'_> {
    /// The value to restore for one setting, if the file omits it and a later run has changed it.
    fn value<T: PartialEq>(
        &mut self,
        flag: &str,
        setting: fn(&NetworkUpdate) -> Option<T>,
        show: fn(&T) -> String,
    ) -> Option<T> {
        if setting(&stated(&self.wanted)).is_some() {
            return None;
        }
        let saved = self.saved.and_then(setting);
        let Some(live) = self.live.as_ref().and_then(setting) else { return saved };
        let is_from_file = self.later.networks.iter().any(|later| {
            later.name.eq_ignore_ascii_case(&self.wanted.name)
                && setting(&stated(later)).as_ref() == Some(&live)
        });
        if is_from_file && saved.is_some() {
            return saved;
        }
        let earlier = saved.or(setting(&defaults(&self.wanted)))?;
        if earlier != live && (is_from_file || self.later.is_incomplete) {
            self.flags.push(format!("--{flag}={}", show(&earlier)));
        }
        None
    }
}

fn find<'a>(existing: &'a [Network], wanted: &NetworkRequest) -> Option<&'a Network> {
    existing.iter().find(|network| network.name.eq_ignore_ascii_case(&wanted.name))
}

/// The settings that a file decides. Asking for IPv6 turns `ipv4_only_dns` off.
fn stated(wanted: &NetworkRequest) -> NetworkUpdate {
    let asks_for_ipv6 = wanted.ipv6 == Some(true)
        || wanted.ipv4 == Some(false)
        || wanted.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
    NetworkUpdate {
        encrypted: None,
        ipv4_only_dns: wanted.ipv4_only_dns.or(asks_for_ipv6.then_some(false)),
        discovery: wanted.discovery,
        discovery_labels: wanted.discovery_labels.clone(),
    }
}

/// What a new network gets for the settings that its file does not decide.
fn defaults(wanted: &NetworkRequest) -> NetworkUpdate {
    let is_overlay = wanted.driver.as_deref().is_none_or(|driver| driver == "overlay");
    NetworkUpdate {
        encrypted: None,
        ipv4_only_dns: Some(is_overlay && wanted.ipv6.is_none()),
        discovery: Some(false),
        discovery_labels: Some(BTreeSet::new()),
    }
}

fn current(network: &Network) -> NetworkUpdate {
    NetworkUpdate {
        encrypted: None,
        ipv4_only_dns: Some(network.ipv4_only_dns),
        discovery: Some(network.discovery),
        discovery_labels: Some(network.discovery_labels.clone()),
    }
}

fn list(prefixes: &BTreeSet<String>) -> String {
    Vec::from_iter(prefixes.iter().map(String::as_str)).join(",")
}
