//! Runs the real allocator on a simulated host. Its requests to gossip become [`Command`]s for the
//! simulated driver.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use allocator::{Allocator, Environment};
use futures_util::future::{BoxFuture, Either, select};
use gossip::net::rpc::{Request, Response, RpcError};
use gossip::net::{CallError, WriteError};
use gossip::node::Node;
use gossip::{ClusterState, Draft, Members, NodeId, NodeKey, OwnLog};
use tokio::sync::{oneshot, watch};

use crate::executor::Executor;

pub(crate) type WriteReply = oneshot::Sender<Result<Arc<ClusterState>, WriteError>>;

/// A request from an agent's task to its driver.
pub(crate) enum Command {
    Write(Vec<Draft>, WriteReply),
    SyncWith(NodeId),
    Call(Call),
    /// The response to the call that [`Agent::serve`] was given under this number.
    Respond(u64, Response),
}

/// A request to another agent. Dropping it fails the call.
pub(crate) struct Call {
    pub(crate) to: NodeId,
    pub(crate) request: Request,
    pub(crate) timeout: Duration,
    pub(crate) reply: oneshot::Sender<Response>,
}

/// The allocator, its tasks, and the channels on which the driver publishes to them.
pub(crate) struct Agent {
    pub(crate) allocator: Arc<Allocator>,
    pub(crate) handle: Handle,
    pub(crate) executor: Executor,
    pub(crate) state: watch::Sender<Arc<ClusterState>>,
    pub(crate) members: watch::Sender<Arc<Members>>,
    pub(crate) own_log: watch::Sender<OwnLog>,
}

/// The simulated counterpart of gossip's handle.
#[derive(Clone)]
pub(crate) struct Handle {
    mailbox: Arc<Mutex<Mailbox>>,
    state: watch::Receiver<Arc<ClusterState>>,
    members: watch::Receiver<Arc<Members>>,
    own_log: watch::Receiver<OwnLog>,
}

struct Mailbox {
    now: Instant,
    commands: VecDeque<Command>,
    timers: BTreeMap<Instant, Vec<oneshot::Sender<()>>>,
    /// Tasks that wait until this node has all records that a peer had at some time.
    catching_up: Vec<(NodeId, Option<Instant>, oneshot::Sender<()>)>,
    spawned: Vec<BoxFuture<'static, ()>>,
}

impl Agent {
    pub(crate) fn new(now: Instant, node: &Node, key: NodeKey) -> Self {
        let state = watch::Sender::new(node.state().clone());
        let members = watch::Sender::new(node.replica().members());
        let own_log = watch::Sender::new(node.replica().own_log());
        let (commands, timers, catching_up, spawned) = Default::default();
        let handle = Handle {
            mailbox: Arc::new(Mutex::new(Mailbox { now, commands, timers, catching_up, spawned })),
            state: state.subscribe(),
            members: members.subscribe(),
            own_log: own_log.subscribe(),
        };
        let allocator = Arc::new(Allocator::new(handle.clone(), key));
        let mut executor = Executor::default();
        executor.spawn(allocator.clone().run());
        Self { allocator, handle, executor, state, members, own_log }
    }

    /// Answers another agent's call, with a [`Command::Respond`] of this number.
    pub(crate) fn serve(&mut self, number: u64, from: NodeId, request: Request) {
        let (allocator, handle) = (self.allocator.clone(), self.handle.clone());
        self.executor.spawn(async move {
            let response = match request {
                Request::Space(request) => Response::Space(allocator.answer(from, &request).await),
                _ => Response::Unknown,
            };
            handle.send(Command::Respond(number, response));
        });
    }

    /// Runs the tasks that can make progress, and returns their next command.
    pub(crate) fn poll(&mut self, now: Instant, node: &Node) -> Option<Command> {
        let mut mailbox = self.handle.mailbox();
        mailbox.now = now;
        // Dropping a sender wakes its task.
        while let Some(due) = mailbox.timers.first_entry().filter(|timer| *timer.key() <= now) {
            due.remove();
        }
        mailbox.catching_up.retain(|(peer, since, waiter)| {
            !waiter.is_closed() && node.caught_up_with(*peer).is_none_or(|at| Some(at) < *since)
        });
        drop(mailbox);
        loop {
            self.executor.run();
            let mut mailbox = self.handle.mailbox();
            if mailbox.spawned.is_empty() {
                return mailbox.commands.pop_front();
            }
            mailbox.spawned.drain(..).for_each(|task| self.executor.spawn(task));
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.handle.mailbox().timers.keys().next().copied()
    }
}

impl Drop for Agent {
    /// Drops the tasks in the mailbox. Each holds a handle to the mailbox, and that cycle would
    /// leak.
    fn drop(&mut self) {
        let spawned = std::mem::take(&mut self.handle.mailbox().spawned);
        drop(spawned);
    }
}

impl Handle {
    fn mailbox(&self) -> MutexGuard<'_, Mailbox> {
        self.mailbox.lock().expect("one thread")
    }

    fn send(&self, command: Command) {
        self.mailbox().commands.push_back(command);
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handle")
    }
}

impl Environment for Handle {
    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.clone()
    }

    fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.clone()
    }

    fn own_log(&self) -> watch::Receiver<OwnLog> {
        self.own_log.clone()
    }

    fn write(&self, drafts: Vec<Draft>) -> BoxFuture<'_, Result<Arc<ClusterState>, WriteError>> {
        Box::pin(async move {
            let (reply, written) = oneshot::channel();
            self.send(Command::Write(drafts, reply));
            written.await.unwrap_or(Err(WriteError::Ended))
        })
    }

    fn caught_up_with(&self, node: NodeId, since: Option<Instant>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            loop {
                let (waiter, caught_up) = oneshot::channel();
                self.mailbox().catching_up.push((node, since, waiter));
                self.send(Command::SyncWith(node));
                if let Either::Left(_) = select(caught_up, self.sleep(SYNC_RETRY)).await {
                    return;
                }
            }
        })
    }

    fn call<'a>(
        &'a self,
        to: NodeId,
        request: &'a Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, RpcError>> {
        Box::pin(async move {
            let (reply, response) = oneshot::channel();
            self.send(Command::Call(Call { to, request: request.clone(), timeout, reply }));
            match select(response, self.sleep(timeout)).await {
                Either::Left((Ok(response), _)) => Ok(response),
                // The model reports every failure as a timeout.
                _ => Err(CallError::Deadline { node: to, after: timeout }.into()),
            }
        })
    }

    fn now(&self) -> Instant {
        self.mailbox().now
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (timer, fired) = oneshot::channel();
            let at = self.now() + duration;
            self.mailbox().timers.entry(at).or_default().push(timer);
            let _ = fired.await;
        })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.mailbox().spawned.push(task);
    }
}

const SYNC_RETRY: Duration = Duration::from_secs(1);
