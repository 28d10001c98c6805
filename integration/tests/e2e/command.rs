//! Commands from any host, and manager-only operations on nodes and tokens.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually, eventually_equals};

use crate::sandboxes::nothing_is_attached;
use crate::traffic::one_on_each_host;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "command::a_worker_creates_and_removes_networks",
            3,
            a_worker_creates_and_removes_networks,
        ),
        Scenario::new("command::a_worker_without_a_manager_fails_and_names_them", 3, no_manager)
            .full_tier(),
        Scenario::new("command::nodes_and_tokens_are_the_managers_business", 3, managers_business),
        Scenario::new("command::a_node_that_leaves_hands_over_and_is_gone", 3, a_node_leaves)
            .full_tier(),
        Scenario::new("command::a_removed_node_is_fenced_at_once", 3, a_removed_node_is_fenced)
            .full_tier(),
        Scenario::new("command::wait_and_events_follow_the_cluster", 2, wait_and_events)
            .full_tier(),
    ]
}

fn a_worker_creates_and_removes_networks(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    h3.overlayd(&["network", "create", "mine"])?.ok()?;
    h1.expect_network("mine")?;
    let vni = h1.json(&["network", "inspect", "mine"])?["vni"].as_u64().context("no VNI")?;
    ensure!((1 << 20..1 << 24).contains(&vni), "VNI {vni}");

    let user = h1.run("mine", "user", &["sleep", "600"])?;
    // Wait until host 2 knows the endpoint. Either manager may get the removal request, and one
    // that lacks the endpoint would remove the network.
    lab.host(2).expect_endpoint("mine/user")?;
    eventually("host 3 sees who uses it", Duration::from_secs(5), || {
        h3.overlayd(&["network", "rm", "mine"])?.explains(1, &["mine", "user"])
    })?;
    ensure!(h1.overlayd(&["network", "inspect", "mine"])?.code == 0, "a refused removal removed");
    drop(user);
    eventually("host 3 removes its network", Duration::from_secs(10), || {
        h3.overlayd(&["network", "rm", "mine"])?.ok()
    })?;
    eventually("host 1 has it no more", Duration::from_secs(5), || {
        h1.overlayd(&["network", "inspect", "mine"])?.explains(1, &["mine"])
    })?;

    // A network's name can be reused, but its VNI cannot.
    h3.overlayd(&["network", "create", "mine"])?.ok()?;
    ensure!(
        h3.json(&["network", "inspect", "mine"])?["vni"].as_u64() != Some(vni),
        "VNI {vni} is used again"
    );
    // A worker cannot remove another node's network.
    h1.overlayd(&["network", "create", "theirs"])?.ok()?;
    lab.host(2).expect_network("theirs")?;
    h3.expect_network("theirs")?;
    h3.overlayd(&["network", "rm", "theirs"])?.explains(1, &["theirs", "manager"])?;
    // A duplicate name and an overlapping subnet are rejected.
    h3.overlayd(&["network", "create", "theirs"])?.explains(1, &["theirs"])?;
    let subnet = h3.json(&["network", "inspect", "mine"])?["subnets"][0]
        .as_str()
        .context("no subnet")?
        .to_owned();
    h3.overlayd(&["network", "create", "overlap", "--subnet", &subnet])?.explains(1, &["mine"])?;
    h3.overlayd(&["network", "create", "underlay", "--subnet", "192.0.2.128/25"])?
        .explains(1, &["192.0.2.0/24"])
}

fn no_manager(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    lab.cut(&[3], &[1, 2])?;
    let done = lab.host(3).overlayd(&["network", "create", "late"])?;
    done.explains(1, &["h1", "h2", "manager"])?;
    lab.heal()?;
    lab.all_alive()?;
    // The failed request must not take effect later.
    lab.host(3).overlayd(&["network", "create", "next"])?.ok()?;
    lab.host(1).expect_network("next")?;
    let there = lab.host(1).list(&["network", "ls"])?;
    ensure!(there.len() == 1 && there[0]["name"] == "next", "{there:?}");
    Ok(())
}

fn managers_business(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h2, h3) = (lab.host(2), lab.host(3));
    h3.overlayd(&["token", "create"])?.explains(1, &["manager"])?;
    h3.overlayd(&["node", "rm", "h2", "--force"])?.explains(1, &["manager"])?;
    ensure!(h2.list(&["node", "ls"])?.len() == 3, "a worker removed a node");

    // Any manager can create and revoke tokens, and any node can list them.
    let secret = h2.overlayd(&["token", "create", "--uses", "1", "-q"])?.ok()?;
    ensure!(secret.starts_with("OVL1-"), "{secret}");
    let minted = h2.list(&["token", "ls"])?;
    ensure!(minted.len() == 3, "init's two and this one: {minted:?}");
    let own = minted.iter().find(|token| token["minted_by"] == "h2").context("h2 minted one")?;
    ensure!(own["role"] == "worker" && own["uses_left"] == 1 && own["used"] == 0, "{own}");
    let id = own["id"].as_str().context("a token has an id")?;
    ensure!(
        !h2.overlayd(&["token", "ls"])?.ok()?.contains(secret.trim()),
        "a secret is shown twice"
    );
    h2.overlayd(&["token", "revoke", id])?.ok()?;
    eventually_equals("host 1 has it no more", Duration::from_secs(5), 2, || {
        Ok(lab.host(1).list(&["token", "ls"])?.len())
    })
}

