//! Tests of the order in which owners are asked, and of the timeouts. A test decides the outcome of
//! each call, so no timeout has to pass.

use std::sync::Arc;
use std::time::{Duration, Instant};

use allocator::{Allocator, Claim, Environment};
use futures_util::future::BoxFuture;
use gossip::net::rpc::{self, Request, Response, RpcError, SpaceRefusal, SpaceRequest};
use gossip::net::{CallError, DialError, Handle, WriteError};
use gossip::{
    ClusterState, Draft, Member, MemberState, Members, NetworkId, NodeId, OwnLog, RingId, Role,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::node::{Node, TIMEOUT};

#[tokio::test]
async fn an_unreachable_owner_is_skipped_after_one_attempt() {
    let mut allocation = Allocation::start().await;
    let first = allocation.next_call().await;
    let node = first.to;
    let source =
        DialError::Unreachable { address: allocation.owner(node).advertise, after: first.deadline };
    first.finish(Err(CallError::Unreachable { node, source }.into()));

    let second = allocation.next_call().await;
    assert_ne!(second.to, node);
    allocation.complete(second).await;
}

#[tokio::test]
async fn a_skipped_owner_is_asked_again_last_with_retries() {
    let mut allocation = Allocation::start().await;
    let first = allocation.next_call().await;
    let skipped = first.to;
    first.time_out();

    let second = allocation.next_call().await;
    assert_ne!(second.to, skipped);
    second.finish(Ok(Response::Space(Err(SpaceRefusal::NothingFree))));

    let third = allocation.next_call().await;
    assert_eq!(third.to, skipped);
    third.time_out();

    let fourth = allocation.next_call().await;
    assert_eq!(fourth.to, skipped);
    allocation.complete(fourth).await;
}

#[tokio::test]
async fn a_busy_owner_gets_a_longer_timeout_and_is_not_skipped() {
    let answer_time = Duration::from_secs(10);
    let mut allocation = Allocation::start().await;
    let first = allocation.next_call().await;
    let busy = first.to;
    assert!(first.deadline < answer_time, "{:?}", first.deadline);
    allocation.grant_to_bystander(busy).await;
    first.time_out();

    let second = allocation.next_call().await;
    assert_eq!(second.to, busy);
    assert!(second.deadline > answer_time, "{:?}", second.deadline);
    allocation.complete(second).await;
}

/// A worker's first allocation on a network with two owners.
struct Allocation {
    owners: [Node; 2],
    requester: Node,
    bystander: Node,
    network: NetworkId,
    calls: mpsc::UnboundedReceiver<Call>,
    task: JoinHandle<()>,
}

impl Allocation {
    async fn start() -> Self {
        // A second manager would request ranges in the background, and make the first look busy.
        let manager = Node::first().await;
        let worker = manager.admit(1, Role::Worker).await;
        let requester = manager.admit(2, Role::Worker).await;
        let bystander = manager.admit(3, Role::Worker).await;
        let network = manager.network("app", "10.0.0.0/24").await;
        worker.sees("the network", |state| state.networks.contains_key(&network)).await;
        worker.sees("every member", |state| state.nodes.len() == 4).await;
        worker.attach(network, &[]).await.expect("it gets half");
        requester.sees("the network", |state| state.networks.contains_key(&network)).await;
        requester.sees("the worker's range", |state| !state.range_grants.is_empty()).await;

        let owners = [manager, worker];
        let mut members = requester.gossip.members();
        let is_alive = |member: &Member| member.state == MemberState::Alive;
        let alive = members.wait_for(|members| {
            owners.iter().all(|owner| members.0.get(&owner.id()).is_some_and(is_alive))
        });
        let alive = timeout(TIMEOUT, alive).await.expect("alive").expect("gossip runs").clone();

        // The node's own allocator is replaced by one whose calls the test intercepts.
        requester.keeps_up.abort();
        let (sender, calls) = mpsc::unbounded_channel();
        let environment = Interceptor {
            gossip: requester.gossip.clone(),
            members: watch::Sender::new(alive),
            calls: sender,
        };
        let allocator = Allocator::new(environment, requester.key.clone());
        let task = tokio::spawn(async move {
            let claim = Claim { network, name: None, wanted: &[] };
            allocator.take_addresses(&claim).await.expect("an address");
        });
        Self { owners, requester, bystander, network, calls, task }
    }

    fn owner(&self, id: NodeId) -> &Node {
        self.owners.iter().find(|owner| owner.id() == id).expect("an owner")
    }

    async fn next_call(&mut self) -> Call {
        timeout(TIMEOUT, self.calls.recv()).await.expect("in time").expect("another call")
    }

    /// Makes `owner` grant a range to another node, and waits until the requester sees it.
    async fn grant_to_bystander(&self, owner: NodeId) {
        let to = self.bystander.id();
        let request =
            SpaceRequest { ring: RingId::Addresses4(self.network), want: None, known: vec![] };
        self.owner(owner).addresses.answer(to, &request).await.expect("a range");
        let is_granted = |state: &ClusterState| {
            state.range_grants.values().any(|grant| grant.signed.grant.to == to)
        };
        self.requester.sees("the grant", is_granted).await;
    }

    /// Delivers `call` to its owner, and expects the allocation to succeed without another.
    async fn complete(self, call: Call) {
        let response = rpc::call(&self.requester.gossip, call.to, &call.request, TIMEOUT).await;
        call.finish(response);
        timeout(TIMEOUT, self.task).await.expect("in time").expect("an address");
    }
}

/// An intercepted call, which waits for its result.
struct Call {
    to: NodeId,
    request: Request,
    deadline: Duration,
    reply: oneshot::Sender<Result<Response, RpcError>>,
}

impl Call {
    fn finish(self, result: Result<Response, RpcError>) {
        self.reply.send(result).expect("the allocator waits");
    }

    fn time_out(self) {
        let error = CallError::Deadline { node: self.to, after: self.deadline };
        self.finish(Err(error.into()));
    }
}

/// A gossip node with fixed member states, whose calls go to the test.
#[derive(Debug)]
struct Interceptor {
    gossip: Handle,
    members: watch::Sender<Arc<Members>>,
    calls: mpsc::UnboundedSender<Call>,
}

impl Environment for Interceptor {
    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.gossip.state()
    }

    fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.subscribe()
    }

    fn own_log(&self) -> watch::Receiver<OwnLog> {
        self.gossip.own_log()
    }

    fn write(&self, drafts: Vec<Draft>) -> BoxFuture<'_, Result<Arc<ClusterState>, WriteError>> {
        Box::pin(self.gossip.write(drafts))
    }

    fn caught_up_with(&self, node: NodeId, since: Option<Instant>) -> BoxFuture<'_, ()> {
        Box::pin(self.gossip.caught_up_with(node, since))
    }

    fn call<'a>(
        &'a self,
        to: NodeId,
        request: &'a Request,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Response, RpcError>> {
        let (reply, result) = oneshot::channel();
        let call = Call { to, request: request.clone(), deadline, reply };
        self.calls.send(call).expect("the test runs");
        Box::pin(async move { result.await.expect("the test finishes each call") })
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }
}
