//! Permanently failed hosts: their names and addresses become available again.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Scenario, eventually, eventually_equals, eventually_lacks};
use rustix::process::Signal;

use crate::names::dig;
use crate::traffic::one_on_each_host;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("dead_hosts::their_names_can_be_reused", 3, names),
        Scenario::new("dead_hosts::a_name_is_free_once_dns_drops_it", 3, dropped_names),
        Scenario::new("dead_hosts::their_addresses_come_back", 3, addresses),
        Scenario::new("dead_hosts::a_service_survives_every_owner_of_its_address", 3, service)
            .full_tier(),
        Scenario::new("dead_hosts::an_ephemeral_one_goes_by_itself", 3, ephemeral).full_tier(),
        Scenario::new("dead_hosts::a_cluster_that_lost_all_managers_gets_one", 4, managers)
            .full_tier(),
    ]
}

/// `db` runs on host 2. First its agent fails, and then the whole host.
fn names(lab: &Lab) -> Result<()> {
    let upstream = lab.name_server("www.example", lab.outside().parse()?)?;
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let boxes = one_on_each_host(lab, "app")?;
    let old = h2.run_with("app", "db", &["--alias", "store"], &["sleep", "300"])?;
    eventually("db is known", SOON, || boxes[0].resolve("db", 4))?;

    // Endpoints stay available while only their agent is down.
    h2.kill_agent()?;
    h1.expect_node("h2", "agent-lost", SOON)?;
    ensure!(boxes[0].resolve("db", 4)? == [old.v4()], "the name stays");
    h3.overlayd(&["run", "--network", "app", "--name", "db", "--", "true"])?
        .explains(125, &["app already has an endpoint db on h2"])?;
    h2.start_agent(&[])?;
    lab.all_alive()?;

    lab.cut(&[2], &[1, 3])?;
    eventually("its names lead nowhere", SOON, || {
        for name in ["db", "store", "s2"] {
            let found = boxes[0].resolve(name, 4);
            ensure!(found.is_err(), "{name}: {found:?}");
        }
        Ok(())
    })?;
    let asked = upstream.asked();
    for name in ["db", "store"] {
        let reply = dig(&boxes[0], &[name])?;
        ensure!(reply.contains("status: NOERROR") && reply.contains("ANSWER: 0"), "{reply}");
    }
    ensure!(upstream.asked() == asked, "a name of the unreachable host was forwarded");
    ensure!(boxes[0].resolve("www.example", 4)? == [lab.outside()], "other names are forwarded");
    ensure!(boxes[0].resolve("s3", 4)? == [boxes[2].v4()], "others' stay");
    eventually("it is shown as down", SOON, || stands(h1, old.id(), "down"))?;
    let new = h3.run("app", "db", &["sleep", "300"])?;
    for client in [&boxes[0], &boxes[2]] {
        eventually_equals("the name leads to the new one", SOON, [new.v4()], || {
            client.resolve("db", 4)
        })?;
    }

    lab.heal()?;
    lab.all_alive()?;
    for host in lab.hosts() {
        eventually("the old one knows that it was replaced", SOON, || {
            stands(host, old.id(), "replaced")?;
            stands(host, new.id(), "up")
        })?;
    }
    eventually_equals("on its own host too", SOON, [new.v4()], || boxes[1].resolve("db", 4))?;
    new.into_job().stop(Signal::KILL, SOON)?;
    eventually("it has its name back when the new one ends", SOON, || {
        let found = boxes[0].resolve("db", 4)?;
        ensure!(found == [old.v4()], "{found:?}");
        stands(h1, old.id(), "up")
    })
}

