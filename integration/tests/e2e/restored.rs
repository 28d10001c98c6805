//! Rolled-back or cloned disks: no address is allocated twice.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually};
use serde_json::Value;

use crate::faults::no_address_twice;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("restored::an_old_disk_after_a_boot", 3, |lab| old_disk(lab, true))
            .full_tier(),
        Scenario::new("restored::an_old_disk_without_a_boot", 3, |lab| old_disk(lab, false))
            .full_tier(),
        Scenario::new("restored::the_only_peer_is_permanently_gone", 2, other_of_two_is_gone)
            .full_tier(),
        Scenario::new("restored::one_of_two_is_back_after_a_power_cut", 2, one_is_back).full_tier(),
        Scenario::new("restored::all_hosts_booted_at_once", 3, all_booted).full_tier(),
        Scenario::new("restored::a_boot_with_the_clock_set_back", 2, clock_set_back)
            .full_tier()
            .needs_fake_clock(),
        Scenario::new("restored::a_copy_that_runs_beside_the_original", 4, copy_beside_original)
            .full_tier(),
    ]
}

const SOON: Duration = Duration::from_secs(20);

fn old_disk(lab: &Lab, booted: bool) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h3.expect_network("app")?;
    let before = h3.run("app", "before", &["sleep", "600"])?;
    h3.stop_agent()?;
    let old = h3.home().join("old-disk");
    copy(&h3.data_dir(), &old)?;

    h3.start_agent(&[])?;
    let later = [h3.run("app", "l1", &["sleep", "600"])?, h3.run("app", "l2", &["sleep", "600"])?];
    let there = h1.run("app", "there", &["sleep", "600"])?;
    lab.all_alive()?;
    lab.converged()?;
    h3.stop_agent()?;
    fs::remove_dir_all(h3.data_dir())?;
    copy(&old, &h3.data_dir())?;
    if booted {
        h3.forget_boot()?;
    }

    // Without a peer, the node refuses writes and reports why. Running endpoints are unaffected.
    lab.cut(&[3], &[1, 2])?;
    h3.start_agent(&[])?;
    has_problem(h3, "waiting_for_peer")?;
    let refused = h3.overlayd(&["run", "--network", "app", "--", "true"])?;
    refused.explains(125, &["waits for a peer"])?;
    before.ping(before.v4())?;

    lab.heal()?;
    eventually("host 3 writes again", SOON, || {
        h3.overlayd(&["run", "--network", "app", "--", "true"])?.ok()
    })?;
    let log = h3.agent_log()?;
    ensure!(log.contains("disk was restored or cloned"), "the log does not tell: {log}");
    // The old disk lacks the two later sandboxes, so their addresses are quarantined.
    let fresh = h3.run("app", "fresh", &["sleep", "600"])?;
    lab.all_alive()?;
    lab.converged()?;
    no_address_twice(lab)?;
    for other in later.iter().chain([&before, &there]) {
        for (ours, theirs) in [(fresh.v4(), other.v4()), (fresh.v6(), other.v6())] {
            ensure!(ours != theirs, "{ours} was given out twice");
        }
    }
    for host in lab.hosts() {
        eventually(&format!("{} lists what there is", host.name()), SOON, || {
            let mut names: Vec<_> = host
                .list(&["endpoint", "ls"])?
                .iter()
                .map(|one| one["name"].as_str().unwrap_or_default().to_owned())
                .collect();
            names.sort();
            ensure!(names == ["before", "fresh", "there"], "{names:?}");
            Ok(())
        })?;
        eventually("only the restored host has a problem", SOON, || {
            let problems = host.json(&["status"])?["problems"].clone();
            let codes = problems.as_array().into_iter().flatten().map(|problem| &problem["code"]);
            let expected = (host.name() == h3.name()).then_some("endpoints_lost");
            ensure!(codes.eq(expected), "{problems}");
            Ok(())
        })?;
    }
    eventually("the new one talks", SOON, || {
        fresh.ping("there")?;
        there.ping("before")
    })
}

fn other_of_two_is_gone(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h2.kill_agent()?;
    h1.stop_agent()?;
    h1.forget_boot()?;
    h1.start_agent(&[])?;
    has_problem(h1, "waiting_for_peer")?;
    let refused = h1.overlayd(&["network", "create", "app"])?;
    refused.explains(1, &["waits for a peer", "node rm"])?;
    // Removing the lost peer ends the wait for it.
    h1.overlayd(&["node", "rm", "h2"])?.ok()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h1.overlayd(&["run", "--network", "app", "--", "true"])?.ok().map(drop)
}

