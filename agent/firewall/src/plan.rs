//! Plans the commands that add or remove overlayd's accept rules, in the place that each firewall
//! documents for such rules.
//!
//! | Firewall | Detected by | Placement | Marked by |
//! |---|---|---|---|
//! | Docker | chain `DOCKER-USER` | in that chain, after the operator's rules and before its closing `RETURN` | comment `overlayd` |
//! | Docker | a `RETURN` or `goto` of the operator in that chain | also at the end of `FORWARD`, if its policy drops | comment `overlayd` |
//! | firewalld | table `inet firewalld` | uplinks in zone `trusted`, runtime configuration only | a list in the run directory |
//! | Oracle Cloud | a rule for 169.254.0.0/16 in `OUTPUT` | before that rule, for the link to the hub | comment `overlayd` |
//! | ufw | chain `ufw-user-forward` | `ufw route allow` | comment `overlayd` |
//!
//! firewalld cannot create a zone or policy at runtime, and a reload would discard the operator's
//! runtime changes, so overlayd uses `trusted`. That zone also lets workloads reach the host's own
//! ports. To prevent that, move the uplinks to another zone; overlayd leaves them there. overlayd
//! also leaves uplinks in a zone that matches them with a wildcard, such as `ov-+`.

use std::collections::BTreeSet;
use std::fmt;

use super::commands::Interfaces;
use super::ruleset::{Action, Kind, Links, Match, Rule, Table};
use super::{firewalld, iptables};

/// A command that changes a firewall.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) program: &'static str,
    pub(crate) args: Vec<String>,
}

/// The observed state of the host's firewalls.
#[derive(Clone, Debug, Default)]
pub(crate) struct FirewallState {
    /// The tables that overlayd does not own.
    pub(crate) tables: Vec<Table>,
    /// The output of `ufw show added`; empty if it was not needed.
    pub(crate) ufw_added: String,
    /// The uplinks that this host has put into a zone of firewalld.
    pub(crate) placed: BTreeSet<String>,
}

/// The commands that make other firewalls accept traffic on these interfaces. Without interfaces,
/// they remove overlayd's rules.
pub(crate) fn plan(seen: &FirewallState, ours: &Interfaces) -> Vec<Step> {
    let uplinks = &ours.uplinks;
    let mut steps = Vec::new();
    for table in &seen.tables {
        steps.extend(docker(table, ours));
        steps.extend(link_local(table, ours));
        if is_firewalld(table) {
            steps.extend(firewalld(table, uplinks, &seen.placed));
        }
    }
    steps.extend(ufw(seen, !uplinks.is_empty()));
    steps
}

/// The uplinks that overlayd will have assigned to a firewalld zone after `steps`.
pub(crate) fn placed_after(seen: &FirewallState, steps: &[Step]) -> BTreeSet<String> {
    // During a firewalld reload the table may be missing, but zones keep their interfaces.
    let table = seen.tables.iter().find(|table| is_firewalld(table));
    let has_zone = |link: &String| table.is_none_or(|table| firewalld::has_zone(table, link));
    let mut placed: BTreeSet<String> =
        seen.placed.iter().filter(|l| has_zone(l)).cloned().collect();
    for step in steps.iter().filter(|step| step.program == FIREWALLD) {
        for arg in &step.args {
            if let Some(link) = arg.strip_prefix("--add-interface=") {
                placed.insert(link.to_owned());
            } else if let Some(link) = arg.strip_prefix("--remove-interface=") {
                placed.remove(link);
            }
        }
    }
    placed
}

/// Whether cleanup needs `ufw show added`: the kernel has ufw rules that may be ours, or ufw is
/// disabled and its rules are not loaded.
pub(crate) fn may_be_in_ufw(tables: &[Table], ours: &Interfaces) -> bool {
    let may_be = |table: &Table| {
        let mut chains = UFW_FORWARD.iter().filter_map(|chain| table.chains.get(*chain)).peekable();
        let off = chains.peek().is_none() && table.chains.contains_key(UFW_ALWAYS);
        off || chains.flat_map(|chain| &chain.rules).any(|rule| UFW.iter().any(|u| u.is(rule)))
    };
    ours.uplinks.is_empty() && tables.iter().any(may_be)
}

