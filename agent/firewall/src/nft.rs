//! Parses the output of `nft -j list` into the ruleset model.

use std::collections::BTreeSet;

use serde_json::Value;

use super::ruleset::{Action, Chain, Hook, Kind, Links, Match, Rule, Table};

/// The family and name of each table with a forward or input chain, or with iptables' filter chain
/// `OUTPUT`, from `nft -j list chains`. It omits `overlayd`, and `overlayd-user`, where the operator
/// drops traffic on purpose.
pub(crate) fn worth_reading(listing: &Value) -> BTreeSet<(String, String)> {
    let chains = objects(listing, "chain");
    let is_output = |chain: &Value| chain["table"] == "filter" && chain["name"] == "OUTPUT";
    let hooked = chains.filter(|chain| hook(chain).is_some() || is_output(chain));
    let tables = hooked.map(|chain| (word(chain, "family"), word(chain, "table")));
    tables
        .filter(|(family, table)| {
            ["inet", "ip", "ip6"].contains(&family.as_str())
                && !["overlayd", "overlayd-user"].contains(&table.as_str())
        })
        .collect()
}

/// Whether iptables appears to own a table. `iptables-save` lists such a table more completely than
/// `nft`.
pub(crate) fn is_iptables(listing: &Value, family: &str, table: &str) -> bool {
    family != "inet"
        && table == "filter"
        && objects(listing, "chain").any(|chain| {
            word(chain, "family") == family
                && word(chain, "table") == table
                && ["INPUT", "FORWARD", "OUTPUT"].contains(&word(chain, "name").as_str())
        })
}

/// The table in `nft -j list table FAMILY NAME`.
pub(crate) fn read(family: &str, name: &str, listing: &Value) -> Table {
    let mut table =
        Table { kind: Kind::Nft, family: family.into(), name: name.into(), chains: [].into() };
    for chain in objects(listing, "chain") {
        let drops = chain["policy"] == "drop";
        let made = Chain { hook: hook(chain), drops, rules: Vec::new() };
        table.chains.insert(word(chain, "name"), made);
    }
    for rule in objects(listing, "rule") {
        let chain = table.chains.entry(word(rule, "chain")).or_default();
        chain.rules.push(self::rule(rule));
    }
    table
}

fn rule(rule: &Value) -> Rule {
    let mut matches = Vec::new();
    let mut action = Action::Pass;
    for statement in rule["expr"].as_array().into_iter().flatten() {
        let Some((kind, body)) = statement.as_object().and_then(|s| s.iter().next()) else {
            matches.push(Match::Other);
            continue;
        };
        let target = || word(body, "target");
        match kind.as_str() {
            "match" => {
                let payload = &body["left"]["payload"];
                let is_icmp = payload["protocol"] == "icmp" || payload["protocol"] == "icmpv6";
                if payload["field"] == "dport" || is_icmp {
                    matches.extend(payload["protocol"].as_str().map(|p| Match::Protocol(p.into())));
                }
                matches.push(condition(body));
            }
            "accept" => action = Action::Accept,
            "drop" | "reject" => action = Action::Drop,
            "return" => action = Action::Return,
            "jump" => action = Action::Jump(target()),
            "goto" => action = Action::Goto(target()),
            "counter" | "log" | "mangle" => {}
            "vmap" if is_for_tracked_replies(body) => matches.push(Match::Other),
            "vmap" | "queue" => action = Action::Unknown,
            // Rate limits and iptables extensions match only some packets.
            _ => matches.push(Match::Other),
        }
    }
    let comment = rule["comment"].as_str().map(str::to_owned);
    Rule { matches, action, comment, text: format!("handle {}", rule["handle"]) }
}

/// Whether a verdict map is the usual `ct state vmap { established : accept, invalid : drop }`.
fn is_for_tracked_replies(map: &Value) -> bool {
    let is_reply =
        |entry: &Value| matches!(entry[0].as_str(), Some("established" | "related" | "invalid"));
    map["key"]["ct"]["key"] == "state"
        && map["data"]["set"].as_array().is_some_and(|entries| entries.iter().all(is_reply))
}

