//! Backups, restores, and damaged files in the data directory.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Release, Scenario, eventually};

use crate::faults::no_address_twice;
use crate::restored::{has_problem, problem};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("backup::one_host_is_restored", 2, one_host).full_tier(),
        Scenario::new("backup::a_lost_cluster_is_restored_from_one_backup", 3, lost_cluster)
            .full_tier(),
        Scenario::new("backup::a_backup_from_before_the_first_join", 2, before_joins).full_tier(),
        Scenario::new("backup::damaged_files_are_recovered_without_cutting_traffic", 2, damaged)
            .full_tier(),
        Scenario::new("backup::a_restore_keeps_running_endpoints_and_their_policies", 2, running)
            .full_tier(),
        Scenario::new("backup::a_trusted_old_backup_erases_nothing_on_an_old_peer", 2, trusted)
            .needs_release(Release::Previous),
        Scenario::new("backup::a_manager_is_restored_among_previous_releases", 3, old_peers)
            .needs_release(Release::Previous),
    ]
}

const SOON: Duration = Duration::from_secs(30);
const SLEEP: &[&str] = &["sleep", "600"];

fn one_host(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    create_network(lab, h2, "early")?;
    h1.overlayd(&["backup", "h1.backup"])?.ok()?;
    h2.overlayd(&["backup", "h2.backup"])?.ok()?;
    let file = h2.home().join("h2.backup");
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600, "others can read the keys");
    h2.overlayd(&["restore", "h2.backup"])?.explains(1, &["agent runs", "try:"])?;

    h2.stop_agent()?;
    let database = fs::read(h2.data_dir().join("cluster.redb"))?;
    let whole = fs::read(&file)?;
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    for (bytes, why) in [
        (whole[..whole.len() / 2].to_vec(), "truncated"),
        (flipped, "checksum"),
        (database.clone(), "not an overlayd backup"),
        (fs::read(h1.home().join("h1.backup"))?, "another node"),
    ] {
        fs::write(h2.home().join("bad"), bytes)?;
        h2.overlayd(&["restore", "bad"])?.explains(1, &[why, "try:"])?;
    }
    ensure!(fs::read(h2.data_dir().join("cluster.redb"))? == database, "a refusal changed it");

    // Even after restoring an up-to-date backup, the node must check with a peer first.
    h2.overlayd(&["restore", "h2.backup"])?.ok()?;
    ensure!(fs::read(h2.data_dir().join("replaced.1/cluster.redb"))? == database, "not kept");
    lab.cut(&[1], &[2])?;
    h2.start_agent(&[])?;
    // A restored node does not serve alone, even after its agent has restarted.
    h2.stop_agent()?;
    h2.start_agent(&[])?;
    has_problem(h2, "waiting_for_peer")?;
    h2.overlayd(&["run", "--network", "early", "--", "true"])?
        .explains(125, &["waits for a peer"])?;
    lab.heal()?;
    create_network(lab, h2, "late")?;

    // The host is lost with everything on it.
    wipe(h2)?;
    h2.overlayd(&["restore", "h2.backup"])?.ok()?;
    h2.start_agent(&[])?;
    create_network(lab, h2, "after")?;
    all_have(lab, &["after", "early", "late"])?;
    let (a, _b) = (h1.run("late", "a", SLEEP)?, h2.run("late", "b", SLEEP)?);
    eventually("the hosts talk", SOON, || a.ping("b"))
}

/// Host 1's backup is all that is left, and it is restored on host 3.
fn lost_cluster(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    create_network(lab, h1, "first")?;
    create_network(lab, h2, "second")?;
    h1.overlayd(&["backup", "h1.backup"])?.ok()?;
    wipe(h1)?;
    wipe(h2)?;

    fs::copy(h1.home().join("h1.backup"), h3.home().join("h1.backup"))?;
    h3.overlayd(&["restore", "h1.backup"])?.ok()?;
    h3.start_agent(&[])?;
    has_problem(h3, "waiting_for_peer")?;
    h3.overlayd(&["node", "rm", "h2"])?.ok()?;
    h2.start_agent(&[])?;
    h2.join(h3)?;
    all_have(lab, &["first", "second"])?;
    eventually("the removed node's addresses are reclaimed", SOON, || {
        h3.overlayd(&["run", "--network", "second", "--", "true"])?.ok()
    })?;
    let (a, _b) = (h3.run("second", "a", SLEEP)?, h2.run("second", "b", SLEEP)?);
    eventually("the hosts talk", SOON, || a.ping("b"))?;
    no_address_twice(lab)
}