/// The command that the operator can run to make this chain accept overlayd's traffic.
pub(crate) fn advice(table: &Table, chain: &str) -> String {
    if is_firewalld(table) {
        // Unlike `--add-interface`, this also works for an interface that is in another zone.
        let zone = "firewall-cmd --zone=trusted --change-interface=NAME, for each interface ov-*";
        return if firewalld::has_strict_forward_ports(table) {
            format!(
                "set StrictForwardPorts=no in /etc/firewalld/firewalld.conf and run firewall-cmd --reload; for outbound traffic, {zone}"
            )
        } else {
            zone.into()
        };
    }
    if is_ufw(table) {
        return "ufw route allow in on ov-+; ufw route allow out on ov-+".into();
    }
    if table.kind == Kind::Nft {
        let insert = |link: &str| {
            format!("nft insert rule {} {} {chain} {link} accept", table.family, table.name)
        };
        let from = insert("iifname \"ov-*\"");
        let to = insert("oifname \"ov-*\"");
        return format!("{from}; {to}");
    }
    let chain = if table.chains.contains_key(DOCKER_USER) { DOCKER_USER } else { chain };
    let program = table.iptables();
    format!("{program} -I {chain} -i ov-+ -j ACCEPT; {program} -I {chain} -o ov-+ -j ACCEPT")
}

/// A command that opens a UDP port in an input chain.
pub(crate) fn port_advice(table: &Table, chain: &str, port: u16) -> String {
    if is_firewalld(table) {
        format!("firewall-cmd --add-port={port}/udp, and again with --permanent")
    } else if is_ufw(table) {
        format!("ufw allow {port}/udp")
    } else if table.kind == Kind::Nft {
        format!("nft insert rule {} {} {chain} udp dport {port} accept", table.family, table.name)
    } else {
        format!("{} -I {chain} -p udp --dport {port} -j ACCEPT", table.iptables())
    }
}

fn docker(table: &Table, ours: &Interfaces) -> Vec<Step> {
    if table.kind == Kind::Nft {
        return Vec::new();
    }
    let routed = DOCKER.iter().filter(|_| !ours.uplinks.is_empty());
    let bridged = DOCKER_BRIDGED.iter().filter(|_| ours.has_ports);
    let rules: Vec<&str> = routed.chain(bridged).copied().collect();
    // What leaves `DOCKER-USER` early skips the accepts there. At the end of `FORWARD` they
    // override only the policy, and no rule of the operator.
    let policy_drops = table.chains.get(FORWARD).is_some_and(|chain| chain.drops);
    let needs_fallback = policy_drops && early_exits(table).next().is_some();
    let mut steps = keep_last(table, DOCKER_USER, &rules);
    steps.extend(keep_last(table, FORWARD, if needs_fallback { &rules } else { &[] }));
    steps
}

/// Exempts the link to the hub from a rule that guards a cloud's link-local services, because relay
/// addresses are link-local too.
fn link_local(table: &Table, ours: &Interfaces) -> Vec<Step> {
    if table.kind == Kind::Nft {
        return Vec::new();
    }
    let is_guard = |rule: &Rule| rule.text.starts_with("-A OUTPUT -d 169.254.0.0/16 ");
    let has_guard = table.chains.get(OUTPUT).is_some_and(|chain| chain.rules.iter().any(is_guard));
    let is_needed = has_guard && ours.uplinks.contains(overlay::HUB_LINK);
    keep_before(table, OUTPUT, if is_needed { &[TO_THE_HUB] } else { &[] }, is_guard)
}

/// The commands that make `specs` overlayd's only rules in a chain, behind all other reachable
/// rules.
fn keep_last(table: &Table, name: &str, specs: &[&str]) -> Vec<Step> {
    keep_before(table, name, specs, ends_chain)
}

