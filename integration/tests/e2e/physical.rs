//! macvlan and ipvlan networks, whose endpoints are on the hosts' physical network.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{
    Engine, Feature, Host, Lab, Sandbox, Scenario, eventually, eventually_contains,
    eventually_empty, eventually_equals,
};

use crate::docker::learns;
use crate::fast_path_hosts::VIRTIO;
use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("physical::endpoints_are_machines_of_the_hosts_network", 3, macvlan),
        Scenario::new("physical::invalid_settings_are_refused_at_once", 3, errors),
        Scenario::new("physical::containers_of_docker_are_on_it_too", 2, containers)
            .full_tier()
            .needs(&docker),
        Scenario::new("physical::a_range_serves_all_hosts", 2, ranges),
        Scenario::new(IN_A_GUEST, 2, vlans_and_ipvlan)
            .needs(&[Feature::OVERLAY, &[Feature::Ipvlan]].concat()),
        Scenario::new("physical::vlans_ipvlan_and_virtio_of_a_guest", 0, guest)
            .full_tier()
            .needs(&[Feature::Root, Feature::Programs, Feature::Guest]),
    ]
}

/// Creates the network `lan` on the lab's underlay.
fn create(lab: &Lab) -> Result<()> {
    let words = format!(
        "network create lan -d macvlan -o parent=eth0 --subnet 192.0.2.0/24 --gateway {} --ip-range 192.0.2.64/28 \
         --aux-address printer=192.0.2.64 --subnet 2001:db8::/64 --gateway {} --ip-range 2001:db8::1:0/112",
        lab.router(),
        lab.router_v6()
    );
    lab.host(1).overlayd(&words.split_whitespace().collect::<Vec<_>>())?.ok().map(drop)
}

fn macvlan(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster()?;
    create(lab)?;
    // A machine outside the cluster already uses an address in the range.
    lab.fabric().ip(&["addr", "add", "192.0.2.65/24", "dev", "br0"])?;
    let own = ["run", "--network", "lan", "--ip", "192.0.2.65", "--", "true"];
    h1.overlayd(&own)?.explains(125, &["in use", "by the machine with MAC address"])?;
    let first = ["run", "--network", "lan", "--", "ip", "-4", "-br", "addr", "show", "eth0"];
    let first = h1.overlayd(&first)?.ok()?;
    ensure!(first.contains("192.0.2.66/24"), "the next one: {first}");
    let web = h2.run("lan", "web", SERVER)?;
    let near = h2.run("lan", "near", &["sleep", "600"])?;
    let far = h3.run("lan", "far", &["sleep", "600"])?;
    for own in [&web, &near, &far] {
        let last: u8 = own.v4().trim_start_matches("192.0.2.").parse()?;
        ensure!((65..80).contains(&last), "{} is not of the range", own.v4());
        ensure!(own.v6().starts_with("2001:db8::1:"), "{}", own.v6());
    }
    // The server is reachable from its own host and from another, over both IP families and by
    // name.
    for client in [&near, &far] {
        eventually_equals("web answers by name", SOON, "hello from h2\n", || {
            client.curl("http://web/")
        })?;
        client.curl(&format!("http://[{}]/", web.v6()))?;
        client.ping(lab.outside())?;
        client.ping(lab.outside_v6())?;
    }
    // The endpoint is an ordinary LAN neighbour for the router and for a host without endpoints.
    let neighbour = |ns: &integration::Namespace| {
        ns.exec(&["curl", "-sSf", "-m", "5", &format!("http://{}/", web.v4())])
    };
    ensure!(neighbour(lab.fabric())? == "hello from h2\n");
    ensure!(neighbour(h1.namespace())? == "hello from h2\n");
    let all = h2.hidden_namespaces();
    let tunnels = all.iter().filter(|ns| ns.path().to_string_lossy().contains("/net-")).count();
    ensure!(tunnels == 0, "{all:?}");

    expect_vip(h1, "web", &web, &far)?;
    ensure!(far.curl("http://site/")? == "hello from h2\n");

    // Endpoints keep working without their agent, which adopts them after a restart.
    h2.kill_agent()?;
    far.curl(&format!("http://{}/", web.v4()))?;
    h2.start_agent(&[])?;
    in_sync(h2)?;
    far.curl("http://web/")?;

    // DNS omits the endpoints of an unreachable host, although this network has no tunnel to probe.
    let knows = |is_there: bool| {
        eventually(&format!("web is known: {is_there}"), 2 * SOON, || {
            ensure!(far.resolve("web", 4).is_ok() == is_there);
            Ok(())
        })
    };
    lab.cut(&[2], &[1, 3])?;
    knows(false)?;
    lab.heal()?;
    knows(true)?;

    // Deleting the parent interface deletes the endpoints' links. The agent recreates the links
    // when the parent returns.
    let side = h3.namespace();
    side.ip(&["link", "add", "side", "type", "veth", "peer", "name", "other"])?;
    h1.overlayd(&[
        "network",
        "create",
        "aside",
        "-d",
        "macvlan",
        "--parent",
        "h3=side",
        "--subnet",
        "10.9.0.0/24",
    ])?
    .ok()?;
    let aside = h3.run("aside", "one", &["sleep", "600"])?;
    side.ip(&["link", "del", "side"])?;
    let up = || {
        ["side", "other"]
            .into_iter()
            .try_for_each(|link| side.ip(&["link", "set", link, "up"]).map(drop))
    };
    let says = |what: &str| {
        eventually_contains(&format!("the endpoint is said to be {what}"), SOON, what, || {
            h3.overlayd(&["endpoint", "inspect", "aside/one"])?.ok()
        })
    };
    says("h3 has no interface side")?;
    let problems = h3.json(&["status"])?["problems"].to_string();
    ensure!(problems.contains("aside/one is failed: h3 has no interface side"), "{problems}");
    side.ip(&["link", "add", "side", "type", "veth", "peer", "name", "other"])?;
    up()?;
    says("up")?;
    let other = h3.run("aside", "other", &["sleep", "600"])?;
    eventually("they reach each other by name", SOON, || aside.ping("other"))?;

    // Cleanup leaves nothing behind.
    drop((web, near, far, aside, other));
    h1.overlayd(&["service", "rm", "shop_site"])?.ok()?;
    for host in [h2, h3] {
        in_sync(host)?;
        eventually_equals("no sandbox is left", SOON, 0, || {
            Ok(fs::read_dir(host.run_dir().join("netns"))?.count())
        })?;
    }
    eventually("h1 has heard that they ended", SOON, || {
        h1.overlayd(&["network", "rm", "lan", "aside"])?.ok().map(drop)
    })
}

