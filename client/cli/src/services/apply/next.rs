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
    // Updates come before new containers, which may need their ports and addresses. The exception
    // is an update that depends on a new container.
    let outdated = steps.outdated();
    let (blocked, ready): (Keys<'_>, Keys<'_>) =
        outdated.iter().copied().partition(|key| !steps.needed_by([*key]).is_disjoint(&starting));
    let awaited = &steps.needed_by(blocked.iter().copied()) & &starting;
    let paragraphs = [
        steps.replace_local_networks(),
        steps.remove_containers(),
        steps.release_ports(),
        steps.dependencies(&(&starting | &outdated)),
        steps.update_containers(&ready),
        steps.jobs(&starting),
        steps.start_and_await(&awaited),
        steps.update_containers(&blocked),
        steps.start_containers(&(&starting - &awaited)),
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
    /// The nodes of each service that `x-overlayd.nodes` restricts.
    allowed: BTreeMap<&'a String, &'a [String]>,
    /// For each node, the services that run there although they are restricted to other nodes.
    misplaced: BTreeMap<&'a String, Keys<'a>>,
    /// The other running containers, by node.
    running: BTreeMap<&'a String, Containers<'a>>,
    /// The full names of the project's services that the files no longer define.
    leftovers: Vec<&'a String>,
    /// The full names of the project's services that are now left to the container engine.
    released: Vec<&'a String>,
}

