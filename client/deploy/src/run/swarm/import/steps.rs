//! Finds the stacks that must move together, and writes the commands that move them.

use std::collections::{BTreeMap, BTreeSet};

use api::text::some_of;
use types::swarm_api::STACK_NAMESPACE;

use crate::output::quote;
use crate::run::swarm::live::Swarm;
use crate::run::swarm_objects::ServiceSpec;

/// What one command removes from Swarm.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Unit<'a> {
    /// A service of no stack.
    Service(&'a str),
    Stack(&'a str),
}

impl<'a> Unit<'a> {
    fn for_service(service: &'a ServiceSpec) -> Self {
        service.stack().map_or(Self::Service(&service.name), |stack| Self::Stack(stack))
    }
}

/// What moves in one outage.
#[derive(Default)]
struct Group<'a> {
    units: BTreeSet<Unit<'a>>,
    /// What ties the units together, such as "network proxy".
    shared: BTreeSet<String>,
    /// The networks that `docker stack rm` may leave.
    networks: BTreeSet<&'a str>,
}

impl<'a> Group<'a> {
    fn sharing(resource: String, units: BTreeSet<Unit<'a>>) -> Self {
        let shared = if units.len() > 1 { [resource].into() } else { BTreeSet::new() };
        Self { units, shared, networks: BTreeSet::new() }
    }
}

/// The lines of a shell script that moves all stacks. It assumes the file `STACK.yml` for each.
pub(super) fn commands(swarm: &Swarm) -> Vec<String> {
    let mut lines = Vec::new();
    for group in groups(swarm) {
        lines.extend(move_group(&group, swarm));
    }
    lines.push(String::new());
    lines.push(
        "# When you no longer need the way back, on each host: docker swarm leave --force".into(),
    );
    lines
}

fn move_group(group: &Group<'_>, swarm: &Swarm) -> Vec<String> {
    let mut stacks = Vec::new();
    let mut services = Vec::new();
    for unit in &group.units {
        match *unit {
            Unit::Stack(name) => stacks.push(name),
            Unit::Service(name) => services.push(quote(name)),
        }
    }
    if stacks.is_empty() {
        return Vec::new();
    }
    // Swarm removes a stack's network or secret only after the other stacks that use it.
    stacks.sort_by_key(|stack| is_provider(stack, swarm));
    // Traefik reads the services when it starts, and then not for 15 s.
    let (proxies, applications): (Vec<_>, Vec<_>) =
        stacks.iter().partition(|stack| has_traefik(stack, swarm));
    let stacks = Vec::from_iter(stacks.into_iter().map(quote));
    let names = some_of(&[&stacks[..], &services].concat());
    let heading = match some_of(&Vec::from_iter(&group.shared)).as_str() {
        "" => format!("# {names} can move alone."),
        shared => format!("# {names} must move together, because they share {shared}."),
    };
    let mut lines = vec![String::new(), heading];
    for service in &services {
        lines.push(format!(
            "# First remove {service}, which has no stack. That deletes its anonymous volumes."
        ));
    }
    for stack in &stacks {
        lines.push(format!("overlayd stack deploy --prepare -c {stack}.yml {stack} &&"));
    }
    lines.push(format!("docker stack rm {}    # the outage starts", stacks.join(" ")));
    for network in &group.networks {
        // Swarm refuses until it has marked the tasks for removal.
        let remove = format!("docker network rm {}", quote(network));
        lines.push(format!("{remove} || (sleep 3; {remove})"));
    }
    lines.extend(deploy_concurrently(&applications));
    lines.extend(deploy_concurrently(&proxies));
    lines
}

fn deploy_concurrently(stacks: &[&str]) -> Vec<String> {
    let names = stacks.iter().copied().map(quote);
    let commands = names.map(|name| format!("overlayd stack deploy -c {name}.yml {name}"));
    match stacks.len() {
        0 | 1 => commands.collect(),
        _ => commands.map(|command| command + " &").chain(["wait".into()]).collect(),
    }
}

fn has_traefik(stack: &str, swarm: &Swarm) -> bool {
    let mut own = swarm.services.iter().filter(|own| Unit::for_service(own) == Unit::Stack(stack));
    own.any(|service| {
        service.image().rsplit('/').next().is_some_and(|name| name.starts_with("traefik"))
    })
}

