//! The images of one run.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::UNIX_EPOCH;

use api::error::Failure;
use serde_json::json;

use super::cluster::Cluster;
use super::fleet::Fleet;
use super::input::{Input, ResolveImage, Sources, UpOptions};
use crate::concurrent::join_all;
use crate::host::shell::Shell;
use crate::host::{Cpu, Host};
use crate::images::saved::{ImageSources, Stalled, untag_others};
use crate::images::{
    self, Choice, Login, PlatformSearch, Released, SavedImage, Search, Workstation,
};
use crate::model::{Container, IMAGE_LABEL, Image, Plan, Project, Service, State, World};
use crate::output::{Output, all, combine};
use crate::{config, project};

/// The images of the selected services.
#[derive(Default)]
pub(super) struct Images {
    project: String,
    /// The images that this run has chosen.
    by_name: BTreeMap<String, Choice>,
    /// The images that a release dictates, by service.
    saved: BTreeMap<String, SavedImage>,
    /// When each image of the current release was introduced, by name and identity.
    introduced: BTreeMap<(String, String), i64>,
    /// In a dry run, the services and nodes whose saved image is neither there nor on a manager.
    lacking: Vec<(String, String)>,
    logins: Logins,
    stalled: Stalled,
    /// The processors of the usable hosts, by node.
    cpus: BTreeMap<String, Cpu>,
}

/// What the saved releases say about images, by service.
#[derive(Default)]
pub(super) struct ReleaseImages {
    /// The images that the run must use.
    pub(super) kept: BTreeMap<String, SavedImage>,
    /// Those of the current release.
    pub(super) current: BTreeMap<String, SavedImage>,
    /// When the current release was saved.
    pub(super) unix_seconds: i64,
}

impl ReleaseImages {
    /// Returns the value of [`Images::introduced`].
    fn introduced(&self) -> BTreeMap<(String, String), i64> {
        let times = self.current.values().map(|image| {
            let since = image.since_unix_seconds.unwrap_or(self.unix_seconds);
            ((image.name.clone(), image.identity.clone()), since)
        });
        times.collect()
    }
}

/// The user's logins by registry.
#[derive(Default)]
struct Logins(BTreeMap<String, Option<Login>>);

impl Logins {
    async fn read(services: &[&Service]) -> Result<Self, Failure> {
        let mut logins = BTreeMap::new();
        for service in services.iter().filter(|service| images::uses_registry(service)) {
            if let Entry::Vacant(entry) = logins.entry(images::registry_of(&service.image).into()) {
                entry.insert(Login::read(&service.image).await?);
            }
        }
        Ok(Self(logins))
    }

    fn for_image(&self, name: &str) -> Option<&Login> {
        self.0.get(images::registry_of(name))?.as_ref()
    }
}

impl Images {
    /// Finds each distinct image. Of the services that share one, a service that builds it decides,
    /// or else one that always pulls it. A service with a kept image runs exactly that.
    pub(super) async fn find(
        services: &[&Service],
        fleet: &Fleet,
        world: &World,
        input: &Input,
        options: &UpOptions,
        cluster: &Cluster<'_>,
        releases: &ReleaseImages,
    ) -> Result<Self, Failure> {
        let saved = &releases.kept;
        let hosts = fleet.local_first();
        let output = cluster.output;
        let shell = Shell::new(cluster.dialer.local());
        let workstation = fleet.is_remote.then_some(Workstation(&shell));
        if !options.dry_run {
            all(fleet.hosts.iter().map(images::unused::await_prune)).await?;
        }
        let logins = if options.registry_auth {
            Logins::read(services).await?
        } else if options.dry_run && !fleet.is_remote {
            // On a manager, the user's login is the host's. With it, a lookup fetches one manifest.
            Logins::read(services).await.unwrap_or_default()
        } else {
            Logins::default()
        };
        report_moved_names(services, saved, hosts[0], output).await?;
        let mut ranked = services.to_vec();
        ranked.retain(|service| !saved.contains_key(&service.key));
        ranked.sort_by_key(|service| {
            (service.has_build, service.pull_policy.as_deref() == Some("always"))
        });
        let deciding: BTreeMap<_, _> =
            ranked.into_iter().map(|service| (service.image.clone(), service)).collect();
        let found = deciding.values().map(async |service| {
            let users = services.iter().filter(|other| other.image == service.image);
            let released = users.clone().filter_map(|user| releases.current.get(&user.key));
            let released = Vec::from_iter(released.filter(|image| image.name == service.image));
            let containers: Vec<_> = users.flat_map(|user| started(user, world)).collect();
            let search = Search {
                hosts: &hosts,
                service,
                containers: &containers,
                released: Released { images: &released, unix_seconds: releases.unix_seconds },
                dry_run: options.dry_run,
                follows_tag: options.resolve_image != ResolveImage::Never,
                login: logins.for_image(&service.image),
                report: &|line| output.explain(line),
            };
            Box::pin(find_or_build(&search, workstation.as_ref(), input, options, output)).await
        });
        let found = all(found).await?;
        Ok(Self {
            project: input.stack.project.clone(),
            by_name: deciding.into_keys().zip(found).collect(),
            saved: saved.clone(),
            introduced: releases.introduced(),
            lacking: if options.dry_run { find_lacking(saved, &hosts).await? } else { Vec::new() },
            logins,
            stalled: Stalled::default(),
            cpus: hosts.iter().map(|host| (host.name.clone(), host.cpu().clone())).collect(),
        })
    }

