//! Networks attached to an existing host bridge, as on virtualization hosts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Host, Lab, Scenario, eventually, eventually_empty, eventually_equals,
};

use crate::docker::learns;
use crate::names::SERVER;
use crate::physical::in_sync;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("bridges::endpoints_are_ports_of_the_hosts_bridge", 3, ports),
        Scenario::new("bridges::the_first_endpoint_waits_for_dockers_firewall", 1, first_packet),
        Scenario::new("bridges::docker_containers_are_ports_of_the_hosts_bridge", 2, containers)
            .full_tier()
            .needs(&docker),
    ]
}

/// Moves a host's interface and addresses to a new bridge `br0`, as on a virtualization host.
fn make_bridge(lab: &Lab, host: &Host) -> Result<()> {
    let ip = |line: &str| host.namespace().ip(&line.split(' ').collect::<Vec<_>>());
    ip("link add br0 type bridge")?;
    ip("addr flush dev eth0 scope global")?;
    // A bridge takes the lowest MAC address of its ports.
    let number = host.name().trim_start_matches('h');
    ip(&format!("link set eth0 address 52:54:00:00:00:0{number}"))?;
    ip("link set eth0 master br0")?;
    ip("link set br0 up")?;
    ip(&format!("addr add {}/24 dev br0", host.address()))?;
    ip(&format!("addr add {}/64 dev br0 nodad", host.address_v6()))?;
    ip(&format!("route replace default via {}", lab.router()))?;
    ip(&format!("route replace default via {}", lab.router_v6())).map(drop)
}

/// Creates the network `lan` on `br0`.
fn create(lab: &Lab) -> Result<()> {
    let words = format!(
        "network create lan -d bridge -o parent=br0 --mtu 1400 --subnet 192.0.2.0/24 --gateway {} --ip-range 192.0.2.64/28",
        lab.router(),
    );
    lab.host(1).overlayd(&words.split_whitespace().collect::<Vec<_>>())?.ok().map(drop)
}

/// MAC and MTU of `br0`, which a port can change.
fn identity(host: &Host) -> Result<String> {
    let link = host.exec(&["ip", "-o", "link", "show", "br0"])?;
    let word = |after: &str| {
        let (_, rest) = link.split_once(after).with_context(|| format!("no {after}: {link}"))?;
        Ok::<_, anyhow::Error>(rest.split(' ').next().unwrap_or_default().to_owned())
    };
    Ok(format!("{} {}", word("link/ether ")?, word("mtu ")?))
}

fn ours(host: &Host) -> Result<Vec<String>> {
    let links = host.exec(&["ip", "-o", "link", "show", "type", "veth"])?;
    let names = links.lines().filter_map(|line| line.split([' ', '@']).nth(1));
    Ok(names.filter(|name| name.starts_with("ovb")).map(str::to_owned).collect())
}

fn ports(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    make_bridge(lab, h1)?;
    make_bridge(lab, h2)?;
    lab.form_cluster()?;
    let refused = |line: &str, words: &[&str]| {
        h1.overlayd(&line.split(' ').collect::<Vec<_>>())?.explains(1, words)
    };
    refused(
        "network create lan -d bridge",
        &["an existing bridge", "-o parent=br0", "without -d"],
    )?;
    create(lab)?;
    h3.expect_network("lan")?;
    h3.overlayd(&["run", "--network", "lan", "--", "true"])?
        .explains(125, &["h3 has no interface br0"])?;
    h3.namespace().ip(&["link", "add", "br0", "type", "veth", "peer", "name", "other"])?;
    h3.overlayd(&["run", "--network", "lan", "--", "true"])?
        .explains(125, &["br0 is not a bridge", "-d macvlan"])?;

    let before = (identity(h1)?, identity(h2)?);
    let web = h1.run("lan", "web", SERVER)?;
    let client = h2.run("lan", "client", &["sleep", "600"])?;
    let near = h1.run("lan", "near", &["sleep", "600"])?;
    let now = (identity(h1)?, identity(h2)?);
    ensure!(now == before, "its neighbours know the bridge as {before:?}, not {now:?}");
    for client in [&near, &client] {
        eventually_equals("web answers by name", SOON, "hello from h1\n", || {
            client.curl("http://web/")
        })?;
        client.ping(lab.outside())?;
    }
    // Unlike with macvlan, a host can reach its own endpoints.
    for host in [h1, h2, h3] {
        let page = host.exec(&["curl", "-sSf", "-m", "5", &format!("http://{}/", web.v4())])?;
        ensure!(page == "hello from h1\n", "{page}");
    }

    h1.apply(SERVICE)?;
    for client in [&near, &client] {
        eventually_equals("the VIP forwards to web", SOON, "hello from h1\n", || {
            client.curl("http://site/")
        })?;
        ensure!(client.resolve("site", 4)? != [web.v4()], "the service has no VIP");
    }
    h1.overlayd(&["service", "rm", "shop_site"])?.ok()?;

    // A removed bridge port is restored, even if the agent was down at the time.
    h1.kill_agent()?;
    client.curl("http://web/")?;
    for port in ours(h1)? {
        h1.namespace().ip(&["link", "set", &port, "nomaster"])?;
    }
    h1.start_agent(&[])?;
    eventually("web answers again", SOON, || client.curl("http://web/").map(drop))?;
    in_sync(h1)?;

    drop((web, near, client));
    for host in [h1, h2] {
        eventually_empty("no port is left", SOON, || ours(host))?;
        in_sync(host)?;
    }
    eventually("h1 has heard that they ended", SOON, || {
        h1.overlayd(&["network", "rm", "lan"])?.ok().map(drop)
    })
}

