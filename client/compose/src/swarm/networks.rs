//! Converts the networks of a Swarm file, and the services' attachments to them.

use std::collections::{BTreeMap, BTreeSet};

use api::compose::ENGINE_NETWORKS;

use crate::diagnostic::Findings;
use crate::driver_options::{MIN_MTU, MTU_OPTION, swarm_mtu};
use crate::fields;
use crate::merge::{child, fingerprint, remove_repeats, take, values};
use crate::node::{Entry, Node};

/// Names the networks of `stack`, and removes those that Swarm would not create.
pub(super) fn convert(root: &mut Node, stack: &str, findings: &mut Findings) {
    root.section("networks").section("default");
    let built_in = root.section("networks").entries().iter().filter_map(|entry| {
        let name = entry.node.word("name").filter(|name| ENGINE_NETWORKS.contains(name))?;
        entry.node.is_true("external").then(|| (entry.key.clone(), name.to_owned()))
    });
    let built_in = built_in.collect();
    let mut used = BTreeSet::new();
    for service in values(child(root, "services")) {
        attach(service, &built_in, findings);
        let attached = service.get("networks").into_iter().flat_map(Node::entries);
        used.extend(attached.map(|entry| entry.key.clone()));
    }
    let networks = root.section("networks");
    networks.retain(|entry| used.contains(&entry.key) || entry.node.get("x-overlayd").is_some());
    networks.entries_mut().iter_mut().for_each(|entry| define(entry, stack, findings));
}

/// `built_in` has the names of Docker's own networks, by key. Compose joins them by `network_mode`.
fn attach(service: &mut Node, built_in: &BTreeMap<String, String>, findings: &mut Findings) {
    let networks = service.section("networks");
    if networks.entries().is_empty() {
        networks.section("default");
    }
    for attachment in values(Some(networks)) {
        remove_repeats(child(attachment, "aliases"), fingerprint);
        for key in ["ipv4_address", "ipv6_address"] {
            if let Some(address) = take(attachment, key) {
                findings
                    .notice(&address.place, format!("`{key}` is ignored, as in Swarm"))
                    .hint("give the service a fixed address with `x-overlayd.vip`");
            }
        }
    }
    let Some(mode) = networks.entries().iter().find_map(|entry| built_in.get(&entry.key)) else {
        return;
    };
    let place = networks.place.clone();
    if networks.entries().len() > 1 {
        findings
            .error(&place, format!("a service on Docker's `{mode}` network cannot join another"))
            .hint("remove that network, and publish ports with `mode: host`");
    }
    take(service, "networks");
    service.set("network_mode", Node::text(place, mode.clone()));
    if mode == "host"
        && let Some(ports) = service.get("ports")
    {
        findings
            .notice(&ports.place, "`ports` has no effect on the host's network")
            .hint("the container listens on its host's addresses directly");
    }
}

fn define(Entry { key, node: network, .. }: &mut Entry, stack: &str, findings: &mut Findings) {
    if network.is_true("external") {
        network.retain(|Entry { key, .. }| {
            matches!(key.as_str(), "name" | "external") || key.starts_with("x-")
        });
        return;
    }
    take(network, "external");
    if network.get("name").is_none() {
        network.set_text("name", format!("{stack}_{key}"));
    }
    match network.get("driver") {
        None => network.set_text("driver", "overlay"),
        Some(driver) if driver.scalar() == Some("bridge") => {
            findings
                .notice(
                    &driver.place,
                    "this network spans all hosts; Swarm would refuse a `bridge` network",
                )
                .hint("remove `driver`");
        }
        Some(_) => {}
    }
    let option = child(network, "driver_opts").and_then(|options| child(options, "encrypted"));
    if let Some(encrypted) = option {
        if fields::flag(encrypted) == Some(false) {
            findings
                .notice(
                    &encrypted.place,
                    "any value of `encrypted` turns encryption on, as in Swarm",
                )
                .hint("to turn it off, set `encrypted: false` under the network's `x-overlayd`");
        }
        *encrypted = Node::text(encrypted.place.clone(), "true".into());
    }
    convert_mtu(network, findings);
}

/// Replaces the underlay's MTU, which Swarm's overlay driver takes, with that of the interfaces. A
/// saved release holds the result, so it keeps the MTU that it was deployed with.
fn convert_mtu(network: &mut Node, findings: &mut Findings) {
    if network.word("driver").is_some_and(|driver| driver != "overlay") {
        return;
    }
    let Some(options) = child(network, "driver_opts") else { return };
    let is_encrypted = options.get("encrypted").is_some();
    let Some(option) = child(options, MTU_OPTION) else { return };
    let underlay_mtu = option.scalar().and_then(|text| text.parse().ok());
    let Some(mut mtu) = underlay_mtu.and_then(|mtu| swarm_mtu(mtu, is_encrypted)) else { return };
    if mtu < MIN_MTU {
        let message = format!(
            "the MTU is {mtu} after Swarm's overhead, but must be at least {MIN_MTU}; using {MIN_MTU}"
        );
        findings.notice(&option.place, message);
        mtu = MIN_MTU;
    }
    *option = Node::text(option.place.clone(), mtu.to_string());
}
