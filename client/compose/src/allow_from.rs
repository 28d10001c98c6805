//! Parses `allow_from`: the endpoints that may connect to a service, and their ports.

use std::collections::BTreeSet;

use types::spec::{AllowedClient, ClientList, Party};

use super::checks::Claims;
use super::diagnostic::Findings;
use super::fields;
use super::node::Node;

/// The entries in their canonical form.
pub(super) fn read(node: &Node, claims: &mut Claims, findings: &mut Findings) -> BTreeSet<String> {
    let mut allowed = BTreeSet::new();
    let mut previous = None;
    for item in fields::one_or_list("`allow_from`", node, findings) {
        let Some(text) = item.scalar() else {
            let message =
                format!("an entry of `allow_from` must be a string, not {}", fields::shown(item));
            findings.error(&item.place, message).hint(EXAMPLES);
            continue;
        };
        // YAML splits `[web:80,443]` at the comma.
        if let Some(previous) = previous.filter(|_| looks_like_ports(text)) {
            findings
                .error(&item.place, format!("`{text}` in `allow_from` is a port without a client"))
                .hint(format!("quote an entry with several ports: \"{previous},{text}\""));
            continue;
        }
        let entries = AllowedClient::parse_all(text).unwrap_or_else(|why| {
            findings.error(&item.place, format!("invalid `allow_from`: {why}")).hint(EXAMPLES);
            Vec::new()
        });
        match entries.first() {
            Some(AllowedClient { party: Party::Named(name), .. }) => {
                claims.allowed(name, &item.place);
            }
            Some(AllowedClient { party: Party::Labelled(_, value), ports: None })
                if value.rsplit_once(':').is_some_and(|(_, end)| looks_like_ports(end)) =>
            {
                let message =
                    format!("`allow_from` matches the label value `{value}`, and allows all ports");
                findings.notice(&item.place, message).hint(
                    "after a label, ports need the protocol tcp, udp or sctp, as in `tier=front:80/tcp`",
                );
            }
            _ => {}
        }
        previous = entries.iter().any(|entry| entry.ports.is_some()).then_some(text);
        allowed.extend(entries);
    }
    let texts = allowed.iter().map(ToString::to_string).collect();
    if let Err(why) = ClientList::try_from(allowed) {
        findings.error(&node.place, format!("invalid `allow_from`: {why}"));
    }
    texts
}

/// Whether a text has only numbers and ranges before its first protocol.
fn looks_like_ports(text: &str) -> bool {
    let numbers = text.split_once('/').map_or(text, |(numbers, _)| numbers);
    numbers.split([',', '-']).all(|number| number.parse::<u32>().is_ok())
}

const EXAMPLES: &str = "write a service, `*` or a label, with optional ports: \"web\", \"web:80,53/udp\" or \"tier=front:80/tcp\"";
