//! The routes of the local agent's API that a deployment uses. Tests put a model behind them.

use api::client::{Client, ClientError};
use api::types::{
    ApplyAnswer, ApplyRequest, Backend, Deployment, Done, DrainRequest, MoveRequest, Network, Node,
    Policy, ProjectState, RemoveRequest, ServiceDetail, WaitRequest,
};
use async_trait::async_trait;

macro_rules! agent {
    ($($route:ident($($argument:ident: $type:ty),*) -> $answer:ty;)*) => {
        /// The local agent. Each method is the route of that name in [`api::routes`].
        #[async_trait(?Send)]
        pub(crate) trait Agent {
            $(async fn $route(&self, $($argument: &$type),*) -> Result<$answer, ClientError>;)*
        }

        #[async_trait(?Send)]
        impl Agent for Client {
            $(async fn $route(&self, $($argument: &$type),*) -> Result<$answer, ClientError> {
                Client::$route(self, $($argument),*).await
            })*
        }
    };
}

agent! {
    nodes() -> Vec<Node>;
    networks() -> Vec<Network>;
    policies() -> Vec<Policy>;
    project(name: str) -> ProjectState;
    service(name: str) -> ServiceDetail;
    apply(request: ApplyRequest) -> ApplyAnswer;
    remove(request: RemoveRequest) -> ApplyAnswer;
    set_deployment(deployment: Deployment) -> Done;
    move_service(name: str, request: MoveRequest) -> Done;
    drain_backend(name: str, backend: str, request: DrainRequest) -> Backend;
    wait(request: WaitRequest) -> Done;
    settle() -> Vec<String>;
    settle_node(node: str) -> bool;
}
