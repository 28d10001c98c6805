//! The RPC client: a worker relays API requests to a manager, and any node queries another for
//! host-local data.
//!
//! Arguments and results are JSON inside a gossip RPC. `rpc_server` lists the calls that are
//! served, and to which nodes.

mod fan_out;

use std::marker::PhantomData;
use std::time::Duration;

use api::error::Failure;
use api::route::Route;
use codes::ErrorCode;
use gossip::net::rpc::{self, Request, Response, RpcError};
use gossip::{ClusterState, MemberState, Members, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cluster::joined::Joined;
pub(crate) use fan_out::{AT_ONCE, Missing, fan_out, fan_out_until};

/// An RPC with arguments `In` and result `Out`.
pub(crate) struct Call<In, Out> {
    pub(crate) name: &'static str,
    deadline: Duration,
    types: PhantomData<fn(In) -> Out>,
}

/// The wire format of a call.
#[derive(Serialize, Deserialize)]
pub(crate) struct RpcRequest<In> {
    pub(crate) call: String,
    pub(crate) nonce: [u8; 16],
    pub(crate) arguments: In,
}

impl<In, Out> From<Route<In, Out>> for Call<In, Out> {
    fn from(route: Route<In, Out>) -> Self {
        Self::new(route.name)
    }
}

impl<In, Out> Call<In, Out> {
    pub(crate) const fn new(name: &'static str) -> Self {
        Self { name, deadline: DEADLINE, types: PhantomData }
    }

    /// Sets a longer timeout for a slow call.
    pub(crate) const fn within(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }
}

impl<In: Serialize + DeserializeOwned, Out: Serialize + DeserializeOwned> Call<In, Out> {
    /// Calls one node.
    ///
    /// # Errors
    /// The node returns an error or does not respond.
    pub(crate) async fn ask(
        &self,
        joined: &Joined,
        node: NodeId,
        with: &In,
    ) -> Result<Out, Failure> {
        let answer = send(joined, node, &self.request(with, [0; 16]), self.deadline).await;
        decode(&answer.map_err(|why| {
            Failure::unavailable(ErrorCode::Unreachable, format!("no response from {why}"))
                .hint("overlayd node ls")
        })?)
    }

    /// Calls the other members. Those that are down or in a `skipped` state count as unreachable.
    pub(crate) async fn ask_members(
        &self,
        joined: &Joined,
        skipped: &[MemberState],
        with: &In,
    ) -> (Vec<(NodeId, Out)>, Missing) {
        let state = joined.state();
        let members = joined.members();
        let others = state.nodes.keys().copied().filter(|id| *id != joined.id);
        let (unreachable, asked): (Vec<_>, _) =
            others.partition(|id| skipped.iter().any(|state| is_in(&members, *id, *state)));
        let ask = |node| self.ask(joined, node, with);
        let (results, mut missing) = fan_out(joined, asked, QUERY_TIMEOUT, ask).await;
        missing.unreachable.extend(unreachable);
        (results.into_iter().collect(), missing)
    }

    /// Decodes the arguments.
    pub(crate) fn arguments(&self, arguments: Value) -> serde_json::Result<In> {
        serde_json::from_value(arguments)
    }

    /// Encodes the result.
    pub(crate) fn answer(&self, answer: impl Into<Out>) -> Result<Value, Failure> {
        serde_json::to_value(answer.into())
            .map_err(|error| Failure::internal(ErrorCode::Internal, &error))
    }

    fn request(&self, arguments: &In, nonce: [u8; 16]) -> Request {
        let asked = RpcRequest { call: self.name.into(), nonce, arguments };
        Request::Command(
            serde_json::to_vec(&asked).expect("RPC arguments have only string map keys"),
        )
    }
}

/// The origin of a cluster change: this node, or a worker that relayed it to this manager.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) joined: &'a Joined,
    pub(crate) from: NodeId,
    /// Identifies the request. Every manager that is tried gets the same nonce, which makes retries
    /// idempotent.
    pub(crate) nonce: [u8; 16],
}

impl Joined {
    /// This node as the origin of a new request.
    pub(crate) fn caller(&self) -> Caller<'_> {
        Caller { joined: self, from: self.id, nonce: rand::random() }
    }
}

impl Caller<'_> {
    /// Whether the request must go to a manager. Another node's request is never relayed, because
    /// it would gain this node's identity.
    pub(crate) fn relays(self) -> bool {
        self.from == self.joined.id && !self.joined.is_manager()
    }

    /// Runs an API request on a manager, and waits briefly until `seen` returns true for this
    /// node's cluster state.
    ///
    /// # Errors
    /// The manager returns an error, or no manager responds.
    pub(crate) async fn relay<
        In: Serialize + DeserializeOwned,
        Out: Serialize + DeserializeOwned,
    >(
        self,
        route: impl Into<Call<In, Out>>,
        with: In,
        seen: impl Fn(&ClusterState, &Out) -> bool,
    ) -> Result<Out, Failure> {
        let call = route.into();
        let request = call.request(&with, self.nonce);
        if let Request::Command(bytes) = &request {
            check_size("request", bytes)?;
        }
        let answer = decode(&ask_a_manager(self.joined, &request, call.deadline).await?)?;
        until_seen(self.joined, |state| seen(state, &answer)).await;
        Ok(answer)
    }
}

