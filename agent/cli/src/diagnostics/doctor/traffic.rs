//! Checks of what can break traffic on a host that meets the requirements: forwarding, other
//! firewalls and conntrack.

use std::path::Path;

use api::error::Chain;
use firewall::{Audit, BlockingChain, ForwardDrop, InputDrop, Interfaces};
use overlay::forwarding::{ForwardingMode, HostForwarding};
use overlay::kernel::{Kernel, current_conntrack_usage, current_netns};

use super::check::{Check, Outcome};
use super::usage::{UnderlayPort, Usage};

pub(super) fn forwarding(settings: &HostForwarding, usage: &Usage) -> Check {
    let versions_in = |wanted| -> Vec<_> {
        let modes = [("IPv4", settings.ipv4.mode), ("IPv6", settings.ipv6.mode)];
        modes.into_iter().filter(|(_, mode)| *mode == wanted).map(|(name, _)| name).collect()
    };
    let off = versions_in(ForwardingMode::Off);
    let needed: Vec<_> = off.iter().copied().filter(|name| *name == "IPv4" || usage.ipv6).collect();
    if usage.forwards() && !needed.is_empty() {
        let text = format!(
            "off for {}, so outbound traffic and published ports fail",
            needed.join(" and ")
        );
        return Check::new(Outcome::Bad, "forwarding", text)
            .hint("a running agent enables it within seconds; find what sets the sysctl to 0");
    }
    let restricted = versions_in(ForwardingMode::OverlayOnly);
    if !restricted.is_empty() {
        let text = format!(
            "{} for overlay traffic only; set the sysctl to 1 if this host must route other traffic",
            restricted.join(" and ")
        );
        return Check::new(Outcome::Good, "forwarding", text);
    }
    if off.is_empty() {
        return Check::new(Outcome::Good, "forwarding", "on for IPv4 and IPv6");
    }
    let text = format!(
        "off for {}; the agent enables it, for overlay traffic only, when this host gets its first network",
        off.join(" and ")
    );
    Check::new(Outcome::Note, "forwarding", text)
}

/// Checks whether another firewall drops forwarded traffic or the ports between hosts. `will_open`
/// says whether the agent can be expected to add its accept rules to known firewalls.
pub(super) async fn firewalls(ours: &Interfaces, usage: &Usage, will_open: bool) -> Vec<Check> {
    let audit = match Audit::read().await {
        Ok(audit) => audit,
        Err(error) => {
            return vec![Check::new(Outcome::Unknown, "firewall", Chain(&error).to_string())];
        }
    };
    let forward = audit.forward(ours, &current_netns::default_link().unwrap_or_default());
    let mut checks: Vec<_> =
        forward.iter().map(|chain| forward_drop(chain, usage, will_open)).collect();
    checks.extend(usage.ports.iter().filter_map(|port| {
        let found = audit.input(port.port, &usage.underlay_links, usage.underlay_is_ipv6)?;
        Some(input_drop(found, port))
    }));
    if checks.is_empty() {
        let text = "no other firewall drops forwarded overlay traffic, or closes overlayd's ports";
        checks.push(Check::new(Outcome::Good, "firewall", text));
    }
    checks
}

fn forward_drop(found: &ForwardDrop, usage: &Usage, will_open: bool) -> Check {
    let BlockingChain { table, chain, outbound, inbound, ipv4, command, .. } = &found.blocking;
    let text = format!("{chain} of {table} drops {}", found.blocking.traffic());
    if found.lacks_our_rules && will_open {
        let text =
            format!("{text}; the agent adds accept rules there while this host has a network");
        return Check::new(Outcome::Note, "firewall", text);
    }
    let is_used =
        (*outbound && usage.outbound || *inbound && usage.published) && (usage.ipv6 || *ipv4);
    let text = if is_used { text } else { format!("{text}; this host has no such traffic yet") };
    Check::new(Outcome::bad_if(is_used), "firewall", text).hint(command)
}

fn input_drop(found: InputDrop, port: &UnderlayPort) -> Check {
    let InputDrop { table, chain, command } = found;
    let UnderlayPort { port, purpose, is_used } = port;
    let text = format!("{chain} of {table} drops {port}/udp, which other hosts need for {purpose}");
    Check::new(Outcome::bad_if(*is_used), "firewall", text).hint(command)
}

