//! The steps that `apply` prints. Following them in order gives the containers that the files
//! describe.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api::compose::SERVICE;
use api::text::some_of;
use api::types::{Endpoint, Port, PortRequest, Published, ServiceRequest};
use compose::Stack;

use super::difference::line;
use super::files::quoted;
use super::observed::Observed;

/// The remaining steps, or an empty string. `compose` is the Docker Compose command with its flags.
pub(super) fn steps(stack: &Stack, observed: &Observed, compose: &str) -> String {
    let steps = Steps::new(stack, observed, compose);
    let starting = steps.starting();
    let paragraphs = [
        steps.replace_local_networks(),
        steps.dependencies(&starting),
        steps.update_containers(),
        steps.jobs(&starting),
        steps.start_containers(&starting),
        steps.start_processes(),
        steps.remove_leftovers(),
    ];
    let paragraphs = paragraphs.into_iter().filter(|lines| !lines.is_empty());
    paragraphs
        .flat_map(|lines| [String::new()].into_iter().chain(lines))
        .map(|text| line(&text))
        .collect()
}

/// Compose keys of services.
type Keys<'a> = BTreeSet<&'a String>;
/// The endpoints of one node's containers, by Compose key.
type Containers<'a> = BTreeMap<&'a String, Vec<&'a Endpoint>>;

struct Steps<'a> {
    stack: &'a Stack,
    observed: &'a Observed,
    compose: &'a str,
    /// The services with neither a backend nor a running container.
    idle: Keys<'a>,
    /// The services that `apply` has just created or updated.
    changed: Keys<'a>,
    /// The running containers, by node.
    running: BTreeMap<&'a String, Containers<'a>>,
    /// The full names of the project's services that the files no longer define.
    leftovers: Vec<&'a String>,
}