/// The restored manager knows no peer, so it writes at once and reuses a VNI.
fn before_joins(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["backup", "old"])?.ok()?;
    h2.start_agent(&[])?;
    h2.join(h1)?;
    create_network(lab, h1, "live")?;
    let a = h2.run("live", "a", SLEEP)?;

    wipe(h1)?;
    h2.stop_agent()?;
    h1.overlayd(&["restore", "old"])?.ok()?;
    h1.start_agent(&[])?;
    h1.overlayd(&["network", "create", "fresh"])?.ok()?;
    let suspended = h1.run("fresh", "suspended", SLEEP)?;
    h2.start_agent(&[])?;
    all_have(lab, &["fresh", "live"])?;
    for host in [h1, h2] {
        has_problem(host, "vni_shared")?;
        ensure!(host.json(&["network", "inspect", "fresh"])?["state"] == "suspended");
        host.overlayd(&["run", "--network", "fresh", "--", "true"])?
            .explains(125, &["is suspended", "network live"])?;
    }
    lab.converged()?;
    let _b = h1.run("live", "b", SLEEP)?;
    eventually("the older network works", SOON, || a.ping("b"))?;
    ensure!(suspended.ping(a.v4()).is_err(), "the networks are connected");
    ensure!(!h1.agent_log()?.contains("two machines"), "the manager was fenced");
    Ok(())
}

/// Only host 1 is upgraded. Its backup names no peer, so it writes before it has its records back.
fn old_peers(lab: &Lab) -> Result<()> {
    let (h1, peers) = (lab.host(1), &lab.hosts()[1..]);
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster_of(1)?;
    h1.overlayd(&["backup", "old"])?.ok()?;
    h1.switch_to(None)?;
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    for peer in peers {
        peer.start_agent(&[])?;
        peer.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok()?;
    }
    create_network(lab, h1, "live")?;
    let a = peers[0].run("live", "a", SLEEP)?;
    lab.converged()?;

    wipe(h1)?;
    lab.cut(&[1], &[2, 3])?;
    h1.overlayd(&["restore", "old"])?.ok()?;
    h1.start_agent(&[])?;
    h1.overlayd(&["token", "create"])?.ok()?;
    lab.heal()?;
    all_have(lab, &["live"])?;
    lab.converged()?;
    lab.hosts().iter().try_for_each(|host| host.expect_problem("forked", false))?;
    create_network(lab, h1, "after")?;
    h1.expect_problem("vni_shared", false)?;
    let _b = h1.run("live", "b", SLEEP)?;
    eventually("the hosts talk", SOON, || a.ping("b"))?;
    ensure!(!h1.agent_log()?.contains("two machines"), "the manager was fenced");
    no_address_twice(lab)
}

/// Host 1 created the cluster, so its admission chain names no other node to ask.
fn damaged(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "--encrypted", "secret"])?.ok()?;
    create_network(lab, h2, "app")?;
    let (a, b) = (h1.run("app", "a", SLEEP)?, h2.run("app", "b", SLEEP)?);
    eventually("the hosts talk", SOON, || a.ping("b"))?;
    let interfaces = || a.exec(&["ip", "-o", "link", "show", "eth0"]);
    let before = interfaces()?;

    h1.stop_agent()?;
    h2.stop_agent()?;
    truncate(h1, "cluster.redb", 50_000)?;
    h1.start_agent(&[])?;
    let waiting = problem(h1, "waiting_for_peer")?.context("it does not wait")?;
    ensure!(!waiting.to_string().contains("trust-disk"), "{waiting}");
    h1.overlayd(&["node", "trust-disk"])?.explains(1, &["none of this node's records", "try:"])?;
    h1.overlayd(&["backup", "empty"])?.explains(1, &["nothing to back up"])?;
    a.ping(b.v4())?;

    for name in ["seal.key", "tunnel.key", "passport", "advertise"] {
        truncate(h2, name, 5)?;
    }
    h2.start_agent(&[])?;
    create_network(lab, h1, "after")?;
    all_have(lab, &["after", "app", "secret"])?;
    lab.all_alive()?;
    eventually("DNS works", SOON, || a.ping("b"))?;
    ensure!(interfaces()? == before, "the endpoint's interface was replaced");
    let (c, _d) = (h1.run("secret", "c", SLEEP)?, h2.run("secret", "d", SLEEP)?);
    eventually("the new tunnel key works", SOON, || c.ping("d"))?;
    for (host, kept) in [(h1, 1), (h2, 4)] {
        let notices = host.json(&["status"])?["notices"].to_string();
        ensure!(notices.matches(".damaged").count() == kept, "{notices}");
    }

    h2.stop_agent()?;
    fs::remove_file(h2.data_dir().join("node.key"))?;
    h2.spawn_agent(&[])?.wait(SOON)?.explains(1, &["node.key is missing", "try: overlayd restore"])
}