fn errors(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster()?;
    let refused = |host: &Host, line: &str, words: &[&str]| {
        let line: Vec<_> = line.split(' ').collect();
        host.overlayd(&line)?.explains(if line[0] == "run" { 125 } else { 1 }, words)
    };
    let lan = "network create lan -d macvlan";
    refused(h1, lan, &["needs a parent interface", "-o parent=eth0"])?;
    refused(h1, &format!("{lan} -o parent=eth0"), &["needs the subnet", "--subnet 192.0.2.0/24"])?;
    let net = "-o parent=eth0 --subnet 192.0.2.0/24";
    refused(h1, &format!("{lan} {net} --encrypted=true"), &["cannot be encrypted"])?;
    refused(h1, &format!("{lan} {net} -o macvlan_mode=l2"), &["no mode", "bridge"])?;
    refused(h1, &format!("{lan} {net} --ip-range 192.0.3.0/24"), &["not in 192.0.2.0/24"])?;
    refused(h1, "network create lan -d weave", &["unknown driver", "overlay"])?;
    refused(h3, &format!("{lan} {net}"), &["workers may not", "manager"])?;
    refused(h1, "network create host", &["the network name host is reserved", "Docker"])?;

    h1.overlayd(&[
        "network",
        "create",
        "lan",
        "-d",
        "macvlan",
        "--parent",
        "h2=eth7",
        "--subnet",
        "10.9.0.0/24",
    ])?
    .ok()?;
    refused(h1, "run --network lan -- true", &["h1 has no interface for network lan", "inspect"])?;
    h2.expect_network("lan")?;
    refused(h2, "run --network lan -- true", &["h2 has no interface eth7"])?;
    create_again(h1)?;
    refused(h1, "run --network other -p 80 -- true", &["cannot publish ports", "own address"])?;
    refused(h1, "run --network other --ip 192.0.2.7 -- true", &["reserved for printer"])?;
    refused(h1, "run --network other --ip 192.0.2.3 -- true", &["the address of a host"])?;
    refused(h1, "policy isolate other", &["cannot be enforced", "overlay network"])?;
    let free = h1.overlayd(&[
        "run",
        "--network",
        "other",
        "--",
        "ip",
        "-4",
        "-br",
        "addr",
        "show",
        "eth0",
    ])?;
    ensure!(free.clone().ok()?.contains("192.0.2.4/24"), "the first that no host has: {free}");

    // Passthru mode would take over the host's underlay interface.
    let passthru = "network create own -d macvlan -o parent=eth0 -o macvlan_mode=passthru --subnet 10.8.0.0/24";
    h1.overlayd(&passthru.split(' ').collect::<Vec<_>>())?.ok()?;
    refused(h1, "run --network own -- true", &["would take over eth0"])?;
    in_sync(h1)
}

