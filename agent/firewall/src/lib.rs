#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod audit;
mod commands;
mod firewalld;
mod iptables;
mod nft;
mod plan;
mod returns;
mod ruleset;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use api::error::Chain;
use keeper::paths::allow_missing;
use tracing::info;

pub use audit::{Audit, ForwardDrop, InputDrop};
pub use commands::{Interfaces, RunError};
use keeper::ports::HostPort;
use plan::FirewallState;
use ruleset::{Action, Hook, Match, Packet, Rule, Table};

/// How the host's other firewalls affect the traffic that overlayd forwards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FirewallStatus {
    /// The interfaces that the check covered, also if a command failed.
    pub checked: Interfaces,
    /// The chains that drop forwarded traffic.
    pub blocked: Vec<BlockingChain>,
    /// The input rules for published ports. They have no effect, because that traffic is forwarded.
    pub bypassed: Vec<BypassedRule>,
    /// Commands that failed, and why.
    pub failed: Vec<String>,
}

/// A chain that drops what overlayd forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingChain {
    /// Its table.
    pub table: String,
    /// Its name.
    pub chain: String,
    /// Whether it drops outbound traffic from networks.
    pub outbound: bool,
    /// Whether it drops inbound traffic to published ports.
    pub inbound: bool,
    /// Whether the chain applies to IPv4.
    pub ipv4: bool,
    /// Whether the chain applies to IPv6.
    pub ipv6: bool,
    /// The rule of `DOCKER-USER` that returns the traffic to the chain, if that is the cause.
    pub returned_by: Option<String>,
    /// A command that would allow the traffic.
    pub command: String,
}

impl BlockingChain {
    /// Describes the traffic that it drops.
    pub fn traffic(&self) -> String {
        let outbound = self.outbound.then_some("outbound traffic from networks");
        let inbound = self.inbound.then_some("inbound traffic to published ports");
        let traffic = outbound.into_iter().chain(inbound).collect::<Vec<_>>().join(" and ");
        match &self.returned_by {
            Some(rule) => format!("{traffic} if it matches `{rule}`"),
            None => traffic,
        }
    }
}

/// An input rule that restricts a published port, and that forwarded traffic bypasses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BypassedRule {
    /// Its table.
    pub table: String,
    /// Its chain and its text.
    pub rule: String,
    /// The port.
    pub port: HostPort,
}

/// Removes overlayd's rules from other firewalls. Returns the number of removals, and the failures.
pub async fn remove(run_dir: &Path) -> (usize, Vec<String>) {
    let Ok(tables) = commands::tables().await else { return (0, Vec::new()) };
    let (steps, failed) = apply_plan(run_dir, tables, &Interfaces::default()).await;
    (steps - failed.len(), failed)
}

/// Reconciles the other firewalls for these interfaces once, and reports the remaining problems. If
/// `may_add` is false, it removes overlayd's rules. `held` are the published ports.
pub async fn reconcile(
    run_dir: &Path,
    may_add: bool,
    ours: &Interfaces,
    held: &BTreeSet<HostPort>,
) -> FirewallStatus {
    let mut tables = match commands::tables().await {
        Ok(tables) => tables,
        Err(error) => {
            return FirewallStatus {
                checked: ours.clone(),
                failed: vec![Chain(&error).to_string()],
                ..FirewallStatus::default()
            };
        }
    };
    let none = Interfaces::default();
    let wanted = if may_add { ours } else { &none };
    let (steps, failed) = apply_plan(run_dir, tables.clone(), wanted).await;
    if steps > 0 {
        tables = commands::tables().await.unwrap_or(tables);
    }
    let blocked = if ours.uplinks.is_empty() {
        Vec::new()
    } else {
        blocked_in(
            &tables,
            &ours.uplinks,
            &overlay::kernel::current_netns::default_link().unwrap_or_default(),
        )
    };
    FirewallStatus { checked: ours.clone(), blocked, bypassed: bypassed_in(&tables, held), failed }
}

