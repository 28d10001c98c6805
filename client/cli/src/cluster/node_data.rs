//! Names the services whose data the cluster gives up with a node.

use api::client::{Client, ClientError};
use api::types::Deployment;
use codes::ErrorCode;

/// The deployments before a node is removed. A failure to read them does not prevent the removal.
pub(super) struct NodeData(Result<Vec<Deployment>, ClientError>);

impl NodeData {
    pub(super) async fn read(client: &Client) -> Self {
        Self(match client.deployments().await {
            // A removed node has nothing to lose.
            Err(error) if error.has_code(ErrorCode::Removed) => Ok(Vec::new()),
            result => result,
        })
    }

    /// One line for each service with data on `node`.
    pub(super) fn warnings(&self, node: &str) -> String {
        match &self.0 {
            Ok(records) => records.iter().filter_map(|record| warning(record, node)).collect(),
            Err(error) => {
                format!("warning: cannot tell which services had data on {node}: {error}\n")
            }
        }
    }
}

fn warning(record: &Deployment, node: &str) -> Option<String> {
    let Deployment { project, service, nodes, data, .. } = record;
    if !data.contains_key(node) {
        return None;
    }
    let effect = if !nodes.is_empty() && !nodes.contains_key(node) {
        "no replica was using that copy"
    } else if data.len() == 1 {
        "restore the data on another node if you can, and deploy with --start-empty"
    } else {
        "a replacement needs --start-empty"
    };
    Some(format!("warning: gave up the data of {project}_{service} on {node}; {effect}\n"))
}