impl<'a> Steps<'a> {
    fn new(stack: &'a Stack, observed: &'a Observed, compose: &'a str) -> Self {
        let full_name = |key: &String| format!("{}_{}", stack.project, key.to_lowercase());
        let keys = |names: BTreeSet<&String>| -> Keys<'a> {
            stack.services.keys().filter(|key| names.contains(&full_name(key))).collect()
        };
        let idle = observed.services.iter().filter(|service| service.backends == 0);
        let changed = observed.changes.iter().filter(|change| change.subject == "service");
        let mut running: BTreeMap<_, Containers<'a>> = BTreeMap::new();
        for endpoint in &observed.endpoints {
            // The endpoint of a `docker compose run` container lacks this label.
            if let Some(key) = endpoint.labels.get(SERVICE) {
                running.entry(&endpoint.node).or_default().entry(key).or_default().push(endpoint);
            }
        }
        let mut idle = keys(idle.map(|service| &service.name).collect());
        idle.retain(|key| !running.values().any(|containers| containers.contains_key(key)));
        let defined: BTreeSet<_> = stack.startup.defined.iter().map(full_name).collect();
        let names = observed.services.iter().map(|service| &service.name);
        Self {
            stack,
            observed,
            compose,
            idle,
            changed: keys(changed.map(|change| &change.name).collect()),
            running,
            leftovers: names.filter(|name| !defined.contains(*name)).collect(),
        }
    }

    /// Compose keeps using a host-local network, so that network must be removed first.
    fn replace_local_networks(&self) -> Vec<String> {
        let ours = self.stack.networks.values().filter(|network| !network.external);
        let ours: BTreeSet<_> = ours.map(|network| &network.request.name).collect();
        let mut lines = Vec::new();
        for (node, names) in &self.observed.local_networks {
            lines.push(format!(
                "On {node}, replace the host-local {} with the cluster's. New containers keep named volumes, but not anonymous ones:",
                listed(names)
            ));
            lines.push(format!("    {} down --remove-orphans", self.compose));
            for name in names {
                if !ours.contains(name) {
                    lines.push(format!("    docker network rm{}", arguments([name])));
                }
                // Compose would create a local network again if it ran before the agent's sync.
                lines.push(format!(
                    "    until docker network ls -f driver=overlayd | grep -qF {}; do sleep 1; done",
                    quoted(format!(" {name} ").as_ref())
                ));
            }
        }
        if self.observed.has_unchecked_nodes {
            lines.push("If another host runs this stack under plain Compose, first follow the hint of `overlayd status` there.".into());
        }
        lines
    }

    /// The services to start. Those that are left to the engine are included, because the cluster
    /// does not know whether they run.
    fn starting(&self) -> Keys<'a> {
        let startup = &self.stack.startup;
        let is_taken_down = !self.observed.local_networks.is_empty();
        let has_servers = !self.stack.containers.is_subset(&startup.lifecycle.jobs);
        let is_down = self.running.is_empty() && (has_servers || !self.observed.changes.is_empty());
        let missing =
            self.stack.containers.iter().filter(|key| is_taken_down || self.idle.contains(key));
        let mut keys: Keys<'a> = missing.chain(&startup.engine_only).collect();
        keys.retain(|key| !startup.lifecycle.scaled_to_zero.contains(*key));
        // A finished job looks like one that never ran, so it is listed only with a reason to run.
        let (mut jobs, mut keys): (Keys<'a>, Keys<'a>) = keys.into_iter().partition(|key| {
            startup.lifecycle.jobs.contains(*key) && !is_down && !self.changed.contains(key)
        });
        let mut pending = Vec::from_iter(keys.intersection(&self.idle).copied());
        while let Some(key) = pending.pop() {
            for (other, _) in startup.lifecycle.depends_on.get(key).into_iter().flatten() {
                if jobs.remove(other) {
                    keys.insert(other);
                    pending.push(other);
                }
            }
        }
        keys
    }

    fn dependencies(&self, starting: &Keys<'a>) -> Vec<String> {
        let mut pairs = Vec::new();
        for (key, others) in &self.stack.startup.lifecycle.depends_on {
            if starting.contains(key) || self.changed.contains(key) {
                pairs.extend(
                    others
                        .iter()
                        .map(|(other, condition)| format!("{key} needs {other} ({condition})")),
                );
            }
        }
        if pairs.is_empty() {
            return Vec::new();
        }
        vec![
            format!(
                "`depends_on` is awaited only within one command, not across hosts: {}.",
                some_of(&pairs)
            ),
            format!(
                "Start a dependency on another host first. Then wait for it with `overlayd wait --service {}_NAME`, or until a job has exited.",
                self.stack.project
            ),
        ]
    }

    /// One command for each node with outdated or orphaned containers. These come before new
    /// containers, which may need their ports, addresses and names.
    fn update_containers(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, containers) in &self.running {
            if self.observed.local_networks.contains_key(*node) {
                continue;
            }
            let (mut current, mut outdated, mut orphans) = (Keys::new(), Keys::new(), Keys::new());
            let mut flags = "";
            for (&key, endpoints) in containers {
                if let Some(service) =
                    self.stack.services.get(key).filter(|_| self.stack.containers.contains(key))
                {
                    current.insert(key);
                    if lacks_network(service, endpoints) {
                        // Compose does not recreate a container if only a network's `name` changed.
                        flags = " --force-recreate";
                        outdated.insert(key);
                    } else if self.changed.contains(key) || has_old_port(service, endpoints) {
                        outdated.insert(key);
                    }
                } else if !self.stack.startup.defined.contains(key) {
                    orphans.insert(key);
                }
            }
            let mut actions = Vec::new();
            if !orphans.is_empty() {
                actions.push(format!("remove the containers of {}", listed(orphans.clone())));
            }
            if !outdated.is_empty() {
                actions.push(format!("update the containers of {}", listed(outdated.clone())));
            }
            if actions.is_empty() {
                continue;
            }
            let actions = actions.join(" and ");
            if current.is_empty() {
                // `up` without services would start them all. Without `-f`, Compose finds
                // containers by their labels, so it accepts services that no file defines.
                lines.push(format!("On {node}, {actions}:"));
                lines.push(format!(
                    "    docker compose -p {} rm --stop --force{}",
                    self.stack.project,
                    arguments(orphans)
                ));
            } else {
                let keys = if outdated.is_empty() { current } else { outdated };
                lines.push(format!("On {node}, {actions}, adding any --scale that you use:"));
                lines.push(self.up(self.with_sidecars(keys), flags, !orphans.is_empty()));
            }
        }
        lines
    }

    /// Adds the sidecars of `keys`, which lose their namespaces when the owner is recreated.
    fn with_sidecars(&self, mut keys: Keys<'a>) -> Keys<'a> {
        let startup = &self.stack.startup;
        for (key, owners) in &startup.same_host {
            if startup.engine_only.contains(key) && owners.iter().any(|owner| keys.contains(owner))
            {
                keys.insert(key);
            }
        }
        keys
    }

    fn jobs(&self, starting: &Keys<'a>) -> Vec<String> {
        let startup = &self.stack.startup;
        let jobs = startup.lifecycle.jobs.iter();
        let jobs = jobs.filter(|key| self.idle.contains(key) || startup.engine_only.contains(*key));
        let (due, others): (Keys<'a>, Keys<'a>) = jobs.partition(|key| starting.contains(key));
        let mut lines = Vec::new();
        if !due.is_empty() {
            lines.push(format!("One-off jobs run on every host that lists them: {}.", listed(due)));
        }
        if !others.is_empty() {
            lines.push(format!("One-off jobs that are assumed to have finished: {}. Compose's `up` runs them again.", listed(others)));
        }
        lines
    }

    fn start_containers(&self, starting: &Keys<'a>) -> Vec<String> {
        if starting.is_empty() {
            return Vec::new();
        }
        let startup = &self.stack.startup;
        let (untracked, waiting): (Keys<'a>, Keys<'a>) =
            starting.iter().copied().partition(|key| startup.engine_only.contains(*key));
        let mut said = String::new();
        for (title, keys) in [
            ("No container yet", &waiting & &self.idle),
            ("Left to the container engine", untracked),
        ] {
            if !keys.is_empty() {
                said += &format!("{title}: {}. ", listed(keys));
            }
        }
        let (mut pending, mut keys, mut pairs) =
            (Vec::from_iter(starting.clone()), Keys::new(), Vec::new());
        while let Some(key) = pending.pop() {
            if keys.insert(key) {
                for other in startup.same_host.get(key).into_iter().flatten() {
                    pairs.push(format!("{key} with {other}"));
                    pending.push(other);
                }
            }
        }
        pairs.sort();
        let mut lines = Vec::new();
        if !pairs.is_empty() {
            lines.push(format!("These must share a host: {}.", some_of(&pairs)));
        }
        // A removed service may have stopped containers, which the cluster does not see.
        let is_pruned =
            self.observed.changes.iter().any(|c| c.subject == "service" && c.action == "remove");
        lines
            .push(format!("{said}Run this on each host, listing the services that it should run:"));
        lines.push(self.up(keys, "", is_pruned || !self.leftovers.is_empty()));
        lines
    }

    /// `--no-deps` starts only the listed services, and keeps the `depends_on` order among them.
    fn up(&self, keys: Keys<'a>, flags: &str, has_orphans: bool) -> String {
        let orphans = if has_orphans { " --remove-orphans" } else { "" };
        format!("    {} up -d{flags}{orphans} --no-deps{}", self.compose, arguments(keys))
    }

    /// The step for services without an image.
    fn start_processes(&self) -> Vec<String> {
        let keys: Vec<_> =
            self.idle.iter().copied().filter(|key| !self.stack.containers.contains(*key)).collect();
        let Some(service) = keys.first().map(|key| &self.stack.services[*key]) else {
            return Vec::new();
        };
        let network = service.networks.keys().next().map_or("NETWORK", String::as_str);
        vec![
            format!("No backend yet: {}. Start one on any host:", some_of(&keys)),
            format!(
                "    overlayd run --network {} --service {}_{} -- COMMAND",
                quoted(network.as_ref()),
                self.stack.project,
                service.name
            ),
        ]
    }

    /// Names each object, because `--prune` would also remove the services of inactive profiles.
    fn remove_leftovers(&self) -> Vec<String> {
        let remove =
            |noun: &str, name: &String| format!("    overlayd {noun} rm{}", arguments([name]));
        let mut lines: Vec<_> = self.leftovers.iter().map(|name| remove("service", name)).collect();
        let kept = self.observed.services.iter().filter(|s| !self.leftovers.contains(&&s.name));
        let used = kept.flat_map(|service| &service.networks).map(|on| &on.network);
        let defined = self.stack.networks.values().map(|network| &network.request.name);
        let needed: BTreeSet<_> = defined.chain(used).map(|name| name.to_lowercase()).collect();
        let networks =
            self.observed.networks.iter().filter(|name| !needed.contains(&name.to_lowercase()));
        let networks: Vec<_> = networks.map(|name| remove("network", name)).collect();
        if !networks.is_empty() {
            lines.push("    overlayd wait --converged --reachable".into());
            lines.extend(networks);
        }
        if !lines.is_empty() {
            lines.insert(0, "On this host, remove what the files no longer define:".into());
        }
        lines
    }
}