/// Host 2 fails in two steps, which holds open the moment at which host 3's probes have noticed the
/// failure, and neither SWIM nor host 1 has.
fn dropped_names(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let boxes = one_on_each_host(lab, "app")?;
    let _db = h2.run("app", "db", &["sleep", "300"])?;
    lab.converged()?;
    eventually("db resolves", SOON, || boxes[2].resolve("db", 4))?;

    let rules = format!(
        "table inet ovt-blocked {{ chain in {{ type filter hook input priority -350;
            ip saddr {} udp dport 7948 drop; }}; }}",
        h2.address()
    );
    h3.exec(&["nft", &rules])?;
    eventually("DNS drops db", SOON, || {
        ensure!(boxes[2].resolve("db", 4).is_err(), "it still resolves");
        Ok(())
    })?;
    let run_as = |name| ["run", "--network", "app", "--name", name, "--", "true"];
    let mut request = h3.spawn(&run_as("db"))?;
    eventually("the agent has the request", SOON, || {
        ensure!(!request.is_running()? || h3.agent_log()?.contains("held by an unreachable peer"));
        Ok(())
    })?;

    lab.cut(&[2], &[1, 3])?;
    let unaware = h1.overlayd(&run_as("s2"))?;
    request.wait(SOON)?.ok()?;
    unaware.ok().map(drop)
}

/// The network has five addresses, and host 3 owns some of them when it fails.
fn addresses(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.overlayd(&["network", "create", "app", "--subnet", "10.77.0.0/29"])?.ok()?;
    h3.expect_network("app")?;
    let _lost = h3.run("app", "lost", &["sleep", "300"])?;
    lab.converged()?;

    // Host 2 is down, and may have records from host 3 that host 1 lacks.
    h2.kill_agent()?;
    h3.kill_agent()?;
    lab.cut(&[3], &[1, 2])?;
    h1.overlayd(&["node", "rm", "h3", "--force"])?.ok()?;
    eventually("host 1 waits for host 2", SOON, || {
        let status = h1.overlayd(&["ipam", "status"])?.ok()?;
        let wanted =
            "h3 was removed from the cluster: its ranges are reclaimed once h2 is reachable again";
        ensure!(status.contains(wanted), "{status}");
        Ok(())
    })?;
    h2.start_agent(&[])?;
    eventually_lacks("nothing is host 3's any more", SOON, "h3", || {
        Ok(serde_json::Value::from(h1.list(&["ipam", "status"])?).to_string())
    })?;
    let all: Vec<_> = (1..=5)
        .map(|n| h1.run("app", &format!("web{n}"), &["sleep", "300"]))
        .collect::<Result<_>>()?;
    let addresses: BTreeSet<_> = all.iter().map(|one| one.v4().to_owned()).collect();
    ensure!(addresses.len() == 5, "{addresses:?}");
    Ok(())
}

/// Host 2 allocates a VIP from a range granted by host 1. Host 3 then replaces both hosts as the
/// manager.
fn service(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.overlayd(&["network", "create", "app", "--subnet", "10.77.0.0/24"])?.ok()?;
    h1.overlayd(&["node", "promote", "h3"])?.ok()?;
    lab.converged()?;
    let file = "services: {web: {networks: [app], x-overlayd: {vip: 10.77.0.9}}}
networks: {app: {external: true}}";
    h2.apply(file)?;
    lab.converged()?;
    for gone in [h2, h1] {
        gone.kill_agent()?;
        h3.overlayd(&["node", "rm", gone.name(), "--force"])?.ok()?;
    }
    let says = |wanted: &[&str]| {
        let status = h3.overlayd(&["ipam", "status"])?.ok()?;
        let notes = status.lines().filter(|line| line.contains("was removed"));
        ensure!(notes.eq(wanted.iter().copied()), "{status}");
        Ok(())
    };
    let kept = "h2 was removed from the cluster: the virtual addresses that it allocated are reclaimed when their services are removed";
    eventually("only that address is left of them", SOON, || says(&[kept]))?;
    let _backend = h3.run_with("app", "one", &["--service", "web"], crate::names::SERVER)?;
    let client = h3.run("app", "client", &["sleep", "300"])?;
    eventually("the service answers there", SOON, || client.curl("http://10.77.0.9/"))?;

    h3.overlayd(&["service", "rm", "web"])?.ok()?;
    eventually("nothing is left of them", SOON, || says(&[]))
}