/// The commands that make `specs` overlayd's only rules in a chain, just before the first rule that
/// `is_next` selects, or else at the end.
fn keep_before(
    table: &Table,
    name: &str,
    specs: &[&str],
    is_next: impl Fn(&Rule) -> bool,
) -> Vec<Step> {
    let Some(chain) = table.chains.get(name) else { return Vec::new() };
    let step = |words: &[&str], spec: &[String]| {
        let words = ["-w", "5"].iter().chain(words).map(ToString::to_string);
        Step { program: table.iptables(), args: words.chain(spec.iter().cloned()).collect() }
    };
    let specs: Vec<Vec<String>> =
        specs.iter().map(|spec| spec.split(' ').map(str::to_owned).collect()).collect();
    let (present, others): (Vec<&Rule>, Vec<&Rule>) = chain.rules.iter().partition(|r| is_ours(r));
    let ahead = others.iter().take_while(|rule| !is_next(rule)).count();
    let same = |(rule, spec): (&Rule, &Vec<String>)| {
        let read = iptables::rule(spec, "");
        is_ours(rule) && (&read.matches, &read.action) == (&rule.matches, &rule.action)
    };
    if present.len() == specs.len() && chain.rules[ahead..].iter().zip(&specs).all(same) {
        return Vec::new();
    }
    // Order matters, so all of our rules are rewritten.
    let old = present.iter().map(|rule| step(&["-D", name], &iptables::spec(rule)));
    let insert = |(at, spec): (usize, &Vec<String>)| step(&["-I", name, &at.to_string()], spec);
    old.chain((ahead + 1..).zip(&specs).map(insert)).collect()
}

/// The operator's rules with which a packet can leave `DOCKER-USER` without a verdict, each with
/// its index.
pub(crate) fn early_exits(table: &Table) -> impl Iterator<Item = (usize, &Rule)> {
    let rules = table.chains.get(DOCKER_USER).into_iter().flat_map(|chain| &chain.rules);
    let leaves = |rule: &Rule| matches!(rule.action, Action::Return | Action::Goto(_));
    let reachable = rules.take_while(|rule| !ends_chain(rule)).enumerate();
    reachable.filter(move |(_, rule)| leaves(rule) && !is_ours(rule))
}

/// The command that accepts overlayd's traffic as soon as it has returned from `DOCKER-USER` to
/// `chain`, so that the drops in `DOCKER-USER` still apply.
pub(crate) fn advice_after_return(table: &Table, chain: &str) -> Option<String> {
    let rules = &table.chains.get(chain).filter(|_| table.kind != Kind::Nft)?.rules;
    let jump = rules.iter().position(|rule| rule.action == Action::Jump(DOCKER_USER.into()))?;
    let insert = format!("{} -I {chain} {}", table.iptables(), jump + 2);
    Some(format!("{insert} -i ov-+ -j ACCEPT; {insert} -o ov-+ -j ACCEPT"))
}

fn is_ours(rule: &Rule) -> bool {
    rule.comment.as_deref() == Some(MARK)
}

fn ends_chain(rule: &Rule) -> bool {
    rule.matches.is_empty() && rule.action == Action::Return
}

fn firewalld(table: &Table, uplinks: &BTreeSet<String>, placed: &BTreeSet<String>) -> Vec<Step> {
    let step = |verb: &str, link: &String| Step {
        program: FIREWALLD,
        args: vec![format!("--zone={ZONE}"), format!("--{verb}-interface={link}")],
    };
    let missing = uplinks.iter().filter(|link| !firewalld::has_zone(table, link));
    // Also remove an uplink that now matches an operator's wildcard, because our entry could take
    // precedence over the wildcard.
    let is_unwanted = |link| !uplinks.contains(link) || firewalld::matches_wildcard(table, link);
    let stale =
        placed.iter().filter(|link| is_unwanted(*link) && firewalld::is_in(table, link, ZONE));
    missing.map(|link| step("add", link)).chain(stale.map(|link| step("remove", link))).collect()
}

fn ufw(seen: &FirewallState, wanted: bool) -> Vec<Step> {
    let step =
        |words: &str| Step { program: "ufw", args: words.split(' ').map(str::to_owned).collect() };
    let mut steps = Vec::new();
    for accept in UFW {
        if wanted {
            // One command is enough for all tables, because ufw writes both families at once.
            let lacks = |table: &Table| {
                let chains = UFW_FORWARD.iter().filter_map(|chain| table.chains.get(*chain));
                is_ufw(table) && !chains.flat_map(|chain| &chain.rules).any(|rule| accept.is(rule))
            };
            if seen.tables.iter().any(lacks) {
                steps.push(step(&format!("route allow {} comment {MARK}", accept.words)));
            }
        } else {
            let ours = format!("route allow {} comment '{MARK}'", accept.words);
            if seen.ufw_added.lines().any(|line| line.trim().ends_with(&ours)) {
                steps.push(step(&format!("route delete allow {}", accept.words)));
            }
        }
    }
    steps
}

fn is_firewalld(table: &Table) -> bool {
    table.kind == Kind::Nft && table.name == "firewalld"
}

