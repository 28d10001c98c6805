//! Underlay and host conditions: address changes, an IPv6-only underlay, a slow link during a join,
//! rejoining after a leave, a wrong clock, and firewalls between hosts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Lab, Scenario, binary, eventually, eventually_empty};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("hosts::all_come_back_with_other_addresses", 3, all_have_moved).full_tier(),
        Scenario::new("hosts::one_gets_another_address_while_it_works", 3, one_moves).full_tier(),
        Scenario::new("hosts::that_have_only_ipv6", 3, only_ipv6)
            .full_tier()
            .needs(Feature::SERVICES),
        Scenario::new("hosts::a_host_that_left_can_rejoin_at_once", 3, joins_again).full_tier(),
        Scenario::new("hosts::a_blocked_tunnel_is_named", 2, blocked_tunnel).full_tier(),
        Scenario::new("hosts::a_clock_that_is_wrong_is_named", 3, wrong_clock)
            .full_tier()
            .needs_fake_clock(),
        Scenario::new("hosts::join_returns_with_the_clusters_state", 2, knows_at_once),
    ]
}

/// All hosts change address, as with new DHCP leases after a power cut.
fn all_have_moved(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let boxes = crate::traffic::one_on_each_host(lab, "app")?;
    eventually("the network works", SOON, || boxes[0].curl("http://s3/"))?;

    // The hosts swap addresses. Any peer found at a known address supplies the other peers' new
    // addresses.
    move_all(lab, [2, 3, 1])?;
    lab.all_alive()?;
    eventually("the network works again", SOON, || boxes[0].curl("http://s3/"))?;

    // All addresses are new and not in DNS, so the operator must supply one.
    move_all(lab, [31, 32, 33])?;
    h1.expect_status_text("overlayd join ADDRESS", SOON)?;
    h1.overlayd(&["join", "192.0.2.99"])?
        .explains(1, &["already", "192.0.2.99", "another member"])?;
    h1.overlayd(&["join", "192.0.2.32"])?.ok()?;
    h3.overlayd(&["join", "192.0.2.32"])?.ok()?;
    lab.all_alive()?;
    ensure!(h2.list(&["node", "ls"])?.len() == 3, "a member is lost");
    eventually("the network works once more", SOON, || boxes[0].curl("http://s3/")).map(drop)
}

/// Plain and encrypted networks are dual-stack even on an IPv6-only underlay.
fn only_ipv6(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        host.namespace().ip(&["-4", "addr", "flush", "dev", "eth0"])?;
        host.start_agent(&[])?;
    }
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let token = h1.json(&["init", "--trusted", Lab::TRUSTED])?["manager_token"]
        .as_str()
        .context("a token")?
        .to_owned();
    h2.overlayd(&["join", &h1.address_v6(), "--token", &token])?.ok()?;
    h3.overlayd(&["join", &format!("[{}]:7947", h2.address_v6()), "--token", &token])?.ok()?;
    lab.all_alive()?;
    for (network, flags) in [("plain", &[][..]), ("sealed", &["--encrypted"][..])] {
        h2.overlayd(&[&["network", "create", network], flags].concat())?.ok()?;
        let boxes = crate::traffic::attach_to_each(lab, network)?;
        eventually(&format!("{network} works"), SOON, || {
            boxes[0].curl("http://s3/").and_then(|_| boxes[2].curl("http://s1/"))?;
            boxes[0].ping(boxes[2].v4()).and_then(|()| boxes[0].ping(boxes[2].v6()))
        })?;
        h2.kill_agent()?;
        boxes[0].ping(boxes[1].v4())?;
        h2.start_agent(&[])?;
        lab.all_alive()?;
        boxes[1].ping(boxes[2].v4())?;

        let file = h1.home().join("stack.yaml");
        let web = format!(
            "networks: [{network}], ports: ['80:80'], x-overlayd: {{select: {{name: s3}}}}"
        );
        let text = format!(
            "name: {network}\nservices: {{web: {{{web}}}}}\nnetworks: {{{network}: {{external: true}}}}\n"
        );
        std::fs::write(&file, text)?;
        h1.overlayd(&["apply", "-f", "stack.yaml"])?.ok()?;
        eventually("its port is on every host", SOON, || {
            lab.hosts().iter().try_for_each(|host| {
                let url = format!("http://[{}]/", host.address_v6());
                lab.fabric().exec(&["curl", "-gsSfm", "2", &url]).map(drop)
            })
        })?;
        h1.overlayd(&["service", "rm", &format!("{network}_web")])?.ok()?;
    }
    Ok(())
}

fn joins_again(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    let boxes = crate::traffic::one_on_each_host(lab, "app")?;
    eventually("the network works", SOON, || boxes[2].curl("http://s1/"))?;
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    drop(boxes);
    eventually_empty("it has no endpoints", SOON, || h3.list(&["endpoint", "ls"]))?;
    for _ in 0..3 {
        h3.overlayd(&["node", "leave"])?.ok()?;
        h3.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok()?;
    }
    lab.all_alive()
}

