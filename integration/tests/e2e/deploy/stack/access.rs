//! `service exec` and `service forward`, to replicas on this host and on another.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use integration::{Feature, Finished, Job, Lab, Scenario, eventually};
use rustix::process::Signal;

use crate::compose::image;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let servers = [&needs()[..], &[Feature::Servers]].concat();
    vec![
        scenario("stack::access::exec_and_forward_reach_replicas", 2, exec_and_forward).full_tier(),
        scenario("stack::access::commands_take_the_name_of_a_slot", 1, slots).full_tier(),
        scenario("stack::access::psql_follows_a_replaced_database", 2, database)
            .full_tier()
            .needs(&servers),
    ]
}

/// `echo` returns its input, and its node's name after the client's half-close.
const ECHO: &str = r#"
services:
  echo:
    <<: *idle
    environment: ["NODE={{.Node.Hostname}}"]
    command: [busybox, nc, -ll, -p, "7", -e, sh, -c, "busybox cat; echo $$NODE"]
    deploy: {mode: global, update_config: {monitor: 100ms}}
    x-overlayd: {allow_from: []}
  Alone:
    <<: *idle
    network_mode: none
    deploy: {update_config: {monitor: 100ms}}
networks:
  default: {internal: true}
"#;

fn exec_and_forward(lab: &Lab) -> Result<()> {
    let mut fleet = Fleet::start(lab)?;
    fleet.up(ECHO)?.ok()?;
    let greeting = r#"ForceCommand echo welcome; eval "$SSH_ORIGINAL_COMMAND""#;
    fleet.servers[1].configure(&format!("MaxSessions 3\n{greeting}"))?;
    ["h1", "h2"].into_iter().try_for_each(|node| exec(lab, node))?;
    shell(lab, "echo exit 4 | overlayd service exec alone")?.fails(4)?;
    shell(lab, "overlayd service exec alone --node h2")?.explains(125, &["no running replica"])?;
    shell(lab, "overlayd service exec nope")?.explains(125, &["no service nope"])?;
    shell(lab, "overlayd service forward alone 0:7")?.explains(1, &["no overlayd network"])?;

    ["h1", "h2"].into_iter().try_for_each(|node| forward(lab, node))?;
    let (mut job, address) = start_forward(lab, &["echo", "0:8", "--node", "h2"])?;
    ensure!(connect(lab, address)?.read(&mut [0])? == 0, "a closed port responds");
    job.until("a warning", RUN, |output| output.find("accepts no connection on port 8"))?;
    job.stop(Signal::INT, RUN)?;
    leaves_nothing(lab)
}