/// Refuses a request or a response that the other node would not read.
fn check_size(what: &str, bytes: &[u8]) -> Result<(), Failure> {
    // The margin is for the envelope.
    if bytes.len() + 16 <= rpc::MAX_LEN {
        return Ok(());
    }
    let len = bytes.len();
    let limit = rpc::MAX_LEN >> 20;
    let message = format!("the {what} has {len} bytes, and the limit between nodes is {limit} MiB");
    Err(Failure::bad_request(ErrorCode::BadRequest, message).hint("run it on a manager"))
}

/// Tries the managers in turn, live ones first. A manager that goes down during the call is
/// skipped.
async fn ask_a_manager(
    joined: &Joined,
    request: &Request,
    deadline: Duration,
) -> Result<Vec<u8>, Failure> {
    let state = joined.state();
    let mut members = joined.gossip.members();
    let mut reasons = Vec::new();
    for manager in managers(&state, &joined.members()) {
        let is_down = |members: &Members| is_in(members, manager, MemberState::Down);
        // A manager that is already marked down is still tried, because that state may be stale.
        let was_down = is_down(&members.borrow());
        reasons.push(tokio::select! {
            answer = send(joined, manager, request, deadline) => match answer {
                Ok(answer) => return Ok(answer),
                Err(why) => why,
            },
            _ = members.wait_for(|members| is_down(members)), if !was_down => {
                format!("{}: went down during the request", state.node_name(manager))
            }
        });
    }
    let message = format!("no manager can be reached: {}", reasons.join("; "));
    Err(Failure::unavailable(ErrorCode::NoManager, message)
        .hint("this command needs a manager; running workloads are not affected"))
}

/// Encodes a result for the calling node.
pub(crate) fn encode(answer: Result<Value, Failure>) -> Vec<u8> {
    let json = |answer: Result<Value, Failure>| {
        serde_json::to_vec(&answer.map_err(|failure| (failure.status, failure))).unwrap_or_default()
    };
    let bytes = json(answer);
    check_size("response", &bytes).map_or_else(|failure| json(Err(failure)), |()| bytes)
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> Result<T, Failure> {
    let answer: Result<T, (u16, Failure)> = serde_json::from_slice(answer)
        .map_err(|error| Failure::internal(ErrorCode::BadAnswer, &error))?;
    answer.map_err(|(status, failure)| Failure { status, ..failure })
}

/// All managers, live ones first.
fn managers(state: &ClusterState, members: &Members) -> Vec<NodeId> {
    let alive = |id: &NodeId| is_in(members, *id, MemberState::Alive);
    let mut managers: Vec<_> = state.managers().map(|node| node.id).collect();
    managers.sort_by_key(|id| !alive(id));
    managers
}

fn is_in(members: &Members, node: NodeId, state: MemberState) -> bool {
    members.0.get(&node).is_some_and(|member| member.state == state)
}

/// Returns the node's response, or a description of why there is none.
async fn send(
    joined: &Joined,
    node: NodeId,
    request: &Request,
    deadline: Duration,
) -> Result<Vec<u8>, String> {
    match rpc::call(&joined.gossip, node, request, deadline).await {
        Ok(Response::Command(answer)) => Ok(answer),
        Ok(other) => {
            Err(format!("{}: unexpected response {other:?}", joined.state().node_name(node)))
        }
        Err(error) => Err(no_answer(joined, node, &error)),
    }
}

/// Describes a failed call: the node, when it was last seen, and the cause.
fn no_answer(joined: &Joined, node: NodeId, error: &RpcError) -> String {
    let last = joined.members().0.get(&node).and_then(|m| m.last_heard);
    let last = last.map_or_else(
        || "never seen".into(),
        |heard| format!("last seen {} s ago", heard.elapsed().as_secs()),
    );
    format!("{} ({last}): {error}", joined.state().node_name(node))
}

/// Waits briefly until the local state shows a change that another node made.
pub(crate) async fn until_seen(joined: &Joined, seen: impl Fn(&ClusterState) -> bool) {
    let mut states = joined.gossip.state();
    // A timeout, for example during a partition, is ignored: the change has already been made.
    let _ = tokio::time::timeout(DEADLINE, states.wait_for(|state| seen(state))).await;
}

const DEADLINE: Duration = Duration::from_secs(5);
/// The timeout of each host in a query of all members.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::{Cluster, member};

    #[test]
    fn a_failure_round_trips_through_rpc() {
        let failure =
            Failure::unavailable("no_space", "nothing is free").because_of("h1").hint("wait");
        assert_eq!(decode::<()>(&encode(Err(failure.clone()))), Err(failure));
    }

    #[test]
    fn an_oversized_response_is_an_error() {
        let response = encode(Ok("x".repeat(rpc::MAX_LEN).into()));
        assert!(decode::<String>(&response).is_err());
    }

    #[test]
    fn a_manager_that_answers_is_asked_first_and_workers_never() {
        let cluster = Cluster::new(4);
        for answering in [0, 1] {
            let members = Members::from_iter([
                (cluster.node(answering), member(MemberState::Alive)),
                (cluster.node(1 - answering), member(MemberState::Down)),
                (cluster.node(2), member(MemberState::Alive)),
            ]);
            let asked = managers(&cluster.state, &members);
            assert_eq!(asked, [cluster.node(answering), cluster.node(1 - answering)]);
        }
    }
}
