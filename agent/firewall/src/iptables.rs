//! Parses the output of `iptables-save`, from the nft or the legacy backend, into the ruleset
//! model.

use std::collections::BTreeSet;

use super::ruleset::{Action, Chain, Hook, Kind, Links, Match, Rule, Table};

/// The table `filter` of a saved ruleset; `None` if it is not there.
pub(crate) fn read(kind: Kind, family: &str, text: &str) -> Option<Table> {
    let begin = |line: &&str| line.trim() != "*filter";
    let lines = text.lines().skip_while(begin).skip(1).take_while(|line| line.trim() != "COMMIT");
    let mut table = Table { kind, family: family.into(), name: "filter".into(), chains: [].into() };
    for line in lines {
        if let Some(chain) = line.strip_prefix(':') {
            let mut words = chain.split_whitespace();
            let (Some(name), policy) = (words.next(), words.next()) else { continue };
            let hook = match name {
                "INPUT" => Some(Hook::Input),
                "FORWARD" => Some(Hook::Forward),
                _ => None,
            };
            let made = Chain { hook, drops: policy == Some("DROP"), rules: Vec::new() };
            table.chains.insert(name.to_owned(), made);
        } else if let Some(rule) = line.strip_prefix("-A ") {
            let words = words(rule);
            let Some((chain, spec)) = words.split_first() else { continue };
            let rule = self::rule(spec, line);
            table.chains.entry(chain.clone()).or_default().rules.push(rule);
        }
    }
    (!table.chains.is_empty()).then_some(table)
}

/// The words after the chain, as one would type them to delete the rule.
pub(crate) fn spec(rule: &Rule) -> Vec<String> {
    words(&rule.text).into_iter().skip(2).collect()
}

/// Reads a rule from the words after its chain.
pub(crate) fn rule(words: &[String], text: &str) -> Rule {
    let mut rule =
        Rule { matches: Vec::new(), action: Action::Pass, comment: None, text: text.to_owned() };
    let mut words = words.iter().map(String::as_str);
    let mut negated = false;
    while let Some(word) = words.next() {
        let mut value = || words.next().unwrap_or_default().to_owned();
        match word {
            "!" => {
                negated = true;
                continue;
            }
            "-i" => rule.matches.push(Match::In(links(&value(), negated))),
            "-o" => rule.matches.push(Match::Out(links(&value(), negated))),
            "-p" => {
                let protocol = value();
                rule.matches.push(if negated { Match::Other } else { Match::Protocol(protocol) });
            }
            "--ctstate" | "--state" => {
                let states: BTreeSet<_> =
                    value().split(',').map(|state| state.to_lowercase()).collect();
                rule.matches.push(if negated { Match::Other } else { Match::State(states) });
            }
            "--dport" | "--dports" | "--destination-ports" => {
                let ports = ports(&value());
                rule.matches.push(if negated { Match::Other } else { Match::Port(ports) });
            }
            "--comment" => rule.comment = Some(value()),
            // The listed modules have no effect without their options. Any other module, such as
            // `socket`, may be a condition by itself.
            "-m" => match value().as_str() {
                "conntrack" | "state" | "comment" | "tcp" | "udp" | "sctp" | "multiport" => {}
                _ => rule.matches.push(Match::Other),
            },
            "-j" => {
                rule.action = action(&value(), false);
                break; // the remaining words are target options
            }
            "-g" => {
                rule.action = action(&value(), true);
                break;
            }
            option if option.starts_with('-') => rule.matches.push(Match::Other),
            _ => {} // the value of an unknown option
        }
        negated = false;
    }
    rule
}

fn action(target: &str, goto: bool) -> Action {
    match target {
        "ACCEPT" => Action::Accept,
        "DROP" | "REJECT" => Action::Drop,
        "RETURN" => Action::Return,
        "NFQUEUE" | "QUEUE" => Action::Unknown,
        _ if goto => Action::Goto(target.into()),
        // A jump to a target that is not a chain, such as LOG, continues with the next rule.
        _ => Action::Jump(target.into()),
    }
}

/// Parses an interface name (`eth0`) or a prefix wildcard (`ov-+`).
fn links(name: &str, negated: bool) -> Links {
    let name = match name.strip_suffix('+') {
        Some(beginning) => format!("{beginning}*"),
        None => name.to_owned(),
    };
    Links { names: vec![name], negated }
}

