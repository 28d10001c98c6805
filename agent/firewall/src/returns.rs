//! Finds an operator's rule that returns some of overlayd's traffic from `DOCKER-USER` to a chain
//! that drops it.
//!
//! The model of a typical packet misses such a rule, because it matches only some addresses, ports
//! or links. Unlike a drop for some packets, it is meant to allow them.

use super::plan::{DOCKER_USER, early_exits};
use super::ruleset::{Action, Match, Packet, Rule, Table};

/// The first rule after which the base `chain` drops a packet like one of `packets`.
pub(crate) fn dropped_after<'a>(
    table: &'a Table,
    chain: &str,
    packets: &[Packet<'_>],
) -> Option<&'a Rule> {
    early_exits(table).next()?;
    table.below(chain).iter().find(|(name, _)| *name == DOCKER_USER)?;
    let mut returned = table.clone();
    let rules = std::mem::take(&mut returned.chains.get_mut(DOCKER_USER)?.rules);
    packets.iter().filter(|packet| !returned.passes(chain, **packet)).find_map(|&packet| {
        let decides = |rule: &Rule| match &rule.action {
            _ if !rule.matches.iter().all(|found| found.holds(packet) == Some(true)) => false,
            Action::Jump(target) => table.decides(target, packet),
            action => matches!(action, Action::Accept | Action::Drop),
        };
        let end = rules.iter().position(decides).unwrap_or(rules.len());
        let returns = |rule: &&Rule| {
            rule.matches.iter().all(|found| may_hold(found, packet))
                && !matches!(&rule.action, Action::Goto(target) if table.decides(target, packet))
        };
        early_exits(table).take_while(|(index, _)| *index < end).map(|(_, rule)| rule).find(returns)
    })
}

/// Whether a condition can hold for the packet, if its other link may be any but Docker's bridge.
fn may_hold(found: &Match, packet: Packet<'_>) -> bool {
    let is_uplink = |link: &str| link.starts_with(crate::commands::UPLINK);
    let is_internal = |name: &String| is_uplink(name) || name.starts_with("docker");
    let outside = match found {
        Match::In(links) if !is_uplink(packet.from) => links,
        Match::Out(links) if !is_uplink(packet.to) => links,
        _ => return found.holds(packet) != Some(false),
    };
    outside.negated || !outside.names.iter().all(is_internal)
}
