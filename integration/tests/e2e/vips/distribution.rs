//! `weight`, `local_first`, `prefer_same`, `select` and `affinity` choose the backends of a VIP, a
//! published port and `tasks.NAME` alike.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, Sandbox, eventually};

use super::{Path, TIMEOUT, expect_tasks, resolve_vips, start_backend};
use crate::allow_to::site::{idle, namespace};
use crate::bound_ports::neighbour;
use crate::fast_path_routed::sockets::TCP;

const FILE: &str = "\
name: shop
services:
  web:
    networks: [net]
    ports: ['7000:7', '7000:7/udp']
    x-overlayd: {drain: 1h, KEYS}
networks:
  net:
    name: net
    enable_ipv6: true
    x-overlayd: {routes: {198.18.0.0/16: gateway, 'fd18::/48': gateway}}
";

/// `a` and `b` are on the clients' host, and `far` is on the other.
const BACKENDS: [&str; 3] = ["a", "b", "far"];

/// The service's keys, and the share of each of [`BACKENDS`].
const CASES: [(&str, [usize; 3]); 6] = [
    ("weight: {a: 1, b: 0, far: 7}", [1, 0, 7]),
    ("local_first: true", [1, 1, 0]),
    ("local_first: true, weight: {a: 0, b: 0}", [0, 0, 1]),
    ("prefer_same: zone, weight: {a: 7, b: 1, far: 100}", [7, 1, 0]),
    ("prefer_same: zone, weight: {a: 0, b: 0}", [0, 0, 1]),
    ("select: {labels: {tier: web, track: stable}}", [1, 0, 0]),
];

/// The clients of each kind. One of three backends gets none once in 100 million runs.
const CLIENTS: usize = 48;

pub(super) fn run(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    eventually("all backends serve", TIMEOUT, || site.expect_shares([1, 1, 1]))?;
    for (keys, shares) in CASES {
        site.apply(keys)?;
        site.expect_shares(shares).context(keys)?;
    }
    affinity(&site)?;
    clients_behind_the_gateway(&site)
}

struct Site<'a> {
    lab: &'a Lab,
    backends: [Sandbox; 3],
    /// A client on host 1, which also forwards for `laptop`.
    gateway: Sandbox,
    laptop: Namespace,
    vips: [IpAddr; 2],
}

impl<'a> Site<'a> {
    fn start(lab: &'a Lab) -> Result<Self> {
        lab.form_cluster()?;
        let (h1, h2) = (lab.host(1), lab.host(2));
        h1.apply(&FILE.replace("KEYS", "weight: 1"))?;
        h1.overlayd(&["node", "update", "--label-add", "zone=home", "h1"])?.ok()?;
        let backends = [
            start_backend(h1, "a", &["--service=web", "--label=tier=web", "--label=track=stable"])?,
            start_backend(h1, "b", &["--service=web", "--label=tier=web"])?,
            start_backend(h2, "far", &["--service=web", "--label=track=stable"])?,
        ];
        let gateway = idle(h1, "net", "gateway", &[])?;
        let netns = namespace(&gateway);
        let laptop = neighbour(lab, &netns, "laptop", ["198.18.0", "fd18"])?;
        netns.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
             ip route add 198.18.1.0/24 via 198.18.0.2
             ip route add fd18:0:0:1::/64 via fd18::2")?;
        lab.converged()?;
        let vips = resolve_vips(&gateway, "web")?;
        Ok(Self { lab, backends, gateway, laptop, vips })
    }

    fn apply(&self, keys: &str) -> Result<()> {
        self.lab.host(1).apply(&FILE.replace("KEYS", keys))?;
        self.lab.converged()
    }

    /// Checks the VIPs and the published port of host 1, and that DNS omits backends without a share.
    fn expect_shares(&self, shares: [usize; 3]) -> Result<()> {
        let client = namespace(&self.gateway);
        for (vip, ingress) in self.vips.into_iter().zip(addresses(self.lab.host(1))?) {
            expect_shares(&Path::new(&client, vip, 7), shares)?;
            expect_shares(&Path::new(self.lab.fabric(), ingress, 7000), shares)?;
        }
        let used = self.backends.iter().zip(shares).filter(|(_, share)| *share > 0);
        expect_tasks(&self.gateway, "web", &Vec::from_iter(used.map(|(backend, _)| backend)))
    }
}

/// Each backend's count must be within five standard deviations of its share.
fn expect_shares(path: &Path, shares: [usize; 3]) -> Result<()> {
    let total: usize = shares.iter().sum();
    let replies = path.sample(20 * total)?;
    let counts = BACKENDS.map(|name| replies.iter().filter(|reply| reply.backend == name).count());
    for (count, share) in counts.into_iter().zip(shares) {
        let expected = (20 * share) as f64;
        let deviation = (expected * (1.0 - share as f64 / total as f64)).sqrt();
        let is_close = (count as f64 - expected).abs() <= 5.0 * deviation;
        ensure!(is_close && (count > 0) == (share > 0), "{path}: {counts:?}, not as {shares:?}");
    }
    Ok(())
}