fn one_is_back(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h2.expect_network("app")?;
    let before = h2.run("app", "before", &["sleep", "600"])?;
    lab.converged()?;
    for host in lab.hosts() {
        host.kill_agent()?;
        host.forget_boot()?;
    }
    h1.start_agent(&[])?;
    has_problem(h1, "waiting_for_peer")?;
    let early = h1.run("app", "early", &["sleep", "600"])?;
    let refused = h1.overlayd(&["network", "create", "other"])?;
    refused.explains(1, &["waits for a peer", "node trust-disk"])?;
    h1.overlayd(&["node", "trust-disk"])?.ok()?;
    let alone = h1.run("app", "alone", &["sleep", "600"])?;
    ensure!(alone.v4() != before.v4(), "{} was given out twice", alone.v4());

    h2.start_agent(&[])?;
    lab.all_alive()?;
    lab.converged()?;
    no_address_twice(lab)?;
    for host in lab.hosts() {
        let nodes = Value::from(host.list(&["node", "ls"])?).to_string();
        ensure!(!nodes.contains("forked"), "{nodes}");
    }
    eventually("they talk", SOON, || alone.ping("before").and_then(|()| early.ping("before")))
}

fn all_booted(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    lab.converged()?;
    for host in lab.hosts() {
        host.stop_agent()?;
        host.forget_boot()?;
    }
    for host in lab.hosts() {
        host.start_agent(&[])?;
    }
    lab.all_alive()?;
    eventually("the cluster can be changed", SOON, || {
        lab.host(3).overlayd(&["network", "create", "app"])?.ok()
    })?;
    for host in lab.hosts() {
        eventually(&format!("{} gives out addresses", host.name()), SOON, || {
            host.overlayd(&["run", "--network", "app", "--", "true"])?.ok()
        })?;
        let log = host.agent_log()?;
        ensure!(!log.contains("restored or cloned"), "a sound disk is suspected: {log}");
    }
    Ok(())
}

fn clock_set_back(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h2.kill_agent()?;
    h2.forget_boot()?;
    h1.expect_members(1, "down", SOON)?;
    h2.set_clock(-2)?;
    h2.start_agent(&[])?;
    lab.all_alive()?;
    let rejoins = h2.agent_log()?.matches("rejoined with a new identity").count();
    ensure!(rejoins <= 20, "it rejoined {rejoins} times");
    Ok(())
}

fn copy_beside_original(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(3)?;
    let (h1, h3, h4) = (lab.host(1), lab.host(3), lab.host(4));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h3.expect_network("app")?;
    let kept = h3.run("app", "kept", &["sleep", "600"])?;
    lab.converged()?;
    h3.stop_agent()?;
    copy(&h3.data_dir(), &h4.data_dir())?;
    h3.start_agent(&[])?;
    h4.start_agent(&[])?;

    // Each machine first takes the other's records for its own lost history.
    for host in [h3, h4] {
        eventually(&format!("{} finds the other machine", host.name()), 2 * SOON, || {
            ensure!(host.agent_log()?.contains("two machines run"), "not yet");
            Ok(())
        })?;
    }
    for host in lab.hosts() {
        has_problem(host, "forked")?;
    }
    let message = problem(h1, "forked")?.context("it was there")?["message"].to_string();
    for host in [h3, h4] {
        ensure!(message.contains(&host.address()), "{message} does not name {}", host.name());
        let refused = host.overlayd(&["run", "--network", "app", "--", "true"])?;
        refused.explains(125, &["two machines", "new-identity"])?;
    }
    h1.overlayd(&["node", "ls"])?.prints(&["forked"])?;

    h4.overlayd(&["node", "new-identity"])?.ok()?;
    ensure!(h4.json(&["status"])?["phase"] == "unjoined", "it is still a member");
    h3.stop_agent()?;
    h3.start_agent(&[])?;
    for host in [h1, lab.host(2), h3] {
        eventually(&format!("{} holds it for cured", host.name()), SOON, || {
            ensure!(problem(host, "forked")?.is_none(), "not yet");
            Ok(())
        })?;
    }
    h4.join(h1)?;
    let boxes = [h3.run("app", "b3", &["sleep", "600"])?, h4.run("app", "b4", &["sleep", "600"])?];
    lab.all_alive()?;
    lab.converged()?;
    no_address_twice(lab)?;
    for one in &boxes {
        ensure!(one.v4() != kept.v4(), "{} was given out twice", one.v4());
    }
    Ok(())
}

pub(crate) fn problem(host: &Host, code: &str) -> Result<Option<Value>> {
    let problems = host.json(&["status"])?["problems"].clone();
    Ok(problems.as_array().into_iter().flatten().find(|one| one["code"] == code).cloned())
}

pub(crate) fn has_problem(host: &Host, code: &str) -> Result<()> {
    eventually(&format!("status of {} says {code}", host.name()), SOON, || {
        problem(host, code)?.map(drop).context("it does not")
    })
}

/// Copies a directory of files.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
