//! A small model of other firewalls' forward and input chains, which computes the verdict for a
//! typical packet.
//!
//! A rule with a match that the model does not know applies to only some packets, so it is skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A table that overlayd does not own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    /// The program that manages it.
    pub(crate) kind: Kind,
    /// `inet`, `ip` or `ip6`.
    pub(crate) family: String,
    /// Its name.
    pub(crate) name: String,
    /// Its chains.
    pub(crate) chains: BTreeMap<String, Chain>,
}

/// The program that manages a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// `nft`.
    Nft,
    /// `iptables-nft`.
    IptablesNft,
    /// `iptables-legacy`, whose tables `nft` does not see.
    IptablesLegacy,
}

/// A chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// Its hook, if it is a base chain.
    pub(crate) hook: Option<Hook>,
    /// Whether its policy is drop.
    pub(crate) drops: bool,
    /// Its rules.
    pub(crate) rules: Vec<Rule>,
}

/// The hooks that matter here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    /// Packets addressed to this host.
    Input,
    /// Packets that this host forwards.
    Forward,
}

/// A rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    /// The conditions, all of which must match.
    pub(crate) matches: Vec<Match>,
    /// The action for a matching packet.
    pub(crate) action: Action,
    /// Its comment.
    pub(crate) comment: Option<String>,
    /// The rule as `nft` or `iptables-save` identifies it.
    pub(crate) text: String,
}

/// A condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Match {
    /// The input interface.
    In(Links),
    /// The output interface.
    Out(Links),
    /// Any of these conntrack states, in lower case, such as `new`, `established` or `dnat`.
    State(BTreeSet<String>),
    /// Inclusive ranges of destination ports.
    Port(Vec<(u16, u16)>),
    /// A transport protocol.
    Protocol(String),
    /// Any of these transport protocols.
    Protocols(Vec<String>),
    /// Anything else.
    Other,
}

/// Interface names. A trailing `*` is a wildcard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Links {
    pub(crate) names: Vec<String>,
    pub(crate) negated: bool,
}

/// What a rule does with a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Accept,
    /// Dropped or rejected.
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// Evaluation continues with the next rule.
    Pass,
    /// A verdict map or a userspace queue decides.
    Unknown,
}

/// An ordinary packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packet<'a> {
    /// The input interface. An empty name stands for an interface that no rule mentions.
    pub(crate) from: &'a str,
    /// The output interface.
    pub(crate) to: &'a str,
    /// Its conntrack states.
    pub(crate) states: &'a [&'a str],
}

impl Table {
    /// The base chains on a hook.
    pub(crate) fn hooked(&self, hook: Hook) -> impl Iterator<Item = (&str, &Chain)> {
        let on_it = move |(_, chain): &(&String, &Chain)| chain.hook == Some(hook);
        self.chains.iter().filter(on_it).map(|(name, chain)| (name.as_str(), chain))
    }

    /// Whether a base chain lets a packet through.
    pub(crate) fn passes(&self, chain: &str, packet: Packet<'_>) -> bool {
        let drops = self.chains.get(chain).is_some_and(|chain| chain.drops);
        self.verdict(chain, packet, MAX_JUMPS).unwrap_or(!drops)
    }

    /// Whether a chain accepts or drops a packet, instead of returning it.
    pub(crate) fn decides(&self, chain: &str, packet: Packet<'_>) -> bool {
        self.verdict(chain, packet, MAX_JUMPS).is_some()
    }

    /// The rules that are reachable from a base chain, each with its chain.
    pub(crate) fn below(&self, chain: &str) -> Vec<(&str, &Rule)> {
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        let mut ahead = vec![chain];
        while let Some(chain) = ahead.pop() {
            let Some((name, chain)) = self.chains.get_key_value(chain) else { continue };
            if !seen.insert(name) {
                continue;
            }
            for rule in &chain.rules {
                if let Action::Jump(target) | Action::Goto(target) = &rule.action {
                    ahead.push(target);
                }
                found.push((name.as_str(), rule));
            }
        }
        found
    }

    /// Whether the packet is accepted; `None` if the chain returns without a verdict.
    fn verdict(&self, chain: &str, packet: Packet<'_>, jumps: usize) -> Option<bool> {
        let jumps = jumps.checked_sub(1)?;
        for rule in &self.chains.get(chain)?.rules {
            if !rule.matches.iter().all(|found| found.holds(packet) == Some(true)) {
                continue;
            }
            match &rule.action {
                Action::Accept => return Some(true),
                Action::Drop => return Some(false),
                Action::Return => return None,
                Action::Goto(target) => return self.verdict(target, packet, jumps),
                Action::Jump(target) => match self.verdict(target, packet, jumps) {
                    None => {}
                    verdict => return verdict,
                },
                Action::Pass | Action::Unknown => {}
            }
        }
        None
    }
}

