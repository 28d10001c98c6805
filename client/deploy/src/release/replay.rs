//! The operations that deploy a saved release, and what a run takes from it in place of the files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use api::error::Failure;
use api::types::{ProjectState, RunOperation};
use serde_json::json;

use super::format::{Manifest, Release};
use super::objects::StoredObject;
use super::rotation::RotatedSecret;
use crate::files::Bundle;
use crate::files::saved::{Blobs, SavedFiles};
use crate::images::SavedImage;
use crate::model::{
    Bytes, Container, File, Kind, MoveOptions, Project, Scope, Service, State, StoreKey, World,
};
use crate::project;
use crate::view::{self, Settings};

/// What to do with a project's saved releases. Services are named in any letter case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Return to the release with this number, or else to the previous one.
    Rollback(Option<u32>),
    /// Set the number of replicas of these services.
    Scale(BTreeMap<String, u32>),
    /// Give a service another image.
    SetImage {
        /// The service.
        service: String,
        /// The image's name.
        image: String,
        /// The number of its replicas, if that changes too.
        replicas: Option<u32>,
    },
    /// Deploy this service as it is saved.
    Redeploy(String),
    /// Even out the stateless replicas.
    Rebalance,
    /// Move the stateless replicas off this drained node.
    Vacate(String),
    /// Move services to another node, together with their data.
    MoveData(MoveOptions),
}

impl From<&Operation> for RunOperation {
    fn from(operation: &Operation) -> Self {
        match operation {
            Operation::Rollback(_) => Self::Rollback,
            Operation::Scale(_) => Self::Scale,
            Operation::SetImage { .. } | Operation::Redeploy(_) => Self::Update,
            Operation::Rebalance | Operation::Vacate(_) | Operation::MoveData(_) => Self::Move,
        }
    }
}

/// Formats as the description of a release.
impl fmt::Display for Operation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rollback(None) => write!(formatter, "roll back"),
            Self::Rollback(Some(number)) => write!(formatter, "roll back to {number}"),
            Self::Scale(counts) => {
                write!(formatter, "scale")?;
                counts.iter().try_for_each(|(key, count)| write!(formatter, " {key}={count}"))
            }
            Self::SetImage { service, image, replicas } => {
                write!(formatter, "update {service} to {image}")?;
                replicas.map_or(Ok(()), |count| write!(formatter, ", scale {service}={count}"))
            }
            Self::Redeploy(service) => write!(formatter, "update {service}"),
            Self::Rebalance => write!(formatter, "rebalance"),
            Self::Vacate(node) => write!(formatter, "move off {node}"),
            Self::MoveData(options) => {
                write!(formatter, "move {} to {}", options.subject, options.to)
            }
        }
    }
}

/// A saved release with an [`Operation`] applied to it.
pub struct Replay {
    pub(crate) release: Release,
    pub(crate) operation: Operation,
    /// The project's records when the release was read, which was before the project was locked.
    pub(crate) based_on: ProjectState,
    /// The keys of the services that the operation has edited.
    pub(crate) edited: BTreeSet<String>,
    /// The keys of the services that get their saved version from the unedited release.
    reproduced: BTreeSet<String>,
}