/// A DHCP server gives host 2 another address, while a client on host 1 has a connection to a
/// server on host 2.
fn one_moves(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let boxes = crate::traffic::one_on_each_host(lab, "app")?;
    let _server = h2.run("app", "talks", &["python3", "-c", crate::drain::SERVER, "h2"])?;
    let talker = h1.run("app", "talker", &["sleep", "600"])?;
    eventually("its name is known", SOON, || talker.resolve("talks", 4))?;
    let mut talk = talker.command("python3");
    talk.args(["-c", TALK]);
    let mut talk = h1.spawn_command(talk)?;
    talk.until("that the connection works", SOON, |text| text.contains('3').then_some(()))?;

    let eth0 = h2.namespace();
    eth0.ip(&["-4", "addr", "flush", "dev", "eth0"])?;
    eth0.ip(&["addr", "add", "192.0.2.77/24", "dev", "eth0"])?;
    for host in lab.hosts() {
        eventually(&format!("{} knows where host 2 is", host.name()), SOON, || {
            let nodes = serde_json::Value::from(host.list(&["node", "ls"])?).to_string();
            ensure!(nodes.contains("192.0.2.77:7947"), "{nodes}");
            Ok(())
        })?;
    }
    lab.all_alive()?;
    eventually("the network works again", SOON, || boxes[2].curl("http://s2/"))?;
    let so_far = talk.stdout().lines().count();
    talk.until("that the connection works still", SOON, |text| {
        (text.lines().count() > so_far + 3).then_some(())
    })
}

/// Sends requests on one connection, and prints a line for each response.
const TALK: &str = "
import socket, time
s = socket.create_connection(('talks', 80)); s.settimeout(60)
for n in range(600):
    s.sendall(b'x'); assert s.recv(99)
    print(n, flush=True); time.sleep(0.2)
";

fn move_all(lab: &Lab, addresses: [u8; 3]) -> Result<()> {
    for host in lab.hosts() {
        host.stop_agent()?;
        host.namespace().ip(&["-4", "addr", "flush", "dev", "eth0"])?;
    }
    for (host, address) in lab.hosts().iter().zip(addresses) {
        let address = format!("192.0.2.{address}/24");
        host.namespace().ip(&["addr", "add", &address, "dev", "eth0"])?;
        host.namespace().ip(&["route", "replace", "default", "via", "192.0.2.254"])?;
    }
    lab.hosts().iter().try_for_each(|host| host.start_agent(&[]))
}

/// `overlayd join && overlayd run` works without a pause.
fn knows_at_once(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    lab.form_cluster_of(1)?;
    let file = lab.directory().join("many.yaml");
    let networks: String = (0..100).map(|n| format!("  n{n}: {{name: n{n}}}\n")).collect();
    std::fs::write(
        &file,
        format!("name: many\nservices:\n  web: {{networks: [n0]}}\nnetworks:\n{networks}"),
    )?;
    h1.overlayd(&["apply", "-f", &file.to_string_lossy()])?.ok()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h2.start_agent(&[])?;
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    // Slow down the initial sync.
    let slow = ["rate", "1mbit", "burst", "10kb", "latency", "1s"];
    h1.exec(&[&["tc", "qdisc", "add", "dev", "eth0", "root", "tbf"][..], &slow].concat())?;
    let line = "\"$0\" join \"$1\" --token \"$2\" && exec \"$0\" run --network app -- true";
    let program = binary()?;
    h2.exec(&["sh", "-c", line, &program.to_string_lossy(), &h1.address(), token.trim()])?;
    Ok(())
}

/// The clock of host 2 is three hours behind.
fn wrong_clock(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h2.stop_agent()?;
    let agent = h2.agent_command(&[])?;
    let mut command = h2.command("faketime");
    command.args(["--exclude-monotonic", "-f", "-3h"]);
    let _agent = h2.spawn_command({
        command.arg(agent.get_program()).args(agent.get_args());
        command
    })?;
    for (host, named) in [(h1, "h2 is 1"), (h2, "this host's clock seems wrong")] {
        eventually(&format!("{} names it", host.name()), SOON, || {
            host.overlayd(&["status"])?.prints(&[named, "timedatectl"])
        })?;
    }
    h2.overlayd(&["token", "create", "--ttl", "1h"])?.explains(1, &["clock", "behind"])?;
    h2.overlayd(&["token", "create", "--ttl", "1d"])?.ok().map(drop)
}

/// UDP port 7947 is open between the hosts, and 7948 is not.
fn blocked_tunnel(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let boxes = crate::traffic::one_on_each_host(lab, "app")?;
    eventually("the network works", SOON, || boxes[0].curl("http://s2/"))?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let close = "add table inet site; add chain inet site in { type filter hook input priority -350; }; add rule inet site in udp dport 7948 drop";
    h2.exec(&["nft", close])?;
    for host in [h1, h2] {
        eventually(&format!("{} names the pair and the port", host.name()), SOON, || {
            let status = host.json(&["status"])?;
            let problems = status["problems"].to_string();
            let named = ["tunnel_blocked", "h1 (192.0.2.1)", "h2 (192.0.2.2)", "7948"];
            ensure!(named.iter().all(|part| problems.contains(part)), "{problems}");
            let nodes = serde_json::Value::from(host.list(&["node", "ls"])?).to_string();
            ensure!(nodes.contains("no-tunnel"), "{nodes}");
            Ok(())
        })?;
    }
    h2.exec(&["nft", "delete table inet site"])?;
    lab.all_alive()?;

    // After repeated flaps, `status` explains why DNS omits the host although the tunnel works.
    let says = |what: &str| h1.expect_problem_text(what, SOON);
    for _ in 0..2 {
        h2.exec(&["nft", close])?;
        says("tunnel_blocked")?;
        h2.exec(&["nft", "delete table inet site"])?;
        lab.all_alive()?;
    }
    says("h2 is flapping")
}

const SOON: Duration = Duration::from_secs(30);
