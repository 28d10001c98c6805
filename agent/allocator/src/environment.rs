//! [`Environment`]: everything that the allocator needs from outside. The agent passes its gossip
//! handle, and the simulator a node on a virtual clock. The allocator therefore reads no clock and
//! starts no timer or task by itself.

use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, Either, select};
use gossip::net::rpc::{self, Request, Response, RpcError};
use gossip::net::{Handle, WriteError};
use gossip::{ClusterState, Draft, Members, NodeId, OwnLog};
use tokio::sync::watch;

/// A gossip node, a clock and an executor.
pub trait Environment: Debug + Send + Sync {
    /// See [`Handle::state`].
    fn state(&self) -> watch::Receiver<Arc<ClusterState>>;

    /// See [`Handle::members`].
    fn members(&self) -> watch::Receiver<Arc<Members>>;

    /// See [`Handle::own_log`].
    fn own_log(&self) -> watch::Receiver<OwnLog>;

    /// See [`Handle::provisional`].
    fn is_provisional(&self) -> bool {
        false
    }

    /// See [`Handle::write`].
    fn write(&self, drafts: Vec<Draft>) -> BoxFuture<'_, Result<Arc<ClusterState>, WriteError>>;

    /// See [`Handle::caught_up_with`].
    fn caught_up_with(&self, node: NodeId, since: Option<Instant>) -> BoxFuture<'_, ()>;

    /// See [`rpc::call`].
    fn call<'a>(
        &'a self,
        to: NodeId,
        request: &'a Request,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Response, RpcError>>;

    /// The time on a monotonic clock.
    fn now(&self) -> Instant;

    /// Resolves after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()>;

    /// Runs `task` to its end, even if the caller is cancelled.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}

impl dyn Environment {
    /// The output of `future`, or `None` if it takes longer than `limit`.
    pub(super) async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        match select(pin!(future), self.sleep(limit)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

impl Environment for Handle {
    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state()
    }

    fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members()
    }

    fn own_log(&self) -> watch::Receiver<OwnLog> {
        self.own_log()
    }

    fn is_provisional(&self) -> bool {
        *self.provisional().borrow()
    }

    fn write(&self, drafts: Vec<Draft>) -> BoxFuture<'_, Result<Arc<ClusterState>, WriteError>> {
        Box::pin(self.write(drafts))
    }

    fn caught_up_with(&self, node: NodeId, since: Option<Instant>) -> BoxFuture<'_, ()> {
        Box::pin(self.caught_up_with(node, since))
    }

    fn call<'a>(
        &'a self,
        to: NodeId,
        request: &'a Request,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Response, RpcError>> {
        Box::pin(rpc::call(self, to, request, deadline))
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
