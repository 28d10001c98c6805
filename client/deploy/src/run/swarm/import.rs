//! `overlayd swarm import`: copies node labels, and the networks, secrets and configs that stacks
//! declare as external. It only adds, so it can be repeated.

mod networks;
mod steps;

use std::collections::BTreeSet;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use api::types::{NodeLabelsRequest, Project};
use compose::swarm_api::writer_advice;
use types::swarm_api::STACK_NAMESPACE;

use super::live::Swarm;
use crate::host::SshOptions;
use crate::host::lease::with_leases;
use crate::host::swarm::Activity;
use crate::output::{Output, all, combine, quote, wrap};
use crate::release::objects::StoredObject;
use crate::run::cluster::Cluster;
use crate::run::fleet::Fleet;
use crate::run::secrets::SecretStore;
use crate::run::swarm_objects::{Availability, Role, SwarmNode};

/// One run of the command.
struct Import<'a> {
    client: &'a Client,
    fleet: &'a Fleet,
    swarm: &'a Swarm,
    dry_run: bool,
    output: Output<'a>,
}

/// What is left to do after the Swarm has been read.
#[derive(Default)]
struct Remainder {
    /// The secrets and configs for the store.
    objects: Vec<StoredObject>,
    /// The user's commands.
    commands: Vec<String>,
    failures: Vec<Failure>,
}

/// Imports what the stacks of a live Swarm depend on, and prints the commands that move them.
///
/// # Errors
/// The Swarm cannot be read, or the cluster refuses a part. The other parts are still imported.
pub async fn import_swarm(
    client: &Client,
    ssh: &SshOptions,
    dry_run: bool,
    output: Output<'_>,
) -> Result<(), Failure> {
    let store = SecretStore { client, ssh, output };
    let stored = store.read(false).await?;
    let cluster = Cluster::new(client, Project::STORE, output);
    let import = async {
        let fleet = Fleet::connect(&cluster, Some(ssh)).await?;
        fleet.require(|_| true, output)?;
        let swarm = Swarm::read(&fleet).await?.ok_or_else(|| {
            Failure::new("no reachable host of this cluster is in a Swarm")
                .hint("add the Swarm's hosts with `overlayd node add USER@HOST`")
        })?;
        Import { client, fleet: &fleet, swarm: &swarm, dry_run, output }.run(&stored).await
    };
    let Remainder { objects, commands, mut failures } =
        with_leases(output, Box::pin(import)).await?;
    if !dry_run && !objects.is_empty() {
        failures.extend(store.add_missing(objects).await.err());
    }
    let hint = "correct the cause, and run the command again";
    combine(failures).map_err(|cause| wrap("the import is incomplete".into(), cause, hint))?;
    output.answer(if dry_run {
        "Nothing was changed. Run this command without --dry-run, and then these:"
    } else {
        "The Swarm is imported, and still serves. These commands remain:"
    });
    commands.iter().for_each(|line| output.answer(line));
    Ok(())
}

