//! A list covers every path out of a network, and no other traffic.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use integration::{Internet, Lab, Sandbox, eventually};

use super::site::{
    Connections, SOON, Site, echoes_udp, fetch, idle, is_nxdomain, namespace, reaches, router,
    udp_socket,
};

const UNLISTED: &[&str] = &["203.0.113.2:80", "[2001:db8:2::2]:80"];

const EXTERNAL: &str = "
name: shop
services:
  db: {x-overlayd: {external: ['198.19.0.1:8000']}}
  mail: {x-overlayd: {external: ['other.test:8000']}}
  listed:
    x-overlayd:
      allow_to: ['host.docker.internal:80', 'db:80', 'mail:80', '198.18.0.1:80', 'office.test:80']
  unlisted: {x-overlayd: {allow_to: [api.test]}}
networks:
  default: {name: app, external: true}
";

pub(super) fn host_services_and_routes(lab: &Lab) -> Result<()> {
    let site = Site::start(lab, "office.test A 198.18.0.2")?;
    site.overlayd("network create app --route 198.18.0.0/24=vpn")?;
    lab.host(1).apply(EXTERNAL)?;
    let vpn = idle(lab.host(1), "app", "vpn", &[])?;
    vpn.exec(&["ip", "addr", "add", "198.18.0.1/24", "dev", "lo"])?;
    let office = Internet::serve(lab, &namespace(&vpn))?;
    site.settle()?;

    // The route's gateway is local on the first host, and remote on any other.
    for host in lab.hosts() {
        let local = Internet::serve(lab, host.namespace())?;
        let start = |name, flags| idle(host, "app", &format!("{name}-{}", host.name()), flags);
        let free = start("free", &[])?;
        let listed = start("listed", &["--service", "shop_listed"])?;
        let unlisted = start("unlisted", &["--service", "shop_unlisted"])?;
        for server in ["host.docker.internal", "db", "mail", "198.18.0.1", "office.test"] {
            reaches(&free, &format!("-4 {server}:443"))?;
            reaches(&listed, &format!("-4 {server}"))?;
            let address = &free.resolve(server, 4)?[0];
            site.denies(&listed, &[&format!("{address}:443")]).context(server)?;
            site.denies(&unlisted, &[&format!("{address}:80")]).context(server)?;
        }
        let own = [format!("{}:80", host.address()), format!("[{}]:80", host.address_v6())];
        fetch(&free, &own.join(" "))?;
        for server in own {
            ensure!(fetch(&unlisted, &server).is_err(), "it reaches its host at {server}");
        }
        let requests = office.stdout() + &local.stdout();
        ensure!(!requests.contains(&format!(" {} ", unlisted.v4())), "{requests}");

        // Replies pass to a client behind the route.
        let _server = Internet::serve(lab, &namespace(&unlisted))?;
        reaches(&vpn, &format!("--interface 198.18.0.1 {}", unlisted.v4()))?;
    }
    site.settle()
}

pub(super) fn egress_host(lab: &Lab) -> Result<()> {
    let (site, h1, h2) = (Site::start(lab, "")?, lab.host(1), lab.host(2));
    site.overlayd("network create app --egress h2")?;
    site.allow("*", "api.test:80 198.19.0.1:8000/udp")?;
    site.settle()?;
    let (far, near) = (idle(h1, "app", "far", &[])?, idle(h2, "app", "near", &[])?);
    let check = |clients: &[&Sandbox]| {
        site.settle()?;
        clients.iter().try_for_each(|client| {
            for (family, source) in [("-4", h2.address()), ("-6", h2.address_v6())] {
                let page = reaches(client, &format!("{family} api.test"))?;
                ensure!(page.ends_with(&format!(" {source}\n")), "{page}");
            }
            echoes_udp(client, "198.19.0.1:8000")?;
            site.denies(client, UNLISTED)?;
            site.denies_udp(client, UNLISTED)
        })
    };
    check(&[&far, &near])?;

    let web = idle(h1, "app", "web", &["-p", "8080:80"])?;
    let _server = Internet::serve(lab, &namespace(&web))?;
    let check_all = || {
        check(&[&far, &near, &web])?;
        Connections::open_in(lab.fabric(), &[&format!("{}:8080", h1.address())])
    };
    check_all().context("with a published port")?;
    site.overlayd("policy isolate app")?;
    check_all().context("on an isolated network").map(drop)
}

