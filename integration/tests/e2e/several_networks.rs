//! A network's features work whichever position the network has in a sandbox.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Host, Lab, Sandbox, Scenario, ask, echo, eventually};

use crate::host_routing::{is_served, own};
use crate::restored::problem;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("several_networks::overlay_and_macvlan_both_answer", 1, macvlan),
        Scenario::new("several_networks::features_of_a_later_network_work", 2, later_network),
        Scenario::new("several_networks::docker_publishes_beside_a_macvlan_gateway", 1, docker)
            .full_tier()
            .needs(&[Feature::OVERLAY, &[Feature::Docker]].concat()),
    ]
}

fn macvlan(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    create_lan(lab)?;
    create(host, "app --multicast")?;
    let (near, far) = ([lab.router(), lab.router_v6()], [lab.outside(), lab.outside_v6()]);
    for (first, second, name) in [("app", "lan", "one"), ("lan", "app", "two")] {
        let flags = ["--network", second, "-p", "7000:7000", "-p", "7000:7000/udp"];
        let server = host.run_with(first, name, &flags, &echo("echo", &["7000"]))?;
        for sources in [near, far] {
            is_served(lab.fabric(), sources, &own(host))?;
            is_served(lab.fabric(), sources, &addresses(host, &format!("lan/{name}"))?)?;
        }
        let routes = server.exec(&["ip", "route", "show", "table", "all", "proto", "111"])?;
        for to in ["224.0.0.0/4", "255.255.255.255", "ff00::/8"] {
            ensure!(routes.contains(to) == (first == "app"), "{routes}");
        }
        let [on_overlay, _] = addresses(host, &format!("app/{name}"))?;
        host.exec(&["ping", "-c1", "-W5", &on_overlay])?;
        host.overlayd(&["verify"])?.ok()?;
        host.overlayd(&["detach", &format!("app/{name}")])?.ok()?;
    }
    Ok(())
}

fn later_network(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    lab.form_cluster()?;
    create(h1, "front --ipv6=false")?;
    create(h1, "inner --multicast --internal")?;
    create(h1, "billing --egress h2")?;
    create(h1, "other --egress h1")?;
    create(h1, "shop")?;
    h2.expect_network("shop")?;
    // The echo server's UDP replies must come from the address that was asked.
    for (to, source) in [("192.0.2.0/25", lab.outside()), ("2001:db8::/124", lab.outside_v6())] {
        lab.fabric().ip(&["route", "add", to, "dev", "br0", "src", source])?;
    }
    let mut command = lab.fabric().command("env");
    command.args(echo("echo", &["7"]));
    let _outside = h1.spawn_command(command)?;

    // Multicast works on an internal network that is the listener's second network.
    let listen = ["python3", "-uc", LISTEN];
    let mut listener = h2.run_with("shop", "listener", &["--network", "inner"], &listen)?;
    let client = h1.run("inner", "client", &["sleep", "600"])?;
    eventually("all three destinations are heard", TIMEOUT, || {
        client.exec(&["python3", "-c", SEND])?;
        let heard = listener.job().stdout();
        ensure!(
            ["239.1.2.3", "255.255", "ff05::123"].iter().all(|to| heard.contains(to)),
            "{heard}"
        );
        Ok(())
    })?;

    // IPv6 leaves through the first network that has IPv6.
    let connect = |network| h1.overlayd(&["network", "connect", network, "inner/client"]);
    connect("front")?.ok()?;
    connect("shop")?.ok()?;
    leaves_as(&client, &["each", "7", lab.outside()], &h1.address())?;
    leaves_as(&client, &["each", "7", lab.outside_v6()], &h1.address_v6())?;

    // Published ports and external backends work on a network that does not have the default route.
    let file = format!(
        "name: s\nnetworks: {{shop: {{external: true}}}}\nservices:\n  \
         db: {{networks: [shop], x-overlayd: {{external: ['{}:7']}}}}\n  \
         web: {{image: none, networks: [shop], ports: ['7001:7', '7001:7/udp']}}\n",
        lab.outside()
    );
    fs::write(h1.home().join("s.yaml"), file)?;
    h1.overlayd(&["apply", "-f", "s.yaml"])?.ok()?;
    let _web = h1.run_with("shop", "w", &["--service", "s_web"], &echo("echo", &["7"]))?;
    let [on_shop, _] = addresses(h1, "shop/client")?;
    leaves_as(&client, &["each", "7001", &h2.address()], &on_shop)?;
    let vip = eventually("db resolves", TIMEOUT, || client.resolve("db", 4))?;
    eventually("the external backend answers", TIMEOUT, || {
        let said = client.exec(&ask(&["each", "7", &vip[0]]))?;
        ensure!(said.starts_with(&format!("tcp {} echo {} ", vip[0], h1.address())), "{said}");
        Ok(())
    })?;

    // Outbound traffic moves to the egress host, unless it is bound to another network's address.
    connect("billing")?.ok()?;
    leaves_as(&client, &["each", "7", lab.outside()], &h2.address())?;
    leaves_as(&client, &["from", &on_shop, "7", lab.outside()], &h1.address())?;
    connect("other")?.explains(1, &["billing and other have different egress hosts"])
}