/// Plans and runs the commands. Returns the number of successes plus failures, and the failure
/// messages.
async fn apply_plan(run_dir: &Path, tables: Vec<Table>, ours: &Interfaces) -> (usize, Vec<String>) {
    let file = run_dir.join(FIREWALLD_FILE);
    let ufw_added = if plan::may_be_in_ufw(&tables, ours) {
        commands::ufw_added().await
    } else {
        String::new()
    };
    let seen = FirewallState { tables, ufw_added, placed: commands::lines(&file) };
    let steps = plan::plan(&seen, ours);
    let mut failed = Vec::new();
    let mut done = Vec::new();
    // Record the zone assignments first, so that a crash cannot leave one untracked.
    let placed = plan::placed_after(&seen, &steps);
    if let Err(error) = remember(&file, &seen.placed, &(&placed | &seen.placed)) {
        failed.push(format!("{}: {error}", file.display()));
    }
    for step in steps {
        match commands::run(step.program, &step.args).await {
            Ok(_) => {
                info!(command = %step, "updated the host's firewall");
                done.push(step);
            }
            // The firewall's CLI is missing, as in a container on the host network. The status then
            // reports the blocking chain.
            Err(RunError::Missing { .. }) => {}
            Err(error) => failed.push(format!("{step}: {}", Chain(&error))),
        }
    }
    // Record only successful steps, so that a failed removal is retried.
    let current = plan::placed_after(&seen, &done);
    if let Err(error) = remember(&file, &(&placed | &seen.placed), &current) {
        failed.push(format!("{}: {error}", file.display()));
    }
    (done.len() + failed.len(), failed)
}

fn remember(file: &Path, before: &BTreeSet<String>, placed: &BTreeSet<String>) -> io::Result<()> {
    if before == placed {
        return Ok(());
    }
    if placed.is_empty() {
        return allow_missing(std::fs::remove_file(file));
    }
    std::fs::write(file, placed.iter().map(|link| format!("{link}\n")).collect::<String>())
}

/// The chains that drop traffic between `uplinks` and the interface `outside`. If there are no
/// uplinks, it checks a hypothetical one.
fn blocked_in(tables: &[Table], uplinks: &BTreeSet<String>, outside: &str) -> Vec<BlockingChain> {
    let any = BTreeSet::from([commands::UPLINK.to_owned()]);
    let uplinks = if uplinks.is_empty() { &any } else { uplinks };
    let mut found = Vec::new();
    for table in tables {
        for (chain, _) in table.hooked(Hook::Forward) {
            let drops = |packet: Packet<'_>| !table.passes(chain, packet);
            let leaving =
                |link: &String| drops(Packet { from: link, to: outside, states: &["new"] });
            let coming =
                |link: &String| drops(Packet { from: outside, to: link, states: &["new", "dnat"] });
            let returned = |is_outbound: bool, states: [&'static [&'static str]; 2]| {
                let packets = uplinks.iter().flat_map(|link| {
                    let (from, to) =
                        if is_outbound { (&**link, outside) } else { (outside, &**link) };
                    [
                        Packet { from, to, states: states[0] },
                        Packet { from: to, to: from, states: states[1] },
                    ]
                });
                returns::dropped_after(table, chain, &Vec::from_iter(packets))
            };
            let returned_out = returned(true, [&["new"], &["established"]]);
            let returned_in = returned(false, [&["new", "dnat"], &["established", "dnat"]]);
            let outbound = uplinks.iter().any(leaving) || returned_out.is_some();
            let inbound = uplinks.iter().any(coming) || returned_in.is_some();
            let returned_by = returned_out.or(returned_in).map(|rule| rule.text.clone());
            let advice = returned_by.as_ref().and_then(|_| plan::advice_after_return(table, chain));
            if outbound || inbound {
                found.push(BlockingChain {
                    table: table.to_string(),
                    chain: chain.to_owned(),
                    outbound,
                    inbound,
                    ipv4: table.family != "ip6",
                    ipv6: table.family != "ip",
                    returned_by,
                    command: advice.unwrap_or_else(|| plan::advice(table, chain)),
                });
            }
        }
    }
    found
}