impl<'a> Steps<'a> {
    fn new(stack: &'a Stack, observed: &'a Observed, compose: &'a str) -> Self {
        let full_name = |key: &String| format!("{}_{}", stack.project, key.to_lowercase());
        let keys = |names: BTreeSet<&String>| -> Keys<'a> {
            stack.services.keys().filter(|key| names.contains(&full_name(key))).collect()
        };
        let idle = observed.services.iter().filter(|service| service.backends == 0);
        let changed = observed.changes.iter().filter(|change| change.subject == "service");
        let restricted = observed.services.iter().filter(|service| !service.nodes.is_empty());
        let restricted: BTreeMap<_, _> =
            restricted.map(|s| (s.name.clone(), s.nodes.as_slice())).collect();
        let nodes_of = |key: &'a String| Some((key, *restricted.get(&full_name(key))?));
        let allowed: BTreeMap<&'a String, &'a [String]> =
            stack.containers.iter().filter_map(nodes_of).collect();
        let mut misplaced: BTreeMap<_, Keys<'a>> = BTreeMap::new();
        let mut running: BTreeMap<_, Containers<'a>> = BTreeMap::new();
        for endpoint in &observed.endpoints {
            // The endpoint of a `docker compose run` container lacks this label.
            let Some(key) = endpoint.labels.get(SERVICE) else { continue };
            if allowed.get(key).is_some_and(|nodes| !nodes.contains(&endpoint.node)) {
                misplaced.entry(&endpoint.node).or_default().insert(key);
            } else {
                running.entry(&endpoint.node).or_default().entry(key).or_default().push(endpoint);
            }
        }
        let mut idle = keys(idle.map(|service| &service.name).collect());
        idle.retain(|key| !running.values().any(|containers| containers.contains_key(key)));
        let defined: BTreeSet<_> = stack.startup.defined.iter().map(full_name).collect();
        let engine_only: BTreeSet<_> = stack.startup.engine_only.iter().map(full_name).collect();
        let names = observed.services.iter().map(|service| &service.name);
        Self {
            stack,
            observed,
            compose,
            idle,
            changed: keys(changed.map(|change| &change.name).collect()),
            allowed,
            misplaced,
            running,
            released: names.clone().filter(|name| engine_only.contains(*name)).collect(),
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
                "On {node}, replace the host-local {} with the cluster's. This removes all of the project's containers there, including those of other files. New containers keep named volumes, but not anonymous ones:",
                listed(names)
            ));
            // An orphan would keep the network in use.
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
        let is_empty = self.running.is_empty() && self.misplaced.is_empty();
        let is_down =
            is_taken_down || is_empty && (has_servers || !self.observed.changes.is_empty());
        let missing = self
            .stack
            .containers
            .iter()
            .filter(|key| is_taken_down || self.idle.contains(key) || self.has_new_node(key));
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

    /// Whether `apply` has just changed a replicated service's nodes, and one has no container.
    fn has_new_node(&self, key: &String) -> bool {
        let Some((service, nodes)) = self.stack.services.get(key).zip(self.allowed.get(key)) else {
            return false;
        };
        let name = format!("{}_{}", self.stack.project, service.name);
        let changes = self.observed.changes.iter().filter(|change| change.name == name);
        let runs_on = |node: &String| self.running.get(node).is_some_and(|on| on.contains_key(key));
        !service.one_replica
            && changes.flat_map(|change| &change.fields).any(|changed| changed.field == "nodes")
            && !nodes.iter().all(runs_on)
    }

    /// The direct and indirect dependencies of `keys`.
    fn needed_by(&self, keys: impl IntoIterator<Item = &'a String>) -> Keys<'a> {
        let mut pending = Vec::from_iter(keys);
        let mut found = Keys::new();
        while let Some(key) = pending.pop() {
            let others = self.stack.startup.lifecycle.depends_on.get(key);
            for other in others.into_iter().flat_map(BTreeMap::keys) {
                if found.insert(other) {
                    pending.push(other);
                }
            }
        }
        found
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

    /// Removes orphaned and misplaced containers, whose ports, addresses and names new containers
    /// may need. `up --remove-orphans` could also recreate or remove unrelated containers.
    fn remove_containers(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, containers) in &self.running {
            let mut orphans: Keys<'a> = containers.keys().copied().collect();
            orphans.retain(|key| !self.stack.startup.defined.contains(*key));
            if orphans.is_empty() || self.observed.local_networks.contains_key(*node) {
                continue;
            }
            lines.push(format!(
                "On {node}, remove the containers of {}, unless another file defines them:",
                listed(orphans.clone())
            ));
            // Without `-f`, Compose finds containers by their labels, so it accepts services that
            // no file defines.
            lines.push(format!(
                "    docker compose -p {} rm --stop --force{}",
                self.stack.project,
                arguments(orphans)
            ));
        }
        for (node, keys) in &self.misplaced {
            lines.push(format!(
                "On {node}, remove the containers of {}, which `x-overlayd.nodes` excludes. Their volumes stay on that host:",
                listed(keys.clone())
            ));
            let keys = arguments(self.with_sidecars(keys.clone()));
            lines.push(format!("    {} rm --stop --force{keys}", self.compose));
        }
        lines
    }

    /// A service holds its published ports on every node, so it must be removed before a container
    /// with `network_mode: host` can bind them.
    fn release_ports(&self) -> Vec<String> {
        if self.released.is_empty() {
            return Vec::new();
        }
        let title = "On this host, remove the services that are now left to the container engine:";
        let removals = self.released.iter().map(|name| remove("service", name));
        [title.to_owned()].into_iter().chain(removals).chain([CONVERGE.to_owned()]).collect()
    }

    /// The services with an outdated container on any node.
    fn outdated(&self) -> Keys<'a> {
        let all = self.running.values().flatten();
        all.filter(|(key, endpoints)| self.is_outdated(key, endpoints))
            .map(|(key, _)| *key)
            .collect()
    }

    fn is_outdated(&self, key: &String, endpoints: &[&Endpoint]) -> bool {
        let service = self.stack.services.get(key).filter(|_| self.stack.containers.contains(key));
        service.is_some_and(|service| {
            self.changed.contains(key)
                || lacks_network(service, endpoints)
                || has_old_port(service, endpoints)
        })
    }

    /// One command for each node with outdated containers of `keys`.
    fn update_containers(&self, keys: &Keys<'a>) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, containers) in &self.running {
            let mut outdated = Keys::new();
            let mut flags = "";
            for (&key, endpoints) in containers {
                if keys.contains(key) && self.is_outdated(key, endpoints) {
                    outdated.insert(key);
                    if lacks_network(&self.stack.services[key], endpoints) {
                        // Compose does not recreate a container if only a network's `name` changed.
                        flags = " --force-recreate";
                    }
                }
            }
            if !outdated.is_empty() && !self.observed.local_networks.contains_key(*node) {
                lines.push(format!(
                    "On {node}, update the containers of {}, adding any --scale that you use:",
                    listed(outdated.clone())
                ));
                lines.push(self.up(self.with_sidecars(outdated), flags));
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

    fn start_and_await(&self, keys: &Keys<'a>) -> Vec<String> {
        let mut lines = self.start_containers(keys);
        if !lines.is_empty() {
            lines.push("Before the next step, wait until these services are ready and these jobs have exited.".into());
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
        let mut preamble = String::new();
        for (title, keys) in [
            ("No container yet", &waiting & &self.idle),
            ("Left to the container engine", untracked),
        ] {
            if !keys.is_empty() {
                preamble += &format!("{title}: {}. ", listed(keys));
            }
        }
        let mut pending = Vec::from_iter(starting.clone());
        let mut keys = Keys::new();
        let mut pairs = Vec::new();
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
        for (key, nodes) in &self.allowed {
            if keys.contains(key) {
                lines.push(format!("Start {key} only on {}.", listed(*nodes)));
            }
        }
        lines.push(format!(
            "{preamble}Run this on each host, listing the services that it should run:"
        ));
        lines.push(self.up(keys, ""));
        lines
    }

    /// `--no-deps` starts only the listed services, and keeps the `depends_on` order among them.
    fn up(&self, keys: Keys<'a>, flags: &str) -> String {
        format!("    {} up -d{flags} --no-deps{}", self.compose, arguments(keys))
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
        let mut lines: Vec<_> = self.leftovers.iter().map(|name| remove("service", name)).collect();
        let kept = self.observed.services.iter().filter(|s| !self.leftovers.contains(&&s.name));
        let kept = kept.filter(|s| !self.released.contains(&&s.name));
        let used = kept.flat_map(|service| &service.networks).map(|on| &on.network);
        let defined = self.stack.networks.values().map(|network| &network.request.name);
        let needed: BTreeSet<_> = defined.chain(used).map(|name| name.to_lowercase()).collect();
        let networks =
            self.observed.networks.iter().filter(|name| !needed.contains(&name.to_lowercase()));
        let networks: Vec<_> = networks.map(|name| remove("network", name)).collect();
        if !networks.is_empty() {
            lines.push(CONVERGE.into());
            lines.extend(networks);
        }
        if !lines.is_empty() {
            lines.insert(0, "On this host, remove what the files no longer define:".into());
        }
        lines
    }
}

const CONVERGE: &str = "    overlayd wait --converged --reachable";

fn remove(noun: &str, name: &String) -> String {
    format!("    overlayd {noun} rm{}", arguments([name]))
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