/// Parses a port, a range or a list: `80`, `80:90` or `80,443`.
fn ports(text: &str) -> Vec<(u16, u16)> {
    let one = |part: &str| {
        let (first, last) = part.split_once(':').unwrap_or((part, part));
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    text.split(',').filter_map(one).collect()
}

/// Splits at unquoted spaces. Inside quotes, a backslash escapes the next character.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quoted = false;
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            '\\' if quoted => word.get_or_insert_default().extend(letters.next()),
            letter if letter.is_whitespace() && !quoted => words.extend(word.take()),
            letter => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::super::ruleset::Packet;
    use super::*;

    fn docker() -> Table {
        let text = include_str!("testdata/docker-v4.save");
        read(Kind::IptablesNft, "ip", text).expect("a table")
    }

    #[test]
    fn dockers_chains_are_read() {
        let docker = docker();
        let forward = &docker.chains["FORWARD"];
        assert_eq!((forward.hook, forward.drops), (Some(Hook::Forward), true));
        assert_eq!(forward.rules[0].action, Action::Jump("DOCKER-USER".into()));
        assert_eq!(docker.chains["DOCKER-USER"].rules[0].action, Action::Return);
        let state = &forward.rules[2].matches[1];
        assert_eq!(*state, Match::State(["established", "related"].map(str::to_owned).into()));
        let isolated = &docker.chains["DOCKER-ISOLATION-STAGE-1"].rules[0].matches[1];
        let not = Links { names: vec!["docker0".into()], negated: true };
        assert_eq!(*isolated, Match::Out(not));
    }

    #[test]
    fn docker_drops_overlayd_packets_but_not_its_own() {
        let docker = docker();
        let packet = |from| Packet { from, to: "", states: &["new"] };
        assert!(!docker.passes("FORWARD", packet("ov-1")));
        assert!(docker.passes("FORWARD", packet("docker0")));
    }

    #[test]
    fn ufw_accepts_only_replies() {
        let text = include_str!("testdata/ufw-v4.save");
        let ufw = read(Kind::IptablesNft, "ip", text).expect("a table");
        let packet = |states| Packet { from: "ov-1", to: "", states };
        assert!(!ufw.passes("FORWARD", packet(&["new"])));
        assert!(ufw.passes("FORWARD", packet(&["established"])));
    }

    #[test]
    fn quoted_comments_negations_ports_and_targets_options_are_read() {
        let text = "*filter\n:FORWARD ACCEPT [0:0]\n\
            -A FORWARD ! -i eth0 -p tcp -m tcp --dport 80:90 -m comment --comment \"it is \\\"so\\\"\" -j REJECT --reject-with tcp-reset\n\
            -A FORWARD -m multiport --dports 53,5353 ! --ctstate NEW -g OTHER\n\
            -A FORWARD -s 10.0.0.0/8 -j LOG --log-prefix \"-j ACCEPT\"\nCOMMIT\n";
        let table = read(Kind::IptablesLegacy, "ip", text).expect("a table");
        let [first, second, third] = &table.chains["FORWARD"].rules[..] else { panic!("three") };
        assert_eq!(first.comment.as_deref(), Some("it is \"so\""));
        assert_eq!(
            (&first.matches[2], &first.action),
            (&Match::Port(vec![(80, 90)]), &Action::Drop)
        );
        assert_eq!(second.matches, [Match::Port(vec![(53, 53), (5353, 5353)]), Match::Other]);
        assert_eq!(second.action, Action::Goto("OTHER".into()));
        assert_eq!(
            (&third.matches[..], &third.action),
            (&[Match::Other][..], &Action::Jump("LOG".into()))
        );
        assert_eq!(spec(first)[..2], ["!", "-i"]);
        assert_eq!(spec(first).last().map(String::as_str), Some("tcp-reset"));
    }

    #[test]
    fn tables_other_than_filter_are_ignored() {
        assert_eq!(read(Kind::IptablesNft, "ip", "*nat\n:PREROUTING ACCEPT\nCOMMIT\n"), None);
        assert_eq!(read(Kind::IptablesNft, "ip", ""), None);
    }
}