/// Checks the conntrack tables of the host and of its networks. Each namespace has its own count,
/// and all have the same limit.
pub(super) async fn conntrack(run_dir: &Path, usage: &Usage) -> Vec<Check> {
    let host = current_conntrack_usage().ok();
    let mut checks =
        Vec::from_iter(host.and_then(|used| table("the host", used, usage.forwards())));
    if !usage.networks.is_empty()
        && let Ok(kernel) = Kernel::new(run_dir)
    {
        for (name, vni) in &usage.networks {
            let used = kernel.conntrack_usage(*vni).await.ok();
            checks.extend(used.and_then(|used| table(&format!("network {name}"), used, true)));
        }
    }
    checks
}

fn table(owner: &str, (count, max): (u64, u64), is_used: bool) -> Option<Check> {
    if !api::conntrack::is_nearly_full(count, max) {
        return None;
    }
    let is_full = api::conntrack::is_full(count, max);
    let state = if is_full { "full, so new connections fail" } else { "nearly full" };
    let text = format!("the table of {owner} is {state}: {count} of {max} entries");
    let check = Check::new(Outcome::bad_if(is_full && is_used), "conntrack", text);
    Some(check.hint(
        "raise the sysctl net.netfilter.nf_conntrack_max, or find the source with conntrack -L",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Outcome::{Bad, Good, Note};

    fn usage(outbound: bool, published: bool, ipv6: bool) -> Usage {
        Usage { outbound, published, ipv6, ..Usage::default() }
    }

    #[test]
    fn a_forward_drop_is_bad_only_for_traffic_that_this_host_has() {
        let blocking = BlockingChain {
            returned_by: None,
            table: "ip filter (iptables-legacy)".into(),
            chain: "FORWARD".into(),
            outbound: false,
            inbound: true,
            ipv4: true,
            ipv6: false,
            command: "iptables-legacy -I FORWARD -o ov-+ -j ACCEPT".into(),
        };
        let inbound = ForwardDrop { blocking, lacks_our_rules: false };
        let publishing = usage(true, true, false);
        let check = forward_drop(&inbound, &publishing, true);
        assert_eq!((check.outcome, check.hint.as_ref()), (Bad, Some(&inbound.blocking.command)));
        assert_eq!(forward_drop(&inbound, &usage(true, false, false), true).outcome, Note);

        let blocking = BlockingChain { ipv4: false, ipv6: true, ..inbound.blocking.clone() };
        let ipv6 = ForwardDrop { blocking, lacks_our_rules: false };
        assert_eq!(forward_drop(&ipv6, &publishing, true).outcome, Note);
        assert_eq!(forward_drop(&ipv6, &usage(true, true, true), true).outcome, Bad);

        let docker = ForwardDrop { lacks_our_rules: true, ..inbound };
        assert_eq!(forward_drop(&docker, &publishing, true).outcome, Note);
        assert_eq!(forward_drop(&docker, &publishing, false).outcome, Bad);
    }

    #[test]
    fn forwarding_that_is_off_is_bad_once_it_is_needed() {
        let mut settings = HostForwarding::default();
        assert_eq!(forwarding(&settings, &Usage::default()).outcome, Note);
        assert_eq!(forwarding(&settings, &usage(true, false, false)).outcome, Bad);
        settings.ipv4.mode = ForwardingMode::OverlayOnly;
        let restricted = forwarding(&settings, &usage(true, false, false));
        assert_eq!(restricted.outcome, Good);
        assert!(restricted.text.starts_with("IPv4 for overlay traffic only"), "{restricted:?}");
        assert_eq!(forwarding(&settings, &usage(true, false, true)).outcome, Bad);
    }

    #[test]
    fn a_conntrack_table_is_bad_when_it_is_full_and_used() {
        let outcome = |used, is_used| table("the host", used, is_used).map(|check| check.outcome);
        let used = [(0, 0), (899, 1000), (900, 1000), (995, 1000)];
        assert_eq!(used.map(|used| outcome(used, true)), [None, None, Some(Note), Some(Bad)]);
        assert_eq!(outcome((1000, 1000), false), Some(Note));
    }
}