/// Host 3 disappears without leaving the cluster, as when an autoscaler terminates it.
fn ephemeral(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    h3.start_agent(&[])?;
    h3.overlayd(&["join", &h1.address(), "--token", token.trim(), "--ephemeral=10s"])?.ok()?;
    eventually("host 1 has the new node's records", SOON, || {
        h1.overlayd(&["node", "inspect", "h3"])?.prints(&["after 10 s without a manager"])
    })?;
    h1.overlayd(&["network", "create", "app", "--subnet", "10.9.0.0/29"])?.ok()?;
    h3.expect_network("app")?;
    let web = h3.run("app", "web", &["sleep", "300"])?;
    lab.converged()?;

    lab.cut(&[3], &[1, 2])?;
    eventually("host 3 has gone by itself", SOON, || {
        h3.overlayd(&["status"])?.prints(&["no manager responded for 10 s"])?;
        ensure!(web.exec(&["ip", "link", "show", "eth0"]).is_err(), "its endpoint is still there");
        Ok(())
    })?;
    eventually("it is no member", SOON, || {
        ensure!(h2.list(&["node", "ls"])?.len() == 2 && h1.list(&["endpoint", "ls"])?.is_empty());
        Ok(())
    })?;
    eventually_lacks("its addresses are free", SOON, "h3", || {
        Ok(serde_json::Value::from(h1.list(&["ipam", "status"])?).to_string())
    })
}

/// Both managers, hosts 1 and 2, are lost permanently. Host 4 is new.
fn managers(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(3)?;
    let (h1, h3, h4) = (lab.host(1), lab.host(3), lab.host(4));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h3.expect_network("app")?;
    let web = h3.run("app", "web", &["sleep", "300"])?;
    let files = std::fs::read_dir(h1.home())?.filter_map(|file| Some(file.ok()?.path()));
    let key = files.into_iter().find(|path| path.extension().is_some_and(|end| end == "key"));
    let key = key.context("init left no recovery key")?.to_string_lossy().into_owned();
    h1.kill_agent()?;
    lab.host(2).kill_agent()?;
    lab.cut(&[1, 2], &[3, 4])?;

    h3.expect_status_text("overlayd node promote --recovery-key FILE", SOON)?;
    h3.overlayd(&["node", "promote"])?.explains(1, &["a worker may not", "--recovery-key"])?;
    let other = h3.home().join("other.key");
    std::fs::write(&other, format!("{}\n", "a".repeat(52)))?;
    let other = other.to_string_lossy();
    h3.overlayd(&["node", "promote", "--recovery-key", &other])?
        .explains(1, &["not this cluster's recovery key"])?;
    let promoted = h3.overlayd(&["node", "promote", "--recovery-key", &key])?.ok()?;
    ensure!(promoted == "h3 is a manager now.\n", "{promoted}");

    // The new manager can perform all operations, including those that need the lost managers'
    // ranges.
    for dead in ["h1", "h2"] {
        h3.overlayd(&["node", "rm", dead, "--force"])?.ok()?;
    }
    eventually("it makes networks", SOON, || h3.overlayd(&["network", "create", "new"])?.ok())?;
    h4.start_agent(&[])?;
    let token = h3.overlayd(&["token", "create", "-q", "--role", "manager"])?.ok()?;
    h4.overlayd(&["join", &h3.address(), "--token", token.trim()])?.ok()?;
    for network in ["app", "new"] {
        let client = h4.run(network, "client", &["sleep", "300"])?;
        if network == "app" {
            eventually("the old network works", SOON, || client.ping(web.v4()))?;
        }
    }
    // Host 3 is still a manager after a restart.
    h3.stop_agent()?;
    h3.start_agent(&[])?;
    lab.all_alive()?;
    h3.overlayd(&["network", "create", "last"])?.ok().map(drop)
}

pub(crate) fn stands(host: &Host, endpoint: &str, state: &str) -> Result<()> {
    let endpoint = host.json(&["endpoint", "inspect", endpoint])?;
    ensure!(endpoint["state"] == state, "{endpoint}");
    Ok(())
}

const SOON: Duration = Duration::from_secs(30);