/// Whether ufw is active in a table. Disabling ufw removes its user chains.
fn is_ufw(table: &Table) -> bool {
    UFW_FORWARD.iter().any(|chain| table.chains.contains_key(*chain))
}

/// One of overlayd's accept rules in ufw.
struct UfwAccept {
    words: &'static str,
    incoming: bool,
}

impl UfwAccept {
    fn is(&self, rule: &Rule) -> bool {
        let links = Links::named("ov-*");
        let link = if self.incoming { Match::In(links) } else { Match::Out(links) };
        rule.matches == [link] && rule.action == Action::Accept
    }
}

/// Formats the step as a command line.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.program, self.args.join(" "))
    }
}

/// The comment that marks a rule as overlayd's.
const MARK: &str = "overlayd";
/// Docker's documented chain for third-party rules.
pub(crate) const DOCKER_USER: &str = "DOCKER-USER";
const FORWARD: &str = "FORWARD";
const OUTPUT: &str = "OUTPUT";
const TO_THE_HUB: &str = "-o ov-hub -m comment --comment overlayd -j ACCEPT";
/// Accepts outbound traffic from networks, and inbound replies and connections to published ports.
/// Traffic to Docker's bridges is left to Docker's rules.
const DOCKER: [&str; 4] = [
    "-i ov-+ -o docker+ -m comment --comment overlayd -j RETURN",
    "-i ov-+ -o br-+ -m comment --comment overlayd -j RETURN",
    "-i ov-+ -m comment --comment overlayd -j ACCEPT",
    "-o ov-+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment --comment overlayd -j ACCEPT",
];
/// Accepts endpoint traffic on a host bridge. Docker enables `br_netfilter`, so bridged traffic
/// passes the forward chain too.
const DOCKER_BRIDGED: [&str; 2] = [
    "-m physdev --physdev-in ovb+ --physdev-is-bridged -m comment --comment overlayd -j ACCEPT",
    "-m physdev --physdev-out ovb+ --physdev-is-bridged -m comment --comment overlayd -j ACCEPT",
];
const FIREWALLD: &str = "firewall-cmd";
/// The zone whose traffic firewalld forwards.
const ZONE: &str = "trusted";
/// The equivalent rules for ufw, which accepts replies itself and cannot match on `DNAT`.
const UFW: [UfwAccept; 2] = [
    UfwAccept { words: "in on ov-+", incoming: true },
    UfwAccept { words: "out on ov-+", incoming: false },
];
/// A chain that remains when ufw is disabled.
const UFW_ALWAYS: &str = "ufw-before-forward";
const UFW_FORWARD: [&str; 2] = ["ufw-user-forward", "ufw6-user-forward"];

#[cfg(test)]
mod tests {
    use super::super::nft;
    use super::super::ruleset::Packet;
    use super::*;

    fn saved(kind: Kind, family: &str, text: &str) -> Table {
        iptables::read(kind, family, text).expect("a table")
    }

    fn seen(tables: Vec<Table>) -> FirewallState {
        FirewallState { tables, ..FirewallState::default() }
    }

    fn uplinks() -> Interfaces {
        Interfaces { uplinks: ["ov-1".to_owned(), "ov-2".to_owned()].into(), has_ports: false }
    }

    fn lines(steps: &[Step]) -> Vec<String> {
        steps.iter().map(ToString::to_string).collect()
    }

    const DOCKER_V4: &str = include_str!("testdata/docker-v4.save");
    const ENDING: &str = "-A DOCKER-USER -j RETURN\n";

    fn docker_with(rules: &str) -> FirewallState {
        let text = DOCKER_V4.replace(ENDING, &format!("{rules}{ENDING}"));
        seen(vec![saved(Kind::IptablesLegacy, "ip", &text)])
    }

    const OURS: &str = "-A DOCKER-USER -i ov-+ -o docker+ -m comment --comment overlayd -j RETURN\n\
        -A DOCKER-USER -i ov-+ -o br-+ -m comment --comment overlayd -j RETURN\n\
        -A DOCKER-USER -i ov-+ -m comment --comment overlayd -j ACCEPT\n\
        -A DOCKER-USER -o ov-+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment --comment overlayd -j ACCEPT\n";

