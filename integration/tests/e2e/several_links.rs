//! Multi-homed hosts that reach different peers over different links.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Namespace, Sandbox, Scenario, eventually};

use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("several_links::each_peer_is_reached_over_the_best_link", 3, best)
            .full_tier()
            .needs(Feature::OVERLAY),
    ]
}

/// A second network between the hosts, where each is at 10.99.0.N.
pub(crate) fn make_private_link(lab: &Lab) -> Result<()> {
    let ip = |line: &str| lab.fabric().ip(&line.split(' ').collect::<Vec<_>>());
    ip("link add br1 type bridge")?;
    ip("link set br1 up")?;
    for number in 1..=lab.hosts().len() {
        let host = lab.host(number).namespace();
        let name = host.path().file_name().and_then(|name| name.to_str()).context("a name")?;
        ip(&format!("link add private{number} type veth peer name eth1 netns {name}"))?;
        ip(&format!("link set private{number} master br1 up"))?;
        host.ip(&["addr", "add", &format!("10.99.0.{number}/24"), "dev", "eth1"])?;
        host.ip(&["link", "set", "eth1", "up"])?;
    }
    Ok(())
}

/// The VXLAN forwarding entries of a host's unencrypted networks.
fn sends_to(host: &Host) -> String {
    let table = |ns: &Namespace| ns.exec(&["bridge", "fdb", "show", "dev", "vx0"]);
    // Skip namespaces without a VXLAN device.
    host.hidden_namespaces().iter().filter_map(|ns| table(ns).ok()).collect()
}

fn best(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    make_private_link(lab)?;
    for host in lab.hosts() {
        host.start_agent(&[])?;
    }
    let both = format!("10.99.0.1,{},2001:db8::9", h1.address());
    h1.overlayd(&["init", "--advertise", &both])?.explains(1, &["mix IPv4 and IPv6"])?;
    let init = h1.json(&[
        "init",
        "--trusted",
        Lab::TRUSTED,
        "--advertise",
        &format!("10.99.0.1,{}", h1.address()),
    ])?;
    let token = init["manager_token"].as_str().context("a token")?;
    h2.overlayd(&["join", "10.99.0.1", "--token", token, "--advertise", "eth1,eth0"])?.ok()?;
    // Host 3 is on the private link too, but does not advertise it.
    h3.overlayd(&["join", &h1.address(), "--token", token])?.ok()?;
    lab.all_alive()?;

    let networks = [("app", "false"), ("safe", "true")];
    let mut clients: Vec<(&str, Sandbox)> = Vec::new();
    let mut servers = Vec::new();
    for (network, encrypted) in networks {
        let encrypted = format!("--encrypted={encrypted}");
        h1.overlayd(&["network", "create", network, &encrypted])?.ok()?;
        servers.push(h1.run(network, "web", SERVER)?);
        for host in [h2, h3] {
            clients.push((network, host.run(network, host.name(), &["sleep", "600"])?));
        }
    }
    let all_reach = |what: &str, within: Duration| {
        eventually(what, within, || {
            for (network, client) in &clients {
                let page = client.curl("http://web/").with_context(|| format!("on {network}"))?;
                ensure!(page == "hello from h1\n");
            }
            Ok(())
        })
    };
    all_reach("the others reach it", SOON)?;
    let uses = |host: &Host, address: &str| {
        eventually(&format!("{} sends to {address}", host.name()), SOON, || {
            let table = sends_to(host);
            ensure!(table.contains(&format!("dst {address} ")), "{table}");
            Ok(())
        })
    };
    uses(h2, "10.99.0.1")?;
    uses(h1, "10.99.0.2")?;
    uses(h3, &h1.address())?;
    uses(h1, &h3.address())?;

    // Traffic stays on the private link while the agent is down, and after it restarts.
    h1.kill_agent()?;
    all_reach("it is reached without its agent", SOON)?;
    h1.start_agent(&[])?;
    lab.all_alive()?;
    uses(h1, "10.99.0.2")?;
    all_reach("it is reached with a new one", SOON)?;

    // The private network fails without any host losing carrier.
    lab.fabric().ip(&["link", "set", "br1", "down"])?;
    all_reach("it is reached by the other link", 3 * SOON)?;
    uses(h2, &h1.address())?;
    lab.fabric().ip(&["link", "set", "br1", "up"])?;
    uses(h2, "10.99.0.1")?;
    all_reach("and by the first one again", SOON)
}

const SOON: Duration = Duration::from_secs(20);