/// Addresses of a range move between hosts on demand. The file that defines the range can be
/// reapplied and changed.
fn ranges(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    lab.form_cluster()?;
    let file = |parents: &str| {
        let text = format!(
            "networks:\n  lan:\n    name: lan\n    driver: macvlan\n    driver_opts: {{parent: eth0}}\n    \
             x-overlayd: {{parents: {{{parents}}}}}\n    ipam:\n      config:\n        \
             - {{subnet: 10.20.0.0/24, gateway: 10.20.0.254, ip_range: 10.20.0.8/30, aux_addresses: {{nas: 10.20.0.9}}}}\n"
        );
        fs::write(h1.home().join("lan.yaml"), text)?;
        h1.overlayd(&["apply", "-f", "lan.yaml", "-p", "lan"])?.ok()
    };
    // A physical network may overlap the hosts' own subnet.
    let own = "networks: {own: {driver: macvlan, driver_opts: {parent: eth0}, ipam: {config: [{subnet: 192.0.2.0/24}]}}}";
    fs::write(h1.home().join("own.yaml"), own)?;
    h1.overlayd(&["apply", "-f", "own.yaml", "-p", "own", "--dry-run"])?.ok()?;
    file("")?;
    let again = file("")?;
    ensure!(again.contains("matches the desired state") || !again.contains("lan"), "{again}");
    let changed = file("h7: eth7")?;
    ensure!(changed.contains("parent on h7"), "{changed}");
    let mut taken = Vec::new();
    for name in ["a", "b", "c"] {
        taken.push(h1.run("lan", name, &["sleep", "600"])?);
    }
    let addresses: Vec<_> = taken.iter().map(|own| own.v4()).collect();
    ensure!(
        addresses.iter().all(|ip| ["10.20.0.8", "10.20.0.10", "10.20.0.11"].contains(ip)),
        "{addresses:?}"
    );
    h2.overlayd(&["run", "--network", "lan", "--", "true"])?.explains(125, &["full"])?;
    // A static address may be outside the range.
    let own = h2.run_with("lan", "d", &["--ip", "10.20.0.77"], &["sleep", "600"])?;
    eventually("it is a neighbour", SOON, || own.ping("a"))
}

/// Creates the network `other` on the hosts' own subnet, without an IP range.
fn create_again(host: &Host) -> Result<()> {
    let words = "network create other -d macvlan -o parent=eth0 --subnet 192.0.2.0/24 --aux-address printer=192.0.2.7";
    host.overlayd(&words.split(' ').collect::<Vec<_>>())?.ok().map(drop)
}

fn containers(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    let (one, two) = (Engine::start(h1)?, Engine::start(h2)?);
    lab.form_cluster()?;
    create(lab)?;
    one.has_network("lan")?;
    two.has_network("lan")?;
    let web = ["run", "-d", "--network", "lan", "--name", "web", "-p", "8080:80", "image"];
    two.docker(&[&web[..], &["httpd", "-f", "-h", "/www"]].concat())?;
    learns(h1, h2, "lan/web")?;
    let page = one.fetch("lan", "http://web/")?;
    ensure!(page == "hello from h2", "{page}");
    let client = h1.run("lan", "client", &["sleep", "600"])?;
    eventually("what is no container reaches it", SOON, || {
        ensure!(client.curl("http://web/")?.starts_with("hello from h2"));
        Ok(())
    })?;
    client.ping(lab.outside())?;
    // On each restart, Docker moves the interface back to the host, where it is deleted.
    for _ in 0..3 {
        two.docker(&["restart", "-t", "0", "web"])?;
        learns(h1, h2, "lan/web")?;
        ensure!(one.fetch("lan", "http://web/")? == "hello from h2");
    }
    two.docker(&["rm", "--force", "web"])?;
    eventually_empty("no interface is left", SOON, || {
        h2.exec(&["ip", "-o", "link", "show", "type", "macvlan"])
    })?;
    in_sync(h2)
}