    #[test]
    fn dockers_chain_gets_our_rules_before_its_return() {
        let steps = plan(&docker_with(""), &uplinks());
        assert_eq!(
            lines(&steps),
            [
                "iptables-legacy -w 5 -I DOCKER-USER 1 -i ov-+ -o docker+ -m comment --comment overlayd -j RETURN",
                "iptables-legacy -w 5 -I DOCKER-USER 2 -i ov-+ -o br-+ -m comment --comment overlayd -j RETURN",
                "iptables-legacy -w 5 -I DOCKER-USER 3 -i ov-+ -m comment --comment overlayd -j ACCEPT",
                "iptables-legacy -w 5 -I DOCKER-USER 4 -o ov-+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment --comment overlayd -j ACCEPT",
            ]
        );
        let operators = docker_with("-A DOCKER-USER -i eth0 -s 10.9.0.0/16 -j DROP\n");
        let steps = plan(&operators, &uplinks());
        assert!(steps[0].to_string().contains("-I DOCKER-USER 2 "), "what was there comes first");
    }

    #[test]
    fn early_exit_from_dockers_chain_adds_our_rules_to_the_end_of_forward() {
        let fallback = OURS.replace(DOCKER_USER, FORWARD);
        for exit in ["-s 10.0.0.0/8 -j RETURN", "-i eth1 -j RETURN", "-d 10.0.0.0/8 -g MINE"] {
            let exit = format!("-A DOCKER-USER {exit}\n");
            let steps = lines(&plan(&docker_with(&format!("{exit}{OURS}")), &uplinks()));
            assert!(steps.len() == 4 && steps[0].contains("-I FORWARD 7 "), "{steps:#?}");
            let complete = docker_with(&format!("{exit}{OURS}{fallback}"));
            assert_eq!(plan(&complete, &uplinks()), []);
            assert_eq!(plan(&complete, &Interfaces::default()).len(), 8);
        }
        let steps = lines(&plan(&docker_with(&format!("{OURS}{fallback}")), &uplinks()));
        assert!(steps.len() == 4 && steps.iter().all(|step| step.contains("-D FORWARD ")));
    }

    #[test]
    fn our_rules_move_behind_a_drop_that_the_operator_appends() {
        let seen = docker_with(&format!("{OURS}-A DOCKER-USER -s 10.9.0.0/16 -j DROP\n"));
        let steps = lines(&plan(&seen, &uplinks()));
        assert!(steps.len() == 8 && steps[4].contains("-I DOCKER-USER 2 "), "{steps:#?}");
        let unreachable = format!("{OURS}{ENDING}-A DOCKER-USER -j DROP\n");
        assert_eq!(plan(&docker_with(&unreachable), &uplinks()), []);
    }

    #[test]
    fn bridged_frames_are_let_through_where_there_are_ports() {
        let ports = Interfaces { has_ports: true, ..Interfaces::default() };
        let steps = lines(&plan(&docker_with(""), &ports));
        assert!(steps.len() == 2 && steps[0].contains(" 1 -m physdev --physdev-in ovb+ "));
        let stand: String =
            DOCKER_BRIDGED.iter().map(|spec| format!("-A DOCKER-USER {spec}\n")).collect();
        assert_eq!(plan(&docker_with(&stand), &ports), []);
        let both = Interfaces { has_ports: true, ..uplinks() };
        assert_eq!(plan(&docker_with(&format!("{OURS}{stand}")), &both), []);
        assert_eq!(plan(&docker_with(&stand), &Interfaces::default()).len(), 2);
    }

    #[test]
    fn correct_rules_are_kept_and_others_rewritten_in_order() {
        assert_eq!(plan(&docker_with(OURS), &uplinks()), []);
        let old = "-A DOCKER-USER -i ov-+ -m comment --comment overlayd -j ACCEPT\n";
        for mixed in [format!("{OURS}{old}"), format!("{old}{OURS}"), old.to_owned()] {
            let seen = docker_with(&mixed);
            let count = mixed.lines().count();
            let steps = lines(&plan(&seen, &uplinks()));
            assert_eq!(steps.len(), count + DOCKER.len(), "{steps:#?}");
            assert!(steps[..count].iter().all(|step| step.contains(" -D DOCKER-USER ")));
            assert_eq!(steps[count..], lines(&plan(&docker_with(""), &uplinks())));
        }
    }

    #[test]
    fn only_overlayd_rules_are_removed_without_uplinks() {
        let by_hand = "-A DOCKER-USER -i ov-+ -j ACCEPT\n";
        let steps = plan(&docker_with(&format!("{by_hand}{OURS}")), &Interfaces::default());
        assert_eq!(steps.len(), DOCKER.len());
        assert!(steps.iter().all(|step| step.args.contains(&"-D".to_owned())
            && step.args.contains(&"overlayd".to_owned())));
        assert_eq!(plan(&docker_with(by_hand), &Interfaces::default()), []);
    }

