//! Tells an absent container from a typo, for a name that no endpoint or service has.

use api::types::Event;
use desired::names_of;
use gossip::{ClusterState, Network};

use super::finding::untrusted;

/// What is known about such a name.
pub(super) enum UnknownName {
    /// The name of an endpoint that had it and was detached.
    Absent(String),
    /// A similar name that exists.
    Typo(String),
}

impl UnknownName {
    /// Looks for `name`, or `name.network`, on `networks`.
    pub(super) fn explain(
        state: &ClusterState,
        events: &[Event],
        networks: &[&Network],
        name: &str,
    ) -> Option<Self> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let bare = networks
            .iter()
            .find_map(|network| name.strip_suffix(&format!(".{}", network.dns_name())));
        let name = bare.unwrap_or(&name);
        let is_visible = |id| networks.iter().any(|network| network.id == id);
        let endpoints =
            state.endpoints.values().filter(|endpoint| is_visible(endpoint.body.network));
        let mut known: Vec<String> = endpoints
            .flat_map(|endpoint| endpoint.body.name.iter().chain(&endpoint.body.aliases))
            .cloned()
            .collect();
        for network in networks {
            known.extend(
                state.services_on(network.id).flat_map(|service| names_of(service, network.id)),
            );
        }
        let detached =
            events.iter().filter(|event| event.subject == "endpoint" && event.action == "detached");
        let mut absent = detached.filter_map(|event| {
            let (network, own) = event.name.split_once('/')?;
            let shown = event.replica.as_deref().unwrap_or(own);
            let is_meant = networks.iter().any(|attached| attached.settings.name == network)
                && (own == name || shown == name || is_replica(own, name));
            // A replica on another host may have the same container name.
            let is_back = shown != name && known.iter().any(|candidate| candidate == own);
            (is_meant && !is_back).then_some(shown)
        });
        if let Some(shown) = absent.next_back() {
            return Some(Self::Absent(untrusted(shown)));
        }
        let max_edits = if name.len() < 6 { 1 } else { 2 };
        let near =
            known.iter().filter(|candidate| candidate.len().abs_diff(name.len()) <= max_edits);
        let (edits, closest) =
            near.map(|candidate| (strsim::osa_distance(name, candidate), candidate)).min()?;
        (1..=max_edits).contains(&edits).then(|| Self::Typo(untrusted(closest)))
    }

    /// Extends `unknown`, the statement that nothing has the name.
    pub(super) fn message(&self, unknown: &str) -> String {
        match self {
            Self::Absent(name) => {
                format!("{unknown}; {name} is not running: it was stopped, removed or disconnected")
            }
            Self::Typo(name) => format!("{unknown}; did you mean {name}?"),
        }
    }

    pub(super) fn hint(&self) -> String {
        match self {
            Self::Absent(name) => format!("Start {name}, or check its log for why it exited."),
            Self::Typo(name) => format!("Connect to {name}, or check overlayd endpoint ls."),
        }
    }
}

/// Whether a container has a name like `shop-db-1`, for the service `db`.
fn is_replica(container: &str, service: &str) -> bool {
    let stem = container.trim_end_matches(|c: char| c.is_ascii_digit()).strip_suffix(['-', '_']);
    let project = stem.and_then(|stem| stem.strip_suffix(service));
    project.is_some_and(|project| project.ends_with(['-', '_']))
}