    /// Sets the version of a service. It depends on the image's identity, which differs between the
    /// platforms of one registry image. The identity with which most containers are current is used.
    pub(super) fn seal(&self, service: &mut Service, files_digest: &str, world: &World) {
        if let Some(saved) = self.saved.get(&service.key) {
            project::seal(service, &saved.image(), files_digest);
            service.body["image"] = json!(saved.tag(&self.project));
            service.body["labels"][IMAGE_LABEL] = json!(saved.name);
            return;
        }
        let Choice { image, other_identities, .. } = &self.by_name[&service.image];
        let variants = other_identities.iter().chain([&image.identity]).map(|identity| {
            let mut variant = service.clone();
            let identity = identity.clone();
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

    /// Adds to `world` the hosts whose CPU an image lacks, if the plan gives it to one of them.
    /// Returns whether it has added any.
    pub(super) async fn mark_unsupported(
        &self,
        fleet: &Fleet,
        project: &Project,
        plan: &Plan,
        world: &mut World,
        output: Output<'_>,
    ) -> bool {
        let hosts = fleet.local_first();
        if hosts.iter().all(|host| host.cpu() == hosts[0].cpu()) {
            return false;
        }
        let mut is_changed = false;
        for planned in
            plan.waves.iter().flatten().filter(|planned| planned.creations().next().is_some())
        {
            let name = &project.services[&planned.key].image;
            let search = PlatformSearch {
                hosts: &hosts,
                creates_on: &|host| planned.creates_on(host),
                login: self.logins.for_image(name),
                report: &|line| output.explain(line),
            };
            let foreign = match self.saved.get(&planned.key) {
                Some(saved) => search.for_saved(saved).await,
                None => search.for_choice(&self.by_name[name]).await,
            };
            for node in world.nodes.values_mut() {
                let services = match foreign.iter().find(|found| found.host.name == node.name) {
                    Some(found) if found.emulates => &mut node.capacity.emulated,
                    Some(_) => &mut node.capacity.wrong_platform,
                    None => continue,
                };
                is_changed |= services.insert(planned.key.clone());
            }
        }
        is_changed
    }

    /// Describes the image of a sealed service for a release.
    pub(super) fn saved(&self, service: &Service) -> SavedImage {
        if let Some(saved) = self.saved.get(&service.key) {
            return saved.clone();
        }
        let mut image = SavedImage::new(&self.by_name[&service.image], &service.image_identity);
        let introduced = self.introduced.get(&(image.name.clone(), image.identity.clone()));
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed();
        image.since_unix_seconds = Some(introduced.copied().unwrap_or(now));
        image
    }

    /// Gives the hosts' copies of these services' images their release tags, and gives every
    /// manager those that no registry has. A failure is a warning, so that a host with a full disk
    /// does not block the move of its replicas.
    pub(super) async fn keep(&self, services: &[&Service], fleet: &Fleet, output: Output<'_>) {
        let images = services.iter().map(|service| self.saved(service));
        let by_tag: BTreeMap<_, _> =
            images.map(|image| (image.tag(&self.project), image)).collect();
        let copies =
            by_tag.values().flat_map(|image| fleet.hosts.iter().map(move |host| (image, host)));
        let managers = fleet.hosts.iter().filter(|host| host.is_manager).count();
        let kept = copies.map(async |(image, host)| {
            let report = |line: &str| output.explain(line);
            let attempt = async || {
                if host.is_manager && image.digest.is_none() {
                    self.supply(image, fleet, &report).store(host).await.err()
                } else {
                    image.protect(host).await.err()
                }
            };
            let mut failure = attempt().await;
            // No other manager can supply a rollback, so the only one gets a second attempt.
            if failure.is_some() && host.is_manager && managers == 1 {
                failure = attempt().await;
            }
            if let Some(failure) = failure {
                let node = &host.name;
                report(&format!(
                    "warning: a rollback to this release cannot rely on {node}: {failure}"
                ));
            }
        });
        join_all(kept).await;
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
        let mut failures = Vec::new();
        for planned in plan.waves.iter().flatten() {
            let name = &project.services[&planned.key].image;
            let Some(saved) = self.saved.get(&planned.key) else {
                deliveries
                    .extend(planned.creations().map(|node| ((name, node), &self.by_name[name])));
                continue;
            };
            let lacking = self.lacking.iter();
            for (_, node) in
                lacking.filter(|(key, node)| *key == planned.key && planned.creates_on(node))
            {
                match &saved.digest {
                    Some(digest) => {
                        output.notice(&format!("whether {node} can pull {digest} was not checked"))
                    }
                    None => failures.push(saved.missing(node)),
                }
            }
        }
        for ((name, node), Choice { image, architecture, unsent, variants, .. }) in deliveries {
            let Some(cpu) = self.cpus.get(node) else { continue };
            let machine = cpu.machine.as_str();
            let architecture =
                variants.get(machine).map_or(architecture, |variant| &variant.architecture);
            if unsent.is_some() {
                failures.extend(images::check_unsent(image, architecture, node, cpu).err());
            } else if image.digest.is_none() || machine == self.machine(&image.source) {
                failures.extend(images::check_architecture(image, architecture, node, cpu).err());
            } else if !images::runs_on(image, architecture, machine) {
                output.notice(&format!("whether {name} can run on {node} was not checked"));
            }
        }
        combine(failures)
    }

    /// Gives the manager the images that only this machine has, if their hosts can run them.
    pub(super) async fn upload(
        &self,
        cluster: &Cluster<'_>,
        fleet: &Fleet,
        project: &Project,
        plan: &Plan,
    ) -> Result<(), Failure> {
        let unsent = Vec::from_iter(self.by_name.values().filter(|choice| choice.unsent.is_some()));
        if !unsent.is_empty() {
            self.preview(project, plan, Output(&|_, _| {}))?;
        }
        for choice in unsent {
            let shell = Shell::new(cluster.dialer.local());
            let manager = fleet.host(&choice.image.source)?;
            Workstation(&shell).send(choice, manager, &|line| cluster.output.explain(line)).await?;
        }
        Ok(())
    }

    /// The ID of a service's image on `host`, if that has it.
    pub(super) async fn id_on(
        &self,
        service: &Service,
        host: &Host,
    ) -> Result<Option<String>, Failure> {
        let stored = match self.saved.get(&service.key) {
            Some(saved) => saved.find_on(host).await?.map(|(stored, _)| stored),
            None if service.image_identity.is_empty() => None,
            None => images::find_chosen(&self.by_name[&service.image], host).await?,
        };
        Ok(stored.map(|stored| stored.id))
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
        let report = |line: &str| output.explain(line);
        if let Some(saved) = self.saved.get(&service.key) {
            return Box::pin(self.supply(saved, fleet, &report).deliver(host)).await;
        }
        let choice = &self.by_name[&service.image];
        let login = self.logins.for_image(&service.image);
        images::deliver(choice, fleet.host(&choice.image.source)?, host, login, &report).await
    }

    fn supply<'a>(
        &'a self,
        saved: &'a SavedImage,
        fleet: &'a Fleet,
        report: images::Report<'a>,
    ) -> ImageSources<'a> {
        ImageSources {
            saved,
            hosts: fleet.local_first(),
            login: self.logins.for_image(&saved.name),
            stalled: &self.stalled,
            report,
        }
    }

    fn machine(&self, node: &str) -> &str {
        self.cpus.get(node).map_or("", |cpu| cpu.machine.as_str())
    }
}

/// Returns those images of the `current` release that a deployment from files does not look up
/// again: as in Swarm, the registry images of the services whose image name is unchanged.
pub(super) fn unresolved(
    mode: ResolveImage,
    services: &[&Service],
    current: &BTreeMap<String, SavedImage>,
) -> BTreeMap<String, SavedImage> {
    let unchanged = services.iter().filter_map(|service| {
        let saved = current.get(&service.key).filter(|saved| saved.name == service.image)?;
        (mode != ResolveImage::Always && saved.digest.is_some())
            .then(|| (service.key.clone(), saved.clone()))
    });
    unchanged.collect()
}

/// Removes the project's release tags from all hosts, except those of the `kept` images.
pub(super) async fn release_others(fleet: &Fleet, kept: &[&SavedImage]) -> Result<(), Failure> {
    all(fleet.hosts.iter().map(|host| untag_others(host, kept))).await.map(drop)
}

/// Names the services that do not get the image which the user has built or pulled under its name.
async fn report_moved_names(
    services: &[&Service],
    saved: &BTreeMap<String, SavedImage>,
    local: &Host,
    output: Output<'_>,
) -> Result<(), Failure> {
    for (key, image) in services.iter().filter_map(|service| saved.get_key_value(&service.key)) {
        if image.has_moved_on(local).await? {
            output.notice(&format!(
                "{key} runs the image of the release, although {} is another image on {}",
                image.name, local.name
            ));
        }
    }
    Ok(())
}

/// Returns the value of [`Images::lacking`].
async fn find_lacking(
    saved: &BTreeMap<String, SavedImage>,
    hosts: &[&Host],
) -> Result<Vec<(String, String)>, Failure> {
    let mut lacking = Vec::new();
    for (key, image) in saved {
        let copies = all(hosts.iter().map(|host| image.find_on(host))).await?;
        let (with, without): (Vec<_>, Vec<_>) =
            hosts.iter().zip(copies).partition(|(_, copy)| copy.is_some());
        if !with.iter().any(|(host, _)| host.is_manager) {
            lacking.extend(without.iter().map(|(host, _)| (key.clone(), host.name.clone())));
        }
    }
    Ok(lacking)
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
    workstation: Option<&Workstation<'_>>,
    input: &Input,
    options: &UpOptions,
    output: Output<'_>,
) -> Result<Choice, Failure> {
    let Service { key, image: name, has_build, pull_policy, .. } = search.service;
    let rebuilds = *has_build && (options.build || pull_policy.as_deref() == Some("build"));
    let mut found = match workstation {
        _ if rebuilds => None,
        Some(workstation) => workstation.choose(search).await?,
        None => search.choose().await?,
    };
    if let Some(refusal) = found.as_mut().and_then(|choice| choice.refusal.take()) {
        return Err(refusal);
    }
    if let Some(workstation) = workstation.filter(|_| found.is_none() && *has_build) {
        workstation.require(search.service).await?;
    }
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
        let shell = workstation.map_or(&search.hosts[0].shell, |workstation| workstation.0);
        config::build(shell, &input.stack.project, compose_flags, stdin.as_deref(), key).await?;
        found = match workstation {
            Some(workstation) => workstation.built(search).await?,
            None => search.choose().await?,
        };
    }
    let hint = match workstation {
        Some(_) if !options.registry_auth => {
            "check its name, add --with-registry-auth after `docker login`, or build it here"
        }
        Some(_) => "check its name and `docker login`, or build or load it on this machine",
        None => "check its name and `docker login`, or build or load it on this host",
    };
    found.ok_or_else(|| {
        Failure::new(format!("image {name} of service {key} was not found, so nothing was changed"))
            .hint(hint)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_image_gets_the_time_of_the_run() {
        let service =
            |identity: &str| Service { image_identity: identity.into(), ..Service::default() };
        let mut images = Images::default();
        images.by_name.insert(String::new(), Choice::default());
        let mut old = images.saved(&service("old"));
        for (since, expected) in [(Some(100), 100), (None, 200)] {
            old.since_unix_seconds = since;
            let current = [("web".into(), old.clone())].into();
            let releases = ReleaseImages { current, unix_seconds: 200, ..ReleaseImages::default() };
            images.introduced = releases.introduced();
            assert_eq!(images.saved(&service("old")).since_unix_seconds, Some(expected));
            assert!(images.saved(&service("new")).since_unix_seconds > Some(200));
        }
    }
}