fn running(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let restore = || {
        h2.stop_agent()?;
        h2.overlayd(&["restore", "old"])?.ok()
    };
    create_network(lab, h1, "early")?;
    let (a, b) = (h2.run("early", "a", SLEEP)?, h2.run("early", "b", SLEEP)?);
    a.ping(b.v4())?;
    h2.overlayd(&["backup", "old"])?.ok()?;
    h1.overlayd(&["policy", "isolate", "early"])?.ok()?;
    eventually("the network is isolated", SOON, || {
        ensure!(a.ping(b.v4()).is_err());
        Ok(())
    })?;

    // The backup predates the isolation.
    restore()?;
    lab.cut(&[1], &[2])?;
    h2.start_agent(&[])?;
    has_problem(h2, "waiting_for_peer")?;
    ensure!(a.ping(b.v4()).is_err(), "the restore lifted the isolation");
    lab.heal()?;

    // Host 1 withholds its log until it has compared the log with host 2's copy. So host 2 can
    // recover its endpoint's record before the record of that endpoint's network.
    create_network(lab, h2, "between")?;
    create_network(lab, h1, "late")?;
    let (c, _d) = (h2.run("late", "c", SLEEP)?, h1.run("late", "d", SLEEP)?);
    lab.converged()?;
    restore()?;
    h1.stop_agent()?;
    h1.forget_boot()?;
    h1.start_agent(&[])?;
    h1.overlayd(&["node", "trust-disk"])?.ok()?;
    h1.overlayd(&["token", "create"])?.ok()?;
    h2.start_agent(&[])?;
    create_network(lab, h2, "after")?;
    all_have(lab, &["after", "between", "early", "late"])?;
    eventually("the endpoint is still attached", SOON, || c.ping("d"))
}

/// Host 2 writes on a log that lacks records, and gets them back from the previous release.
fn trusted(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.install(Some(Release::Previous));
    lab.form_cluster()?;
    // From here on host 2 owns ranges, so it can create a network while it is cut off.
    create_network(lab, h2, "early")?;
    h2.overlayd(&["backup", "old"])?.ok()?;
    create_network(lab, h2, "app")?;
    let (a, b) = (h1.run("app", "a", SLEEP)?, h1.run("app", "b", SLEEP)?);
    let interfaces = || a.exec(&["ip", "-o", "link", "show", "eth0"]);
    let before = interfaces()?;

    h2.stop_agent()?;
    h2.overlayd(&["restore", "old"])?.ok()?;
    lab.cut(&[1], &[2])?;
    h2.start_agent(&[])?;
    h2.overlayd(&["node", "trust-disk"])?.ok()?;
    // `trust-disk` survives a restart: the node may still write, and still treats its log as
    // possibly incomplete.
    h2.overlayd(&["token", "create"])?.ok()?;
    h2.stop_agent()?;
    h2.start_agent(&[])?;
    h2.overlayd(&["network", "create", "alone", "--subnet", "10.99.0.0/24"])?.ok()?;

    lab.heal()?;
    all_have(lab, &["alone", "app", "early"])?;
    lab.converged()?;
    a.ping(b.v4())?;
    ensure!(interfaces()? == before, "the network was gone for a moment");
    Ok(())
}

/// Creates a network as soon as `host` can write, and waits until every running host has it.
fn create_network(lab: &Lab, host: &Host, name: &str) -> Result<()> {
    eventually(&format!("{} writes", host.name()), SOON, || {
        ensure!(problem(host, "waiting_for_peer")?.is_none(), "it waits for a peer");
        Ok(())
    })?;
    host.overlayd(&["network", "create", name])?.ok()?;
    for host in lab.hosts().iter().filter(|host| host.has_agent()) {
        host.expect_network(name)?;
    }
    Ok(())
}

fn all_have(lab: &Lab, networks: &[&str]) -> Result<()> {
    for host in lab.hosts().iter().filter(|host| host.has_agent()) {
        eventually(&format!("{} has {networks:?}", host.name()), SOON, || {
            let listed = host.list(&["network", "ls"])?;
            let mut names: Vec<_> =
                listed.iter().filter_map(|item| item["name"].as_str()).collect();
            names.sort_unstable();
            ensure!(names == networks, "{names:?}");
            Ok(())
        })?;
    }
    Ok(())
}

fn wipe(host: &Host) -> Result<()> {
    host.stop_agent()?;
    host.overlayd(&["teardown", "--purge"])?.ok()?;
    ensure!(!host.data_dir().exists(), "files are left in {}", host.data_dir().display());
    Ok(())
}

fn truncate(host: &Host, name: &str, len: u64) -> Result<()> {
    Ok(fs::File::options().write(true).open(host.data_dir().join(name))?.set_len(len)?)
}
