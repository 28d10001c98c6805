//! What a deployment is given: the project and the options.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::error::Failure;
use api::types::{ApplyRequest, ProjectState};

use super::definitions::use_engine_checks;
use super::journal::Journal;
use super::swarm_objects::SwarmStack;
use crate::host::SshOptions;
use crate::release::Replay;

/// A parsed project.
pub struct Input {
    /// The model of the files.
    pub stack: compose::Stack,
    /// The request that applies the whole stack.
    pub request: ApplyRequest,
    /// Where the stack came from.
    pub sources: Sources,
    /// The saved release that takes the place of the files.
    pub replay: Option<Replay>,
}

impl Input {
    /// The input that deploys the files of `stack`.
    pub fn new(stack: compose::Stack, sources: Sources) -> Self {
        let mut request = stack.to_request();
        use_engine_checks(&mut request);
        Self { stack, request, sources, replay: None }
    }

    /// Whether the project has containers from files of the other dialect.
    pub fn switches_dialect(&self, state: &ProjectState) -> bool {
        state.dialect != self.stack.startup.dialect
            && state.deployments.iter().any(|record| !record.nodes.is_empty())
    }
}

/// What Docker Compose needs to read the same project.
#[derive(Default)]
pub struct Sources {
    /// The absolute project directory.
    pub directory: PathBuf,
    /// The flags that select the files and profiles.
    pub compose_flags: Vec<OsString>,
    /// The file that was read from standard input.
    pub stdin: Option<String>,
    /// The variables of the environment and the env files.
    pub variables: BTreeMap<String, String>,
    /// The values from the cluster's store, by the paths that stand for them.
    pub stored: BTreeMap<PathBuf, Arc<Vec<u8>>>,
}

/// The options of [`up`](crate::up).
#[derive(Clone, Debug, Default)]
pub struct UpOptions {
    /// How to reach the other hosts. `None` replaces only this host's containers and changes no
    /// definition, as `overlayd rollout` does.
    pub ssh: Option<SshOptions>,
    /// The services to deploy. An empty set selects all.
    pub services: BTreeSet<String>,
    /// The services that may start without the data that they are known to have.
    pub start_empty: BTreeSet<String>,
    /// Whether healthy replicas with data may stop although others are missing or unhealthy.
    pub ignore_quorum: bool,
    /// Whether services may lose the restrictions of their old networks.
    pub lift_restrictions: bool,
    /// Whether to stop after the plan.
    pub dry_run: bool,
    /// The live stack to compare with, if the run stops after it has delivered the images.
    pub prepare: Option<SwarmStack>,
    /// The refusal of published ports that are in use. The run fails with it, unless the hosts have
    /// a Swarm that may be about to release them.
    pub taken_ports: Option<Failure>,
    /// Whether to build images that exist already.
    pub build: bool,
    /// How long a container may take to become ready.
    pub timeout: Option<Duration>,
    /// Whether the hosts pull with this user's registry credentials.
    pub registry_auth: bool,
    /// When a tag is looked up in its registry.
    pub resolve_image: ResolveImage,
    /// Whether to save a release, although the project has none yet.
    pub save: bool,
    /// Whether to take over a project that was deployed in the other dialect.
    pub switch_dialect: bool,
    /// Whether the selected services, which must be jobs, run again although they are unchanged.
    pub rerun: bool,
    /// Whether to omit the progress of single containers.
    pub quiet: bool,
    /// The entry that [`record_run`](crate::record_run) has begun.
    pub journal: Option<Journal>,
}

/// When an image's tag is looked up in its registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResolveImage {
    /// In every run.
    #[default]
    Always,
    /// When a service is new, or names another image than before.
    Changed,
    /// Only when the deploying host lacks the image.
    Never,
}
