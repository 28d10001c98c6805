//! Tests of the reconcile loop against the real kernel, in their own namespaces.

use std::process::Command;
use std::sync::Mutex;

use desired::Unreachable;
use desired::local::{LocalEndpoint, LocalNode, PersistentState};
use desired::testing::Cluster;
use gossip::{ClusterState, EndpointId, Members, NetworkId};
use overlay::kernel::netns::{Mounts, Netns};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::*;

#[test]
fn failures_are_retried_soon_and_then_ever_later() {
    let waits: Vec<_> = (0..8).map(|failures| wait(failures).as_secs()).collect();
    assert_eq!(waits, [60, 1, 2, 4, 8, 16, 30, 30]);
    assert_eq!(wait(u32::MAX), RETRY_AT_MOST);
}

#[test]
fn only_the_same_plan_in_a_row_counts_as_a_repeat() {
    let made = |path: &str| Plan {
        steps: vec![Step::SetSysctl { ns: NetnsKey::Host, path: path.into(), value: "1".into() }],
    };
    let mut repeats = RepeatedPlan::default();
    let counts: Vec<_> =
        ["a", "a", "b", "a", "a", "a"].map(|p| repeats.count(made(p), Instant::now())).into();
    assert_eq!(counts, [1, 2, 1, 1, 2, 3]);
}

/// A host namespace with an underlay link and a running reconcile loop. Dropping it cleans up, also
/// after a failed test.
struct Host {
    cluster: Cluster,
    network: NetworkId,
    states: watch::Sender<Arc<ClusterState>>,
    _members: watch::Sender<Arc<Members>>,
    _unreachable: watch::Sender<Arc<Unreachable>>,
    local: Arc<Mutex<LocalNode>>,
    handle: Handle,
    keeper: watch::Receiver<Option<Arc<KeeperIntent>>>,
    kernel: Kernel,
    cancel: CancellationToken,
    _task: JoinHandle<()>,
    _rig: Rig,
}

/// The test's namespaces, which are unmounted on drop.
struct Rig {
    mounts: [Mounts; 2],
    _dir: TempDir,
}

impl Host {
    async fn start() -> Self {
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let ns = mounts.create(&NetnsKey::Sandbox("ovt-host".into())).expect("a namespace");
        let run_dir = dir.path().join("run");
        let kernel = ns.run(|| Kernel::new(&run_dir)).expect("entered").expect("a kernel");
        let rig = Rig { mounts: [mounts, Mounts::new(&run_dir).expect("the kernel's")], _dir: dir };
        sh(
            &ns,
            "ip link set lo up; ip link add eth0 type veth peer name eth1; ip link set eth1 up
             ip addr add 192.0.2.1/24 dev eth0; ip link set eth0 up",
        );

        let mut cluster = Cluster::new(2);
        let network = cluster.network(0, "app", "10.128.0.0/24");
        let local = LocalNode {
            persisted: Arc::new(PersistentState {
                uplinks: BTreeMap::from([(cluster.state.networks[&network].body.vni, 0)]),
                ..PersistentState::default()
            }),
            ..cluster.local_node()
        };
        let local = Arc::new(Mutex::new(local));
        let (states, seen) = watch::channel(Arc::new(cluster.state.clone()));
        let (members, peers) = watch::channel(Arc::new(Members::default()));
        let (keeper, keeper_intent) = watch::channel(None);
        let (unreachable, out_of_reach) = watch::channel(Arc::default());
        let (handle, cancel) = (Handle::default(), CancellationToken::new());
        let now = local.clone();
        let reconciler = Reconciler {
            kernel: kernel.clone(),
            causes: InputSources {
                states: seen,
                members: peers,
                unreachable: out_of_reach,
                local: Box::new(move |_: &_| now.lock().expect("not poisoned").clone()),
            },
            handle: handle.clone(),
            keeper,
            fast_path: Arc::default(),
        };
        let task = tokio::spawn(reconciler.run(cancel.clone()));
        Self {
            cluster,
            network,
            states,
            _members: members,
            _unreachable: unreachable,
            local,
            handle,
            keeper: keeper_intent,
            kernel,
            cancel,
            _task: task,
            _rig: rig,
        }
    }

