//! What `overlayd doctor` needs to know about other firewalls: the forwarded traffic and the UDP
//! ports that they drop.

use std::collections::BTreeMap;
use std::slice;

use super::commands::{self, Interfaces, RunError};
use super::plan::{self, FirewallState};
use super::ruleset::{Action, Hook, Match, Table};
use super::{BlockingChain, blocked_in};

/// A snapshot of the host's other firewalls.
#[derive(Debug)]
pub struct Audit {
    tables: Vec<Table>,
}

/// A chain that drops forwarded traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardDrop {
    /// The chain.
    pub blocking: BlockingChain,
    /// Whether it belongs to a known firewall that does not have overlayd's accept rules yet.
    pub lacks_our_rules: bool,
}

/// A chain that drops everything sent to a UDP port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputDrop {
    /// Its table.
    pub table: String,
    /// Its name.
    pub chain: String,
    /// A command that would open the port.
    pub command: String,
}

impl Audit {
    /// Reads the rules.
    ///
    /// # Errors
    /// The rules cannot be listed.
    pub async fn read() -> Result<Self, RunError> {
        Ok(Self { tables: commands::tables().await? })
    }

    /// The chains that drop traffic between the uplinks and the interface `outside`. If there are
    /// no uplinks yet, a hypothetical uplink is checked.
    pub fn forward(&self, ours: &Interfaces, outside: &str) -> Vec<ForwardDrop> {
        let mut ours = Interfaces { has_ports: false, ..ours.clone() };
        if ours.uplinks.is_empty() {
            ours.uplinks.insert(commands::UPLINK.into());
        }
        let mut found = Vec::new();
        for table in &self.tables {
            let seen = FirewallState { tables: vec![table.clone()], ..FirewallState::default() };
            let lacks_our_rules = !plan::plan(&seen, &ours).is_empty();
            let blocked = blocked_in(slice::from_ref(table), &ours.uplinks, outside);
            found.extend(
                blocked.into_iter().map(|blocking| ForwardDrop { lacks_our_rules, blocking }),
            );
        }
        found
    }

    /// The first chain that drops a UDP port on all of `links`, for every source. The port counts
    /// as open if a rule accepts some sources, because those sources may be the cluster's hosts.
    pub fn input(&self, port: u16, links: &[String], ipv6: bool) -> Option<InputDrop> {
        let other_family = if ipv6 { "ip" } else { "ip6" };
        let mut tables = self.tables.iter().filter(|table| table.family != other_family);
        tables.find_map(|table| {
            let (chain, _) = table.hooked(Hook::Input).find(|(name, chain)| {
                let drops = |link: &String| {
                    let outcome = Walk { table, link, port, known: BTreeMap::new() }.chain(name);
                    !outcome.may_accept && (chain.drops || !outcome.may_return)
                };
                !links.is_empty() && links.iter().all(drops)
            })?;
            let command = plan::port_advice(table, chain, port);
            Some(InputDrop { table: table.to_string(), chain: chain.into(), command })
        })
    }
}

/// What a chain can do with a datagram, other than drop it.
#[derive(Clone, Copy)]
struct ChainOutcome {
    may_accept: bool,
    may_return: bool,
}

/// Follows a datagram from an unknown source through a table, taking both branches at each match
/// that it cannot decide.
struct Walk<'a> {
    table: &'a Table,
    link: &'a str,
    port: u16,
    /// Each chain is evaluated once, however many rules jump to it.
    known: BTreeMap<&'a str, ChainOutcome>,
}

impl<'a> Walk<'a> {
    fn chain(&mut self, name: &'a str) -> ChainOutcome {
        const RETURNS: ChainOutcome = ChainOutcome { may_accept: false, may_return: true };
        if let Some(outcome) = self.known.get(name) {
            return *outcome;
        }
        // A target such as LOG is not a chain.
        let Some(chain) = self.table.chains.get(name) else { return RETURNS };
        self.known.insert(name, RETURNS);
        let mut outcome = ChainOutcome { may_accept: false, may_return: false };
        let mut reaches_end = true;
        for rule in &chain.rules {
            let matches: Vec<_> = rule.matches.iter().map(|found| self.holds(found)).collect();
            if matches.contains(&Some(false)) {
                continue;
            }
            let (accepts, returns, continues) = match &rule.action {
                Action::Accept => (true, false, false),
                Action::Drop => (false, false, false),
                Action::Return => (false, true, false),
                Action::Pass => (false, false, true),
                Action::Unknown => (true, true, true),
                Action::Jump(target) => {
                    let target = self.chain(target);
                    (target.may_accept, false, target.may_return)
                }
                Action::Goto(target) => {
                    let target = self.chain(target);
                    (target.may_accept, target.may_return, false)
                }
            };
            outcome.may_accept |= accepts;
            outcome.may_return |= returns;
            if !continues && !matches.contains(&None) {
                reaches_end = false;
                break;
            }
        }
        outcome.may_return |= reaches_end;
        self.known.insert(name, outcome);
        outcome
    }

