//! Spawns the background tasks of a cluster member, and passes each one the state that it uses.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use gossip::net::RpcCall;
use gossip::{ClusterState, OwnLog};
use tokio::sync::{mpsc, watch};

use super::clock_steps::{self, Link};
use super::{lease, shutdown, vpn_peers};
use crate::cluster::event_sources::{self, Baseline};
use crate::cluster::joined::Joined;
use crate::cluster::reachability::Prober;
use crate::cluster::reconnect;
use crate::dataplane::conntrack::ConntrackCleaner;
use crate::dataplane::host_dns::HostDns;
use crate::dataplane::reconcile::{InputSources, Reconciler};
use crate::dataplane::{
    discovery, engine_mtu, floating, listeners, lost_connections, neighbour_limits, participation,
    path_mtu, time_wait, tunnel_key, uplinks,
};
use crate::diagnostics::status;
use crate::endpoints::{boot, cleanup, interfaces, name_conflicts};
use crate::networks::{overlap, parents};
use crate::services::external::ExternalProber;
use crate::services::health;
use crate::state::Agent;
use crate::{docker_plugin, failover, ports, rpc_server, services};

/// Starts the tasks of a membership, each with what it uses.
pub(super) struct Tasks<'a> {
    pub(super) agent: &'a Arc<Agent>,
    pub(super) joined: &'a Arc<Joined>,
    /// Whether the database is lost, or older than the endpoints that run on this host. If so,
    /// tasks wait for the records from peers, because applying the old state would disconnect those
    /// endpoints.
    pub(super) is_behind: bool,
    /// Whether endpoints may start before a peer has confirmed the disk. They may if nothing
    /// suggests that the disk holds an old copy of the state.
    pub(super) may_serve_alone: bool,
}

