//! Kernel notifications, and the incremental reconcile passes that use them.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::common::{self, TIMEOUT};
use overlay::kernel::{ChangeNotifications, Observation, PreviousPass};
use overlay::plan::{Plan, Step, diff};
use overlay::{Engine, Intent, NetnsKey, port_name};
use tokio::time::{sleep, timeout};

/// Counts the netfilter sockets that have joined a group. A listener has two.
const COUNT_SUBSCRIBED: &str = "awk '$2 == 12 && $4 !~ /^0+$/' /proc/net/netlink | wc -l";

const FOREIGN_CHANGES: [&str; 4] = [
    "nft add table inet theirs",
    "nft add chain inet theirs c",
    "nft add rule inet theirs c accept",
    "nft delete table inet theirs",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn only_foreign_rules_trigger_ruleset_notifications() {
    let lab = common::lab();
    let [host, _] = &lab.hosts;
    let mut notices = host.kernel.ruleset_notices().await;

    host.sh("nft add table inet overlayd; nft add chain inet overlayd c; nft delete table inet overlayd");
    let ours = timeout(Duration::from_millis(500), notices.changed()).await;
    assert!(ours.is_err(), "our own table causes no wakeup");

    for change in FOREIGN_CHANGES {
        host.sh(change);
        let theirs = timeout(TIMEOUT, notices.changed()).await;
        assert!(theirs.is_ok(), "no notification for: {change}");
    }
}

/// `nft flush ruleset` is the first line of many hosts' own rules.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn deleting_our_rules_triggers_a_pass() {
    let mut lab = common::lab();
    let (host, mut notices) = watched_host(&mut lab).await;
    for ns in [NetnsKey::Host, NetnsKey::Network(common::APP)] {
        while !quiet(&mut notices).await {}
        match ns {
            NetnsKey::Host => host.sh("nft flush ruleset"),
            _ => common::sh(&host.netns(&ns), "nft flush ruleset"),
        };
        assert_wakeup(&mut notices, &format!("the deleted rules in {ns}")).await;
        assert!(!host.plan().await.is_empty(), "the deleted rules in {ns} must be recreated");
        host.settle().await;
    }
}

/// Frequent changes to foreign rules, such as a container engine's, trigger no reconcile pass.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn foreign_rules_trigger_no_pass() {
    let mut lab = common::lab();
    let (host, mut notices) = watched_host(&mut lab).await;
    assert_no_wakeup(&mut notices, "foreign rules", async |_| {
        for change in FOREIGN_CHANGES {
            host.sh(change);
        }
    })
    .await;
    // One transaction changes both a foreign table and ours.
    host.sh("echo 'add table inet theirs; delete table inet overlayd' | nft -f -");
    assert_wakeup(&mut notices, "our deleted rules").await;
}

/// A second listener would report each loss again, and keep a removed namespace alive.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn concurrent_subscribers_share_one_listener() {
    let lab = common::lab();
    let [host, _] = &lab.hosts;
    let _notices = tokio::join!(host.kernel.notices(), host.kernel.notices());
    let closed = async {
        while host.sh(COUNT_SUBSCRIBED).trim() != "2" {
            sleep(Duration::from_millis(50)).await;
        }
    };
    assert!(timeout(TIMEOUT, closed).await.is_ok(), "{} sockets", host.sh(COUNT_SUBSCRIBED));
}

/// The kernel visits every subscribed netfilter socket when it deletes a conntrack entry.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn sandboxes_share_a_netfilter_socket_until_one_floods_it() {
    let mut lab = common::lab();
    lab.hosts[0].attach(common::APP, "flooder", 11);
    let (host, mut notices) = watched_host(&mut lab).await;
    let [victim, flooder] = ["a", "flooder"].map(|name| NetnsKey::Sandbox(name.into()));
    let mut expect_reports = async |own_sockets: &str| {
        while !quiet(&mut notices).await {}
        let ns = host.netns(&victim);
        assert_eq!(common::sh(&ns, COUNT_SUBSCRIBED).trim(), own_sockets);
        common::sh(&ns, "nft add table inet overlayd; nft delete table inet overlayd");
        assert_wakeup(&mut notices, "a sandbox's deleted rules").await;
        common::sh(&ns, &lose_connections(1));
        let reported =
            async { while !host.kernel.lost_connections().await.contains_key(&victim) {} };
        assert!(timeout(TIMEOUT, reported).await.is_ok(), "no report of a lost connection");
    };
    expect_reports("0").await;
    let mut closing = host.kernel.notices().await;
    while !quiet(&mut closing).await {}
    common::sh(&host.netns(&flooder), &lose_connections(40_000));
    assert_wakeup(&mut closing, "the overflow").await;
    let queued = timeout(TIMEOUT, host.kernel.lost_connections()).await.expect("a report");
    assert_eq!(queued[&flooder].len(), 5_000, "the overflow must not discard queued events");
    expect_reports("2").await;
}