    #[test]
    fn dropping_chain_without_docker_user_is_not_changed() {
        let v6 = include_str!("testdata/docker-v6.save");
        let table = saved(Kind::IptablesNft, "ip6", v6);
        assert_eq!(
            advice(&table, "FORWARD"),
            "ip6tables-nft -I FORWARD -i ov-+ -j ACCEPT; ip6tables-nft -I FORWARD -o ov-+ -j ACCEPT"
        );
        assert_eq!(plan(&seen(vec![table]), &uplinks()), []);
    }

    #[test]
    fn the_link_to_the_hub_is_exempt_from_a_link_local_guard() {
        const GUARD: &str = "-A OUTPUT -d 169.254.0.0/16 -j InstanceServices\n";
        let output = |rules: &str| {
            let text =
                format!("*filter\n:OUTPUT ACCEPT\n-A OUTPUT -p icmp -j DROP\n{rules}COMMIT\n");
            seen(vec![saved(Kind::IptablesNft, "ip", &text)])
        };
        let hub = Interfaces { uplinks: names(&["ov-hub"]), has_ports: false };
        let added = format!("iptables-nft -w 5 -I OUTPUT 2 {TO_THE_HUB}");
        assert_eq!(lines(&plan(&output(GUARD), &hub)), [added]);
        assert_eq!(plan(&output(GUARD), &uplinks()), []);
        assert_eq!(plan(&output(""), &hub), []);

        let exempt = output(&format!("-A OUTPUT {TO_THE_HUB}\n{GUARD}"));
        assert_eq!(plan(&exempt, &hub), []);
        let removed = format!("iptables-nft -w 5 -D OUTPUT {TO_THE_HUB}");
        assert_eq!(lines(&plan(&exempt, &Interfaces::default())), [removed]);
    }

    const UFW_V4: &str = include_str!("testdata/ufw-v4.save");
    const UFW_V6: &str = include_str!("testdata/ufw-v6.save");

    fn ufw_with(rules4: &str, rules6: &str) -> FirewallState {
        let with = |text: &str, rules: &str| text.replace("COMMIT", &format!("{rules}COMMIT"));
        let v4 = saved(Kind::IptablesNft, "ip", &with(UFW_V4, rules4));
        let v6 = saved(Kind::IptablesNft, "ip6", &with(UFW_V6, rules6));
        seen(vec![v4, v6])
    }

    const UFW4: &str =
        "-A ufw-user-forward -i ov-+ -j ACCEPT\n-A ufw-user-forward -o ov-+ -j ACCEPT\n";
    const UFW6: &str =
        "-A ufw6-user-forward -i ov-+ -j ACCEPT\n-A ufw6-user-forward -o ov-+ -j ACCEPT\n";

    #[test]
    fn ufw_gets_a_route_in_and_one_out_once() {
        let steps = plan(&ufw_with("", ""), &uplinks());
        let expected = [
            "ufw route allow in on ov-+ comment overlayd",
            "ufw route allow out on ov-+ comment overlayd",
        ];
        assert_eq!(lines(&steps), expected);
        assert_eq!(
            lines(&plan(&ufw_with(UFW4, ""), &uplinks())),
            expected,
            "one family is not both"
        );
        assert_eq!(plan(&ufw_with(UFW4, UFW6), &uplinks()), []);
    }

    #[test]
    fn ufw_loses_only_what_is_marked() {
        let mut both = ufw_with(UFW4, UFW6);
        assert!(may_be_in_ufw(&both.tables, &Interfaces::default()));
        assert!(!may_be_in_ufw(&both.tables, &uplinks()));
        assert!(!may_be_in_ufw(&ufw_with("", "").tables, &Interfaces::default()));
        both.ufw_added = "Added user rules (see 'ufw status' for running firewall):\n\
            ufw route allow in on ov-+ comment 'overlayd'\nufw route allow out on ov-+\n"
            .into();
        assert_eq!(
            lines(&plan(&both, &Interfaces::default())),
            ["ufw route delete allow in on ov-+"]
        );
    }