fn exec(lab: &Lab, node: &str) -> Result<()> {
    let exec = format!("overlayd service exec echo --node {node}");
    let script = r#"busybox cat; echo $NODE "$0" $(busybox id -u) >&2; exit 255"#;
    let data: Vec<_> = (0..=u8::MAX).cycle().take(1 << 20).collect();
    fs::write(lab.host(1).home().join("in"), &data)?;
    shell(lab, &format!(r#"cat in | {exec} -u 7 -- sh -c '{script}' "it's \$(text)" >out"#))?
        .explains(255, &[&format!("{node} it's $(text) 7")])?;
    ensure!(fs::read(lab.host(1).home().join("out"))? == data, "the output differs on {node}");

    let in_terminal = format!("{exec} sh -c 'test -t 0 && test -t 1 && exit 9'");
    shell(lab, &format!(r#"script -qec "{in_terminal}" /dev/null"#))?.fails(9).map(drop)
}

fn forward(lab: &Lab, node: &str) -> Result<()> {
    let (job, address) = start_forward(lab, &["shop_echo", "0:7", "--node", node])?;
    // More connections are open than sshd allows sessions.
    let mut streams = Vec::new();
    for number in 0..8 {
        let (mut stream, mut echoed) = (connect(lab, address)?, [0]);
        stream.write_all(&[number])?;
        stream.read_exact(&mut echoed)?;
        ensure!(echoed == [number], "connection {number} got {echoed:?}");
        streams.push(stream);
    }
    let data = "0123456789".repeat(300_000);
    for mut stream in &streams[6..] {
        let (mut writer, mut response) = (stream, String::new());
        std::thread::scope(|scope| {
            scope.spawn(|| writer.write_all(data.as_bytes()).and(writer.shutdown(Shutdown::Write)));
            stream.read_to_string(&mut response)
        })?;
        ensure!(response == format!("{data}{node}\n"), "{node} sent {} bytes", response.len());
    }
    ensure!(!job.stderr().contains("warning"), "{}", job.stderr());
    job.stop(Signal::KILL, RUN)?;
    leaves_nothing(lab)
}

/// Each replica logs its slot, and sends it to each client.
const SLOTS: &str = r#"
services:
  db:
    <<: *idle
    environment: ["SLOT={{.Task.Slot}}"]
    command: [sh, -c, "echo slot $$SLOT; exec busybox nc -ll -p 7 -e sh -c 'echo $$SLOT'"]
    deploy: {replicas: 2, update_config: {monitor: 100ms}}
"#;

fn slots(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.stack_deploy(SLOTS, &[])?.ok()?;
    let run = |command: &str| shell(lab, &format!("overlayd {command}"));
    let mut follower = lab.host(1).spawn(&["logs", "--follow", "shop_db.2"])?;
    for slot in [1, 2] {
        let name = format!("shop_db.{slot}");
        run(&format!("service exec {name} sh -c 'exit $SLOT'"))?.fails(slot)?;
        let logs = run(&format!("service logs db.{slot}"))?.ok()?;
        ensure!(logs.trim() == format!("h1 {name} | slot {slot}"), "{logs}");

        run(&format!("service drain db {name}"))?.prints(&[&name])?;
        let backends = run("service ps db")?.ok()?;
        let is_right = |row: &str| row.starts_with(&name) == row.contains("drain");
        ensure!(backends.lines().all(is_right), "{backends}");
        let (job, address) = start_forward(lab, &[&name, "0:7"])?;
        let mut response = String::new();
        connect(lab, address)?.read_to_string(&mut response)?;
        ensure!(response == format!("{slot}\n"), "{name} sent {response}");
        job.stop(Signal::INT, RUN)?;
        run(&format!("service drain db {name} --undo"))?.ok()?;
    }
    run("service exec db.3 true")?.explains(125, &["no running replica shop_db.3"])?;
    run("service ps db --json")?.prints(&["shop-db-1"])?;
    run("service drain db shop-db-1 --undo")?.ok()?;

    fleet.stack_deploy(&SLOTS.replace("echo slot", "echo new"), &[])?.ok()?;
    follower.until("the new container", RUN, |output| output.find("h1 shop_db.2 | new 2"))?;
    ensure!(!follower.stdout().contains("shop_db.1"), "{}", follower.stdout());
    let saved = run("service logs --previous shop_db.1")?.ok()?;
    ensure!(saved.trim() == "h1 shop_db.1 | slot 1", "{saved}");
    run("service logs --previous shop_db.3")?.explains(1, &["no saved logs"])?;
    Ok(())
}

const DATABASE: &str = r#"
services:
  db:
    image: postgres:15
    pull_policy: never
    environment: [RELEASE=1]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {interval: 2s, retries: 300, test: [CMD, pg_isready, -h, 127.0.0.1]}
    deploy: {placement: {constraints: [node.hostname == h2]}}
    x-overlayd: {allow_from: []}
  bare:
    <<: *idle
    command: [httpd, -f, -p, "127.0.0.1:80", -h, /etc]
    deploy: {placement: {constraints: [node.hostname == h2]}}
volumes:
  data: {}
"#;

fn database(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    image(&fleet.engines[0], "db")?;
    fleet.up(DATABASE)?.ok()?;
    let (job, _) = start_forward(lab, &["db", "5432"])?;
    shell(lab, "overlayd service forward db 5432")?.explains(1, &["cannot listen", "0:5432"])?;
    let psql = |sql| lab.host(1).exec(&["psql", "-Xh", "127.0.0.1", "-U", "postgres", "-Atc", sql]);
    psql("create table orders as select generate_series(1, 100000)")?;
    let client = psql("select inet_client_addr()")?;
    ensure!(!client.starts_with("127."), "the server takes the client for a local one");

    fleet.up(&DATABASE.replace("RELEASE=1", "RELEASE=2"))?.ok()?;
    ensure!(psql("table orders")?.lines().count() == 100_000, "rows are missing");
    let command = ["service", "exec", "bare", "sh", "-c", "echo started; sleep 3600"];
    let mut interrupted = lab.host(1).spawn(&command)?;
    interrupted.until("the command's start", RUN, |output| output.find("started"))?;
    fleet.servers[1].drop_connections()?;
    interrupted.wait(RUN)?.explains(125, &["connection was lost"])?;
    psql("select 'after a new login'")?;
    job.stop(Signal::TERM, RUN)?;

    fleet.overlayd(1, &["node", "drain", "h2"])?.ok()?;
    lab.converged()?;
    shell(lab, "overlayd service forward db 0:5432")?.explains(1, &["no ready replica"])?;

    // This container has no program left, and listens only on loopback.
    fleet.exec(2, "bare", "busybox rm -r /bin")?;
    let (job, address) = start_forward(lab, &["bare", "0:80", "--node", "h2"])?;
    let page =
        lab.host(1).exec(&["curl", "-fs", "--noproxy", "*", &format!("http://{address}/hosts")])?;
    ensure!(page.contains("localhost"), "{page}");
    job.stop(Signal::HUP, RUN)?;
    leaves_nothing(lab)
}

fn shell(lab: &Lab, script: &str) -> Result<Finished> {
    let mut command = lab.host(1).command("sh");
    command.args(["-c", script]);
    lab.host(1).spawn_command(command)?.wait(RUN)
}

fn start_forward(lab: &Lab, arguments: &[&str]) -> Result<(Job, SocketAddr)> {
    let mut job = lab.host(1).spawn(&[&["service", "forward"], arguments].concat())?;
    let address = job.until("an address", RUN, |output| output.lines().last()?.parse().ok())?;
    Ok((job, address))
}

fn connect(lab: &Lab, address: SocketAddr) -> Result<TcpStream> {
    let stream = lab.host(1).namespace().within(|| Ok(TcpStream::connect(address)?))?;
    stream.set_read_timeout(Some(RUN))?;
    Ok(stream)
}

/// Waits until no host has an `ssh`, a relay or a control socket.
fn leaves_nothing(lab: &Lab) -> Result<()> {
    let script = "pgrep -af --ns $$ --nslist net 'overlayd-[s]sh-|forward-[s]tdio'
                  grep 'overlayd-[s]sh-' /proc/net/unix; true";
    eventually("the command has left nothing", RUN, || {
        for host in lab.hosts() {
            let left = host.exec(&["sh", "-c", script])?;
            ensure!(left.is_empty(), "{}: {left}", host.name());
        }
        Ok(())
    })
}
