//! The YAML and the commands that repeat a service's restrictions on its new networks.

use std::collections::{BTreeMap, BTreeSet};

use api::text::comma_separated;
use api::types::Policy;
use serde_json::Value;

use super::{Kind, Move, Opening, target};
use crate::output::quote;

/// The hint of a refusal. The files get keys where they can, and otherwise the networks get policies.
pub(super) struct Remedy<'a> {
    /// The files, unless a saved release is replayed.
    files: Option<&'a compose::Stack>,
    /// The networks that do not exist yet, so that no command can restrict them.
    created: &'a BTreeSet<String>,
    /// The entries of each list, by service and key.
    lists: BTreeMap<String, BTreeMap<&'static str, BTreeSet<String>>>,
    /// The keys of the networks to isolate.
    isolated: BTreeSet<&'a str>,
    /// The policies come before the isolations, so that no step denies an allowed connection.
    policies: BTreeSet<String>,
    isolations: BTreeSet<String>,
    /// What the keys restrict in addition to the policies that they replace.
    caveats: BTreeSet<String>,
}

impl<'a> Remedy<'a> {
    pub(super) fn new(files: Option<&'a compose::Stack>, created: &'a BTreeSet<String>) -> Self {
        Self {
            files,
            created,
            lists: BTreeMap::new(),
            isolated: BTreeSet::new(),
            policies: BTreeSet::new(),
            isolations: BTreeSet::new(),
            caveats: BTreeSet::new(),
        }
    }

    pub(super) fn add(&mut self, moved: &Move<'_>, opening: &Opening<'_>) {
        let name = &opening.network.name;
        if moved.is_renamed() && self.files.is_some() {
            let (new, old) = (moved.key, &moved.old.name);
            self.caveats.insert(format!(
                "{new} may be a new name for {old}; if {old} is in another file, pass that file too; \
                 if it is obsolete, run `overlayd service rm {}_{old}`",
                moved.project
            ));
        }
        if opening.network.is_physical() {
            self.caveats.insert(format!(
                "leave out {name}, because a physical network has no restrictions"
            ));
            return;
        }
        let mut networks = self.files.into_iter().flat_map(|files| &files.networks);
        let own = networks.find(|(_, own)| !own.external && own.request.name == *name);
        let is_editable = own.is_some() || opening.kind != Kind::Clients;
        if opening.policies.iter().any(|policy| !moved.is_whole_target(policy, moved.old)) {
            self.caveats.insert(format!(
                "this restricts all replicas of {}, although a policy may name only some of them",
                moved.key
            ));
        }
        if is_editable && self.files.is_some() {
            self.add_keys(moved, opening);
            if opening.kind == Kind::Clients && !opening.settings.is_empty() {
                self.isolated.extend(own.map(|(key, _)| key.as_str()));
                self.caveats.insert(format!(
                    "`isolated` denies every client on {name} that no `allow_from` or policy allows"
                ));
            }
        } else if self.created.contains(name) {
            let caveat = format!(
                "the release would create {name} again, without policies; to keep them, deploy files instead"
            );
            self.caveats.insert(caveat);
        } else {
            self.add_commands(moved, opening);
        }
    }

