//! Finds a service's source list for a port that one of its containers publishes itself.

use types::spec::{PublishedPort, SourceList};

use super::Service;

/// How closely a port entry of a service matches a container's port, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    NoEntry,
    Target,
    Number,
    NumberAndAddress,
}

impl Service {
    /// The list for the published `number` of a container's `port`.
    pub fn sources_for(&self, port: &PublishedPort, number: u16) -> Option<&SourceList> {
        self.best_entry(port, number).1
    }

    /// Whether these retained restrictions have a list for a container's port that `successor` does
    /// not replace: its entry matches less closely, or as closely but without a list.
    pub fn keeps_sources(&self, successor: &Self, port: &PublishedPort, number: u16) -> bool {
        let (own_match, own_list) = self.best_entry(port, number);
        let (other_match, other_list) = successor.best_entry(port, number);
        own_list.is_some()
            && (own_match > other_match || own_match == other_match && other_list.is_none())
    }

    /// Of the entries that match equally, one with a list is preferred.
    fn best_entry(&self, port: &PublishedPort, number: u16) -> (Match, Option<&SourceList>) {
        let spec = &self.body.spec;
        let entries = spec.ports.iter().enumerate().filter_map(|(index, entry)| {
            Some((compare(entry, port, number)?, spec.sources_of(index)))
        });
        entries.max().unwrap_or((Match::NoEntry, spec.sources.as_ref()))
    }
}

fn compare(entry: &PublishedPort, port: &PublishedPort, number: u16) -> Option<Match> {
    let target = port.target.checked_add(number.checked_sub(port.published)?)?;
    let offset = target.checked_sub(entry.target)?;
    if entry.protocol != port.protocol || offset >= entry.count {
        None
    } else if entry.published.checked_add(offset) != Some(number) {
        Some(Match::Target)
    } else if entry.host_ip != port.host_ip {
        Some(Match::Number)
    } else {
        Some(Match::NumberAndAddress)
    }
}
