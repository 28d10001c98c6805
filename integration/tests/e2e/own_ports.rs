//! Ports that an endpoint publishes on its own host (`-p`).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Lab, Scenario, ask, echo, eventually};

use crate::faults::in_sync;
use crate::mesh::{Ask, Client, Place, own};
use crate::ports::{Server, free, held, stack};
use crate::sandboxes::nothing_is_attached;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("own_ports::a_sandbox_answers_on_its_host_as_long_as_it_lives", 2, published)
            .needs(Feature::SERVICES),
    ]
}

fn published(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    for network in ["app", "other"] {
        h1.overlayd(&["network", "create", network])?.ok()?;
        h2.expect_network(network)?;
    }
    let flags = ["-p", "7000:7", "--publish", "7000:7/udp", "--publish", "127.0.0.1::7"];
    let server = h1.run_with("app", "echo", &flags, &echo("echo", &["7"]))?;
    let other = h1.run("other", "other", &["sleep", "600"])?;
    let far = h2.run("app", "far", &["sleep", "600"])?;
    let clients = [
        Client::new("outside", Place::Namespace(lab.fabric()))
            .asks([Ask::at_host(h1)], (lab.router(), lab.router_v6())),
        Client::new("its host", Place::Host(h1))
            .asks([Ask::localhost(), Ask::at_host(h1)], own(h1)),
        Client::new("another host", Place::Host(h2)).asks([Ask::at_host(h1)], own(h2)),
        Client::new("a sandbox of another network", Place::Sandbox(&other))
            .asks([Ask::at_host(h1)], (other.v4(), other.v6())),
        // This client's traffic is masqueraded to its host's address, like all outbound traffic.
        Client::new("a sandbox of another host", Place::Sandbox(&far))
            .asks([Ask::at_host(h1)], own(h2)),
    ];
    let answered = |time_limit| {
        clients.iter().try_for_each(|client| client.is_seen(time_limit).context(client.what))
    };
    answered(TIMEOUT)?;
    let said = lab.fabric().exec(&ask(&["each", "7000", &h2.address()]))?;
    ensure!(said.matches(" ECONNREFUSED").count() == 2, "another host publishes it: {said}");

    // Any host can show the allocated port.
    let ports = h2.json(&["endpoint", "inspect", "app/echo"])?["ports"].clone();
    let chosen = ports.as_array().and_then(|ports| ports.iter().find(|p| p["host_ip"].is_string()));
    let chosen = chosen.and_then(|port| port["published"].as_u64()).context("none was chosen")?;
    ensure!((30_000..=32_767).contains(&chosen), "{chosen}");
    let said = h1.exec(&ask(&["each", &chosen.to_string(), "127.0.0.1"]))?;
    ensure!(said.contains(" echo "), "{said}");

    // A port conflict names the owner immediately, and leaves no endpoint behind.
    let wants = |port| h1.overlayd(&["run", "--network", "app", "-p", port, "--", "true"]);
    wants("7000:80")?.explains(125, &["port 7000/tcp is taken by endpoint app/echo"])?;
    let process = Server::start(h1)?;
    let owner = format!("taken by python3 (pid {})", process.pid());
    wants("8080:80")?.explains(125, &["port ", "8080/tcp", &owner])?;
    wants("192.0.2.99:8080:80")?.explains(125, &["192.0.2.99:8080/tcp", "no such address"])?;
    h2.overlayd(&["apply", "-f", &stack(h2, "7000:80")?])?
        .explains(1, &["port 7000/tcp is taken by endpoint app/echo on h1"])?;
    process.end()?;
    wants("8080:80")?.ok()?;
    free(h1)?;
    ensure!(h1.list(&["endpoint", "ls"])?.len() == 3, "a refused run has left something");

    h1.kill_agent()?;
    answered(Duration::from_secs(3))?;
    h1.start_agent(&[])?;
    in_sync(h1)?;
    answered(Duration::from_secs(3))?;
    h1.overlayd(&["verify"])?.ok()?;

    // Deleting the endpoint frees its port.
    drop((server, other, far));
    nothing_is_attached(h1)?;
    let again = h1.run_with("app", "again", &["-p", "8080:80"], &["sleep", "600"])?;
    held(h1)?;
    drop(again);
    free(h1)?;
    eventually("its host refuses clients", TIMEOUT, || {
        let said = lab.fabric().exec(&ask(&["each", "7000", &h1.address()]))?;
        ensure!(said.matches(" ECONNREFUSED").count() == 2, "{said}");
        Ok(())
    })
}

const TIMEOUT: Duration = Duration::from_secs(15);