fn bypassed_in(tables: &[Table], held: &BTreeSet<HostPort>) -> Vec<BypassedRule> {
    let mut found = BTreeSet::new();
    for table in tables {
        for (base, _) in table.hooked(Hook::Input) {
            for (chain, rule) in table.below(base) {
                let named = held.iter().filter(|port| restricts_port(rule, port));
                found.extend(named.map(|port| BypassedRule {
                    table: table.to_string(),
                    rule: if rule.text.starts_with("-A") {
                        rule.text.clone()
                    } else {
                        format!("{chain} {}", rule.text)
                    },
                    port: *port,
                }));
            }
        }
    }
    found.into_iter().collect()
}

/// Whether a rule restricts a port: it matches the port and is not an unconditional accept.
fn restricts_port(rule: &Rule, port: &HostPort) -> bool {
    let here = |found: &Match| match found {
        Match::Port(ports) => ports.iter().any(|(a, b)| (*a..=*b).contains(&port.port)),
        _ => false,
    };
    let protocol = |found: &Match| match found {
        Match::Protocol(name) => *name == port.protocol.to_string(),
        _ => true,
    };
    let plain = |found: &Match| matches!(found, Match::Port(_) | Match::Protocol(_));
    rule.matches.iter().any(here)
        && rule.matches.iter().all(protocol)
        && !(rule.action == Action::Accept && rule.matches.iter().all(plain))
}

/// The file in the run directory that lists the uplinks that overlayd added to a firewalld zone. A
/// file is needed because zone members cannot be marked with a comment.
pub const FIREWALLD_FILE: &str = "firewalld";

#[cfg(test)]
mod tests {
    use ruleset::Kind;
    use types::spec::Protocol;

    use super::*;

    fn docker(rules: &str) -> Table {
        let text = include_str!("testdata/docker-v4.save");
        let text = text.replace("-A DOCKER-USER", &format!("{rules}-A DOCKER-USER"));
        iptables::read(Kind::IptablesNft, "ip", &text).expect("a table")
    }

    fn found(table: Table) -> Vec<BlockingChain> {
        blocked_in(&[table], &["ov-1".to_owned()].into(), "eth0")
    }

    const OURS: &str = "-A DOCKER-USER -i ov-+ -m comment --comment overlayd -j ACCEPT\n\
        -A DOCKER-USER -o ov-+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment --comment overlayd -j ACCEPT\n";

    #[test]
    fn dropping_chain_is_reported_until_it_accepts() {
        let [blocked] = &found(docker(""))[..] else { panic!("one") };
        assert_eq!(blocked.table, "ip filter (iptables-nft)");
        assert_eq!(blocked.chain, "FORWARD");
        assert!(blocked.ipv4 && !blocked.ipv6);
        assert_eq!(
            blocked.traffic(),
            "outbound traffic from networks and inbound traffic to published ports"
        );
        assert!(blocked.command.starts_with("iptables-nft -I DOCKER-USER -i ov-+ -j ACCEPT"));
        assert_eq!(found(docker(OURS)), []);
        let half = "-A DOCKER-USER -i ov-+ -j ACCEPT\n";
        assert_eq!(found(docker(half))[0].traffic(), "inbound traffic to published ports");
        let operators = "-A DOCKER-USER -j DROP\n";
        assert_eq!(found(docker(&format!("{operators}{OURS}"))).len(), 1);
    }

