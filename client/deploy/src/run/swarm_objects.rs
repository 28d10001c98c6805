//! The parts of Swarm's objects that a move needs, with the names of Docker's API.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;
use types::swarm_api::STACK_NAMESPACE;

use crate::model::SwarmTask;
use crate::release::objects::ObjectKind;
use crate::view::PortMode;

pub(super) type Labels = BTreeMap<String, String>;

/// A stack as Swarm runs it. It is empty if Swarm has no such stack.
#[derive(Clone, Debug, Default)]
pub struct SwarmStack {
    pub(super) services: Vec<ServiceSpec>,
    /// The current task of each replica.
    pub(super) tasks: Vec<SwarmTask>,
    /// The names of the services that are jobs.
    pub(super) jobs: BTreeSet<String>,
    /// The digests of the secrets and configs, by service name and target.
    pub(super) file_digests: BTreeMap<(String, String), String>,
    /// The stack's own secrets and configs that a service uses, and that could not be saved.
    pub(super) unsaved: Vec<String>,
}

/// Declares structs whose fields may be absent or null. A field of another type is an error.
macro_rules! objects {
    ($(
        $(#[$about:meta])*
        struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* }
    )*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub(super) struct $name {
            $($(#[$attribute])* #[serde(deserialize_with = "nullable")] pub(super) $field: $type,)*
        }
    )*};
}

fn nullable<'a, D: serde::Deserializer<'a>, T: Deserialize<'a> + Default>(
    field: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(field)?.unwrap_or_default())
}

objects! {
    struct SwarmNode {
        #[serde(rename = "ID")]
        id: String,
        spec: NodeSpec,
        description: NodeDescription,
        status: NodeStatus,
    }

    struct NodeSpec {
        labels: Labels,
        role: Role,
        availability: Availability,
    }

    struct NodeDescription {
        hostname: String,
    }

    struct NodeStatus {
        state: NodeState,
        addr: String,
    }

    /// A task as the managers know it.
    struct ScheduledTask {
        #[serde(rename = "ServiceID")]
        service_id: String,
        #[serde(rename = "NodeID")]
        node_id: String,
        status: TaskStatus,
    }

    struct TaskStatus {
        state: TaskState,
        container_status: ContainerStatus,
    }

    struct ContainerStatus {
        /// Empty until the node has reported it.
        #[serde(rename = "ContainerID")]
        id: String,
    }

    struct SwarmService {
        #[serde(rename = "ID")]
        id: String,
        spec: ServiceSpec,
    }

    struct ServiceSpec {
        name: String,
        labels: Labels,
        task_template: TaskTemplate,
        mode: Mode,
        endpoint_spec: EndpointSpec,
        /// Where old clients have put the task's networks.
        networks: Vec<Attachment>,
    }

    struct EndpointSpec {
        ports: Vec<PortConfig>,
    }

    struct PortConfig {
        protocol: String,
        target_port: u32,
        /// 0 if Swarm chooses it.
        published_port: u32,
        publish_mode: PortMode,
    }

    struct Mode {
        replicated: Option<Replicated>,
        replicated_job: Option<Value>,
        global_job: Option<Value>,
    }

    struct Replicated {
        replicas: u64,
    }

    struct TaskTemplate {
        container_spec: ContainerSpec,
        networks: Vec<Attachment>,
        resources: TaskResources,
    }

    struct TaskResources {
        limits: ResourceAmounts,
        reservations: ResourceAmounts,
    }

    /// An amount that is not positive is unset.
    struct ResourceAmounts {
        #[serde(rename = "NanoCPUs")]
        nano_cpus: f64,
        memory_bytes: f64,
        pids: f64,
    }

    struct Attachment {
        /// The network's ID.
        target: String,
    }

    struct ContainerSpec {
        image: String,
        /// A file's `entrypoint`.
        command: Vec<String>,
        /// A file's `command`.
        args: Vec<String>,
        env: Vec<String>,
        secrets: Vec<Reference>,
        configs: Vec<Reference>,
    }

    struct Reference {
        #[serde(rename = "SecretID", alias = "ConfigID")]
        id: String,
        file: ReferencedFile,
    }

    struct ReferencedFile {
        name: String,
    }

    struct SwarmNetwork {
        id: String,
        name: String,
        driver: String,
        ingress: bool,
        internal: bool,
        #[serde(rename = "EnableIPv6")]
        ipv6: bool,
        #[serde(rename = "IPAM")]
        ipam: Ipam,
        options: Labels,
        labels: Labels,
    }

    struct Ipam {
        config: Vec<Pool>,
    }

    struct Pool {
        subnet: String,
        #[serde(rename = "IPRange")]
        ip_range: String,
    }

    /// A secret or a config.
    struct SwarmObject {
        #[serde(rename = "ID")]
        id: String,
        spec: ObjectSpec,
    }

    struct ObjectSpec {
        name: String,
        labels: Labels,
        /// A config's value in Base64. Swarm never returns that of a secret.
        data: String,
        driver: Option<Value>,
        templating: Option<Value>,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Manager,
    #[default]
    Worker,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Availability {
    #[default]
    Active,
    Pause,
    Drain,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum NodeState {
    Ready,
    #[default]
    #[serde(other)]
    Down,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TaskState {
    Running,
    Complete,
    #[default]
    #[serde(other)]
    Other,
}

impl ServiceSpec {
    pub(super) fn stack(&self) -> Option<&String> {
        self.labels.get(STACK_NAMESPACE)
    }

    pub(super) fn image(&self) -> &str {
        &self.task_template.container_spec.image
    }

    pub(super) fn is_job(&self) -> bool {
        self.mode.replicated_job.is_some() || self.mode.global_job.is_some()
    }

    pub(super) fn is_on(&self, network: &SwarmNetwork) -> bool {
        let mut attachments = self.task_template.networks.iter().chain(&self.networks);
        attachments.any(|attachment| attachment.target == network.id)
    }

    /// The path at which the tasks have a secret or a config, if they use it.
    pub(super) fn target(&self, kind: ObjectKind, object: &SwarmObject) -> Option<String> {
        let container = &self.task_template.container_spec;
        let (references, directory) = match kind {
            ObjectKind::Secret => (&container.secrets, "/run/secrets"),
            ObjectKind::Config => (&container.configs, ""),
        };
        let name = &references.iter().find(|reference| reference.id == object.id)?.file.name;
        Some(if name.starts_with('/') { name.clone() } else { format!("{directory}/{name}") })
    }
}