impl Replay {
    pub(crate) fn new(
        project: &str,
        mut release: Release,
        operation: Operation,
        based_on: ProjectState,
    ) -> Result<Self, Failure> {
        let manifest = &mut release.manifest;
        let stack = manifest.stack(project)?;
        let reproduced = reproduced(manifest, &stack)?;
        let deploy = stack.startup.deploy;
        let number = manifest.number;
        let mut edited = BTreeSet::new();
        let mut find = |name: &str| {
            let key = deploy.keys().find(|key| key.eq_ignore_ascii_case(name));
            edited.extend(key.cloned());
            key.ok_or_else(|| {
                Failure::new(format!("release {number} of {project} has no containers of {name}"))
                    .hint("deploy the service from its files first")
            })
        };
        let mut scale = |key: &String, count: u32| {
            if deploy[key].global {
                return Err(Failure::new(format!("cannot scale {key}"))
                    .because_of("it is global, so it has one container on each host")
                    .hint("change `deploy.mode` in the file, and deploy it"));
            }
            if deploy[key].replicas != count {
                manifest.document.set_replicas(key, count);
            }
            Ok(())
        };
        match &operation {
            Operation::Scale(counts) => {
                for (name, count) in counts {
                    scale(find(name)?, *count)?;
                }
            }
            Operation::Redeploy(service) => _ = find(service)?,
            Operation::SetImage { service, image, replicas } => {
                let key = find(service)?;
                if let Some(count) = replicas {
                    scale(key, *count)?;
                }
                let settings = &mut manifest.config["services"][key];
                if view::read::<Settings<'_>>(settings).image != Some(image.as_str()) {
                    manifest.document.set_image(key, image);
                }
                settings["image"] = json!(image);
                settings["build"] = json!(null);
            }
            Operation::Rollback(_)
            | Operation::Rebalance
            | Operation::Vacate(_)
            | Operation::MoveData(_) => {}
        }
        Ok(Self { release, operation, based_on, edited, reproduced })
    }

    /// Gives the services the current values of the stored secrets. A replaced password may have
    /// been revoked or leaked.
    pub(crate) fn take_stored_secrets(
        &mut self,
        project: &str,
        objects: &[StoredObject],
    ) -> Result<(), Failure> {
        let number = self.number();
        self.replace_files(project, |key, file| {
            let Some(stored) = StoreKey::for_file(file).filter(StoreKey::is_secret) else {
                return Ok(None);
            };
            StoredObject::value(objects, &stored).map(Some).ok_or_else(|| {
                Failure::new(format!("{key} in release {number} needs the {stored}"))
                    .because_of("it was removed from the store")
                    .hint("create it again, or deploy files that do not use it")
            })
        })
    }

    /// Gives the services the values of the `rotated` secrets, which are among the `blobs`.
    pub(crate) fn take_rotated_secrets(
        &mut self,
        project: &str,
        rotated: &[RotatedSecret],
        blobs: &Blobs,
    ) -> Result<(), Failure> {
        self.replace_files(project, |key, file| {
            let secret =
                rotated.iter().find(|secret| secret.service == key && secret.target == file.target);
            Ok(secret.and_then(|secret| blobs.get(&secret.blob)).cloned())
        })
    }

    /// Replaces each file for which `content` returns one, given its service's key. The services
    /// get the versions that follow from that.
    fn replace_files(
        &mut self,
        project: &str,
        content: impl Fn(&str, &File) -> Result<Option<Bytes>, Failure>,
    ) -> Result<(), Failure> {
        let manifest = &self.release.manifest;
        let built = build(manifest, &manifest.stack(project)?)?;
        for (key, mut service) in built.services {
            if !self.reproduced.contains(&key) {
                continue;
            }
            let mut bundle = self.files(&mut service)?;
            let mut is_replaced = false;
            for file in &service.files {
                if let Some(value) = content(&key, file)? {
                    bundle.set_content(&file.target, &value);
                    is_replaced = true;
                }
            }
            if !is_replaced {
                continue;
            }
            bundle.update_digests(&mut service);
            let Release { manifest, blobs } = &mut self.release;
            let saved = manifest.services.get_mut(&key).expect("it is reproduced");
            project::seal(&mut service, &saved.image.image(), &bundle.digest);
            saved.files = SavedFiles::new(&service, &bundle, blobs);
            saved.version = service.version;
        }
        Ok(())
    }

    /// The number of the release.
    pub fn number(&self) -> u32 {
        self.release.manifest.number
    }

    /// The keys of the services that the operation has edited. It is empty if it concerns all.
    pub fn edited_services(&self) -> &BTreeSet<String> {
        &self.edited
    }

    /// The part of the project that the operation changes. If that is nothing, the project loses
    /// its services, because an empty scope selects all.
    pub(crate) fn scope(&self, project: &mut Project, world: &World) -> Scope {
        let mut scope =
            Scope { services: self.edited.clone(), is_replay: true, ..Scope::default() };
        match &self.operation {
            Operation::Rollback(_) => return Scope { prune: true, ..scope },
            Operation::Rebalance => scope.rebalance = true,
            Operation::Vacate(node) => scope.vacate = Some(node.clone()),
            Operation::MoveData(_) => scope.is_exact = true,
            Operation::Scale(_) | Operation::SetImage { .. } | Operation::Redeploy(_) => {}
        }
        // A move must not run a migration again. A sidecar is replaced with its owner.
        let is_included = |service: &Service, keys: &BTreeSet<String>| {
            let is_movable = service.kind != Kind::Job && !may_have_completed(service, world);
            self.edited.is_empty() && is_movable || !service.shares.is_disjoint(keys)
        };
        while let Some(next) = project.services.values().find(|service| {
            !scope.services.contains(&service.key) && is_included(service, &scope.services)
        }) {
            scope.services.insert(next.key.clone());
        }
        if scope.services.is_empty() && !scope.is_exact {
            project.services.clear();
        }
        scope
    }

    /// A notice for each service that a move leaves out, because it may have completed.
    pub(crate) fn skipped(&self, project: &Project, world: &World) -> Vec<String> {
        let services = project.services.values().filter(|service| service.shares.is_empty());
        let skipped =
            services.filter(|service| self.is_move() && may_have_completed(service, world));
        let notices = skipped.map(|service| {
            format!(
                "{}: is not moved or started, because a missing replica may have completed; `{}` \
                 starts it again",
                service.key,
                service.command()
            )
        });
        notices.collect()
    }

    /// Whether the operation only moves replicas, so that the release stays as it is.
    pub(crate) fn is_move(&self) -> bool {
        matches!(
            self.operation,
            Operation::Rebalance | Operation::Vacate(_) | Operation::MoveData(_)
        )
    }

    /// The options of `volume move`.
    pub(crate) fn data_move(&self) -> Option<&MoveOptions> {
        match &self.operation {
            Operation::MoveData(options) => Some(options),
            _ => None,
        }
    }

    /// Whether every service keeps its saved version.
    pub(crate) fn keeps_versions(&self) -> bool {
        !matches!(self.operation, Operation::SetImage { .. })
    }

    /// What must stay on the vacated node, because the release does not have it.
    pub(crate) fn unreleased(&self, world: &World) -> Vec<String> {
        let Operation::Vacate(node) = &self.operation else { return Vec::new() };
        let saved = &self.release.manifest.services;
        let runs = |name: &str| {
            let mut here = world.all_containers().filter(|container| container.node == *node);
            here.any(|container| {
                container.state == State::Running && container.service.eq_ignore_ascii_case(name)
            })
        };
        let placed = world.deployments.values().filter(|record| {
            (record.replicas > 0 || runs(&record.service))
                && record.nodes.contains_key(node)
                && !saved.keys().any(|key| key.eq_ignore_ascii_case(&record.service))
        });
        let line = |service| format!("{service} stays on {node}, because no saved release has it");
        placed.map(|record| line(&record.service)).collect()
    }

    /// The images of the services that keep theirs, by key.
    pub(crate) fn images(&self) -> BTreeMap<String, SavedImage> {
        let kept = self.release.manifest.services.iter().filter(|(key, _)| self.keeps_image(key));
        kept.map(|(key, service)| (key.clone(), service.image.clone())).collect()
    }

    /// The saved files of a service.
    pub(crate) fn files(&self, service: &mut Service) -> Result<Bundle, Failure> {
        let saved = self.release.manifest.services.get(&service.key);
        let bundle = saved.and_then(|saved| saved.files.restore(service, &self.release.blobs));
        bundle.ok_or_else(|| self.not_reproduced(&service.key))
    }

    /// The [`writable_files`](super::SavedService::writable_files) of a service.
    pub(crate) fn writable_files(&self, key: &str) -> impl Iterator<Item = &String> {
        let saved = self.release.manifest.services.get(key);
        saved.into_iter().flat_map(|saved| &saved.writable_files)
    }

    /// Refuses a sealed service that differs from the saved one. Except in a rollback, also refuses
    /// one that runs another version, because the operation would undo that update.
    pub(crate) fn verify(&self, service: &Service, world: &World) -> Result<(), Failure> {
        let Service { key, version, .. } = service;
        let manifest = &self.release.manifest;
        let saved = manifest.services.get(key).filter(|_| self.reproduced.contains(key));
        if !saved.is_some_and(|saved| saved.version == *version || !self.keeps_image(key)) {
            return Err(self.not_reproduced(key));
        }
        let mut others = deviations(world, manifest);
        let other = others.find(|container| {
            container.service == *key && container.version.as_ref() != Some(version)
        });
        let other = other.filter(|_| !matches!(self.operation, Operation::Rollback(_)));
        let (Some(Container { node, .. }), number) = (other, manifest.number) else {
            return Ok(());
        };
        let mut hint = format!(
            "run `{}` again, or `overlayd stack rollback {} --to {number}`",
            service.command(),
            service.project
        );
        if service.data_mounts().any(|mount| mount.writable) {
            hint += " if that release can still read the data";
        }
        Err(Failure::new(format!("{key} on {node} runs another version than release {number}"))
            .because_of("a deployment did not finish or missed that host, or `rollout` has run")
            .hint(hint))
    }

    fn keeps_image(&self, key: &str) -> bool {
        !(matches!(self.operation, Operation::SetImage { .. }) && self.edited.contains(key))
    }

    fn not_reproduced(&self, key: &str) -> Failure {
        Failure::new(format!("release {} does not reproduce service {key}", self.number()))
            .because_of("a run that left the service out may have changed its networks or volumes")
            .hint("deploy the service from its files")
    }
}

