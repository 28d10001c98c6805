//! A single-replica service stays pinned to the node that has its data.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, Sandbox, Scenario, eventually};

use crate::drain::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("homes::traffic_stays_where_the_data_is", 3, stays).needs_fake_clock(),
        Scenario::new(
            "homes::a_replica_that_exits_while_its_agent_is_down_is_replaced",
            3,
            replaced,
        )
        .full_tier(),
    ]
}

const FILE: &str = "\
name: shop
services:
  db: {networks: [net], volumes: ['data:/data'], x-overlayd: {drain: 1s}}
volumes: {data: {}}
networks: {net: {}}
";
const NETWORK: &str = "shop_net";
const SERVICE: &str = "shop_db";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Prints the responding backend's name, or the error.
const ASK: &str = "
import socket
try:
    with socket.create_connection(('db', 80), 1) as s: s.sendall(b'x'); print(s.recv(99).decode())
except OSError as e: print('nobody:', e)
";

/// Sends requests on one connection until it closes.
const HOLD: &str = "
import socket, time
try:
    with socket.create_connection(('db', 80), 5) as s:
        while True:
            s.sendall(b'x')
            if not s.recv(99): break
            print('answered', flush=True)
            time.sleep(0.1)
except OSError: pass
";

fn serve(host: &Host, name: &str) -> Result<Sandbox> {
    let command = ["python3", "-c", SERVER, name];
    host.run_with(NETWORK, name, &["--service", SERVICE], &command)
}

/// Forms a cluster with the service, and returns a client on the first host.
fn begin(lab: &Lab) -> Result<Sandbox> {
    lab.form_cluster()?;
    lab.host(1).apply(FILE)?;
    lab.hosts().iter().try_for_each(|host| host.expect_network(NETWORK))?;
    lab.host(1).run(NETWORK, "client", &["sleep", "900"])
}

/// Waits until the client's result is `who`. No backend in `never` may respond meanwhile.
fn answers(client: &Sandbox, who: &str, never: &[&str]) -> Result<()> {
    let answer = eventually(&format!("{who} answers"), TIMEOUT, || {
        let answer = client.exec(&["python3", "-c", ASK])?;
        ensure!(answer.starts_with(who) || never.contains(&answer.trim()), "{answer}");
        Ok(answer)
    })?;
    ensure!(answer.starts_with(who), "{answer} answers");
    Ok(())
}

fn replaced(lab: &Lab) -> Result<()> {
    let client = begin(lab)?;
    let first = serve(lab.host(2), "first")?;
    answers(&client, "first", &[])?;
    lab.host(2).kill_agent()?;
    drop(first);
    let _second = serve(lab.host(3), "second")?;
    answers(&client, "second", &[])
}

fn stays(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|n| lab.host(n));
    h3.set_clock(0)?;
    let client = &begin(lab)?;
    let answers = |who: &str, never: &[&str]| answers(client, who, never);
    let first = serve(h2, "first")?;
    answers("first", &[])?;
    let second = serve(h3, "second")?;
    h1.expect_problem_text("service_second_replica", TIMEOUT)?;
    answers("first", &["second"])?;

    drop(first);
    answers("nobody", &["second"])?;
    let first = serve(h2, "first-again")?;
    answers("first-again", &["second"])?;
    lab.cut(&[2], &[1, 3])?;
    eventually("its host is missed", TIMEOUT, || {
        let nodes = h1.list(&["node", "ls"])?;
        let state = nodes.iter().find(|n| n["name"] == h2.name()).map(|n| &n["state"]);
        ensure!(state.is_some_and(|state| state == "down"), "{state:?}");
        Ok(())
    })?;
    answers("nobody", &["second"])?;
    lab.heal()?;
    answers("first-again", &["second"])?;
    // An earlier timestamp must not let a backend take over.
    h3.set_clock(-3)?;
    let thief = serve(h3, "thief")?;
    answers("first-again", &["second", "thief"])?;
    drop(thief);
    h3.set_clock(0)?;

    // An open connection must not keep writing to the old backend.
    let mut command = client.command("python3");
    command.args(["-c", HOLD]);
    let mut held = h1.spawn_command(command)?;
    held.expect_output("answered", TIMEOUT)?;
    h1.overlayd(&["service", "move", SERVICE, h3.name()])?.ok()?;
    answers("second", &[])?;
    held.wait(TIMEOUT)?.ok()?;
    h1.overlayd(&["service", "move", SERVICE, h2.name()])?.ok()?;
    answers("first-again", &[])?;

    drop(first);
    let to_h1 = h1.overlayd(&["service", "move", SERVICE, h1.name()])?;
    to_h1.explains(1, &["has no usable backend on"])?;
    h1.overlayd(&["service", "move", SERVICE, h3.name()])?.ok()?;
    answers("second", &[])?;
    eventually("all know where it is", TIMEOUT, || {
        let service = h2.json(&["service", "inspect", SERVICE])?;
        ensure!(service["home"] == h3.name(), "{service}");
        Ok(())
    })?;

    // Stopping the backend and starting it elsewhere is a deliberate move.
    drop(second);
    let _third = serve(h1, "third")?;
    answers("third", &[])
}