impl Tasks<'_> {
    pub(super) async fn start(&self, incoming: mpsc::Receiver<RpcCall>, baseline: Baseline) {
        let agent = self.agent;
        let config = &self.agent.config;
        let cancel = &self.joined.lifetime.cancel;
        let joined = || self.joined.clone();
        let reconcile = || agent.dataplane.reconcile.clone();
        let at_once = Tasks { is_behind: false, ..*self };
        at_once.follow("rpc", rpc_server::run(Arc::downgrade(agent), joined(), incoming));
        at_once.follow("reconnect", reconnect::run(joined(), config.join.clone()));
        at_once.follow("path-mtu", path_mtu::run(joined(), reconcile(), config.run_dir.clone()));
        at_once.follow("tunnel-clock", clock_steps::run(agent.clone(), joined(), Link::Tunnels));
        at_once.follow("hub-clock", clock_steps::run(agent.clone(), joined(), Link::Hub));
        at_once.follow("removal", shutdown::watch_removal(agent.clone(), joined()));
        self.follow("addresses", self.joined.allocator.clone().run().map(Ok));
        ports::held::clear_if_stale(&agent.dataplane.kernel, &agent.local);
        let outside = ExternalProber::recall(&config.run_dir, agent.backends.unreachable.clone());
        self.spawn("reconcile", run_reconciler(agent.clone(), joined()).map(Ok).boxed());
        let intents = agent.keeper.intent.subscribe();
        let statuses = agent.keeper.status.subscribe();
        let local = agent.local.clone();
        let events = agent.events.clone();
        self.follow("ports", ports::held::run(intents, statuses, local, reconcile(), events));
        let is_resumed = self.is_behind || matches!(baseline, Baseline::Stored(_));
        self.follow("events", event_sources::run(joined(), baseline));
        // The capacity suffices because the fast path reports at most ten times a second, and the
        // prober reads at least every 10 s.
        let (used_peers, fast_path_peers) = mpsc::channel(128);
        self.follow(
            "reach",
            Prober::new(&config.run_dir, agent.backends.unreachable.clone())
                .run(joined(), fast_path_peers),
        );
        let kernel = agent.dataplane.kernel.clone();
        let draining = agent.backends.draining.clone();
        let cleaner = ConntrackCleaner {
            kernel: kernel.clone(),
            fast_path: agent.dataplane.fast_path.clone(),
            reconcile: reconcile(),
            draining,
        };
        self.follow("flows", cleaner.run());
        let fast_path = agent.dataplane.fast_path.clone();
        self.follow("lost-connections", lost_connections::run(kernel, fast_path, reconcile()));
        self.follow("time-wait", time_wait::run(reconcile()));
        at_once.follow("listeners", listeners::run(agent.dataplane.listening.clone(), reconcile()));
        at_once.follow("neighbour-limits", neighbour_limits::run());
        if let Some(collector) = agent.flows.clone() {
            self.follow("flow-history", collector.run(joined(), is_resumed));
        }
        self.follow("outside", outside.run(joined()));
        self.recover_endpoints().await;
        self.follow("sandboxes", cleanup::run(agent.clone(), joined()));
        self.follow(
            "participation",
            participation::run(joined(), agent.local.clone(), reconcile()),
        );
        let has_docker = config.docker_plugin().is_some();
        if has_docker {
            let docker = docker_plugin::run(agent.clone(), joined(), cancel.clone());
            self.spawn("docker", docker.boxed());
            let (report, has_addresses) = watch::channel(Default::default());
            self.follow("standby-addresses", failover::addresses::run(joined(), report));
            self.follow("failover", failover::run(agent.clone(), joined(), has_addresses));
        }
        let executors = health::Executors {
            run_dir: config.run_dir.clone(),
            docker: config.docker.socket.clone(),
            containers: agent.docker.containers.subscribe(),
        };
        let (report_lost, lost) = watch::channel(None);
        self.follow("interfaces", interfaces::run(agent.clone(), joined(), report_lost));
        self.follow("health", health::run(joined(), executors, has_docker, lost));
        self.follow("site", overlap::run(joined()));
        self.follow("parents", parents::run(joined()));
        if let Some(listen) = config.dns.listen {
            let keeper = agent.keeper.intent.clone();
            let transfer_keys = config.dns.transfer_keys.clone();
            let kernel = agent.dataplane.kernel.clone();
            let names = HostDns { reconcile: reconcile(), kernel, keeper, listen, transfer_keys };
            self.follow("host-names", names.run());
        }
        let keeper = agent.keeper.intent.clone();
        self.follow(
            "discovery",
            discovery::run(joined(), reconcile(), keeper, self.may_serve_alone),
        );
        self.follow("tunnel-key", tunnel_key::run(agent.data_dir.clone(), reconcile(), joined()));
        self.follow(
            "fast-path",
            agent.dataplane.fast_path.clone().follow_peers(joined(), used_peers),
        );
        self.follow("vpn-peers", vpn_peers::run(agent.clone(), joined()));
        self.follow("uplinks", uplinks::run(joined()));
        self.follow("floating", floating::run(joined(), reconcile()));
        self.follow("engine-mtu", engine_mtu::run(agent.dataplane.kernel.clone(), reconcile()));
        self.follow("disputes", name_conflicts::run(joined()));
        self.follow(
            "pins",
            services::pin_services(joined(), agent.backends.unreachable.subscribe()),
        );
        self.follow("retained", services::retained::remove_unused(joined()));
        self.follow("service-history", status::backends::track_services(agent.clone(), joined()));
        if config.health_listen.is_some() {
            self.follow("readiness", ports::health_check::await_ready(agent.clone(), joined()));
        }
        self.follow("lease", lease::run(agent.clone(), joined()));
    }

    /// Removes stale endpoints if this node can write. If a peer has yet to confirm this node's
    /// log, it also starts the task that waits for the confirmation.
    async fn recover_endpoints(&self) {
        let agent = self.agent;
        let joined = self.joined;
        let is_asking = *joined.gossip.own_log().borrow() == OwnLog::Asking;
        if !is_asking || joined.is_provisional() {
            cleanup::remove_stale(agent, joined).await;
        } else if self.may_serve_alone {
            joined.boot_gate.close();
        }
        if is_asking || joined.is_provisional() {
            self.follow("own-log", boot::run(agent.clone(), joined.clone()));
        } else {
            boot::finish_restore(agent);
        }
    }

    /// Runs a task, and drops it when the membership ends.
    fn follow(
        &self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let task = self.joined.lifetime.cancel.clone().run_until_cancelled_owned(task.boxed());
        self.spawn(name, task.map(|ended| ended.unwrap_or(Ok(()))).boxed());
    }

    /// Spawns a task that handles cancellation itself. If it exits because gossip stopped, only
    /// gossip reports an error.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, anyhow::Result<()>>) {
        let states = self.joined.gossip.state();
        let scope = self.joined.lifetime.gossip_cancel.clone();
        let is_behind = self.is_behind;
        let mut own_log = self.joined.gossip.own_log();
        let task = self.joined.lifetime.tasks.track_future(async move {
            let may_run =
                !is_behind || own_log.wait_for(|log| *log != OwnLog::Asking).await.is_ok();
            let ended = if may_run { task.await } else { Ok(()) };
            if states.has_changed().is_ok() && !scope.is_cancelled() {
                return ended;
            }
            scope.cancelled().await;
            Ok(())
        });
        self.agent.lifetime.supervisor.spawn(
            name,
            self.joined.lifetime.gossip_cancel.clone(),
            task,
        );
    }
}

async fn run_reconciler(agent: Arc<Agent>, joined: Arc<Joined>) {
    let cancel = joined.lifetime.cancel.clone();
    cancel.run_until_cancelled(cleanup::wait_for_withdrawal(&agent, &joined)).await;
    reconciler(&agent, &joined).run(cancel).await;
}

fn reconciler(agent: &Arc<Agent>, joined: &Arc<Joined>) -> Reconciler {
    let local = {
        let agent = agent.clone();
        let joined = joined.clone();
        move |state: &ClusterState| agent.local_node(&joined, state)
    };
    Reconciler {
        kernel: agent.dataplane.kernel.clone(),
        causes: InputSources {
            states: joined.gossip.state(),
            members: joined.gossip.members(),
            unreachable: agent.backends.unreachable.subscribe(),
            local: Box::new(local),
        },
        handle: agent.dataplane.reconcile.clone(),
        keeper: agent.keeper.intent.clone(),
        fast_path: agent.dataplane.fast_path.clone(),
    }
}