    fn holds(&self, found: &Match) -> Option<bool> {
        // `th` is nft's name for any transport header, and a named set may contain UDP.
        let is_udp = |name: &String| {
            ["udp", "17", "th", "all"].contains(&name.as_str()) || name.starts_with('@')
        };
        match found {
            Match::In(links) => Some(links.have(self.link)),
            // overlayd exempts its ports from conntrack, so replies are not `established`.
            Match::State(states) if states.contains("untracked") => Some(true),
            Match::State(_) => Some(false),
            Match::Port(ports) => Some(ports.iter().any(|(a, b)| (*a..=*b).contains(&self.port))),
            Match::Protocol(name) => Some(is_udp(name)),
            Match::Protocols(names) => Some(names.iter().any(is_udp)),
            Match::Out(_) | Match::Other => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::ruleset::Kind;
    use super::super::{iptables, nft};
    use super::*;

    const UFW: &str = include_str!("testdata/ufw-v4.save");

    fn saved(family: &str, text: &str) -> Audit {
        Audit { tables: vec![iptables::read(Kind::IptablesNft, family, text).expect("a table")] }
    }

    fn closed(audit: &Audit) -> Option<String> {
        audit.input(7948, &["eth0".into()], false).map(|found| found.command)
    }

    #[test]
    fn a_port_is_closed_only_if_no_rule_can_accept_it() {
        let ufw = |rule: &str| {
            let rule = format!("-A ufw-user-input {rule} -j ACCEPT\nCOMMIT");
            closed(&saved("ip", &UFW.replace("COMMIT", &rule)))
        };
        assert_eq!(closed(&saved("ip", UFW)).as_deref(), Some("ufw allow 7948/udp"));
        for other in ["-p tcp -m tcp --dport 7948", "-p udp -m udp --dport 7947", "-i eth1"] {
            assert!(ufw(other).is_some(), "{other}");
        }
        for open in ["-p udp -m multiport --dports 7947:7949", "-s 10.0.0.0/8", "-i eth0"] {
            assert_eq!(ufw(open), None, "{open}");
        }
        assert_eq!(closed(&saved("ip6", UFW)), None, "the underlay is IPv4");
        assert_eq!(closed(&saved("ip", include_str!("testdata/docker-v4.save"))), None);
    }

    #[test]
    fn nft_rules_for_other_traffic_do_not_open_a_port() {
        let with = |statements: Value| {
            let listing = json!({"nftables": [
                {"chain": {"name": "in", "hook": "input", "policy": "drop"}},
                {"rule": {"chain": "in", "expr": statements}},
            ]});
            closed(&Audit { tables: vec![nft::read("inet", "mine", &listing)] })
        };
        let accept = |left: Value, right: Value| {
            with(json!([{"match": {"op": "==", "left": left, "right": right}}, {"accept": null}]))
        };
        let vmap = |key: Value, on: &str| {
            with(json!([{"vmap": {"key": key, "data": {"set": [[on, {"accept": null}]]}}}]))
        };
        let field = |protocol, field| json!({"payload": {"protocol": protocol, "field": field}});
        let l4proto = || json!({"meta": {"key": "l4proto"}});
        assert!(accept(field("icmp", "type"), json!("echo-request")).is_some());
        assert!(accept(field("ip", "protocol"), json!("icmp")).is_some());
        assert!(accept(l4proto(), json!({"set": ["icmp", "ipv6-icmp"]})).is_some());
        assert!(vmap(json!({"ct": {"key": "state"}}), "established").is_some());
        assert_eq!(accept(l4proto(), json!({"set": ["tcp", "udp"]})), None);
        assert_eq!(accept(field("th", "dport"), json!(7948)), None);
        assert_eq!(accept(field("udp", "dport"), json!("@ports")), None);
        assert_eq!(vmap(json!({"meta": {"key": "iifname"}}), "eth0"), None);
    }

    #[test]
    fn known_firewalls_are_told_from_others() {
        let lacks = |family, text| {
            let found = saved(family, text).forward(&Interfaces::default(), "eth0");
            assert!(found[0].blocking.outbound && found[0].blocking.inbound);
            found[0].lacks_our_rules
        };
        assert!(lacks("ip", UFW) && lacks("ip", include_str!("testdata/docker-v4.save")));
        assert!(!lacks("ip", "*filter\n:FORWARD DROP [0:0]\nCOMMIT\n"));
    }
}