    fn sandbox(&self, name: &str) -> Netns {
        self.kernel.mounts().create(&NetnsKey::Sandbox(name.into())).expect("a sandbox")
    }

    fn attach(&mut self, sandbox: &str, address: &str) -> EndpointId {
        let id = self.cluster.endpoint(0, self.network, sandbox, address);
        let place = LocalEndpoint {
            sandbox: sandbox.into(),
            ifname: "eth0".into(),
            default_route: true,
            process: None,
        };
        Arc::make_mut(&mut self.local.lock().expect("not poisoned").persisted)
            .endpoints
            .insert(id, place);
        self.publish();
        id
    }

    fn detach(&mut self, id: EndpointId) {
        Arc::make_mut(&mut self.local.lock().expect("not poisoned").persisted)
            .endpoints
            .remove(&id);
        self.cluster.state.endpoints.remove(&id);
        self.publish();
    }

    fn publish(&self) {
        self.states.send_replace(Arc::new(self.cluster.state.clone()));
    }

    /// The network's own namespace.
    fn inside(&self) -> Netns {
        let vni = self.cluster.state.networks[&self.network].body.vni;
        let path = self.kernel.mounts().path(&NetnsKey::Network(vni)).expect("a path");
        Netns::open(&path).expect("it stands")
    }

    async fn reports(&self, what: &str, condition: impl Fn(&ReconcileStatus) -> bool) {
        let mut status = self.handle.statuses();
        let seen = tokio::time::timeout(TIMEOUT, status.wait_for(|s| condition(s))).await;
        assert!(
            seen.is_ok_and(|seen| seen.is_ok()),
            "in vain: {what}: {:#?}",
            self.handle.status()
        );
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        for mounts in &self.mounts {
            for key in mounts.list().unwrap_or_default() {
                let _ = mounts.unmount(&key);
            }
        }
    }
}

fn try_sh(ns: &Netns, script: &str) -> Result<String, String> {
    let output = ns.run(|| Command::new("sh").args(["-ec", script]).output());
    let output = output.expect("entered").expect("a shell");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(said) } else { Err(said) }
}

