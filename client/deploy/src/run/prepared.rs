//! The result of preparing a run, which all later stages read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use api::error::Failure;
use api::types::{Project as ProjectRecord, ReleaseId, Run, RunHistory, ServiceRequest};
use serde_json::Value;

use super::copies::Copies;
use super::definitions::Comparison;
use super::fleet::Fleet;
use super::image_volumes::ImageVolumes;
use super::images::Images;
use super::seeds::Seeds;
use crate::files::Bundle;
use crate::host::Host;
use crate::model::{DataMove, Plan, Project, Scope, ServiceName, World};
use crate::output::Output;
use crate::release::runs;

/// The directory of the copied files, by node and service.
pub(super) type Uploads = BTreeMap<(String, String), String>;

/// A plan, with the locked hosts and the state that it is based on.
pub(super) struct Prepared {
    pub(super) fleet: Fleet,
    pub(super) project: Project,
    pub(super) world: World,
    pub(super) scope: Scope,
    pub(super) plan: Plan,
    /// The move that must precede the plan. `world` is the state after it.
    pub(super) data_move: Option<DataMove>,
    /// Whether an earlier move may have left its helper containers.
    pub(super) may_have_helpers: bool,
    /// The project's definitions before the run.
    pub(super) saved: Vec<ServiceRequest>,
    /// How they differ from those of the files. A rollout changes no definition, and has none.
    pub(super) comparison: Option<Comparison>,
    /// The services before the run.
    pub(super) existing: BTreeSet<ServiceName>,
    pub(super) images: Images,
    /// Whether the run maintains saved releases. A rollout never does.
    pub(super) saves: bool,
    /// The services that have proxy labels.
    pub(super) proxied: BTreeSet<String>,
    /// The files of each selected service.
    pub(super) bundles: BTreeMap<String, Bundle>,
    pub(super) copies: Copies,
    pub(super) image_volumes: ImageVolumes,
    pub(super) seeds: Seeds,
    /// The project's dialect and releases before the run.
    pub(super) record: ProjectRecord,
    /// The recorded runs.
    pub(super) history: RunHistory,
    /// The project as Docker Compose has resolved it.
    pub(super) config: Value,
    /// The project directory that the relative mounts in `config` start at.
    pub(super) directory: PathBuf,
}

impl Prepared {
    /// The state of a run that creates no container.
    pub(super) fn without_plan(
        fleet: Fleet,
        project: Project,
        world: World,
        saved: Vec<ServiceRequest>,
    ) -> Self {
        let (scope, plan, images, saves, proxied, bundles, record, config) = Default::default();
        Self {
            fleet,
            project,
            world,
            scope,
            plan,
            saved,
            images,
            saves,
            proxied,
            bundles,
            record,
            config,
            history: RunHistory::default(),
            comparison: None,
            data_move: None,
            may_have_helpers: false,
            existing: BTreeSet::new(),
            directory: PathBuf::new(),
            copies: Copies::default(),
            image_volumes: ImageVolumes::default(),
            seeds: Seeds::default(),
        }
    }

    /// The release that `stack rollback` restores if this run fails.
    pub(super) fn last_finished(&self) -> Option<&ReleaseId> {
        runs::last_finished(self.runs(), &self.record.releases)
    }

    /// The recorded runs, oldest first.
    pub(super) fn runs(&self) -> &[Run] {
        &self.history.runs
    }

    /// Gives a host the images and files of the containers that it will create.
    pub(super) async fn supply(&self, host: &Host, output: Output<'_>) -> Result<Uploads, Failure> {
        let mut uploads = Uploads::new();
        for plan in self.plan.waves.iter().flatten().filter(|plan| plan.creates_on(&host.name)) {
            let service = &self.project.services[&plan.key];
            self.images.deliver(service, &self.fleet, host, output).await?;
            let directory = host.upload(&self.bundles[&plan.key]).await?;
            uploads.insert((host.name.clone(), plan.key.clone()), directory);
            self.seeds.create(host, &plan.key).await?;
        }
        Ok(uploads)
    }
}
