//! The event history across hosts, crashes and outages.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, Scenario, eventually, eventually_contains};
use serde_json::Value;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("events::history_is_merged_and_survives_a_crash", 3, history).full_tier()]
}

fn history(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.overlayd(&["network", "create", "first"])?.ok()?;
    let token = h1.json(&["token", "create"])?["secret"].as_str().unwrap_or_default().to_owned();
    h3.start_agent(&[])?;
    h3.overlayd(&["join", &h1.address(), "--token", &token])?.ok()?;
    h3.overlayd(&["network", "create", "relayed"])?.ok()?;
    h3.overlayd(&["network", "rm", "relayed"])?.ok()?;
    lab.converged()?;
    let mut expected = vec!["first created h1", "relayed created h3", "relayed removed h3"];
    networks_are(h1, &expected)?;
    eventually_contains("h3 has written its log", DEADLINE, "removed", || {
        Ok(fs::read_to_string(h3.data_dir().join("events"))?)
    })?;

    h3.kill_agent()?;
    h2.overlayd(&["network", "create", "missed"])?.ok()?;
    expected.push("missed created h2");
    h3.start_agent(&[])?;
    lab.converged()?;
    networks_are(h3, &expected)?;
    let all = eventually("h1 reaches the new agent of h3", DEADLINE, || {
        let all = h1.overlayd(&["events", "--since", "1h"])?.ok()?;
        ensure!(all.matches("agent h3 started: version").count() == 2, "{all}");
        Ok(all)
    })?;
    ensure!(all.matches("node h3 joined").count() == 1 && !all.contains(&token), "{all}");

    let mut follower =
        h3.spawn(&["events", "--since", "1h", "--follow", "--subject", "network"])?;
    follower.expect_output("missed created", DEADLINE)?;
    h2.overlayd(&["network", "create", "live"])?.ok()?;
    follower.expect_output("live created", DEADLINE)?;

    // Without peers, h3 lists only the events that it observed: none from before it joined, and the
    // missed change once.
    h1.kill_agent()?;
    h2.kill_agent()?;
    let alone = h3.overlayd(&["events", "--since", "1h", "--subject", "network", "--json"])?;
    ensure!(alone.stderr.contains("no response from h1, h2"), "{}", alone.stderr);
    let own = ["relayed created h3", "relayed removed ", "missed created h2", "live created h2"];
    let found = summaries(&alone.ok()?)?;
    ensure!(found == own, "{found:?}");
    Ok(())
}

fn networks_are(host: &Host, expected: &[&str]) -> Result<()> {
    eventually("the history is complete", DEADLINE, || {
        let json = host.overlayd(&["events", "--since", "1h", "--subject", "network", "--json"])?;
        let found = summaries(&json.ok()?)?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
}

/// The name, action and requester of each event.
fn summaries(json_lines: &str) -> Result<Vec<String>> {
    let summary = |line| {
        let event: Value = serde_json::from_str(line)?;
        let fields = ["name", "action", "requested_by"];
        Ok(fields.map(|field| event[field].as_str().unwrap_or_default()).join(" "))
    };
    json_lines.lines().map(summary).collect()
}

const DEADLINE: Duration = Duration::from_secs(10);