    #[test]
    fn rule_that_returns_traffic_to_a_dropping_chain_is_named() {
        let fallback = OURS.replace("DOCKER-USER", "FORWARD");
        for exit in [
            "-s 10.0.0.0/8 -j RETURN",
            "-d 192.168.0.0/16 -p udp -j RETURN",
            "-i eth1 -j RETURN",
            "-m conntrack --ctstate RELATED,ESTABLISHED -j RETURN",
            "-s 10.0.0.0/8 -g DOCKER",
        ] {
            let rule = format!("-A DOCKER-USER {exit}");
            let [blocked] = &found(docker(&format!("{rule}\n{OURS}")))[..] else {
                panic!("{exit}")
            };
            assert!(blocked.traffic().ends_with(&format!("`{rule}`")), "{blocked:?}");
            assert!(blocked.command.starts_with("iptables-nft -I FORWARD 2 -i ov-+ -j ACCEPT"));
            assert_eq!(found(docker(&format!("{rule}\n{OURS}{fallback}"))), []);
            let rejecting = format!("{rule}\n{OURS}-A FORWARD -j REJECT\n{fallback}");
            assert_eq!(found(docker(&rejecting))[0].returned_by.as_ref(), Some(&rule));
            assert_eq!(found(docker(&format!("{OURS}{rule}\n"))), [], "the accepts come first");
        }
        for harmless in ["-i docker0 -j RETURN", "-s 10.0.0.0/8 -g DENY\n-A DENY -j DROP"] {
            assert_eq!(found(docker(&format!("-A DOCKER-USER {harmless}\n{OURS}"))), []);
        }
    }

    #[test]
    fn firewalld_and_ufw_are_named() {
        let text = include_str!("testdata/firewalld.json");
        let listing = serde_json::from_str(text).expect("JSON");
        let [blocked] = &found(nft::read("inet", "firewalld", &listing))[..] else { panic!("one") };
        assert_eq!(
            (blocked.chain.as_str(), blocked.traffic().as_str()),
            ("filter_FORWARD", "outbound traffic from networks")
        );
        assert!(blocked.command.starts_with("firewall-cmd --zone=trusted"));
        let text = include_str!("testdata/ufw-v6.save");
        let ufw = iptables::read(Kind::IptablesNft, "ip6", text).expect("a table");
        assert!(found(ufw)[0].command.starts_with("ufw route allow in on ov-+"));
    }

    #[test]
    fn input_rule_that_restricts_a_published_port_is_reported() {
        let port = |protocol, port| HostPort { protocol, port, address: None };
        let held = [port(Protocol::Tcp, 8080), port(Protocol::Udp, 53)].into();
        let bypassed = |rule: &str| {
            let text = format!(
                "*filter\n:INPUT DROP\n:MINE - [0:0]\n-A INPUT -j MINE\n-A {rule}\nCOMMIT\n"
            );
            let table = iptables::read(Kind::IptablesNft, "ip", &text).expect("a table");
            let found = bypassed_in(&[table], &held);
            found.into_iter().map(|b| b.port.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(bypassed("INPUT -p tcp -m tcp --dport 8080 -j DROP"), ["8080/tcp"]);
        assert_eq!(
            bypassed("MINE -s 10.0.0.0/8 -p tcp -m tcp --dport 8000:8100 -j ACCEPT"),
            ["8080/tcp"]
        );
        assert_eq!(bypassed("INPUT -p udp -m multiport --dports 53,123 -j REJECT"), ["53/udp"]);
        assert!(
            bypassed("INPUT -p tcp -m tcp --dport 8080 -j ACCEPT").is_empty(),
            "it accepts all sources"
        );
        assert!(bypassed("INPUT -p udp -m udp --dport 8080 -j DROP").is_empty());
        assert!(bypassed("FORWARD -p tcp -m tcp --dport 8080 -j DROP").is_empty());
    }

    #[test]
    fn zone_list_round_trips_and_is_removed_when_empty() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join(FIREWALLD_FILE);
        let (none, some) = (BTreeSet::new(), ["ov-1".to_owned(), "ov-2".to_owned()].into());
        remember(&file, &none, &some).expect("writable");
        assert_eq!(commands::lines(&file), some);
        remember(&file, &some, &none).expect("writable");
        assert!(!file.exists() && commands::lines(&file).is_empty());
    }
}