/// The paths that one client address uses.
type Client = Vec<Path>;

fn affinity(site: &Site<'_>) -> Result<()> {
    let h1 = site.lab.host(1);
    let clients = create_clients(site)?;
    site.apply("affinity: client-ip")?;
    let before = assign(&clients)?;
    for kind in before.chunks(CLIENTS) {
        let are_all_used = BACKENDS.iter().all(|name| kind.iter().any(|backend| backend == name));
        ensure!(are_all_used, "the clients are not spread: {kind:?}");
    }

    h1.overlayd(&["service", "drain", "web", "b"])?.ok()?;
    site.lab.converged()?;
    let without_b = assign(&clients)?;
    let mut moved = Vec::new();
    for ((client, before), now) in clients.iter().zip(&before).zip(&without_b) {
        ensure!((before == "b") == (before != now), "{}: {before}, then {now}", client[0]);
        if before == "b" {
            moved.push((client[0].open_to(TCP, now)?, now));
        }
    }

    h1.overlayd(&["service", "drain", "--undo", "web", "b"])?.ok()?;
    site.lab.converged()?;
    ensure!(assign(&clients)? == before, "a returning backend gets other clients than it had");
    for (connection, backend) in moved {
        connection.expect_backend(backend).context("an open connection")?;
    }

    site.apply("affinity: client-ip, prefer_same: zone, weight: {far: 100}")?;
    let on_h1: Vec<_> = clients.iter().map(|client| client[..1].to_vec()).collect();
    let in_the_site = assign(&on_h1)?;
    ensure!(in_the_site.iter().all(|backend| backend != "far"), "{in_the_site:?}");
    Ok(())
}

/// In each IP family, [`CLIENTS`] routed clients of the VIP, and as many outside clients of both
/// hosts' published port.
fn create_clients(site: &Site<'_>) -> Result<Vec<Client>> {
    let fabric = site.lab.fabric();
    let [h1, h2] = [addresses(site.lab.host(1))?, addresses(site.lab.host(2))?];
    let mut clients = Vec::new();
    for (family, routed, outside) in
        [(0, "198.18.1.", "198.51.100."), (1, "fd18:0:0:1::", "2001:db8:1::")]
    {
        let vip = Path::new(&site.laptop, site.vips[family], 7);
        for source in add_addresses(&site.laptop, routed)? {
            clients.push(vec![vip.clone().with_source(source)]);
        }
        for source in add_addresses(fabric, outside)? {
            let through = |host: [_; 2]| Path::new(fabric, host[family], 7000).with_source(source);
            clients.push(vec![through(h1), through(h2)]);
        }
    }
    Ok(clients)
}

fn add_addresses(netns: &Namespace, prefix: &str) -> Result<Vec<IpAddr>> {
    let addresses: Vec<_> = (10..10 + CLIENTS).map(|last| format!("{prefix}{last}")).collect();
    netns.sh(&format!("printf 'address add %s dev lo\n' {} | ip -batch -", addresses.join(" ")))?;
    addresses.iter().map(|address| Ok(address.parse()?)).collect()
}

/// The backend of each client, which must get all its flows and see its address.
fn assign(clients: &[Client]) -> Result<Vec<String>> {
    let mut backends = Vec::new();
    for client in clients {
        let mut replies = Vec::new();
        for path in client {
            replies.extend(path.sample(2)?);
        }
        let backend = &replies[0].backend;
        for reply in &replies {
            let is_same = reply.backend == *backend && reply.client == client[0].source;
            ensure!(is_same, "{}: {replies:?}", client[0]);
        }
        backends.push(backend.clone());
    }
    Ok(backends)
}

/// The laptop uses the VIP and the published port, first routed and then masqueraded.
fn clients_behind_the_gateway(site: &Site<'_>) -> Result<()> {
    let ingress = addresses(site.lab.host(1))?;
    let expect_source = |sources: [&str; 2]| {
        for family in [0, 1] {
            for (address, port) in [(site.vips[family], 7), (ingress[family], 7000)] {
                let path = Path::new(&site.laptop, address, port);
                for reply in path.sample(2)? {
                    ensure!(reply.client.to_string() == sources[family], "{path}: {reply:?}");
                }
            }
        }
        Ok(())
    };
    expect_source(["198.18.0.2", "fd18::2"])?;
    let masquerade = "table inet ovt-nat { chain out { type nat hook postrouting priority srcnat;
        iifname laptop masquerade; }; }";
    site.gateway.exec(&["nft", masquerade])?;
    expect_source([site.gateway.v4(), site.gateway.v6()])
}

fn addresses(host: &Host) -> Result<[IpAddr; 2]> {
    Ok([host.address().parse()?, host.address_v6().parse()?])
}