fn a_node_leaves(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let mut boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || boxes[0].ping(boxes[2].v4()))?;
    ensure!(
        shares(h1)?.iter().any(|(_, node)| node == "h3"),
        "host 3 holds no share where it is attached"
    );

    // A node with endpoints cannot leave.
    h3.overlayd(&["node", "leave"])?.explains(1, &["s3", "detach"])?;
    let third = boxes.pop().context("three boxes")?;
    third.ping("s1")?;
    let (gone, node) = (third.v4().to_owned(), h3.json(&["status"])?["node"]["id"].clone());
    drop(third);
    nothing_is_attached(h3)?;

    h3.overlayd(&["node", "leave"])?.ok()?;
    // The fast path is suspended whenever the tasks that check its peers stop.
    let fast_path = &h3.local_status()?["fast_path"];
    ensure!(fast_path["active"] == false, "{fast_path}");
    for host in [h1, h2] {
        is_no_member(host, "h3")?;
        eventually(
            &format!("{} has its addresses back", host.name()),
            Duration::from_secs(10),
            || {
                let held = shares(host)?;
                ensure!(
                    held.iter().all(|(_, node)| node == "h1" || node == "h2"),
                    "addresses are lost: {held:?}"
                );
                Ok(())
            },
        )?;
    }
    ensure!(h3.json(&["status"])?["phase"] == "unjoined", "host 3 thinks it is still in");
    boxes[0].ping("s2")?;
    ensure!(
        boxes[0].exec(&["ping", "-n", "-c", "1", "-W", "1", &gone]).is_err(),
        "what has left still answers"
    );

    // The host can rejoin as a new node.
    let token = h2.overlayd(&["token", "create", "-q"])?.ok()?;
    h3.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok()?;
    lab.all_alive()?;
    ensure!(h3.json(&["status"])?["node"]["id"] != node, "a key that has left is back");
    let again = h3.run("app", "again", &["sleep", "600"])?;
    eventually("it is on the network again", Duration::from_secs(10), || again.ping("s1"))
}

fn a_removed_node_is_fenced(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let boxes = one_on_each_host(lab, "app")?;
    eventually("the network works", Duration::from_secs(10), || boxes[0].ping(boxes[2].v4()))?;

    // Removing a recently seen node requires --force.
    h2.overlayd(&["node", "rm", "h3"])?.explains(1, &["h3", "--force"])?;
    ensure!(h2.list(&["node", "ls"])?.len() == 3, "a refused removal removed");
    let done = h2.overlayd(&["node", "rm", "h3", "--force"])?;
    let said = format!("{}{}", done.stdout, done.stderr);
    done.ok()?;
    ensure!(said.contains("off or wiped") && said.contains("s3"), "{said}");
    for host in [h1, h2] {
        is_no_member(host, "h3")?;
    }
    eventually(
        "its endpoint is out of reach, by address and name",
        Duration::from_secs(10),
        || {
            ensure!(
                boxes[0].exec(&["ping", "-n", "-c", "1", "-W", "1", boxes[2].v4()]).is_err(),
                "it answers"
            );
            ensure!(boxes[0].resolve("s3", 4).is_err(), "it resolves");
            Ok(())
        },
    )?;
    boxes[0].ping("s2")?;
    h3.expect_phase("removed", Duration::from_secs(10))?;
    ensure!(h3.overlayd(&["network", "create", "late"])?.code == 1, "a removed node commands");

    // The node is still removed after a restart.
    h3.stop_agent()?;
    h3.start_agent(&[])?;
    h3.expect_phase("removed", Duration::from_secs(10))?;
    is_no_member(h1, "h3")
}

fn wait_and_events(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let events = h1.spawn(&["events", "--json"])?;
    // Create networks until one appears in the stream. The command does not report when it has
    // subscribed, and misses earlier events.
    let mut created = Vec::new();
    eventually("the stream shows a new network", Duration::from_secs(10), || {
        let name = format!("app{}", created.len());
        h2.overlayd(&["network", "create", &name])?.ok()?;
        created.push(name);
        let is_creation = |event: serde_json::Value| {
            event["subject"] == "network"
                && event["action"] == "created"
                && created.iter().any(|name| event["name"] == *name)
        };
        let text = events.stdout();
        ensure!(text.lines().flat_map(serde_json::from_str).any(is_creation), "{text}");
        Ok(())
    })?;
    // A name is free although another network's ID begins with it.
    let id = h1.overlayd(&["network", "create", "-q", "prefixed"])?.ok()?;
    h1.overlayd(&["network", "create", &id[..6]])?.ok()?;
    h1.overlayd(&["wait", "--converged", "--in-sync", "--timeout", "10s"])?.ok()?;

    lab.cut(&[1], &[2])?;
    h1.expect_members(1, "down", Duration::from_secs(20))?;
    h1.overlayd(&["wait", "--converged", "--timeout", "1s"])?.explains(1, &["h2"])?;
    h1.overlayd(&["wait", "--converged", "--reachable", "--timeout", "10s"])?.ok().map(drop)
}

fn is_no_member(host: &Host, gone: &str) -> Result<()> {
    eventually(&format!("{} has no member {gone}", host.name()), Duration::from_secs(10), || {
        let nodes = host.list(&["node", "ls"])?;
        ensure!(nodes.iter().all(|node| node["name"] != gone), "{nodes:?}");
        Ok(())
    })
}

/// The ranges and their owners, as `host` sees them.
fn shares(host: &Host) -> Result<Vec<(String, String)>> {
    let mut held = Vec::new();
    for ring in host.list(&["ipam", "status"])? {
        for share in ring["shares"].as_array().into_iter().flatten() {
            if share["owned"] != "0" {
                held.push((
                    ring["ring"].to_string(),
                    share["node"].as_str().unwrap_or_default().to_owned(),
                ));
            }
        }
    }
    Ok(held)
}