fn condition(body: &Value) -> Match {
    let left = &body["left"];
    let right = &body["right"];
    let negated = body["op"] == "!=";
    let all = match &right["set"] {
        Value::Array(items) => items.iter().collect(),
        _ => match right {
            Value::Array(items) => items.iter().collect(),
            one => vec![one],
        },
    };
    let words = || all.iter().map(|item| item.as_str().map(str::to_owned)).collect::<Option<_>>();
    let is_protocol = left["meta"]["key"] == "l4proto"
        || matches!(left["payload"]["field"].as_str(), Some("protocol" | "nexthdr"));
    let understood = match (left["meta"]["key"].as_str(), left["ct"]["key"].as_str()) {
        (Some("iifname" | "iif"), _) => words().map(|names| Match::In(Links { names, negated })),
        (Some("oifname" | "oif"), _) => words().map(|names| Match::Out(Links { names, negated })),
        (Some("l4proto"), _) if !negated && right.is_string() => {
            right.as_str().map(|p| Match::Protocol(p.into()))
        }
        _ if !negated && is_protocol => words().map(Match::Protocols),
        (_, Some("state" | "status")) if !negated => {
            words().map(|words: Vec<_>| Match::State(words.into_iter().collect()))
        }
        _ if !negated && left["payload"]["field"] == "dport" => {
            all.iter().map(|item| port(item)).collect::<Option<_>>().map(Match::Port)
        }
        _ => None,
    };
    // A name that starts with @ refers to a set, whose elements are not in the rule.
    match understood {
        Some(
            Match::In(Links { names, .. })
            | Match::Out(Links { names, .. })
            | Match::Protocols(names),
        ) if names.iter().any(|name| name.starts_with('@')) => Match::Other,
        understood => understood.unwrap_or(Match::Other),
    }
}

fn port(item: &Value) -> Option<(u16, u16)> {
    let number = |value: &Value| value.as_u64().and_then(|n| u16::try_from(n).ok());
    match item["range"].as_array().map(Vec::as_slice) {
        Some([first, last]) => Some((number(first)?, number(last)?)),
        _ => number(item).map(|port| (port, port)),
    }
}

fn hook(chain: &Value) -> Option<Hook> {
    match chain["hook"].as_str()? {
        "input" => Some(Hook::Input),
        "forward" => Some(Hook::Forward),
        _ => None,
    }
}

fn objects<'a>(listing: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    listing["nftables"].as_array().into_iter().flatten().filter_map(move |item| item.get(kind))
}

fn word(object: &Value, key: &str) -> String {
    object[key].as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::ruleset::Packet;
    use super::*;

    fn firewalld() -> Value {
        serde_json::from_str(include_str!("testdata/firewalld.json")).expect("JSON")
    }

    #[test]
    fn only_foreign_tables_with_hooks_are_read() {
        let chain = |family: &str, table: &str, hook: &str| json!({"chain": {"family": family, "table": table, "name": "c", "hook": hook}});
        let listing = json!({"nftables": [
            {"metainfo": {}},
            chain("inet", "overlayd", "forward"),
            chain("inet", "overlayd-user", "forward"),
            chain("ip", "nat", "prerouting"),
            chain("bridge", "b", "forward"),
            chain("inet", "mine", "forward"),
            chain("ip6", "filter", "input"),
        ]});
        let found = worth_reading(&listing);
        let expected = [("inet", "mine"), ("ip6", "filter")];
        assert_eq!(found, expected.map(|(f, t)| (f.to_owned(), t.to_owned())).into());
        assert!(!is_iptables(&listing, "ip6", "filter"), "its chain is not one of iptables'");
    }

    #[test]
    fn iptables_filter_table_with_only_an_output_chain_is_read() {
        let chain = json!({"family": "ip", "table": "filter", "name": "OUTPUT", "hook": "output"});
        let listing = json!({"nftables": [{"chain": chain}]});
        let expected = BTreeSet::from([("ip".to_owned(), "filter".to_owned())]);
        assert_eq!(worth_reading(&listing), expected);
        assert!(is_iptables(&listing, "ip", "filter"));
    }

    #[test]
    fn firewalld_rejects_unzoned_traffic_and_accepts_dnat() {
        let table = read("inet", "firewalld", &firewalld());
        let leaves = Packet { from: "ov-1", to: "", states: &["new"] };
        assert!(!table.passes("filter_FORWARD", leaves), "by its last rule: its policy is accept");
        let answers = Packet { from: "", to: "ov-1", states: &["established"] };
        assert!(table.passes("filter_FORWARD", answers));
        let published = Packet { from: "", to: "ov-1", states: &["new", "dnat"] };
        assert!(table.passes("filter_FORWARD", published));
    }

    #[test]
    fn sets_ranges_and_negations_are_read() {
        let match_ = |op: &str, left: Value, right: Value| {
            condition(&json!({"op": op, "left": left, "right": right}))
        };
        let dport = json!({"payload": {"protocol": "tcp", "field": "dport"}});
        let several = json!({"set": [80, {"range": [8000, 8010]}]});
        assert_eq!(match_("==", dport.clone(), several), Match::Port(vec![(80, 80), (8000, 8010)]));
        assert_eq!(match_("!=", dport, json!(80)), Match::Other);
        let iif = json!({"meta": {"key": "iifname"}});
        let not = Links { names: vec!["a".into(), "b*".into()], negated: true };
        assert_eq!(match_("!=", iif.clone(), json!({"set": ["a", "b*"]})), Match::In(not));
        assert_eq!(match_("==", iif, json!("@links")), Match::Other);
        let state = json!({"ct": {"key": "state"}});
        let states = ["established", "related"].map(str::to_owned).into();
        assert_eq!(match_("in", state, json!(["established", "related"])), Match::State(states));
    }
}