impl Match {
    /// Whether it matches a packet; `None` if the model cannot decide.
    pub(crate) fn holds(&self, packet: Packet<'_>) -> Option<bool> {
        match self {
            Self::In(links) => Some(links.have(packet.from)),
            Self::Out(links) => Some(links.have(packet.to)),
            Self::State(states) => Some(packet.states.iter().any(|state| states.contains(*state))),
            Self::Port(_) | Self::Protocol(_) | Self::Protocols(_) | Self::Other => None,
        }
    }
}

impl Links {
    /// A single name or wildcard.
    pub(crate) fn named(name: impl Into<String>) -> Self {
        Self { names: vec![name.into()], negated: false }
    }

    /// Whether these names match an interface.
    pub(crate) fn have(&self, link: &str) -> bool {
        let is = |name: &String| match name.strip_suffix('*') {
            Some(beginning) => link.starts_with(beginning),
            None => link == name,
        };
        self.names.iter().any(is) != self.negated
    }
}

/// Prints the family, the name and the managing program, as in `ip filter (iptables-nft)`.
impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, self.family.as_str()) {
            (Kind::Nft, family) => write!(f, "{family} {} (nft)", self.name),
            (_, family) => write!(f, "{family} {} ({})", self.name, self.iptables()),
        }
    }
}

impl Table {
    /// The iptables program for this table's backend and family.
    pub(crate) fn iptables(&self) -> &'static str {
        match (self.kind, self.family.as_str()) {
            (Kind::IptablesLegacy, "ip6") => "ip6tables-legacy",
            (Kind::IptablesLegacy, _) => "iptables-legacy",
            (_, "ip6") => "ip6tables-nft",
            _ => "iptables-nft",
        }
    }
}

/// The limit on nested jumps. It exceeds the kernel's limit of 16 (`NFT_JUMP_STACK_SIZE` in
/// `linux/netfilter/nf_tables.h`).
const MAX_JUMPS: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(matches: Vec<Match>, action: Action) -> Rule {
        Rule { matches, action, comment: None, text: String::new() }
    }

    fn table(chains: Vec<(&str, Chain)>) -> Table {
        let chains = chains.into_iter().map(|(name, chain)| (name.to_owned(), chain)).collect();
        Table { kind: Kind::Nft, family: "inet".into(), name: "t".into(), chains }
    }

    fn base(drops: bool, rules: Vec<Rule>) -> Chain {
        Chain { hook: Some(Hook::Forward), drops, rules }
    }

    fn user(rules: Vec<Rule>) -> Chain {
        Chain { rules, ..Chain::default() }
    }

    const OUT: Packet<'_> = Packet { from: "ov-1", to: "", states: &["new"] };

    #[test]
    fn policy_applies_when_no_rule_matches() {
        assert!(table(vec![("f", base(false, vec![]))]).passes("f", OUT));
        assert!(!table(vec![("f", base(true, vec![]))]).passes("f", OUT));
    }

    #[test]
    fn rule_with_an_unknown_match_is_skipped() {
        let some = |action| base(true, vec![rule(vec![Match::Other], action)]);
        assert!(!table(vec![("f", some(Action::Accept))]).passes("f", OUT));
        let drops_some = base(false, vec![rule(vec![Match::Other], Action::Drop)]);
        assert!(table(vec![("f", drops_some)]).passes("f", OUT));
    }

    #[test]
    fn links_match_by_name_beginning_and_negation() {
        let via = |names: &str, negated| {
            let links = Links { names: vec![names.to_owned()], negated };
            let accept = rule(vec![Match::In(links)], Action::Accept);
            table(vec![("f", base(true, vec![accept]))]).passes("f", OUT)
        };
        assert!(via("ov-1", false) && via("ov-*", false) && via("eth0", true));
        assert!(!via("ov-", false) && !via("ov-1", true) && !via("ov-*", true));
    }

    #[test]
    fn a_jump_comes_back_and_a_goto_does_not() {
        let chain = |way: Action| {
            let rules = vec![rule(vec![], way), rule(vec![], Action::Accept)];
            let target = user(vec![rule(vec![], Action::Return), rule(vec![], Action::Drop)]);
            table(vec![("f", base(true, rules)), ("u", target)]).passes("f", OUT)
        };
        assert!(chain(Action::Jump("u".into())));
        assert!(!chain(Action::Goto("u".into())));
    }

    #[test]
    fn a_loop_ends() {
        let jump = base(true, vec![rule(vec![], Action::Jump("f".into()))]);
        assert!(!table(vec![("f", jump)]).passes("f", OUT));
    }

    #[test]
    fn states_match_by_any_word() {
        let states = ["established", "dnat"].map(str::to_owned).into();
        let accept = rule(vec![Match::State(states)], Action::Accept);
        let table = table(vec![("f", base(true, vec![accept]))]);
        assert!(!table.passes("f", OUT));
        assert!(table.passes("f", Packet { states: &["new", "dnat"], ..OUT }));
    }
}
