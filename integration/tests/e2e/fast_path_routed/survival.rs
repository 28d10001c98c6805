//! Open connections on every path survive a move between the programs and the routers.

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Release, Scenario, eventually};

use super::site::{Site, routers};
use super::sockets::{Connection, End, TCP};
use super::{SOON, published, transfer_on_every_path, use_older_servers};
use crate::fast_path_policies::raw::{Packet, RawSocket, SYN};

pub(super) fn scenarios() -> [Scenario; 8] {
    let scenario =
        |name: &str, hosts, test| Scenario::new(&format!("fast_path_routed::{name}"), hosts, test);
    [
        scenario("survives_fallbacks", 2, fallbacks),
        scenario("survives_fallbacks_on_nic_links_and_linux_6_12", 2, |lab| {
            use_older_servers(lab).and_then(|()| fallbacks(lab))
        }),
        scenario("survives_restarts_and_being_turned_off", 2, restarts),
        scenario("survives_a_partition", 2, partition),
        scenario("survives_a_full_flow_map", 2, full_map),
        scenario("survives_upgrade_and_rollback", 2, upgrade).needs_release(Release::Previous),
        scenario("one_client_port_uses_several_ingress_hosts", 3, shared_port),
        scenario("only_dead_connections_leave_conntrack", 2, dead_connections),
    ]
}

/// The clients vanish, and the servers' data goes unacknowledged without a router seeing it.
fn dead_connections(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    let open = || -> Result<Vec<_>> {
        let mut all = site.open_fast("published")?;
        all.extend(site.open_fast("open server")?);
        all.retain(|connection| connection.route.protocol == TCP);
        Ok(all)
    };
    let (idle, dead) = (open()?, open()?);
    for connection in &dead {
        let drop = format!(
            "add table inet ovt-dead; add chain inet ovt-dead c {{ type filter hook input priority 0; }}
             add rule inet ovt-dead c tcp dport {} drop",
            connection.port
        );
        connection.route.client.netns.exec(&["nft", &drop])?;
        // A server would otherwise retransmit for 15 minutes.
        connection.route.server.netns.exec(&["sysctl", "-qw", "net.ipv4.tcp_retries2=3"])?;
        connection.write(End::Server)?;
    }
    // How many of the connections have an entry that lasts for more than an hour.
    let lasting = |connections: &[Connection<'_>]| -> Result<usize> {
        let list = |netns: &integration::Namespace| netns.exec(&["conntrack", "-L", "-p", "tcp"]);
        let entries = routers(lab.hosts()).iter().map(list).collect::<Result<String>>()?;
        let timeout = |entry: &str| entry.split_whitespace().nth(2)?.parse::<u32>().ok();
        let long: String = entries.lines().filter(|entry| timeout(entry) > Some(3600)).collect();
        Ok(connections
            .iter()
            .filter(|connection| long.contains(&format!("sport={} ", connection.port)))
            .count())
    };
    ensure!(lasting(&dead)? > 0, "the routers saw the data");
    eventually("the dead connections have left", SOON * 24, || {
        // The agent checks only every two minutes.
        std::thread::sleep(SOON / 4);
        ensure!(lasting(&dead)? == 0, "some are left");
        Ok(())
    })?;
    ensure!(lasting(&idle)? == idle.len(), "an idle connection has left too");
    Ok(())
}

/// Runs disruptions while connections are open.
struct Traffic<'a> {
    site: &'a Site<'a>,
    /// These transfer data after every disruption.
    long_lived: Vec<Connection<'a>>,
}

impl<'a> Traffic<'a> {
    fn new(site: &'a Site<'a>, long_lived: Vec<Connection<'a>>) -> Self {
        Self { site, long_lived }
    }

