//! The operations that deploy a saved release, and what a run takes from it in place of the files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use api::error::Failure;
use api::types::ReleaseId;
use serde_json::json;

use super::format::Release;
use crate::files::Bundle;
use crate::images::SavedImage;
use crate::model::{Kind, Project, Scope, Service, World};
use crate::project::values::members;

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
    },
    /// Even out the stateless replicas.
    Rebalance,
    /// Move the stateless replicas off this drained node.
    Vacate(String),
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
            Self::SetImage { service, image } => write!(formatter, "update {service} to {image}"),
            Self::Rebalance => write!(formatter, "rebalance"),
            Self::Vacate(node) => write!(formatter, "move off {node}"),
        }
    }
}

/// A saved release with an [`Operation`] applied to it.
pub struct Replay {
    pub(crate) release: Release,
    pub(crate) operation: Operation,
    /// The project's releases when this one was read, which was before the project was locked.
    pub(crate) based_on: Vec<ReleaseId>,
    /// The keys of the services that the operation has edited.
    pub(crate) edited: BTreeSet<String>,
}

impl Replay {
    pub(crate) fn new(
        project: &str,
        mut release: Release,
        operation: Operation,
        based_on: Vec<ReleaseId>,
    ) -> Result<Self, Failure> {
        let manifest = &mut release.manifest;
        let (deploy, number) = (manifest.stack(project)?.startup.deploy, manifest.number);
        let mut edited = BTreeSet::new();
        let mut find = |name: &str| {
            let key = deploy.keys().find(|key| key.eq_ignore_ascii_case(name));
            edited.extend(key.cloned());
            key.ok_or_else(|| {
                Failure::new(format!("release {number} of {project} has no containers of {name}"))
                    .hint("deploy the service from its files first")
            })
        };
        match &operation {
            Operation::Scale(counts) => {
                for (name, count) in counts {
                    let key = find(name)?;
                    if deploy[key].global {
                        return Err(Failure::new(format!("cannot scale {key}"))
                            .because_of("it is global, so it has one container on each host")
                            .hint("change `deploy.mode` in the file, and deploy it"));
                    }
                    if deploy[key].replicas != *count {
                        manifest.document.set_replicas(key, *count);
                    }
                }
            }
            Operation::SetImage { service, image } => {
                let key = find(service)?;
                if manifest.config["services"][key]["image"] != *image {
                    manifest.document.set_image(key, image);
                }
                let settings = &mut manifest.config["services"][key];
                (settings["image"], settings["build"]) = (json!(image), json!(null));
            }
            Operation::Rollback(_) | Operation::Rebalance | Operation::Vacate(_) => {}
        }
        Ok(Self { release, operation, based_on, edited })
    }

    /// The number of the release.
    pub fn number(&self) -> u32 {
        self.release.manifest.number
    }

    /// The keys of the services that the operation has edited. It is empty if it concerns all.
    pub fn edited_services(&self) -> &BTreeSet<String> {
        &self.edited
    }

    /// Placeholders for the variables that supplied secrets and configs, whose contents are saved.
    pub(crate) fn variables(&self) -> BTreeMap<String, String> {
        let config = &self.release.manifest.config;
        let definitions = members(&config["secrets"]).chain(members(&config["configs"]));
        let names = definitions.filter_map(|(_, definition)| definition["environment"].as_str());
        names.map(|name| (name.to_owned(), String::new())).collect()
    }

    /// The part of the project that the operation changes.
    pub(crate) fn scope(&self, project: &Project) -> Result<Scope, Failure> {
        let mut scope = Scope { services: self.edited.clone(), ..Scope::default() };
        match &self.operation {
            Operation::Rollback(_) => return Ok(Scope { prune: true, ..scope }),
            Operation::Rebalance => scope.rebalance = true,
            Operation::Vacate(node) => scope.vacate = Some(node.clone()),
            Operation::Scale(_) | Operation::SetImage { .. } => {}
        }
        // A move must not run a migration again. A sidecar is replaced with its owner.
        let is_included = |service: &Service, keys: &BTreeSet<String>| match self.edited.is_empty()
        {
            true => service.kind != Kind::Job,
            false => !service.shares.is_disjoint(keys),
        };
        while let Some(next) = project.services.values().find(|service| {
            !scope.services.contains(&service.key) && is_included(service, &scope.services)
        }) {
            scope.services.insert(next.key.clone());
        }
        if scope.services.is_empty() {
            return Err(Failure::new(format!("{} has no replicas to move", project.name))
                .because_of("its release has only jobs"));
        }
        Ok(scope)
    }

    /// What must stay on the vacated node, because the release does not have it.
    pub(crate) fn unreleased(&self, world: &World) -> Vec<String> {
        let Operation::Vacate(node) = &self.operation else { return Vec::new() };
        let saved = &self.release.manifest.services;
        let placed = world.deployments.values().filter(|record| {
            record.replicas > 0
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

    /// Refuses a sealed service that differs from the saved one.
    pub(crate) fn verify(&self, Service { key, version, .. }: &Service) -> Result<(), Failure> {
        match self.release.manifest.services.get(key) {
            Some(saved) if saved.version == *version || !self.keeps_image(key) => Ok(()),
            _ => Err(self.not_reproduced(key)),
        }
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