    fn add_keys(&mut self, moved: &Move<'_>, opening: &Opening<'_>) {
        let service = moved.key;
        let policies = opening.policies.iter();
        let (key, entries): (_, Vec<_>) = match opening.kind {
            Kind::Clients if opening.policies.is_empty() => return,
            Kind::Clients => {
                ("allow_from", policies.map(|policy| with_ports(&policy.from, policy)).collect())
            }
            Kind::Destinations => {
                let shared = opening.settings.iter().flat_map(|old| old.allow_to.iter().flatten());
                let own = policies.flat_map(|policy| policy.allow_to.iter().flatten());
                ("allow_to", own.chain(shared).cloned().collect())
            }
            Kind::Sources => {
                let own = policies.flat_map(|policy| policy.sources.iter().flatten());
                ("sources", own.cloned().collect())
            }
        };
        self.lists.entry(service.to_owned()).or_default().entry(key).or_default().extend(entries);
        let is_closed = |name: &String| {
            opening.settings.iter().any(|old| old.name.eq_ignore_ascii_case(name))
                || opening.policies.iter().any(|old| old.network.eq_ignore_ascii_case(name))
        };
        if opening.kind == Kind::Clients && !moved.old.networks.keys().all(is_closed) {
            let caveat = format!(
                "`allow_from` applies on all networks, so add the other clients of {service}"
            );
            self.caveats.insert(caveat);
        }
        if opening.kind == Kind::Sources && opening.policies.iter().any(|old| !old.ports.is_empty())
        {
            let caveat = format!(
                "`sources` applies to all ports of {service}, unless you set it on one port"
            );
            self.caveats.insert(caveat);
        }
    }

    fn add_commands(&mut self, moved: &Move<'_>, opening: &Opening<'_>) {
        let network = quote(&opening.network.name);
        let mut add = |verb: &str, party: &str, list: Vec<&String>| {
            let mut command =
                format!("overlayd policy {verb} --network {network} {}", quote(party));
            if list.is_empty() {
                command += " --none";
            }
            for entry in list {
                command += &format!(" {}", quote(entry));
            }
            self.policies.insert(command);
        };
        for policy in &opening.policies {
            // The new containers may lack any other name or label that the policy has.
            let party = if target(policy) == "*" { "*" } else { moved.new.name.as_str() };
            let server = with_ports(party, policy);
            match opening.kind {
                Kind::Clients => add("allow", &policy.from, vec![&server]),
                Kind::Destinations => {
                    add("allow-to", party, policy.allow_to.iter().flatten().collect());
                }
                Kind::Sources => add("sources", &server, policy.sources.iter().flatten().collect()),
            }
        }
        for old in &opening.settings {
            if opening.kind == Kind::Clients {
                self.isolations.insert(format!("overlayd policy isolate {network}"));
            } else {
                add("allow-to", &moved.new.name, old.allow_to.iter().flatten().collect());
            }
        }
    }

    pub(super) fn text(&self) -> String {
        let mut lines = Vec::new();
        if !self.lists.is_empty() || !self.isolated.is_empty() {
            lines.push("add this to the files:".to_owned());
            lines.extend(self.yaml());
        }
        if !self.policies.is_empty() || !self.isolations.is_empty() {
            lines.push("first run:".to_owned());
            let commands = self.policies.iter().chain(&self.isolations);
            lines.extend(commands.map(|command| format!("  {command}")));
        }
        lines.extend(self.caveats.iter().cloned());
        lines.push("or, if the opening is intended, add `--lift-restrictions`".to_owned());
        lines.join("\n")
    }

    fn yaml(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.lists.is_empty() {
            lines.push("  services:".to_owned());
        }
        for (service, lists) in &self.lists {
            lines.push(format!("    {service}:"));
            lines.push("      x-overlayd:".to_owned());
            for (key, entries) in lists {
                // A single `$` would start a variable.
                let quoted = entries.iter().map(|entry| Value::from(entry.replace('$', "$$")));
                lines.push(format!("        {key}: [{}]", comma_separated(quoted)));
            }
        }
        if !self.isolated.is_empty() {
            lines.push("  networks:".to_owned());
        }
        for network in &self.isolated {
            lines.push(format!("    {network}:"));
            lines.push("      x-overlayd:".to_owned());
            lines.push("        isolated: true".to_owned());
        }
        lines
    }
}

/// `PARTY:PORT,…` with the ports of a policy, or `PARTY` if it has none.
fn with_ports(party: &str, policy: &Policy) -> String {
    if policy.ports.is_empty() {
        return party.to_owned();
    }
    let ports = Vec::from_iter(policy.ports.iter().map(ToString::to_string));
    format!("{party}:{}", ports.join(","))
}