    /// Opens connections that are idle during `disrupt`, and then continue with data or a FIN from
    /// either end.
    fn survives(&self, what: &str, disrupt: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut idle = Vec::new();
        for first in [End::Server, End::Client] {
            idle.extend(
                self.site.open("")?.into_iter().map(|connection| (connection, first, true)),
            );
            let closing = self
                .site
                .open("")?
                .into_iter()
                .filter(|connection| connection.route.protocol == TCP);
            idle.extend(closing.map(|connection| (connection, first, false)));
        }
        let check = || {
            idle.iter().try_for_each(|entry| entry.0.transfer(End::Client)).context("before it")?;
            disrupt()?;
            for (connection, first, has_data) in &idle {
                if *has_data {
                    connection.transfer(*first)?;
                }
                if connection.route.protocol == TCP {
                    connection.close(*first)?;
                }
            }
            self.long_lived
                .iter()
                .try_for_each(|connection| connection.transfer(End::Server))
                .context("long-lived")
        };
        check().with_context(|| what.to_owned())
    }
}

/// Host 1 falls back twice, so that its router meets connections that it has adopted before.
fn fallbacks(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    let traffic = Traffic::new(&site, site.open_fast("")?);
    for host in [1, 2, 1].map(|n| lab.host(n)) {
        traffic.survives(&format!("{} falls back", host.name()), || fall_back(host))?;
        traffic.survives(&format!("{} returns", host.name()), || {
            host.exec(&["ip", "xfrm", "policy", "flush"])?;
            site.open_fast("").map(drop)
        })?;
    }
    eventually("the long-lived connections are fast again", SOON, || {
        for first in [End::Client, End::Server] {
            traffic.long_lived.iter().try_for_each(|connection| connection.transfer(first))?;
        }
        site.are_fast(&traffic.long_lived)
    })
}

pub(super) fn crash_and_end_of_isolation(lab: &Lab) -> Result<()> {
    lab.use_nic_links()?;
    let site = Site::start(lab)?;
    transfer_on_every_path(&site)?;
    let traffic = Traffic::new(&site, site.open_fast("")?);
    traffic.survives("host 1 crashes, and host 2 restarts", || {
        published::counters_survive_a_crash(&site)?;
        lab.host(2).switch_to(None)?;
        site.open_fast("").map(drop)
    })?;
    traffic.survives("the servers lose their policies", || open_the_servers(&site))
}

/// The routers do not adopt a connection from an isolated client to an open server by themselves.
fn open_the_servers(site: &Site<'_>) -> Result<()> {
    let h1 = site.lab.host(1);
    let mut policies = h1.list(&["policy", "ls"])?;
    policies.retain(|policy| policy["to"] == "tier=db");
    ensure!(policies.len() == 5, "{policies:?}");
    let ids = policies.iter().filter_map(|policy| policy["id"].as_str());
    h1.overlayd(&["policy", "rm"].into_iter().chain(ids).collect::<Vec<_>>())?.ok()?;
    site.lab.converged()?;
    site.open_fast("").map(drop)
}

/// An IPsec policy suspends the fast path between hosts.
fn fall_back(host: &Host) -> Result<()> {
    host.exec(&["ip", "xfrm", "policy", "add", "dst", "203.0.113.0/24", "dir", "out"])?;
    has_no_remote_entries(host)
}

fn has_no_remote_entries(host: &Host) -> Result<()> {
    eventually("the remote entries are removed", SOON, || {
        let state = &host.local_status()?["fast_path"];
        ensure!(state["remote_endpoints"] == 0, "{state}");
        Ok(())
    })
}

fn restarts(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    let traffic = Traffic::new(&site, site.open_fast("")?);
    let is_fast = |()| site.open_fast("").map(drop);
    for host in lab.hosts() {
        let what = |event| format!("{} {event}", host.name());
        traffic.survives(&what("restarts"), || host.switch_to(None).and_then(is_fast))?;
        traffic.survives(&what("is killed"), || host.kill_agent())?;
        traffic.survives(&what("starts"), || host.start_agent(&[]).and_then(is_fast))?;
    }
    for mode in ["off", "on"] {
        for host in lab.hosts() {
            let what = format!("{} turns the fast path {mode}", host.name());
            traffic.survives(&what, || switch(lab, host, None, mode))?;
        }
    }
    site.open_fast("").map(drop)
}