/// Whether a service that may exit has lost a container, and its record lists no tasks that would
/// say why.
fn may_have_completed(service: &Service, world: &World) -> bool {
    let Some(record) = world.deployments.get(&service.key) else { return false };
    let present = world.all_containers().filter(|container| container.service == service.key);
    let backends = world.backends.get(&service.key).into_iter().flatten();
    let cut_off = backends.filter(|(node, _)| world.is_down(node)).flat_map(|(_, ids)| ids);
    let wanted =
        if service.deploy.global { record.nodes.len() } else { service.deploy.replicas as usize };
    service.kind == Kind::MayExit
        && record.job_versions.is_empty()
        && present.count() + cut_off.count() < wanted
}

/// The replicas whose version is not that of `release`, without the services that it leaves out.
pub(crate) fn deviations<'a>(
    world: &'a World,
    release: &'a Manifest,
) -> impl Iterator<Item = &'a Container> {
    world.all_containers().filter(|container| {
        let Container { service, node, version: Some(version), .. } = container else {
            return false;
        };
        let differs = match release.services.get(service) {
            Some(saved) => saved.version != *version,
            None => !release.document.keys("services").any(|key| key.eq_ignore_ascii_case(service)),
        };
        let record = world.deployments.get(service);
        let is_placed = record.is_some_and(|record| record.nodes.contains_key(node));
        differs && is_placed && !container.is_standby()
    })
}

/// The unsealed services of a release, whose document gives `stack`.
pub(crate) fn build(release: &Manifest, stack: &compose::Stack) -> Result<Project, Failure> {
    let Manifest { config, directory, .. } = release;
    project::build(stack, config, &BTreeMap::new(), directory, &release.variables())
}

fn reproduced(release: &Manifest, stack: &compose::Stack) -> Result<BTreeSet<String>, Failure> {
    let equal = build(release, stack)?.services.into_iter().filter_map(|(key, mut service)| {
        let saved = release.services.get(&key)?;
        project::seal(&mut service, &saved.image.image(), &saved.files.digest);
        (service.version == saved.version).then_some(key)
    });
    Ok(equal.collect())
}