/// A script that creates conntrack entries of open connections, and flushes them.
fn lose_connections(count: u32) -> String {
    let entry = "-I -s 10.0.0.1 -d 10.0.0.2 -p tcp --state ESTABLISHED -t 99 -u SEEN_REPLY";
    format!("seq -f '{entry} --sport %g --dport 80' {count} | conntrack -R - && conntrack -F")
}

/// Changes made by a plan need no further pass.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn our_own_steps_trigger_no_pass() {
    let mut lab = common::lab();
    let (host, mut notices) = watched_host(&mut lab).await;
    assert_no_wakeup(&mut notices, "our own neighbour and FDB entries", async |round| {
        host.know(common::APP, 19 + round);
        assert!(!host.settle().await.is_empty(), "a peer is made known in the network's namespace");
    })
    .await;
    let app = host.netns(&NetnsKey::Network(common::APP));
    common::sh(&app, "ip neigh replace 192.0.2.99 lladdr 02:00:00:00:00:99 dev br0 nud permanent");
    assert_wakeup(&mut notices, "a foreign neighbour entry").await;
    while !quiet(&mut notices).await {}
    host.sh("ip route add 203.0.113.0/24 via 192.0.2.2");
    assert_wakeup(&mut notices, "a change of host routes").await;
}

/// The first host with one programmed endpoint, and its notifications.
async fn watched_host(lab: &mut common::Lab) -> (&mut common::Host, ChangeNotifications) {
    let [host, _] = &mut lab.hosts;
    host.attach(common::APP, "a", 10);
    host.settle().await;
    let notices = host.kernel.notices().await;
    (host, notices)
}

pub(crate) async fn assert_wakeup(notices: &mut ChangeNotifications, what: &str) {
    assert!(timeout(TIMEOUT, notices.changed()).await.is_ok(), "no notification for {what}");
}

/// Calls `change` with the rounds 1 to 5. An unrelated event, such as the end of duplicate address
/// detection, may cause a wakeup in some rounds, but not in all.
pub(crate) async fn assert_no_wakeup(
    notices: &mut ChangeNotifications,
    what: &str,
    mut change: impl AsyncFnMut(u8),
) {
    for round in 1..=5 {
        while !quiet(notices).await {}
        change(round).await;
        if quiet(notices).await {
            return;
        }
    }
    panic!("{what} cause a wakeup");
}

/// Whether no notification arrives within 1.2 s. Those from a sandbox are limited to one per
/// second.
async fn quiet(notices: &mut ChangeNotifications) -> bool {
    timeout(Duration::from_millis(1_200), notices.changed()).await.is_err()
}

/// Observes incrementally, given that `before` is programmed.
async fn observe_changes(host: &common::Host, before: &Intent) -> Observation {
    let known = PreviousPass { intent: before, dirty: BTreeSet::new() };
    let observation =
        host.kernel.observe_changed(&host.intent, Some(known)).await.expect("observed");
    assert!(observation.unreadable.is_empty(), "{:?}", observation.unreadable);
    observation
}

