//! One published port claimed on both sides of a partition.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Scenario, ask, echo, eventually, is_full_run};
use serde_json::Value;

pub(crate) fn scenarios() -> Vec<Scenario> {
    // The third host is a worker that made neither claim.
    let hosts = if is_full_run() { 3 } else { 2 };
    vec![
        Scenario::new("mesh::a_port_claimed_on_both_sides_has_one_holder", hosts, one_holder)
            .needs(Feature::SERVICES),
    ]
}

fn one_holder(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let mut backends = Vec::new();
    for (host, project) in [(h1, "one"), (h2, "two")] {
        host.apply(&file(project, ""))?;
        let network = format!("{project}_net");
        for at in lab.hosts() {
            at.expect_network(&network)?;
        }
        let flags = ["--service", &format!("{project}_echo")];
        backends.push(host.run_with(&network, project, &flags, &echo(project, &["7"]))?);
    }
    let others = Vec::from_iter(2..=lab.hosts().len());
    lab.cut(&[1], &others)?;
    for (host, alive) in [(h1, 1), (h2, others.len() as u64)] {
        host.expect_members(alive, "alive", Duration::from_secs(20))?;
    }
    for (host, project) in [(h1, "one"), (h2, "two")] {
        host.apply(&file(project, "ports: ['7000:7']"))?;
    }
    answers(lab, h1, "one")?;
    for host in &lab.hosts()[1..] {
        answers(lab, host, "two")?;
    }

    lab.heal()?;
    lab.all_alive()?;
    lab.converged()?;
    // Both claims exist, and all hosts agree on which one loses.
    let mut losers = BTreeSet::new();
    for host in lab.hosts() {
        let conflicts = |project: &str| -> Result<Vec<Value>> {
            let service = host.json(&["service", "inspect", &format!("{project}_echo")])?;
            ensure!(service["ports"][0]["published"] == 7000, "{service}");
            Ok(service["ports"][0]["conflicts"].as_array().cloned().unwrap_or_default())
        };
        let loser = eventually("the conflict is shown", TIMEOUT, || {
            let (one, two) = (conflicts("one")?, conflicts("two")?);
            ensure!(one.is_empty() != two.is_empty(), "one: {one:?}, two: {two:?}");
            Ok(if one.is_empty() { "two" } else { "one" })
        })?;
        losers.insert(loser);
        let problems = host.json(&["status"])?["problems"].to_string();
        ensure!(problems.contains("service_conflicted"), "status does not mention it: {problems}");
    }
    ensure!(losers.len() == 1, "each has another loser");
    let loser = losers.pop_first().context("a loser")?;
    let holder = if loser == "one" { "two" } else { "one" };
    for host in lab.hosts() {
        answers(lab, host, holder)?;
    }
    // The conflict is resolved when the winner releases the port.
    h1.apply(&file(holder, ""))?;
    for host in lab.hosts() {
        answers(lab, host, loser)?;
    }
    Ok(())
}

/// Checks that the backend `by` serves an external client through `host`.
fn answers(lab: &Lab, host: &Host, by: &str) -> Result<()> {
    let what = format!("{} answers for {by}", host.name());
    eventually(&what, TIMEOUT, || {
        let said = lab.fabric().exec(&ask(&["each", "7000", &host.address()]))?;
        let tcp = said.lines().next().context("no answer")?;
        ensure!(tcp.contains(&format!(" {by} {} ", lab.router())), "{tcp}");
        Ok(())
    })
}

fn file(project: &str, ports: &str) -> String {
    format!(
        "name: {project}\nservices:\n  echo:\n    networks: [net]\n    {ports}\nnetworks:\n  net: {{}}\n"
    )
}

const TIMEOUT: Duration = Duration::from_secs(15);