fn sh(ns: &Netns, script: &str) -> String {
    try_sh(ns, script).expect("the script succeeds")
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "in vain: {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn an_endpoint_comes_is_repaired_and_goes() {
    let mut host = Host::start().await;
    host.reports("an empty host in sync", |status| status.in_sync).await;
    let web = host.sandbox("web");

    let id = host.attach("web", "10.128.0.2");

    host.reports("the endpoint stands", |status| status.ready.contains(&id)).await;
    assert!(sh(&web, "ip -br addr show eth0").contains("10.128.0.2/24"));
    sh(&web, "ping -c1 -W2 10.128.0.1");
    let mut keeper = host.keeper.clone();
    let served = |keeper_intent: &Option<Arc<KeeperIntent>>| {
        keeper_intent
            .as_ref()
            .is_some_and(|keeper_intent| keeper_intent.sandboxes.contains_key("web"))
    };
    let keeper_intent = tokio::time::timeout(TIMEOUT, keeper.wait_for(served)).await;
    assert!(
        keeper_intent.is_ok_and(|keeper_intent| keeper_intent.is_ok()),
        "the keeper is told of the sandbox"
    );

    let inside = host.inside();
    sh(&inside, "ip link del br0");
    eventually("a bridge that was deleted is made again", || {
        try_sh(&web, "ping -c1 -W1 10.128.0.1").is_ok()
    })
    .await;
    drop(inside);

    host.detach(id);
    host.reports("the endpoint is gone", |status| status.in_sync && status.ready.all().is_empty())
        .await;
    eventually("its interface is gone", || try_sh(&web, "ip link show eth0").is_err()).await;
    let left = host.kernel.mounts().list().expect("a list");
    assert!(!left.iter().any(|key| matches!(key, NetnsKey::Network(_))), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn one_bad_endpoint_leaves_the_others_working_and_is_tried_again() {
    let mut host = Host::start().await;
    let good = host.sandbox("good");

    let stands = host.attach("good", "10.128.0.2");
    let fails = host.attach("bad", "10.128.0.3");

    host.reports("one stands, one fails", |status| {
        status.ready.contains(&stands) && status.failing_sandboxes.contains_key("bad")
    })
    .await;
    assert!(!host.handle.status().ready.contains(&fails));
    sh(&good, "ping -c1 -W2 10.128.0.1");

    let _bad = host.sandbox("bad");
    host.reports("the other stands after a retry", |status| {
        status.failing_sandboxes.is_empty() && status.ready.contains(&fails)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_sandbox_that_undoes_changes_is_backed_off_without_blocking_others() {
    let mut host = Host::start().await;
    let (web, evil) = (host.sandbox("web"), host.sandbox("evil"));
    let stands = host.attach("web", "10.128.0.2");
    host.attach("evil", "10.128.0.3");
    host.reports("both stand", |status| status.ready.all().len() == 2).await;
    let over = CancellationToken::new();
    let undoing = tokio::task::spawn_blocking({
        let over = over.clone();
        move || {
            while !over.is_cancelled() {
                let _ = try_sh(&evil, "ip link del eth0; sleep 0.02");
            }
        }
    });

    host.reports("whose fault it is", |status| status.failing_sandboxes.contains_key("evil")).await;

    let status = host.handle.status();
    assert!(status.in_sync && status.ready.contains(&stands), "{status:#?}");
    sleep(60 * PAUSE).await;
    let passes = host.handle.status().begun - status.begun;
    assert!(passes < 25, "{passes} passes for a port that cannot be made while its sandbox rests");
    sh(&host.inside(), "ip link del br0");
    eventually("a bridge that was deleted is made again", || {
        try_sh(&web, "ping -c1 -W1 10.128.0.1").is_ok()
    })
    .await;
    over.cancel();
    undoing.await.expect("no panic");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_wake_makes_a_pass_that_began_after_it() {
    let host = Host::start().await;
    host.reports("the first pass", |status| status.ended > 0).await;
    for _ in 0..3 {
        let begun = host.handle.status().begun;
        host.handle.force_pass();
        host.reports("a later pass", |status| status.ended > begun).await;
    }
    let wanted = host.handle.targets().borrow().clone().expect("known since the first pass");
    let plan = plan(&host.kernel, &wanted).await;
    assert!(plan.expect("observed").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_change_that_someone_keeps_undoing_is_reported_and_not_fought_without_end() {
    let mut host = Host::start().await;
    let _web = host.sandbox("web");
    let id = host.attach("web", "10.128.0.2");
    host.reports("the endpoint stands", |status| status.in_sync && status.ready.contains(&id))
        .await;

    let (inside, over) = (host.inside(), CancellationToken::new());
    let undoing = tokio::task::spawn_blocking({
        let over = over.clone();
        move || {
            while !over.is_cancelled() {
                let _ = try_sh(&inside, "ip link set br0 mtu 1400; sleep 0.02");
            }
        }
    });
    let undone =
        |status: &ReconcileStatus| status.failed.iter().any(|f| f.contains("repeatedly undone"));
    host.reports("that someone undoes it", undone).await;
    assert!(host.handle.status().ready.contains(&id), "the endpoint works all the same");
    over.cancel();
    undoing.await.expect("no panic");
    host.reports("all is well again", |status| status.in_sync).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn kernel_notification_triggers_a_pass_during_backoff() {
    let mut host = Host::start().await;
    let path = host._rig.mounts[0].path(&NetnsKey::Sandbox("ovt-host".into())).expect("a path");
    let outer = Netns::open(&path).expect("it is mounted");
    let uplink = overlay::uplink_name(host.cluster.state.networks[&host.network].body.vni);
    sh(&outer, &format!("ip link add {uplink} type bridge"));
    let _web = host.sandbox("web");
    host.attach("web", "10.128.0.2");
    host.reports("the uplink's name is taken", |status| !status.failed.is_empty()).await;
    // After these failures, the next retry is later than the timeout below.
    for _ in 0..8 {
        host.handle.force_pass_and_wait(TIMEOUT).await;
    }

    sh(&outer, &format!("ip link del {uplink}"));

    host.reports("the uplink is created", |status| status.in_sync).await;
}

const TIMEOUT: Duration = Duration::from_secs(20);
