//! The routes of the local agent's API that a deployment uses. Tests put a model behind them.

use api::client::{Client, ClientError};
use api::types::{
    ApplyAnswer, ApplyRequest, Backend, DataMoves, Deployment, DockerDaemon, Done, DrainRequest,
    MoveRequest, Network, NetworkUpdate, Node, NodeLabelsRequest, Policy, Project, ProjectState,
    RemoveRequest, ReplicaAddressRequest, ReplicaAddresses, RunHistory, ServiceDetail, WaitRequest,
};
use async_trait::async_trait;

use crate::host::lease::leases;

/// An agent that is written to only while the command has its locks.
pub(crate) struct Fenced<'a>(pub(crate) &'a dyn Agent);

/// The routes that change the cluster's records. `set_runs` and `label_node` need no lock.
const WRITES: [&str; 8] = [
    "update_network",
    "apply",
    "remove",
    "set_project",
    "set_moves",
    "set_deployment",
    "move_service",
    "drain_backend",
];

macro_rules! agent {
    ($($route:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {
        /// The local agent. Each method is the route of that name in [`api::routes`].
        #[async_trait(?Send)]
        pub(crate) trait Agent {
            $(async fn $route(&self, $($argument: &$type),*) -> Result<$answer, ClientError>;)*

            /// The cluster's protocol level, from the route `status`.
            async fn level(&self) -> Result<Option<u16>, ClientError>;
        }

        #[async_trait(?Send)]
        impl Agent for Client {
            $(async fn $route(&self, $($argument: &$type),*) -> Result<$answer, ClientError> {
                Client::$route(self, $($argument),*).await
            })*

            async fn level(&self) -> Result<Option<u16>, ClientError> {
                Ok(self.status().await?.cluster.and_then(|cluster| cluster.level))
            }
        }

        #[async_trait(?Send)]
        impl Agent for Fenced<'_> {
            $(async fn $route(&self, $($argument: &$type),*) -> Result<$answer, ClientError> {
                if WRITES.contains(&stringify!($route)) {
                    leases().confirm().await.map_err(ClientError::Refused)?;
                }
                self.0.$route($($argument),*).await
            })*

            async fn level(&self) -> Result<Option<u16>, ClientError> {
                self.0.level().await
            }
        }
    };
}

agent! {
    nodes() -> Vec<Node>;
    label_node(node: str, request: NodeLabelsRequest) -> Node;
    networks() -> Vec<Network>;
    update_network(name: str, request: NetworkUpdate) -> Done;
    policies() -> Vec<Policy>;
    deployments() -> Vec<Deployment>;
    projects() -> Vec<Project>;
    project(name: str) -> ProjectState;
    service(name: str) -> ServiceDetail;
    apply(request: ApplyRequest) -> ApplyAnswer;
    remove(request: RemoveRequest) -> ApplyAnswer;
    set_project(project: Project) -> Done;
    set_runs(name: str, history: RunHistory) -> RunHistory;
    set_moves(name: str, moves: DataMoves) -> Done;
    set_deployment(deployment: Deployment) -> Done;
    move_service(name: str, request: MoveRequest) -> Done;
    drain_backend(name: str, backend: str, request: DrainRequest) -> Backend;
    wait(request: WaitRequest) -> Done;
    settle() -> Vec<String>;
    settle_node(node: str) -> bool;
    docker_daemon(node: str) -> DockerDaemon;
    reserve_addresses(node: str, request: ReplicaAddressRequest) -> ReplicaAddresses;
}
