//! Removed managers that keep writing records.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "hostile_managers::a_node_admitted_by_a_removed_manager_is_rejected",
            3,
            lets_in_after_its_removal,
        )
        .full_tier(),
    ]
}

fn lets_in_after_its_removal(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h2.overlayd(&["network", "create", "before"])?.ok()?;
    lab.converged()?;
    h3.start_agent(&[])?;

    // Host 2 is partitioned and misses its removal. It admits host 3 and creates a network.
    lab.cut(&[1], &[2, 3])?;
    h1.overlayd(&["node", "rm", "h2", "--force"])?.ok()?;
    let token = h2.overlayd(&["token", "create", "-q", "--role", "manager"])?.ok()?;
    h3.overlayd(&["join", &h2.address(), "--token", token.trim()])?.ok()?;
    h2.overlayd(&["network", "create", "after"])?.ok()?;
    lab.heal()?;

    for host in [h2, h3] {
        host.expect_phase("removed", Duration::from_secs(30))?;
    }
    let said = h3.json(&["status"])?["problems"].to_string();
    ensure!(said.contains("by h1, together with h2, which had admitted it"), "{said}");
    ensure!(said.contains("overlayd node leave"), "{said}");
    let members = h1.list(&["node", "ls"])?;
    ensure!(members.len() == 1, "{members:?}");
    let networks = h1.list(&["network", "ls"])?;
    ensure!(networks.len() == 1 && networks[0]["name"] == "before", "{networks:?}");
    let tokens = h1.list(&["token", "ls"])?;
    ensure!(tokens.iter().all(|token| token["minted_by"] == "h1"), "{tokens:?}");

    // Follow the hint in `status`: leave and rejoin.
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    for host in [h2, h3] {
        host.overlayd(&["node", "leave"])?.ok()?;
        eventually(&format!("{} joins again", host.name()), Duration::from_secs(20), || {
            host.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok().map(drop)
        })?;
    }
    // A node writes its name in a separate record after joining.
    eventually("host 3 is in, by its name", Duration::from_secs(10), || {
        let nodes = h3.list(&["node", "ls"])?;
        let own = nodes.iter().find(|node| node["name"] == "h3").context("it is not")?;
        ensure!(own["role"] == "worker", "{own}");
        Ok(())
    })?;
    h3.overlayd(&["network", "inspect", "before"])?.ok().map(drop)
}