    #[test]
    fn ufw_that_is_not_active_is_left_alone() {
        let text = include_str!("testdata/ufw-disabled.save");
        let table = saved(Kind::IptablesNft, "ip", &format!("{text}COMMIT\n"));
        let mut off = seen(vec![table]);
        assert_eq!(plan(&off, &uplinks()), []);
        assert!(
            may_be_in_ufw(&off.tables, &Interfaces::default()),
            "its files may still have ours"
        );
        off.ufw_added = "ufw route allow out on ov-+ comment 'overlayd'\n".into();
        assert_eq!(
            lines(&plan(&off, &Interfaces::default())),
            ["ufw route delete allow out on ov-+"]
        );
    }

    /// Recordings of firewalld 1.3.3 and 2.3.1 (`nft -j -t list table inet firewalld`), reduced to
    /// the chains that matter here.
    ///
    /// | Interface | Zone |
    /// |---|---|
    /// | `ov-1`, `ov-31` | `trusted` |
    /// | `ov-2` | `containers`, with a policy that accepts its outbound traffic |
    /// | `ov-3+` | `work` |
    const FIREWALLD_VERSIONS: [&str; 2] = [
        include_str!("testdata/firewalld-1.3-zones.json"),
        include_str!("testdata/firewalld-2.3-zones.json"),
    ];

    fn firewalld_table(text: &str) -> Table {
        nft::read("inet", "firewalld", &serde_json::from_str(text).expect("JSON"))
    }

    fn names(links: &[&str]) -> BTreeSet<String> {
        links.iter().map(ToString::to_string).collect()
    }

    /// Checks the commands for `uplinks`, and the list of placed uplinks afterwards, with each
    /// version.
    #[track_caller]
    fn assert_firewalld(uplinks: &[&str], placed: &[&str], changes: &[&str], after: &[&str]) {
        let command = |change| format!("firewall-cmd --zone=trusted {change}");
        for (n, text) in FIREWALLD_VERSIONS.into_iter().enumerate() {
            let seen = FirewallState { placed: names(placed), ..seen(vec![firewalld_table(text)]) };
            let steps = plan(&seen, &Interfaces { uplinks: names(uplinks), has_ports: false });
            let expected: Vec<_> = changes.iter().map(command).collect();
            assert_eq!(lines(&steps), expected, "firewalld {}", n + 1);
            assert_eq!(placed_after(&seen, &steps), names(after), "firewalld {}", n + 1);
        }
    }

    #[test]
    fn uplink_is_added_to_the_trusted_zone_once() {
        assert_firewalld(&["ov-9"], &[], &["--add-interface=ov-9"], &["ov-9"]);
        assert_firewalld(&["ov-1"], &["ov-1"], &[], &["ov-1"]);
    }

    #[test]
    fn zones_chosen_by_the_operator_are_kept() {
        assert_firewalld(&["ov-1", "ov-2", "ov-32"], &[], &[], &[]);
        assert_firewalld(&[], &["ov-2", "ov-32"], &[], &["ov-2", "ov-32"]);
    }

    #[test]
    fn uplink_leaves_the_trusted_zone_when_a_wildcard_covers_it() {
        assert_firewalld(&["ov-31"], &["ov-31"], &["--remove-interface=ov-31"], &[]);
    }

    #[test]
    fn removed_uplink_leaves_the_trusted_zone_only_if_overlayd_added_it() {
        // A reload has dropped ov-7.
        assert_firewalld(&[], &["ov-1", "ov-7"], &["--remove-interface=ov-1"], &[]);
        assert_firewalld(&[], &[], &[], &[]);
    }

    #[test]
    fn verdict_follows_zones_and_policies() {
        for text in FIREWALLD_VERSIONS {
            let table = firewalld_table(text);
            let passes = |from| {
                table.passes("filter_FORWARD", Packet { from, to: "eth0", states: &["new"] })
            };
            assert_eq!(["ov-1", "ov-2", "ov-32", "ov-9"].map(passes), [true, true, false, false]);
            assert!(!advice(&table, "filter_FORWARD").contains("StrictForwardPorts"));
        }
    }

    #[test]
    fn strict_forward_ports_is_named_in_the_advice() {
        let table = firewalld_table(include_str!("testdata/firewalld-2.3-strict.json"));
        let published = Packet { from: "eth0", to: "ov-1", states: &["new", "dnat"] };
        assert!(!table.passes("filter_FORWARD", published));
        assert!(advice(&table, "filter_FORWARD").starts_with("set StrictForwardPorts=no"));
    }
}