impl Import<'_> {
    async fn run(&self, stored: &[StoredObject]) -> Result<Remainder, Failure> {
        let mut remainder = Remainder::default();
        self.swarm.unseen_nodes().iter().for_each(|failure| self.output.warn(failure));
        for node in &self.swarm.nodes {
            remainder.failures.extend(self.node(node).await.err());
        }
        let existing = self.client.networks().await?;
        for network in networks::external(self.swarm) {
            remainder.failures.extend(self.network(network, &existing).await.err());
        }
        self.objects(stored, &mut remainder).await;
        self.report_services();
        self.report_attached_containers().await?;
        remainder.commands.extend(steps::commands(self.swarm));
        Ok(remainder)
    }

    fn warn(&self, text: &str) {
        self.output.explain(&format!("warning: {text}"));
    }

    /// Adds a node's missing labels, and reports what else would change the placement.
    async fn node(&self, live: &SwarmNode) -> Result<(), Failure> {
        let host = self.swarm.hosts.get(&live.id);
        let Some(node) = self.fleet.nodes.iter().find(|node| Some(&node.name) == host) else {
            return Ok(());
        };
        let name = &node.name;
        if node.is_manager() != (live.spec.role == Role::Manager) {
            self.warn(&format!(
                "{name} is a manager in only one of the clusters, so constraints on `node.role` \
                 select other nodes"
            ));
        }
        if live.spec.availability != Availability::Active && !node.drained {
            self.warn(&format!(
                "{name} gets no new tasks in Swarm; to keep that, run `overlayd node drain {name}`"
            ));
        }
        let mut request = NodeLabelsRequest::default();
        for (key, value) in &live.spec.labels {
            match node.labels.get(key) {
                None => {
                    self.output.answer(&format!("+ label {key}={value} on {name}"));
                    request.add.insert(key.clone(), value.clone());
                }
                Some(own) if own != value => self.warn(&format!(
                    "{name} keeps its label {key}={own}, although Swarm has {key}={value}; \
                     `overlayd node update` changes it"
                )),
                Some(_) => {}
            }
        }
        if !self.dry_run && !request.add.is_empty() {
            self.client.label_node(&node.id, &request).await?;
        }
        Ok(())
    }

    /// Reads the secrets and configs that belong to no stack, or that another stack uses.
    async fn objects(&self, stored: &[StoredObject], remainder: &mut Remainder) {
        for &(kind, ref object) in &self.swarm.objects {
            let name = &object.spec.name;
            let owner = object.spec.labels.get(STACK_NAMESPACE);
            let users =
                BTreeSet::from_iter(self.swarm.users(kind, object).map(|user| user.stack()));
            if owner.is_some() && users.iter().all(|stack| *stack == owner) {
                continue;
            }
            let read = self.swarm.value(self.fleet, kind, object).await.and_then(|value| {
                let labels = object.spec.labels.clone();
                StoredObject::new(kind, name, labels, &value).map_err(|failure| failure.message)
            });
            match (StoredObject::find(stored, kind, name).ok(), read) {
                (None, Ok(new)) => {
                    self.output.answer(&format!("+ {kind} {name}"));
                    remainder.objects.push(new);
                }
                (None, Err(reason)) => {
                    self.warn(&format!("cannot read {kind} {name}: {reason}"));
                    if !users.is_empty() {
                        let name = quote(name);
                        remainder.commands.push(format!("overlayd {kind} create {name} FILE"));
                    }
                }
                (Some(own), Ok(new)) if own.base64 != new.base64 => self.warn(&format!(
                    "{kind} {name} keeps its value, which differs from Swarm's; to replace it, run \
                     `overlayd {kind} rm {name}`, and import again"
                )),
                (Some(_), _) => {}
            }
        }
    }

    /// Names the services that will not carry over as they are.
    fn report_services(&self) {
        for service in &self.swarm.services {
            let name = &service.name;
            if let Some(advice) = writer_advice(service.image()) {
                self.warn(&format!("{name} writes to Swarm's API, and will not work: {advice}"));
            }
            if service.stack().is_none() {
                self.warn(&format!(
                    "service {name} belongs to no stack, so nothing preserves or replaces it; \
                     define it in a stack file"
                ));
            }
        }
    }

    /// Names the standalone containers that would keep one of Swarm's networks on their host.
    async fn report_attached_containers(&self) -> Result<(), Failure> {
        let hosts = &self.fleet.hosts;
        let listed = all(hosts.iter().map(|host| host.swarm_activity(false))).await?;
        for (host, activities) in hosts.iter().zip(listed) {
            for activity in activities {
                let Activity::Container { name, task, networks, .. } = activity else { continue };
                let is_swarms =
                    |own: &&str| self.swarm.networks.iter().any(|network| network.name == *own);
                if task.is_empty()
                    && let Some(network) = networks.split(',').find(is_swarms)
                {
                    self.warn(&format!(
                        "container {} on {} keeps Swarm's network {network} in use; disconnect it \
                         before the move, and connect it again once a stack is deployed on that \
                         network, or the host has left the Swarm",
                        escape_untrusted(&name),
                        host.name
                    ));
                }
            }
        }
        Ok(())
    }
}
