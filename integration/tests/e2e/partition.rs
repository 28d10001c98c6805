//! Network partitions and their recovery.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually};

use crate::faults::{Load, no_address_twice};
use crate::traffic::one_on_each_host;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("partition::both_sides_work_and_become_one_again", 3, both_sides_work),
        Scenario::new(
            "partition::one_name_made_on_both_sides_is_shown_as_conflict",
            3,
            one_name_on_both_sides,
        ),
        Scenario::new(
            "partition::apply_resolves_a_service_changed_on_both_sides",
            3,
            one_service_on_both_sides,
        )
        .full_tier(),
        Scenario::new(
            "partition::two_hosts_cut_apart_for_long_find_each_other",
            2,
            two_hosts_cut_apart,
        )
        .full_tier(),
    ]
}

fn both_sides_work(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || {
        boxes[0].curl("http://s2/")?;
        boxes[2].curl("http://s2/")
    })?;

    // Isolate one manager. Traffic between the other manager and the worker is unaffected.
    let load = Load::start(h3, &boxes[2], "s2", boxes[1].v4())?;
    lab.cut(&[1], &[2, 3])?;
    for (host, alive) in [(h1, 1), (h2, 2), (h3, 2)] {
        host.expect_members(alive, "alive", Duration::from_secs(20))?;
    }
    ensure!(
        boxes[0].exec(&["ping", "-n", "-c", "1", "-W", "1", boxes[1].v4()]).is_err(),
        "the cut leaks"
    );
    // Each side can still create networks and endpoints, and DNS returns only reachable endpoints.
    h1.overlayd(&["network", "create", "left"])?.ok()?;
    h3.overlayd(&["network", "create", "right"])?.ok()?;
    let (left, right) =
        (h1.run("app", "left", &["sleep", "600"])?, h3.run("app", "right", &["sleep", "600"])?);
    eventually("host 2 reaches the new endpoint", Duration::from_secs(10), || {
        boxes[1].ping("right")
    })?;
    boxes[0].ping("left")?;
    eventually("a name on the other side leads nowhere", Duration::from_secs(10), || {
        let found = boxes[0].resolve("s2", 4);
        ensure!(found.is_err(), "{found:?}");
        Ok(())
    })?;
    for (host, hidden) in [(h1, "right"), (h2, "left")] {
        ensure!(
            host.overlayd(&["network", "inspect", hidden])?.code == 1,
            "{hidden} crossed the cut"
        );
    }

    lab.heal()?;
    lab.all_alive()?;
    lab.converged()?;
    load.has_lost_nothing()?;
    for host in lab.hosts() {
        for network in ["app", "left", "right"] {
            let detail = host.json(&["network", "inspect", network])?;
            ensure!(detail["state"] == "active", "{detail}");
        }
        let endpoints = host.list(&["endpoint", "ls"])?;
        ensure!(endpoints.len() == 5, "{} lists {endpoints:?}", host.name());
    }
    no_address_twice(lab)?;
    eventually("the two sides talk", Duration::from_secs(10), || {
        right.ping("left")?;
        left.ping(right.v6())
    })
}

fn one_name_on_both_sides(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let boxes = one_on_each_host(lab, "app")?;
    lab.cut(&[1], &[2, 3])?;
    h1.overlayd(&["network", "create", "both"])?.ok()?;
    h2.overlayd(&["network", "create", "both"])?.ok()?;
    let (first, second) =
        (h1.run("app", "db", &["sleep", "600"])?, h2.run("app", "db", &["sleep", "600"])?);
    lab.heal()?;
    lab.all_alive()?;
    lab.converged()?;
    let mut seen = Vec::new();
    for host in lab.hosts() {
        let both: Vec<_> = host
            .list(&["network", "ls"])?
            .into_iter()
            .filter(|one| one["name"] == "both")
            .collect();
        let mut states: Vec<_> =
            both.iter().map(|one| one["state"].as_str().unwrap_or_default().to_owned()).collect();
        states.sort();
        ensure!(states == ["active", "conflicted"], "{both:?}");
        let winner =
            both.iter().find(|one| one["state"] == "active").context("one is active")?["id"]
                .clone();
        seen.push(winner);
        let problems = host.json(&["status"])?["problems"].to_string();
        ensure!(problems.contains("both"), "status does not tell: {problems}");
    }
    ensure!(seen.iter().all(|id| *id == seen[0]), "the hosts do not agree: {seen:?}");
    // Both endpoints stay reachable by address. Every host resolves the name to the same one of
    // them.
    eventually("the DNS servers agree", Duration::from_secs(10), || {
        let answers: Vec<_> =
            boxes.iter().map(|client| client.resolve("db", 4)).collect::<Result<_>>()?;
        ensure!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");
        ensure!(answers[0] == [first.v4()] || answers[0] == [second.v4()], "{answers:?}");
        Ok(())
    })?;
    eventually("both are reached by address", Duration::from_secs(10), || {
        boxes[2].ping(first.v4())?;
        boxes[2].ping(second.v4())
    })?;
    no_address_twice(lab)
}

fn one_service_on_both_sides(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let file = |host: &Host, port: u16| {
        let path = host.home().join(format!("{port}.yaml"));
        let text = format!(
            "name: shop\nservices: {{web: {{networks: [front], ports: ['{port}:80']}}}}\nnetworks: {{front: {{}}}}\n"
        );
        std::fs::write(&path, text).map(|()| path.to_string_lossy().into_owned())
    };
    h1.overlayd(&["apply", "-f", &file(h1, 8080)?])?.ok()?;
    lab.converged()?;
    lab.cut(&[1], &[2, 3])?;
    h1.overlayd(&["apply", "-f", &file(h1, 8081)?])?.ok()?;
    h2.overlayd(&["apply", "-f", &file(h2, 8082)?])?.ok()?;
    lab.heal()?;
    lab.all_alive()?;
    lab.converged()?;
    let is_reported = |host: &Host| -> Result<bool> {
        Ok(host
            .overlayd(&["status", "--local"])?
            .stdout
            .contains("service shop_web was changed on h"))
    };
    for host in lab.hosts() {
        ensure!(is_reported(host)?, "{} does not tell of it", host.name());
    }
    // Reapplying the winning version resolves the conflict.
    let port =
        if h1.overlayd(&["service", "ls"])?.ok()?.contains("*:8081->") { 8081 } else { 8082 };
    h1.overlayd(&["apply", "-f", &file(h1, port)?])?.prints(&["decided"])?;
    lab.converged()?;
    for host in lab.hosts() {
        ensure!(!is_reported(host)?, "{} still tells of it", host.name());
    }
    Ok(())
}

fn two_hosts_cut_apart(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    lab.cut(&[1], &[2])?;
    for host in lab.hosts() {
        host.expect_members(1, "down", Duration::from_secs(20))?;
    }
    // Wait longer than the 15 s for which foca remembers down members, so that recovery depends on
    // overlayd's own announcements.
    std::thread::sleep(Duration::from_secs(20));
    lab.heal()?;
    lab.all_alive()?;
    lab.converged()
}