fn switch(lab: &Lab, host: &Host, release: Option<Release>, mode: &str) -> Result<()> {
    host.configure("fast_path", Some(mode))?;
    host.switch_to(release)?;
    lab.all_alive()?;
    lab.converged()?;
    eventually("the remote entries are back", SOON, || {
        let state = &host.local_status()?["fast_path"];
        ensure!(mode == "off" || state["remote_endpoints"].as_u64() > Some(0), "{state}");
        Ok(())
    })
}

fn partition(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    Traffic::new(&site, site.open_fast("")?).survives("a partition", || {
        lab.cut(&[1], &[2])?;
        lab.hosts().iter().try_for_each(has_no_remote_entries)?;
        lab.heal()?;
        lab.all_alive()?;
        site.open_fast("").map(drop)
    })
}

/// Fills both hosts' maps with allowed SYNs, which create no conntrack entries.
fn full_map(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    let (client, server) = (&site.stations["open1"], &site.stations["db2"]);
    for (station, hook, action) in [(client, "output", "notrack"), (server, "prerouting", "drop")] {
        let script = format!(
            "add table inet ovt; add chain inet ovt c {{ type filter hook {hook} priority -500; }}
             add rule inet ovt c tcp dport 90-93 {action}"
        );
        station.netns.exec(&["nft", &script])?;
    }
    let socket = RawSocket::new(&client.netns, client.addresses[0], true)?;
    let flood = || {
        for ports in (90..=93).flat_map(|to| (32_768..=u16::MAX).map(move |from| [from, to])) {
            // An entry that is used only once does not displace those of an LRU map's active list.
            let syn = Packet { ports, flags: SYN, ..Packet::default() };
            (0..2).try_for_each(|_| socket.send(server.addresses[0], &syn))?;
        }
        anyhow::Ok(())
    };
    Traffic::new(&site, site.open_fast("")?).survives("a full map", || {
        eventually("newer connections have been evicted", SOON, || {
            let mut newer = site.open_fast("open server, remote")?;
            newer.retain(|connection| connection.route.protocol == TCP);
            flood()?;
            let counts = site.measure(&newer)?;
            ensure!(counts.iter().all(|[routed, _]| *routed > 0), "{counts:?}");
            Ok(())
        })
    })?;
    site.revocation_cuts([site.open_fast("allowed")?, site.open("allowed")?])
}

fn upgrade(lab: &Lab) -> Result<()> {
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    let site = Site::start(lab)?;
    let mut traffic = Traffic::new(&site, site.open("")?);
    for host in lab.hosts() {
        traffic.survives(&format!("{} is upgraded", host.name()), || {
            switch(lab, host, None, "auto")
        })?;
    }
    traffic.long_lived.extend(site.open_fast("")?);
    let revoked = [site.open("allowed")?, site.open("allowed")?];
    for host in lab.hosts() {
        let what = format!("{} is rolled back", host.name());
        traffic.survives(&what, || switch(lab, host, Some(Release::Previous), "auto"))?;
    }
    site.revocation_cuts(revoked)
}

/// The backend's host receives the same addresses and ports from each ingress host, and has to keep
/// the connections apart.
fn shared_port(lab: &Lab) -> Result<()> {
    let site = Site::start(lab)?;
    site.open_fast("published")?;
    let mut connections = Vec::new();
    for ingresses in site.routes("published")?.chunks(3) {
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2]] {
            let (port, first) = (ingresses[0].next_port(), connections.len());
            for route in order.map(|host| ingresses[host]) {
                connections
                    .push(route.open_from(port).with_context(|| format!("{route}, {order:?}"))?);
                connections[first..]
                    .iter()
                    .try_for_each(|connection| connection.transfer(End::Server))?;
            }
        }
    }
    fall_back(lab.host(2))?;
    connections.iter().try_for_each(|connection| connection.transfer(End::Server))
}