/// Whether one node's containers of `service` lack one of its networks.
fn lacks_network(service: &ServiceRequest, endpoints: &[&Endpoint]) -> bool {
    let is_on = |name: &String| endpoints.iter().any(|e| e.network.eq_ignore_ascii_case(name));
    !service.networks.keys().all(is_on)
}

/// Whether containers publish a port that an earlier `apply` removed from `service`.
fn has_old_port(service: &ServiceRequest, endpoints: &[&Endpoint]) -> bool {
    let is_wanted = |port: &Port| service.ports.iter().any(|wanted| includes(wanted, port));
    !endpoints.iter().flat_map(|e| &e.ports).all(is_wanted)
}

/// Whether the first mapping of `port` can result from `wanted`.
fn includes(wanted: &PortRequest, port: &Port) -> bool {
    let offset = port.target.checked_sub(wanted.target).filter(|offset| *offset < wanted.count);
    let is_same_host_port = match wanted.published {
        Published::Fixed(first) => port.published.checked_sub(first) == offset,
        Published::OneOf(..) | Published::Dynamic => true,
    };
    wanted.protocol == port.protocol && offset.is_some() && is_same_host_port
}

fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    some_of(&Vec::from_iter(names))
}

/// Quotes positional arguments for a shell. Some come from the records of untrusted workers.
fn arguments<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let names = Vec::from_iter(names);
    let separator = if names.iter().any(|name| name.starts_with('-')) { " --" } else { "" };
    names.iter().fold(separator.to_owned(), |text, name| text + " " + &quoted(name.as_ref()))
}