pub(super) fn two_networks(lab: &Lab) -> Result<()> {
    let (site, host) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app --subnet 10.9.0.0/24")?;
    site.overlayd("network create front")?;
    site.allow("*", "api.test:80")?;
    // The default route is on the network without a list.
    let both = idle(host, "front", "both", &["--network", "app"])?;
    let free = idle(host, "front", "free", &[])?;
    site.denies(&both, UNLISTED)?;
    is_nxdomain(&both, "other.test")?;
    fetch(&both, "-4 api.test")?;
    fetch(&free, "other.test")?;
    site.settle()?;

    // An interface that is on none of overlayd's networks is reported.
    host.expect_problem("allow_to_bypassed", false)?;
    namespace(&both).sh("ip link add ovt-second up type veth peer name ovt-peer
         ip address add 198.18.0.1/32 dev ovt-second")?;
    host.expect_problem("allow_to_bypassed", true)?;

    host.kill_agent()?;
    both.exec(&["ip", "route", "add", "203.0.113.0/24", "via", "10.9.0.1"])?;
    fetch(&both, "203.0.113.1")?;
    site.denies(&both, UNLISTED)
}

const PUBLISHED: &str = "
name: shop
services:
  web:
    ports: ['8080:80', {target: 443, published: 8081, x-overlayd: {source_ip: snat}}]
    x-overlayd: {allow_to: []}
  peer: {expose: [80]}
networks:
  default: {name: app, enable_ipv6: true, x-overlayd: {hosts: true}}
";

pub(super) fn replies(lab: &Lab) -> Result<()> {
    let (site, h1, h2) = (Site::start(lab, "")?, lab.host(1), lab.host(2));
    h1.apply(PUBLISHED)?;
    site.settle()?;
    let web = idle(h1, "app", "web1", &["--service", "shop_web", "-p", "8082:8000"])?;
    let near = idle(h1, "app", "near", &[])?;
    let far = idle(h2, "app", "far", &["--service", "shop_peer"])?;
    let servers = [&web, &near, &far].map(|sandbox| Internet::serve(lab, &namespace(sandbox)));
    let _servers = servers.into_iter().collect::<Result<Vec<_>>>()?;
    let responds = |client, v4: &str, v6: &str, port| {
        eventually(&format!("{v4}:{port} responds"), SOON, || {
            Connections::open_in(client, &[&format!("{v4}:{port}"), &format!("[{v6}]:{port}")])
        })
    };
    let check = || {
        site.settle()?;
        for (host, port) in [(h1, 8080), (h2, 8080), (h1, 8081), (h2, 8081), (h1, 8082)] {
            responds(lab.fabric(), &host.address(), &host.address_v6(), port)?;
        }
        for host in [h1, h2] {
            responds(host.namespace(), web.v4(), web.v6(), 80)?;
        }
        for family in ["-4", "-6"] {
            reaches(&web, &format!("{family} near far peer"))?;
            reaches(&near, &format!("{family} web web1"))?;
            reaches(&far, &format!("{family} web web1"))?;
        }
        echoes_udp(&web, &format!("{}:8000", far.v4()))?;
        site.denies(&web, UNLISTED)
    };
    check()?;
    site.overlayd("policy allow --network app * *:80,8000/udp")?;
    check().context("with a policy between containers")?;
    site.denies(&web, &[&format!("{}:443", far.v4())])
}

pub(super) fn net_admin(lab: &Lab) -> Result<()> {
    let (site, h1) = (Site::start(lab, "")?, lab.host(1));
    site.overlayd("network create app --subnet 10.9.0.0/24 --subnet fd09::/64 --egress h2")?;
    site.allow("admin", "api.test:80")?;
    let (admin, free) = (idle(h1, "app", "admin", &[])?, idle(h1, "app", "free", &[])?);
    let mut gateways = Vec::new();
    for host in lab.hosts() {
        let gateway = idle(host, "app", &format!("nat-{}", host.name()), &[])?;
        gateway.exec(&["sh", "-ec", NAT_GATEWAY])?;
        gateways.push(gateway);
    }
    site.settle()?;
    reaches(&admin, "-4 api.test")?;
    let fdb = router(h1)?.exec(&["bridge", "fdb"])?;
    let macs = fdb.lines().filter_map(|line| line.split(' ').next());
    let macs: BTreeSet<_> = macs.chain(["ff:ff:ff:ff:ff:ff"]).collect();

    // The agent would undo the container's changes.
    h1.kill_agent()?;
    admin.exec(&["nft", "flush ruleset"])?;
    fetch(&admin, "203.0.113.1")?;
    site.denies(&admin, UNLISTED)?;

    // Both containers use every MAC of the network as their next hop, with a server for each.
    for (client, subnet) in [(&admin, 1), (&free, 2)] {
        for (n, mac) in (1..).zip(&macs) {
            let (v4, v6) = (format!("198.19.{subnet}.{n}"), format!("2001:db8:2::{subnet}:{n}"));
            let script = format!(
                "for a in {v4} {v6}; do ip route add $a dev eth0; ip neigh add $a lladdr {mac} dev eth0; done"
            );
            client.exec(&["sh", "-ec", &script])?;
            for server in [format!("{v4}:80"), format!("[{v6}]:80")] {
                udp_socket(client, &server)?.send(format!("{subnet} via {mac}").as_bytes())?;
            }
        }
    }
    eventually("only the unrestricted container's datagrams arrive", SOON, || {
        let requests = site.internet.requests();
        // Two routers and two gateways forward both families.
        ensure!(requests.matches("2 via").count() >= 8, "{requests}{fdb}");
        ensure!(!requests.contains("1 via"), "{requests}{fdb}");
        Ok(())
    })
}

const NAT_GATEWAY: &str = "
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
nft 'add table inet gateway
     add chain inet gateway out { type nat hook postrouting priority 100; }
     add rule inet gateway out udp dport 80 masquerade'";