/// Docker chooses the gateway by name, so `lan` wins over `web`.
fn docker(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    create_lan(lab)?;
    create(host, "web --multicast")?;
    create(host, "www")?;
    engine.has_network("www")?;
    engine.has_network("lan")?;
    engine.has_network("web")?;
    let create = "create --name both --network lan -p 8080:80 image httpd -f -h /www";
    engine.docker(&create.split(' ').collect::<Vec<_>>())?;
    engine.docker(&["network", "connect", "web", "both"])?;
    engine.docker(&["start", "both"])?;
    // Docker connects the networks of `both` in a random order. `late` gets `web` first, then
    // `lan`.
    engine.docker(&["run", "-d", "--name", "late", "--network", "web", "image", "sleep", "600"])?;
    engine.docker(&["network", "connect", "lan", "late"])?;
    for container in ["both", "late"] {
        eventually(&format!("the multicast of {container} uses the LAN"), TIMEOUT, || {
            let route = engine.docker(&["exec", container, "ip", "route", "get", "239.1.1.1"])?;
            ensure!(route.contains("src 192.0.2."), "{route}");
            Ok(())
        })?;
    }
    let is_served = || {
        for source in [lab.router(), lab.outside()] {
            eventually(&format!("the port answers {source}"), TIMEOUT, || {
                let url = format!("http://{}:8080/", host.address());
                lab.fabric().exec(&["curl", "-sSf", "-m", "1", "--interface", source, &url])
            })?;
        }
        anyhow::Ok(())
    };
    is_served()?;
    engine.docker(&["network", "disconnect", "web", "both"])?;
    engine.docker(&["network", "connect", "web", "both"])?;
    is_served()?;
    engine.docker(&["network", "connect", "www", "both"])?;
    engine.docker(&["network", "disconnect", "web", "both"])?;
    is_served()?;
    engine.docker(&["network", "disconnect", "lan", "both"])?;
    is_served()?;

    // An egress network takes over outbound traffic but not the LAN's multicast, and Docker can
    // still add interfaces. Docker keeps `lan` as the gateway, because its name sorts first.
    self::create(host, "zone --egress h1")?;
    engine.has_network("zone")?;
    engine.docker(&["run", "-d", "--name", "out", "--network", "lan", "image", "sleep", "600"])?;
    engine.docker(&["network", "connect", "zone", "out"])?;
    eventually("only unicast leaves through the egress network", TIMEOUT, || {
        for (to, device) in [(lab.outside(), "dev eth1"), ("239.1.1.1", "dev eth0")] {
            let route = engine.docker(&["exec", "out", "ip", "route", "get", to])?;
            ensure!(route.contains(device), "{route}");
        }
        host.overlayd(&["verify"])?.ok()
    })?;
    engine.docker(&["network", "connect", "www", "out"])?;

    // A container with IPv6 disabled can join two dual-stack networks.
    let create = "create --name four --network web --sysctl net.ipv6.conf.all.disable_ipv6=1 image sleep 600";
    engine.docker(&create.split(' ').collect::<Vec<_>>())?;
    engine.docker(&["network", "connect", "www", "four"])?;
    engine.docker(&["start", "four"])?;
    let routes = engine.docker(&["exec", "four", "ip", "route"])?;
    ensure!(routes.contains("224.0.0.0/4"), "{routes}");
    eventually("its policy routing is programmed", TIMEOUT, || {
        let rules = engine.docker(&["exec", "four", "ip", "rule"])?;
        ensure!(rules.contains("fwmark"), "{rules}");
        host.overlayd(&["verify"])?.ok()
    })?;
    ensure!(problem(host, "sandbox_left_alone")?.is_none());
    Ok(())
}

/// Waits until an echo server sees the sandbox's TCP and UDP come from `source`.
fn leaves_as(sandbox: &Sandbox, question: &[&str], source: &str) -> Result<()> {
    eventually(&format!("{question:?} comes from {source}"), TIMEOUT, || {
        let said = sandbox.exec(&ask(question))?;
        ensure!(said.matches(&format!(" echo {source} ")).count() == 2, "{said}");
        Ok(())
    })
}

fn addresses(host: &Host, endpoint: &str) -> Result<[String; 2]> {
    let shown = host.json(&["endpoint", "inspect", endpoint])?;
    Ok([0, 1].map(|n| shown["ips"][n].as_str().unwrap_or_default().to_owned()))
}

fn create_lan(lab: &Lab) -> Result<()> {
    let v4 = format!("--subnet 192.0.2.0/24 --gateway {} --ip-range 192.0.2.64/28", lab.router());
    let v6 = format!(
        "--subnet 2001:db8::/64 --gateway {} --ip-range 2001:db8::1:0/112",
        lab.router_v6()
    );
    create(lab.host(1), &format!("lan -d macvlan -o parent=eth0 {v4} {v6}"))
}

fn create(host: &Host, arguments: &str) -> Result<()> {
    let words: Vec<_> = ["network", "create"].into_iter().chain(arguments.split(' ')).collect();
    host.overlayd(&words)?.ok().map(drop)
}

/// Joins two groups without naming an interface, and prints what it receives.
const LISTEN: &str = "
import socket as s
r = s.socket(s.AF_INET6, s.SOCK_DGRAM)
r.bind(('::', 5000))
r.setsockopt(s.IPPROTO_IP, s.IP_ADD_MEMBERSHIP, s.inet_aton('239.1.2.3') + bytes(4))
r.setsockopt(s.IPPROTO_IP, 49, 1)  # IP_MULTICAST_ALL
r.setsockopt(s.IPPROTO_IPV6, s.IPV6_JOIN_GROUP, s.inet_pton(s.AF_INET6, 'ff05::123') + bytes(4))
while True: print(r.recv(99).decode())
";

/// Sends each destination a datagram that contains the destination's address.
const SEND: &str = "
import socket as s
for family, to in (s.AF_INET, '239.1.2.3'), (s.AF_INET, '255.255.255.255'), (s.AF_INET6, 'ff05::123'):
    w = s.socket(family, s.SOCK_DGRAM)
    w.setsockopt(s.SOL_SOCKET, s.SO_BROADCAST, 1)
    w.sendto(to.encode(), (to, 5000))
";

const TIMEOUT: Duration = Duration::from_secs(20);
