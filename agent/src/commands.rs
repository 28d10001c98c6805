//! Commands that a node has another one carry out: those of cluster scope, which a worker has a manager do,
//! and those about an endpoint or the ports of a host, which only its own node can do.
//!
//! They travel as JSON inside an RPC, since they hold the API's own types.

pub(crate) mod allowed;

use std::collections::BTreeSet;
use std::time::Duration;

use api::error::Failure;
use api::types::{ApplyRequest, NetworkRequest, RemoveRequest};
use futures_util::{StreamExt as _, stream};
use gossip::service::PublishedPort;
use gossip::{ClusterState, MemberState, Members, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::joined::Joined;
use crate::rpc::{Request, Response, RpcError, call};

/// What a node may ask of another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    /// Create a network; a retry carries the same nonce.
    CreateNetwork {
        /// Makes a retry harmless.
        nonce: [u8; 16],
        /// What to create.
        request: Box<NetworkRequest>,
    },
    /// Remove a network that this node asked for.
    RemoveNetwork {
        /// Its id.
        network: String,
    },
    /// Make a project what it should be; a retry carries the same nonce.
    Apply {
        /// Makes a retry harmless.
        nonce: [u8; 16],
        /// What it should be.
        request: ApplyRequest,
    },
    /// Remove services and networks of a project.
    Remove {
        /// Which.
        request: RemoveRequest,
    },
    /// Remove a service.
    RemoveService {
        /// Its id.
        service: String,
    },
    /// Have a service of one replica serve on another node.
    MoveService {
        /// Its id.
        service: String,
        /// The node's id.
        node: String,
    },
    /// Let no new flows go to a node's endpoints, or let them again.
    DrainNode {
        /// Its id.
        node: String,
        /// Whether none go.
        draining: bool,
    },
    /// Say which of these ports another process has on the node that is asked.
    PortsInUse {
        /// The ports.
        ports: Vec<PublishedPort>,
    },
    /// Say what the node that is asked has counted of services.
    Traffic,
    /// Say which connections the node that is asked has refused, or seen.
    Flows {
        /// Which.
        which: Which,
    },
    /// Say whether Docker on the node that is asked has containers on a network, also such as do not run.
    HasContainers {
        /// The network's id.
        network: String,
    },
    /// Answer.
    Echo,
    /// Try these other nodes from a sandbox on a network that is there for the time.
    Try {
        /// The network's id.
        network: String,
        /// Their ids.
        nodes: Vec<String>,
    },
    /// Let no new flows go to an endpoint of the node that is asked, or let them again.
    DrainEndpoint {
        /// Its id.
        endpoint: String,
        /// Whether none go.
        draining: bool,
    },
}

impl Command {
    /// How long an answer may take. A manager that is still at an apply when another is asked for the same makes networks twice:
    /// it asks nodes for ports in use, and owners for addresses, many at a time.
    fn deadline(&self) -> Duration {
        match self {
            Self::Apply { .. } => 4 * DEADLINE,
            Self::Try { .. } => 5 * DEADLINE,
            _ => DEADLINE,
        }
    }
}

/// Which flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Which {
    /// Those that policies refused.
    Refused,
    /// Those that were seen on watched networks.
    Seen,
}

/// Has any manager carry out `command`, those that answer first. One that goes down before it answers is given up.
///
/// # Errors
/// What the manager says; or that none answers, naming them.
pub(crate) async fn ask_a_manager<T: DeserializeOwned>(
    joined: &Joined,
    command: &Command,
) -> Result<T, Failure> {
    let (state, members) = (joined.state(), joined.members());
    let managers = managers(&state, &members);
    let body =
        serde_json::to_vec(command).map_err(|error| Failure::internal("internal", &error))?;
    let mut reasons = Vec::new();
    for manager in managers {
        let request = Request::Command(body.clone());
        let answer = call(&joined.gossip, manager, &request, command.deadline());
        // one that was down already is asked all the same: that may be news of yesterday
        let mut members = joined.gossip.members();
        let is_down = |members: &Members| is_in(members, manager, MemberState::Down);
        let was_down = is_down(&members.borrow());
        let went_down = async {
            match was_down {
                true => std::future::pending().await,
                false => drop(members.wait_for(|members| is_down(members)).await),
            }
        };
        let answer = tokio::select! {
            answer = answer => answer,
            () = went_down => {
                reasons.push(format!("{}: it went down", state.node_name(manager)));
                continue;
            }
        };
        match answer {
            Ok(Response::Command(answer)) => return decode(&answer),
            Ok(other) => {
                reasons.push(format!("{}: unexpected answer {other:?}", state.node_name(manager)))
            }
            Err(error) => reasons.push(no_answer(joined, manager, &error)),
        }
    }
    Err(Failure::unavailable(
        "no_manager",
        format!("no manager can be reached: {}", reasons.join("; ")),
    )
    .hint("this needs a manager; what runs goes on without one"))
}

