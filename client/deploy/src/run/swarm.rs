//! The move from Docker Swarm. No command changes the Swarm; the user removes its stacks.
//!
//! 1. `import` copies what belongs to no single stack.
//! 2. `--prepare` runs `preserve`, and then a deployment that ends in `rehearsal`.
//! 3. A deployment places its data by the `record` of the tasks, and starts after `removal`.

pub(crate) mod import;
mod live;
pub(crate) mod preserve;
pub(super) mod record;
pub(super) mod rehearsal;
pub(super) mod removal;

use api::types::{Deployment, Dialect};

use super::fleet::Fleet;
use super::input::{Input, UpOptions};
use crate::host::Host;
use crate::model::{Node, Service, Source, SwarmTask, World};
use crate::templates::swarm::Task;

/// Whether the run can take services over from Swarm.
pub(super) fn may_take_over(input: &Input, options: &UpOptions) -> bool {
    input.stack.startup.dialect == Dialect::Swarm && options.ssh.is_some()
}

/// The hosts that have a trace of a Swarm. A deployment asks no other host about one.
fn swarm_hosts<'a>(fleet: &'a Fleet, world: &World) -> Vec<&'a Host> {
    let mut hosts = fleet.local_first();
    hosts.retain(|host| world.nodes[&host.name].has_swarm());
    hosts
}

/// Whether `name` is Swarm's name for the service.
fn is_named(service: &Service, name: &str) -> bool {
    name.eq_ignore_ascii_case(&service.full_name())
}

/// Whether the service's container on `node` mounts the volume that `task` has at `target`.
fn keeps_volume(service: &Service, task: &SwarmTask, node: &Node, target: &str) -> bool {
    let name = &task.volumes[target];
    service.mounts.iter().any(|mount| match &mount.source {
        Source::Volume(own) => Task::planned(node, task.slot).expand(service, own) == *name,
        Source::Anonymous => {
            mount.target == target && task.anonymous_volumes().any(|(_, own)| own == name)
        }
        Source::Absolute(_) | Source::Relative(_) => false,
    })
}

/// Whether no deployment of the service has finished, so that Swarm may have had it last.
fn is_arriving(service: &Service, world: &World) -> bool {
    let record = world.deployments.get(&service.key);
    record.is_none_or(|record| !has_arrived(record))
}

fn has_arrived(record: &Deployment) -> bool {
    !record.nodes.is_empty() && !record.unfinished
}