fn first_packet(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    make_bridge(lab, host)?;
    host.namespace().sh(
        "iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -I FORWARD -j DOCKER-USER",
    )?;
    // A slow listing delays the rules, so that an endpoint that did not wait would start first.
    for program in ["iptables-save", "iptables-nft-save"] {
        host.add_program(program, &format!("sleep 0.5; exec /usr/sbin/{program} \"$@\""))?;
    }
    lab.form_cluster()?;
    create(lab)?;
    let ping = ["ping", "-n", "-c", "1", "-W", "10", lab.outside()];
    host.overlayd(&[&["run", "--network", "lan", "--"][..], &ping].concat())?.ok().map(drop)
}

fn containers(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    make_bridge(lab, h1)?;
    make_bridge(lab, h2)?;
    let (one, two) = (Engine::start(h1)?, Engine::start(h2)?);
    lab.form_cluster()?;
    create(lab)?;
    one.has_network("lan")?;
    two.has_network("lan")?;
    let web = ["run", "-d", "--network", "lan", "--mac-address", MAC, "--name", "web", "image"];
    two.docker(&[&web[..], &["httpd", "-f", "-h", "/www"]].concat())?;
    for _ in 0..2 {
        learns(h1, h2, "lan/web")?;
        let page = one.fetch("lan", "http://web/")?;
        ensure!(page == "hello from h2", "{page}");
        two.docker(&["restart", "-t", "0", "web"])?;
    }
    // The interface must survive a missing bridge or a lower MTU, because Docker would never attach
    // a replacement.
    let answers = |what: &str| {
        eventually_equals(what, SOON, "hello from h2", || one.fetch("lan", "http://web/"))
    };
    let ip = |line: &str| h2.namespace().ip(&line.split(' ').collect::<Vec<_>>());
    ip("link set br0 name br9")?;
    eventually("it is said that the bridge is gone", SOON, || {
        h2.overlayd(&["endpoint", "inspect", "lan/web"])?.prints(&["h2 has no interface br0"])
    })?;
    ip("link set br9 name br0")?;
    answers("it is on the bridge again")?;
    ip("link add tap mtu 1300 type veth peer name other mtu 1300")?;
    ip("link set tap master br0")?;
    answers("it has room beside a port with less")?;
    ip("link del tap")?;
    eventually("the bridge has its own MTU again", SOON, || {
        ensure!(identity(h2)?.ends_with(" 1500"), "{}", identity(h2)?);
        Ok(())
    })?;

    // The same MAC address on two bridges gets two separate ports.
    ip("link add br1 type bridge")?;
    ip("link set br1 up")?;
    let other = "network create other -d bridge --parent h2=br1 --subnet 10.50.0.0/24";
    h1.overlayd(&other.split(' ').collect::<Vec<_>>())?.ok()?;
    two.has_network("other")?;
    let twin = h2.run_with("other", "twin", &["--mac", MAC], &["sleep", "600"])?;
    answers("nothing is taken from the first")?;
    drop(twin);
    two.docker(&["rm", "--force", "web"])?;
    eventually_empty("no port is left", SOON, || ours(h2))?;
    in_sync(h2)
}

const SERVICE: &str = "\
name: shop
services: {site: {networks: [lan], x-overlayd: {select: {name: web}}}}
networks: {lan: {external: true}}
";
const MAC: &str = "02:00:5e:10:00:01";
const SOON: Duration = Duration::from_secs(15);
