//! The images of one run.

use std::collections::BTreeMap;

use api::error::Failure;

use super::fleet::Fleet;
use super::prepare::{Input, Sources, UpOptions};
use crate::host::Host;
use crate::images::{self, Choice, Search};
use crate::model::{Container, Image, Plan, Project, Service, State, World};
use crate::output::{Output, all, combine};
use crate::{config, project};

/// The images of the selected services.
pub(super) struct Images {
    by_name: BTreeMap<String, Choice>,
    /// The output of `uname -m` by node.
    machines: BTreeMap<String, String>,
}

impl Images {
    /// Finds each distinct image. Of the services that share one, a service that builds it decides,
    /// or else one that always pulls it.
    pub(super) async fn find(
        services: &[&Service],
        fleet: &Fleet,
        world: &World,
        input: &Input,
        options: &UpOptions,
        output: Output<'_>,
    ) -> Result<Self, Failure> {
        let mut hosts: Vec<_> = fleet.hosts.iter().collect();
        hosts.sort_by_key(|host| host.name != world.local);
        let mut ranked = services.to_vec();
        ranked.sort_by_key(|service| {
            (service.has_build, service.pull_policy.as_deref() == Some("always"))
        });
        let deciding: BTreeMap<_, _> =
            ranked.into_iter().map(|service| (service.image.clone(), service)).collect();
        let found = deciding.values().map(async |service| {
            let users = services.iter().filter(|other| other.image == service.image);
            let containers: Vec<_> = users.flat_map(|user| started(user, world)).collect();
            let search = Search {
                hosts: &hosts,
                service,
                containers: &containers,
                dry_run: options.dry_run,
                report: &|line| output.explain(line),
            };
            find_or_build(&search, input, options, output).await
        });
        let found = all(found).await?;
        let machines = world.nodes.iter().filter_map(|(name, node)| {
            Some((name.clone(), node.inventory.as_ref()?.architecture.clone()))
        });
        Ok(Self {
            by_name: deciding.into_keys().zip(found).collect(),
            machines: machines.collect(),
        })
    }

    /// Sets the version of a service. It depends on the image's identity, which differs between the
    /// platforms of one registry image. The identity with which most containers are current is used.
    pub(super) fn seal(&self, service: &mut Service, files_digest: &str, world: &World) {
        let Choice { image, other_identities, .. } = &self.by_name[&service.image];
        let variants = other_identities.iter().chain([&image.identity]).map(|identity| {
            let (mut variant, identity) = (service.clone(), identity.clone());
            project::seal(&mut variant, &Image { identity, ..image.clone() }, files_digest);
            variant
        });
        let best = variants.max_by_key(|variant| {
            let current = started(variant, world).filter(|container| match &container.version {
                Some(version) => *version == variant.version,
                None => container.image_identity == variant.image_identity,
            });
            current.count()
        });
        *service = best.expect("the image has an identity");
    }

    /// The names of the images for which the registry may have a newer one.
    pub(super) fn possibly_outdated(&self) -> Vec<&str> {
        let outdated = self.by_name.iter().filter(|(_, choice)| choice.may_be_outdated);
        outdated.map(|(name, _)| name.as_str()).collect()
    }

    /// Makes those checks of [`Images::deliver`] that change nothing, and reports the others.
    pub(super) fn preview(
        &self,
        project: &Project,
        plan: &Plan,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        let mut deliveries = BTreeMap::new();
        for planned in plan.waves.iter().flatten() {
            let name = &project.services[&planned.key].image;
            deliveries.extend(planned.creations().map(|node| ((name, node), &self.by_name[name])));
        }
        let mut failures = Vec::new();
        for ((name, node), Choice { image, architecture, .. }) in deliveries {
            let machine = self.machine(node);
            if image.digest.is_none() || machine == self.machine(&image.source) {
                failures
                    .extend(images::check_architecture(image, architecture, node, machine).err());
            } else if !images::runs_on(image, architecture, machine) {
                output.notice(&format!("whether {name} can run on {node} was not checked"));
            }
        }
        combine(failures)
    }

    /// Gives `host` the image of a service.
    pub(super) async fn deliver(
        &self,
        service: &Service,
        fleet: &Fleet,
        host: &Host,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        output.explain(&format!("{} on {}: preparing image and files", service.key, host.name));
        let choice = &self.by_name[&service.image];
        let (from, machine) = (fleet.host(&choice.image.source)?, self.machine(&host.name));
        images::deliver(choice, from, host, machine, &|line| output.explain(line)).await
    }

    fn machine(&self, node: &str) -> &str {
        self.machines.get(node).map_or("", String::as_str)
    }
}

/// Returns the containers of a service that have been started and not replaced.
fn started<'a>(service: &'a Service, world: &'a World) -> impl Iterator<Item = &'a Container> {
    world.all_containers().filter(|container| {
        container.service.eq_ignore_ascii_case(&service.key)
            && !container.parked
            && container.state != State::Created
            && (!container.is_standby() || container.state == State::Running)
    })
}

async fn find_or_build(
    search: &Search<'_>,
    input: &Input,
    options: &UpOptions,
    output: Output<'_>,
) -> Result<Choice, Failure> {
    let Service { key, image: name, has_build, pull_policy, .. } = search.service;
    let rebuilds = *has_build && (options.build || pull_policy.as_deref() == Some("build"));
    let mut found = if rebuilds { None } else { search.choose().await? };
    let may_appear = *has_build || pull_policy.as_deref() != Some("never");
    if found.is_none() && options.dry_run && may_appear {
        let action = if *has_build { "built" } else { "pulled" };
        output.notice(&format!(
            "image {name} must be {action}, and was not checked; the plan assumes that it is new"
        ));
        return Ok(Choice::default());
    }
    if found.is_none() && *has_build {
        output.explain(&format!("{key}: building {name}"));
        let Sources { compose_flags, stdin, .. } = &input.sources;
        let shell = &search.hosts[0].shell;
        config::build(shell, &input.stack.project, compose_flags, stdin.as_deref(), key).await?;
        found = search.choose().await?;
    }
    found.ok_or_else(|| {
        Failure::new(format!("image {name} of service {key} was not found, so nothing was changed"))
            .hint("check its name and `docker login`, or build or load it on this host")
    })
}