/// An answer for another node.
pub(crate) fn encode(answer: Result<serde_json::Value, Failure>) -> Vec<u8> {
    serde_json::to_vec(&answer.map_err(|failure| (failure.status, failure))).unwrap_or_default()
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> Result<T, Failure> {
    let answer: Result<T, (u16, Failure)> =
        serde_json::from_slice(answer).map_err(|error| Failure::internal("bad_answer", &error))?;
    answer.map_err(|(status, failure)| Failure { status, ..failure })
}

/// Every manager, those that answer first.
fn managers(state: &ClusterState, members: &Members) -> Vec<NodeId> {
    let alive = |id: &NodeId| is_in(members, *id, MemberState::Alive);
    let mut managers: Vec<_> = state.managers().map(|node| node.id).collect();
    managers.sort_by_key(|id| !alive(id));
    managers
}

fn is_in(members: &Members, node: NodeId, state: MemberState) -> bool {
    members.0.get(&node).is_some_and(|member| member.state == state)
}

/// Has one node carry out `command`.
///
/// # Errors
/// What it says; or that it does not answer.
pub(crate) async fn ask<T: DeserializeOwned>(
    joined: &Joined,
    node: NodeId,
    command: &Command,
) -> Result<T, Failure> {
    let body =
        serde_json::to_vec(command).map_err(|error| Failure::internal("internal", &error))?;
    let unreachable = |why: String| {
        Failure::unavailable("unreachable", format!("no answer from {why}"))
            .hint("overlayd node ls")
    };
    match call(&joined.gossip, node, &Request::Command(body), command.deadline()).await {
        Ok(Response::Command(answer)) => decode(&answer),
        Ok(other) => {
            let name = joined.state().node_name(node);
            Err(unreachable(format!("{name}: unexpected answer {other:?}")))
        }
        Err(error) => Err(unreachable(no_answer(joined, node, &error))),
    }
}

/// Has all other members carry out `command`, and returns what has come after two seconds, and who has not answered by then.
pub(crate) async fn ask_all<T: DeserializeOwned>(
    joined: &Joined,
    command: &Command,
) -> (Vec<T>, BTreeSet<NodeId>) {
    let state = joined.state();
    let others = state.nodes.keys().copied().filter(|node| *node != joined.id);
    let mut silent: BTreeSet<_> = others.collect();
    let asking = silent.clone().into_iter();
    let asking = asking.map(|node| async move { (node, ask(joined, node, command).await) });
    let mut answers = std::pin::pin!(stream::iter(asking).buffer_unordered(ASKED_AT_ONCE));
    let mut heard = Vec::new();
    let hear = async {
        while let Some((node, answer)) = answers.next().await {
            if let Ok(answer) = answer {
                silent.remove(&node);
                heard.push(answer);
            }
        }
    };
    let _ = tokio::time::timeout(TOGETHER, hear).await;
    (heard, silent)
}

/// Who does not answer, since when, and why.
fn no_answer(joined: &Joined, node: NodeId, error: &RpcError) -> String {
    let last = joined.members().0.get(&node).and_then(|m| m.last_heard);
    let last = last.map_or_else(
        || "never heard of".into(),
        |heard| format!("last heard of {} s ago", heard.elapsed().as_secs()),
    );
    format!("{} ({last}): {error}", joined.state().node_name(node))
}

/// Waits a moment until this node's own view shows what a manager did.
pub(crate) async fn until_seen(joined: &Joined, seen: impl Fn(&ClusterState) -> bool) {
    let mut states = joined.gossip.state();
    // in vain only in a partition; the command was carried out all the same
    let _ = tokio::time::timeout(DEADLINE, states.wait_for(|state| seen(state))).await;
}

const DEADLINE: Duration = Duration::from_secs(5);
/// How long all nodes together may take to answer.
const TOGETHER: Duration = Duration::from_secs(2);
const ASKED_AT_ONCE: usize = 64;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use desired::testing::{Cluster, member};

    #[test]
    fn a_failure_survives_the_way_between_nodes() {
        let failure =
            Failure::unavailable("no_space", "nothing is free").because_of("h1").hint("wait");
        assert_eq!(decode::<()>(&encode(Err(failure.clone()))), Err(failure));
    }

    #[test]
    fn a_manager_that_answers_is_asked_first_and_workers_never() {
        let cluster = Cluster::new(4);
        for answering in [0, 1] {
            let members = Members(BTreeMap::from([
                (cluster.node(answering), member(MemberState::Alive)),
                (cluster.node(1 - answering), member(MemberState::Down)),
                (cluster.node(2), member(MemberState::Alive)),
            ]));
            let asked = managers(&cluster.state, &members);
            assert_eq!(asked, [cluster.node(answering), cluster.node(1 - answering)]);
        }
    }

    #[test]
    fn a_command_survives_its_way() {
        let request = NetworkRequest { name: "app".into(), ..NetworkRequest::default() };
        let command = Command::CreateNetwork { nonce: [7; 16], request: Box::new(request) };
        let bytes = serde_json::to_vec(&command).expect("plain data");
        let Command::CreateNetwork { nonce, request } =
            serde_json::from_slice(&bytes).expect("our own")
        else {
            panic!("another command");
        };
        assert_eq!((nonce, request.name.as_str()), ([7; 16], "app"));
    }
}