/// Whether another stack uses one of the stack's networks, secrets or configs.
fn is_provider(stack: &str, swarm: &Swarm) -> bool {
    let is_own = |owner: Option<&String>| owner.is_some_and(|owner| owner == stack);
    super::networks::external(swarm).any(|network| is_own(network.labels.get(STACK_NAMESPACE)))
        || swarm.objects.iter().any(|(kind, object)| {
            is_own(object.spec.labels.get(STACK_NAMESPACE))
                && swarm.users(*kind, object).any(|user| !is_own(user.stack()))
        })
}

/// The connected components of the units, where what they share forms the edges.
fn groups(swarm: &Swarm) -> Vec<Group<'_>> {
    let mut groups = Vec::new();
    let mut volumes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for service in &swarm.services {
        let unit = Unit::for_service(service);
        merge(&mut groups, Group { units: [unit].into(), ..Group::default() });
        let tasks = swarm.tasks.iter().filter(|task| task.service == service.name);
        for name in tasks.flat_map(|task| task.volumes.values()) {
            volumes.entry(name).or_default().insert(unit);
        }
    }
    for (name, units) in volumes {
        merge(&mut groups, Group::sharing(format!("volume {name}"), units));
    }
    for network in super::networks::external(swarm) {
        let users = swarm.services.iter().filter(|service| service.is_on(network));
        let owner = network.labels.get(STACK_NAMESPACE);
        let live_owner = swarm.services.iter().find(|own| owner.is_some() && own.stack() == owner);
        let units = users.chain(live_owner).map(Unit::for_service).collect();
        let mut group = Group::sharing(format!("network {}", network.name), units);
        if live_owner.is_none() {
            group.networks.insert(&network.name);
        }
        merge(&mut groups, group);
    }
    for (kind, object) in &swarm.objects {
        let Some(owner) = object.spec.labels.get(STACK_NAMESPACE) else { continue };
        let owners = swarm.services.iter().filter(|service| service.stack() == Some(owner));
        let units = swarm.users(*kind, object).chain(owners).map(Unit::for_service).collect();
        merge(&mut groups, Group::sharing(format!("{kind} {}", object.spec.name), units));
    }
    groups.sort_by(|a, b| a.units.cmp(&b.units));
    groups
}

fn merge<'a>(groups: &mut Vec<Group<'a>>, mut new: Group<'a>) {
    let related = Vec::from_iter(groups.extract_if(.., |old| !old.units.is_disjoint(&new.units)));
    for old in related {
        new.units.extend(old.units);
        new.shared.extend(old.shared);
        new.networks.extend(old.networks);
    }
    groups.push(new);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::model::SwarmTask;

    fn service(stack: &str, networks: &[&str]) -> Value {
        let networks = Vec::from_iter(networks.iter().map(|id| json!({"Target": id})));
        json!({"Name": stack, "Labels": {STACK_NAMESPACE: stack}, "TaskTemplate": {"Networks": networks}})
    }

    #[test]
    fn networks_and_volumes_join_stacks_transitively() -> serde_json::Result<()> {
        let services = json!([
            service("db", &["2"]),
            service("dump", &[]),
            service("edge", &["1"]),
            service("shop", &["1", "2"]),
            service("wiki; id", &[]),
        ]);
        let networks = json!([
            {"Id": "1", "Name": "proxy", "Labels": null},
            {"Id": "2", "Name": "db_net", "Labels": {STACK_NAMESPACE: "db"}},
        ]);
        let tasks = ["db", "dump"].map(|service| SwarmTask {
            service: service.into(),
            volumes: [("/data".into(), "rows".into())].into(),
            ..SwarmTask::default()
        });
        let swarm = Swarm {
            services: from_value(services)?,
            networks: from_value(networks)?,
            tasks: tasks.into(),
            ..Swarm::default()
        };
        let mut lines = commands(&swarm);
        assert!(lines[1].ends_with("share network db_net, network proxy, volume rows."));
        lines.retain(|line| line.starts_with("docker"));
        let expected = [
            "docker stack rm dump edge shop db    # the outage starts",
            "docker network rm proxy || (sleep 3; docker network rm proxy)",
            "docker stack rm 'wiki; id'    # the outage starts",
        ];
        assert_eq!(lines, expected);
        Ok(())
    }
}