/// ipvlan endpoints share the parent's MAC address. A VLAN interface exists as long as it has
/// endpoints.
fn vlans_and_ipvlan(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    lab.form_cluster()?;
    for (name, parent, subnet, mode) in
        [("lan", "eth0.30", "10.30.0.0/24", "l2"), ("own", "eth0.40", "10.40.0.0/24", "l3")]
    {
        let words = format!(
            "network create {name} -d ipvlan -o parent={parent} -o ipvlan_mode={mode} --subnet {subnet}"
        );
        h1.overlayd(&words.split(' ').collect::<Vec<_>>())?.ok()?;
    }
    // The administrator creates this VLAN interface.
    h1.namespace()
        .ip(&["link", "add", "link", "eth0", "name", "eth0.40", "type", "vlan", "id", "40"])?;
    h1.namespace().ip(&["link", "set", "eth0.40", "up"])?;
    let vlans = |host: &Host| {
        let links = host.exec(&["ip", "-o", "link", "show", "type", "vlan"])?;
        let name = |line: &str| line.split([' ', '@']).nth(1).unwrap_or_default().to_owned();
        Ok::<_, anyhow::Error>(links.lines().map(name).collect::<Vec<_>>())
    };
    let a = h1.run("lan", "a", &["sleep", "3600"])?;
    let b = h2.run("lan", "b", &["sleep", "3600"])?;
    ensure!(vlans(h1)? == ["eth0.40", "eth0.30"] && vlans(h2)? == ["eth0.30"]);
    expect_vip(h1, "b", &b, &a)?;
    for _ in 0..2 {
        eventually("they reach each other by name", SOON, || {
            a.ping("b").and_then(|()| b.ping("a"))
        })?;
        // Deleting the VLAN interface deletes the endpoints' links, until the agent recreates them.
        h1.namespace().ip(&["link", "del", "eth0.30"])?;
    }
    let c = h1.run("own", "c", &["sleep", "3600"])?;
    let d = h1.run("own", "d", &["sleep", "3600"])?;
    c.ping(d.v4())?;
    drop((a, b, c, d));
    eventually("what was made is gone, and nothing else", SOON, || {
        let left = (vlans(h1)?, vlans(h2)?);
        ensure!(left == (vec!["eth0.40".into()], vec![]), "{left:?}");
        Ok(())
    })?;
    in_sync(h1)?;
    in_sync(h2)
}

/// Makes the endpoint `name` of `lan` the backend of a service `site`, whose VIP `client` reaches.
fn expect_vip(host: &Host, name: &str, backend: &Sandbox, client: &Sandbox) -> Result<()> {
    let site = "services: {site: {image: none, networks: [lan], x-overlayd: {select: {name: NAME}}}}\n\
                networks: {lan: {external: true}}\n";
    fs::write(host.home().join("site.yaml"), site.replace("NAME", name))?;
    host.overlayd(&["apply", "-f", "site.yaml", "-p", "shop"])?.ok()?;
    eventually("the VIP responds", SOON, || {
        let found = client.resolve("site", 4)?;
        ensure!(found.len() == 1 && found[0] != backend.v4(), "{found:?}");
        client.ping(&found[0])
    })
}

/// Runs the VLAN and ipvlan test in a guest, for kernels that lack both. Then tests the fast path
/// on the guest's NICs.
fn guest(lab: &Lab) -> Result<()> {
    lab.in_a_guest(&[(IN_A_GUEST, Feature::Ipvlan), (VIRTIO, Feature::Virtio)])
}

/// Checks that the kernel state matches the desired state.
pub(crate) fn in_sync(host: &Host) -> Result<()> {
    host.expect_no_drift(SOON)
}

const IN_A_GUEST: &str = "physical::vlans_and_ipvlan";
const SOON: Duration = Duration::from_secs(15);