/// Runs incremental passes until no more notifications arrive. Returns the namespaces that they
/// planned, and those that they read.
async fn follow(host: &common::Host, before: &Intent) -> [BTreeSet<NetnsKey>; 2] {
    let mut notices = host.kernel.notices().await;
    let (mut before, mut built, mut read) = (before, BTreeSet::new(), BTreeSet::new());
    loop {
        let observation = observe_changes(host, before).await;
        let report = host.kernel.apply(&diff(&observation.desired, &observation.observed)).await;
        assert!(report.failed.is_empty(), "{:#?}", report.failed);
        built.extend(observation.desired.namespaces.into_keys());
        read.extend(observation.read);
        before = &host.intent;
        if quiet(&mut notices).await {
            return [built, read];
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn adding_or_removing_an_endpoint_reads_no_other_namespace() {
    let mut lab = common::lab();
    let [host, _] = &mut lab.hosts;
    host.attach(common::APP, "a", 10);
    host.know(common::APP, 20);
    host.settle().await;
    follow(host, &host.intent).await;
    let (app, new) = (NetnsKey::Network(common::APP), NetnsKey::Sandbox("new".into()));
    let carried = async |host: &common::Host, before: &Intent| {
        let [built, read] = follow(host, before).await;
        assert!(built.is_subset(&[NetnsKey::Host, app.clone(), new.clone()].into()), "{built:?}");
        assert!(read.is_subset(&[new.clone()].into()), "{read:?}");
        assert_eq!(host.plan().await.to_string(), "");
    };

    let without = host.intent.clone();
    host.attach(common::APP, "new", 11);
    host.know(common::APP, 21);
    let mut engines = host.endpoint(common::APP, "engines", 12);
    engines.engine = Some(Engine { sandbox_mounted: false });
    host.network(common::APP).endpoints.insert("engines".into(), engines.clone());
    carried(host, &without).await;
    host.kernel.make_engine_pair(common::APP, engines.mac, 1450).await.expect("a pair");
    carried(host, &host.intent).await;
    let with = std::mem::replace(&mut host.intent, without);
    carried(host, &with).await;
}

/// External changes are found even right after overlayd's own steps, whose notifications are
/// ignored.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn incremental_observation_finds_external_changes() {
    let mut lab = common::lab();
    let [host, _] = &mut lab.hosts;
    host.attach(common::APP, "a", 10);
    host.attach(common::APP, "b", 11);
    host.attach(common::OTHER, "c", 12);
    host.know(common::APP, 20);
    host.settle().await;
    follow(host, &host.intent).await;
    let app = || NetnsKey::Network(common::APP);
    let (own, remote) = (common::mac(common::APP, 10), common::mac(common::APP, 20));
    let (port, address) = (port_name(own), format!("10.128.{}.20", common::APP as u8));
    for (ns, script) in [
        (app(), format!("ip neigh del {address} dev br0")),
        (app(), format!("ip neigh replace {address} lladdr {own} dev br0 nud permanent")),
        (app(), format!("bridge fdb replace {remote} dev vx0 dst 192.0.2.77 self static")),
        (app(), format!("bridge fdb del {own} dev {port} master")),
        (app(), format!("bridge link set dev {port} learning on; ip link set {port} down")),
        (app(), format!("ip link set {port} nomaster; ip link set {port} master br0")),
        (app(), "nft flush set bridge overlayd port_mac".into()),
        (app(), "ip link set br0 mtu 1400".into()),
        (app(), "ip link set up0 down; ip link set up0 up".into()),
        (app(), "ip link del br0".into()),
        (NetnsKey::Sandbox("a".into()), "ip link del eth0".into()),
        (NetnsKey::Sandbox("b".into()), "ip addr flush dev eth0".into()),
        (NetnsKey::Network(common::OTHER), "nft flush ruleset; ip link del up0".into()),
    ] {
        common::sh(&host.netns(&ns), &script);
        let whole = host.plan().await;
        assert!(!whole.is_empty(), "{script}");
        // Wait until all notifications have arrived.
        let mut notices = host.kernel.notices().await;
        while !quiet(&mut notices).await {}
        let seen = observe_changes(host, &host.intent).await;
        assert_eq!(diff(&seen.desired, &seen.observed).to_string(), whole.to_string(), "{script}");
        assert!(host.kernel.apply(&whole).await.failed.is_empty(), "{script}");
        follow(host, &host.intent).await;
        assert_eq!(host.plan().await.to_string(), "", "{script}");
    }
}

/// Deleting hundreds of ports one by one would delay every other change for many seconds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn ports_removed_together_take_one_request() {
    let mut lab = common::lab();
    let [host, _] = &mut lab.hosts;
    host.attach(common::APP, "stays", 10);
    let without = host.intent.clone();
    (11..15).for_each(|n| host.attach(common::APP, &format!("s{n}"), n));
    host.settle().await;
    let app = host.netns(&NetnsKey::Network(common::APP));
    // An agent that is killed during a deletion leaves a port in the deletion group.
    let marked = port_name(common::mac(common::APP, 14));
    common::sh(&app, &format!("ip link set {marked} group {}", overlay::LINK_GROUP + 1));
    host.intent = without;
    let mut plan = host.plan().await;
    let removals = |plan: &Plan| plan.to_string().matches("remove link").count();
    assert_eq!(removals(&plan), 4, "{plan}");
    // Deleting the group also deletes that port.
    plan.steps.retain(|step| !matches!(step, Step::DelLink { name, .. } if *name == marked));
    assert!(host.kernel.apply(&plan).await.failed.is_empty());
    assert_eq!(host.plan().await.to_string(), "");
}
