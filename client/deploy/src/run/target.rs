//! The replicas among which `service exec` and `service forward` choose.

use std::fmt;

use api::error::Failure;
use api::types::Node;
use codes::ErrorCode;

use crate::host::SshOptions;
use crate::model::ReplicaSelector;

/// The replicas of a service, on one node or on all.
#[derive(Clone, Debug)]
pub struct Target {
    /// The project's name.
    pub project: String,
    /// The service's name within the project, in lower case.
    pub service: String,
    /// The replica, if the argument names one.
    pub replica: Option<ReplicaSelector>,
    /// A node's name, or a prefix of its ID.
    pub node: Option<String>,
    /// How to reach the other hosts.
    pub ssh: SshOptions,
}

impl Target {
    /// Returns the named node, or all nodes.
    pub(super) fn select(&self, mut nodes: Vec<Node>) -> Result<Vec<Node>, Failure> {
        let Some(text) = &self.node else { return Ok(nodes) };
        let is_named = |node: &Node| node.name.eq_ignore_ascii_case(text);
        if nodes.iter().any(is_named) {
            nodes.retain(is_named);
        } else {
            nodes.retain(|node| node.id.starts_with(text));
        }
        let failure = match nodes.len() {
            1 => return Ok(nodes),
            0 => Failure::not_found(ErrorCode::UnknownNode, format!("no node {text}")),
            _ => {
                Failure::bad_request(ErrorCode::Ambiguous, format!("{text} matches several nodes"))
            }
        };
        Err(failure.hint("use a name or an ID from `overlayd node ls`"))
    }

    /// Whether the user has chosen a node or a replica, which then need not get traffic.
    pub(super) fn is_explicit(&self) -> bool {
        self.node.is_some() || self.replica.is_some()
    }

    /// Reports that there is no suitable replica.
    pub(super) fn has_no(&self, replica: &str) -> Failure {
        let place = self.node.as_deref().unwrap_or("a reachable host");
        let name = self.replica.as_ref().map(|name| format!(" {name}")).unwrap_or_default();
        Failure::new(format!("{self} has no {replica}{name} on {place}")).hint(format!(
            "`overlayd stack ps {}` lists the replicas; select one by its name, or with --node",
            self.project
        ))
    }
}

/// Formats as the service's full name.
impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}_{}", self.project, self.service)
    }
}
