//! Reads firewalld's zone assignments from its nftables table, which is much faster than asking
//! `firewall-cmd`.
//!
//! Each interface in a zone has one dispatch rule on the input path:
//!
//! | firewalld | Chain | Rule |
//! |---|---|---|
//! | 1.x | `filter_INPUT_ZONES` | `iifname "ov-1" goto filter_IN_trusted` |
//! | 2.x | `filter_INPUT_POLICIES` | `iifname "ov-1" jump filter_IN_trusted`, between similar jumps to policies |
//!
//! The forward path is less suitable, because 2.x dispatches there on pairs of interfaces.

use super::ruleset::{Action, Links, Match, Table};

/// Whether an interface is in any zone, by name or by wildcard. The default zone does not count.
pub(crate) fn has_zone(table: &Table, link: &str) -> bool {
    dispatch_rules(table).any(|(links, _)| links.have(link))
}

/// Whether an interface is in this zone by name.
pub(crate) fn is_in(table: &Table, link: &str, zone: &str) -> bool {
    dispatch_rules(table).any(|(links, target)| links.names == [link] && target == zone)
}

/// Whether any zone has a wildcard that matches an interface.
pub(crate) fn matches_wildcard(table: &Table, link: &str) -> bool {
    dispatch_rules(table).any(|(links, _)| links.names != [link] && links.have(link))
}

/// Whether `StrictForwardPorts=yes` is set (2.3 and later). firewalld then rejects traffic that
/// other programs DNAT.
pub(crate) fn has_strict_forward_ports(table: &Table) -> bool {
    table.chains.contains_key("filter_FORWARD_dnat")
}

/// The interfaces of each dispatch rule, and its target: a zone, or `policy_NAME`.
fn dispatch_rules(table: &Table) -> impl Iterator<Item = (&Links, &str)> {
    let chains = DISPATCH_CHAINS.iter().filter_map(|chain| table.chains.get(*chain));
    chains.flat_map(|chain| &chain.rules).filter_map(|rule| {
        match (&rule.matches[..], &rule.action) {
            ([Match::In(links)], Action::Goto(target) | Action::Jump(target)) => {
                Some((links, target.strip_prefix("filter_IN_")?))
            }
            _ => None,
        }
    })
}

const DISPATCH_CHAINS: [&str; 2] = ["filter_INPUT_ZONES", "filter_INPUT_POLICIES"];
