//! The hub relays between hosts that have no direct path. Host 1 is always the first hub.

mod deployment;
mod direct;
mod recovery;
pub(crate) mod sites;
mod takeover;
mod underlays;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Lab, Namespace, Sandbox, Scenario, ask, echo, eventually, eventually_contains,
    eventually_empty, eventually_equals,
};
use serde_json::json;

use self::sites::Site;
use crate::mtu::SIZES;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenario = |name, hosts, test: fn(&Lab) -> Result<()>| {
        Scenario::new(name, hosts, test).needs(Feature::SERVICES)
    };
    let with = |features: &[Feature]| [Feature::SERVICES, features].concat();
    vec![
        scenario("hub::one_setting_connects_hosts_behind_nat", 3, one_setting).full_tier(),
        scenario("hub::a_second_hub_takes_over", 4, takeover::in_userspace).full_tier(),
        Scenario::new(takeover::WITH_KERNEL, 4, takeover::with_kernel)
            .needs(&with(&[Feature::Wireguard]))
            .full_tier(),
        Scenario::new("hub::takeover_by_the_kernel_of_a_guest", 0, |lab| {
            lab.in_a_guest(&[(takeover::WITH_KERNEL, Feature::Wireguard)])
        })
        .needs(&[Feature::Root, Feature::Programs, Feature::Guest])
        .full_tier(),
        scenario("hub::six_hosts_work_from_anywhere", 6, six_hosts).full_tier(),
        scenario("hub::only_sites_need_the_hub", 4, direct::only_sites_need_the_hub).full_tier(),
        scenario("hub::a_broken_path_moves_to_the_hub_and_back", 3, broken_path).full_tier(),
        scenario("hub::relaying_survives_faults", 3, faults).full_tier(),
        scenario("hub::a_new_keeper_on_the_hub_initiates", 3, recovery::new_keeper_on_the_hub)
            .full_tier(),
        scenario("hub::a_new_keeper_initiates_through_nat", 2, recovery::new_keeper_without_a_hub)
            .full_tier(),
        scenario("hub::link_survives_an_earlier_clock", 2, recovery::clock_with_a_hub)
            .needs_fake_clock()
            .full_tier(),
        scenario("hub::tunnel_survives_an_earlier_clock", 2, recovery::clock_without_a_hub)
            .needs_fake_clock()
            .full_tier(),
        Scenario::new(recovery::CLOCK_WITH_KERNEL, 2, recovery::clock_with_a_kernel_peer)
            .needs(&with(&[Feature::Wireguard, Feature::FakeClock]))
            .full_tier(),
        Scenario::new(
            "hub::earlier_clock_and_the_kernel_of_a_guest",
            0,
            recovery::clock_with_the_kernel_of_a_guest,
        )
        .needs(&[Feature::Root, Feature::Programs, Feature::Guest, Feature::FakeClock])
        .full_tier(),
        scenario("hub::restrictions_hold_on_relayed_paths", 3, restrictions).full_tier(),
        scenario("hub::relays_on_an_ipv6_underlay", 3, underlays::ipv6).full_tier(),
        scenario("hub::relays_on_oracle_cloud", 3, underlays::oracle_cloud).full_tier(),
        scenario("hub::relays_behind_ufw", 3, underlays::ufw).full_tier(),
        scenario("hub::relays_behind_firewalld", 3, underlays::firewalld).full_tier(),
        Scenario::new("hub::a_stack_deploys_to_a_host_behind_nat", 2, deployment::behind_nat)
            .needs(&with(&[Feature::Docker, Feature::Ssh]))
            .full_tier(),
        Scenario::new(BY_THE_KERNEL, 3, by_the_kernel).needs(&with(&[Feature::Wireguard])),
        Scenario::new("hub::by_the_kernel_of_a_guest", 0, by_the_kernel_of_a_guest)
            .needs(&[Feature::Root, Feature::Programs, Feature::Guest])
            .full_tier(),
    ]
}

const BY_THE_KERNEL: &str = "hub::by_the_kernel";
const TIMEOUT: Duration = Duration::from_secs(30);
const NETWORKS: [&str; 2] = ["plain", "secret"];
const STACK: &str = "\
name: shop
services:
  plain: {networks: [plain], ports: ['7001:7', '7001:7/udp']}
  secret: {networks: [secret], ports: ['7002:7', '7002:7/udp']}
networks:
  plain: {name: plain, enable_ipv6: true}
  secret: {name: secret, enable_ipv6: true, driver_opts: {encrypted: 'true'}}
";

/// A running cluster gets a hub, as `status` suggests.
fn one_setting(lab: &Lab) -> Result<()> {
    let _sites = [Site::new(lab, &[2])?, Site::new(lab, &[3])?];
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.apply(STACK)?;
    let idle = ["sleep", "600"];
    [h2, h3].into_iter().try_for_each(|host| host.expect_network("plain"))?;
    let (home, office) = (h2.run("plain", "home", &idle)?, h3.run("plain", "office", &idle)?);
    h2.expect_problem_text("overlayd cluster set hub=h1", TIMEOUT * 2)?;
    for (setting, words) in [
        ("hub=h3", "node promote h3"),
        ("hub=h9", "h9"),
        ("hub=h1:7948", "already uses UDP port 7948"),
        ("hub=h1:7001", "already uses UDP port 7001"),
        ("hub=h1:0", "no valid port"),
        ("hub=h1:7952,h2", "no valid port"),
        ("hub=h1,h3", "node promote h3"),
        ("hub=h1,h1", "two different hubs"),
        ("hub=h1,", "is empty"),
    ] {
        h1.overlayd(&["cluster", "set", setting])?.explains(1, &[words])?;
    }

    set_hub(lab, "h1")?;
    eventually("running endpoints reach each other", TIMEOUT, || office.ping(home.v4()))?;
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("with a hub")?;
    expect_published(lab)?;
    expect_healthy(lab)?;
    h2.overlayd(&["status"])?.prints(&["h1, UDP port 7951", "via h1: h3"])?;
    h2.spawn(&["test"])?.wait(TIMEOUT)?.prints(&["h3 via h1"])?;
    h2.overlayd(&["why", "plain/on-h2", "on-h3:7"])?.prints(&["h2 to h3 and back via h1"])
}

/// Hosts 1 and 2 are public, and host 3 has 1:1 NAT. Hosts 4 and 5 share a site, and host 6 has
/// the private address of host 4 in another.
fn six_hosts(lab: &Lab) -> Result<()> {
    let _cloud = Site::one_to_one(lab, 3)?;
    let sites = [Site::new(lab, &[4, 5])?, Site::new(lab, &[6])?];
    lab.form_cluster_of(2)?;
    set_hub(lab, "h1")?;
    lab.host(3).configure("advertise", Some(&lab.host(3).address()))?;
    for host in &lab.hosts()[2..] {
        host.start_agent(&[])?;
        host.join(lab.host(1))?;
    }
    lab.all_alive()?;
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("after the joins")?;
    expect_healthy(lab)?;
    expect_relayed(lab.host(2), &[])?;
    expect_relayed(lab.host(3), &[])?;
    expect_relayed(lab.host(5), &["h6"])?;
    expect_relayed(lab.host(6), &["h4", "h5"])?;

    let plain = &endpoints.0[0];
    for (index, from) in plain.iter().enumerate() {
        for to in &plain[3..] {
            say(from, to, PRIVATE).with_context(|| format!("from h{}", index + 1))?;
        }
    }
    say(&plain[0], &plain[1], PUBLIC)?;
    eventually_equals("the capture has the last ping", TIMEOUT, true, || {
        is_on_the_wire(lab, PUBLIC)
    })?;
    ensure!(!is_on_the_wire(lab, PRIVATE)?, "the capture has cleartext of a host behind NAT");

    endpoints.every_size_passes(lab)?;
    expect_published(lab)?;
    for site in &sites {
        ensure!(!site.has_sent_vxlan()?, "VXLAN has left a site");
    }
    lab.host(1).spawn(&["test"])?.wait(TIMEOUT * 4)?.prints(&["All 30 paths work"])
}

/// All hosts are public. The connections between hosts 2 and 3 stay open throughout.
fn broken_path(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("without a hub")?;
    let connections = endpoints.0.iter().map(|on| connect(&on[1], &on[2]));
    let connections = connections.collect::<Result<Vec<_>>>()?;
    let survive = |what: &'static str| connections.iter().try_for_each(exchange).context(what);

    set_hub(lab, "h1")?;
    expect_healthy(lab)?;
    survive("a new hub")?;
    expect_relayed(h2, &[])?;

    lab.cut(&[2], &[3])?;
    survive("a broken path")?;
    expect_relayed(h2, &["h3"])?;
    expect_relayed(h3, &["h2"])?;
    endpoints.every_size_passes(lab)?;

    lab.heal()?;
    expect_relayed(h2, &[])?;
    expect_relayed(h3, &[])?;
    survive("the return to the direct path")?;

    lab.cut(&[1], &[2, 3])?;
    h2.expect_node("h1", "down", TIMEOUT)?;
    survive("the hub's death")?;
    lab.heal()?;
    lab.all_alive()?;

    set_hub(lab, "h2")?;
    expect_healthy(lab)?;
    survive("another hub")?;
    h1.overlayd(&["node", "demote", "h2"])?.ok()?;
    h1.expect_problem_text("the hub h2 relays nothing", TIMEOUT)?;

    set_hub(lab, "none")?;
    expect_healthy(lab)?;
    survive("the removal of the hub")?;
    ensure!(h1.namespace().ip(&["link", "show", "ov-hub"]).is_err(), "the link is still there");
    endpoints.expect_all_pairs("without the hub")
}

fn faults(lab: &Lab) -> Result<()> {
    let [home, office] = form_cluster_behind_nat(lab)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("at first")?;
    let connections = endpoints.0.iter().map(|on| connect(&on[1], &on[2]));
    let connections = connections.collect::<Result<Vec<_>>>()?;
    let survive = |what: &'static str| {
        endpoints.expect_all_pairs(what)?;
        connections.iter().try_for_each(exchange).context(what)
    };

    h1.kill_agent()?;
    h2.expect_node("h1", "agent-lost", TIMEOUT)?;
    survive("without the hub's agent")?;
    h2.kill_agent()?;
    h2.kill_keeper()?;
    h2.start_agent(&[])?;
    survive("after a restart without the hub's agent")?;
    h1.start_agent(&[])?;
    for host in [h1, h3] {
        host.kill_keeper()?;
        survive("with a new keeper")?;
    }
    home.renumber(lab, "192.0.2.102")?;
    survive("with a new public address")?;
    for host in lab.hosts() {
        host.overlayd(&["key", "rotate"])?.ok()?;
    }
    survive("with new keys")?;
    drop((connections, endpoints));

    for host in [h1, h3] {
        reboot(host)?;
    }
    lab.all_alive()?;
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("after reboots")?;
    expect_healthy(lab)?;
    ensure!(!home.has_sent_vxlan()? && !office.has_sent_vxlan()?, "VXLAN has left a site");

    // A host whose agent is down cannot learn of its removal, and keeps its end of the link.
    let (hub, peer) = (relay_address(h1, "h1")?, relay_address(h1, "h2")?);
    let ping = |address: &str| h3.exec(&["ping", "-n", "-c", "1", "-W", "2", address]);
    h3.kill_agent()?;
    ping(&hub).and(ping(&peer))?;
    h1.overlayd(&["node", "rm", "h3", "--force"])?.ok()?;
    lab.converged()?;
    ensure!(ping(&hub).is_err() && ping(&peer).is_err(), "a removed node still has the hub");
    Ok(())
}

fn restrictions(lab: &Lab) -> Result<()> {
    let _sites = form_cluster_behind_nat(lab)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("without restrictions")?;
    let replies = |from: &Sandbox, to: &Sandbox| {
        Ok(from.exec(&ask(&["each", "7", to.v4()]))?.matches(" echo ").count())
    };
    for (network, on) in NETWORKS.into_iter().zip(&endpoints.0) {
        h1.overlayd(&["policy", "allow", "on-h3", "on-h2:7,7/udp", "--network", network])?.ok()?;
        eventually_equals("the policy refuses host 1", TIMEOUT, 0, || replies(&on[0], &on[1]))?;
        ensure!(replies(&on[2], &on[1])? == 2, "the policy refuses an allowed client");
    }

    let list = format!("x-overlayd: {{sources: [{}]}}, ports", lab.outside());
    h1.apply(&STACK.replace("ports", &list))?;
    for port in ["7001", "7002"] {
        let replies = |from: &str| {
            let replies = lab.fabric().exec(&ask(&["from", from, port, &h1.address()]))?;
            Ok(replies.matches(" echo ").count())
        };
        eventually_equals("the list refuses a client", TIMEOUT, 0, || replies(lab.router()))?;
        eventually_equals("the list admits its client", TIMEOUT, 2, || replies(lab.outside()))?;
    }

    // The link carries neither a host's own servers nor traffic to the hub's networks.
    let mut command = h2.command("python3");
    command.args(&echo("echo", &["22", "5432"])[1..]);
    let mut server = h2.spawn_command(command)?;
    server.expect_output("ready", TIMEOUT)?;
    let address = relay_address(h1, "h2")?;
    let reaches = |host: &Host, port: &str| -> Result<bool> {
        Ok(host.exec(&ask(&["each", port, &address]))?.contains(" echo "))
    };
    ensure!(reaches(h1, "22")?, "a manager cannot use SSH");
    ensure!(!reaches(h3, "22")? && !reaches(h1, "5432")?, "the link exposes a host's servers");
    for on in &endpoints.0 {
        ensure!(on[0].ping(&address).is_err(), "an endpoint reaches the link");
    }
    Ok(())
}

/// Host 3 uses userspace WireGuard, and the others the kernel's.
fn by_the_kernel(lab: &Lab) -> Result<()> {
    lab.host(3).configure("wireguard", Some("userspace"))?;
    let [home, _office] = form_cluster_behind_nat(lab)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let endpoints = Endpoints::start(lab)?;
    endpoints.expect_all_pairs("at first")?;
    for host in [h1, h2] {
        let link = host.namespace().ip(&["-d", "link", "show", "ov-hub"])?;
        ensure!(link.contains("wireguard"), "{link}");
    }
    expect_relayed(h2, &["h3"])?;
    expect_relayed(lab.host(3), &["h2"])?;
    expect_healthy(lab)?;
    expect_published(lab)?;
    endpoints.every_size_passes(lab)?;
    home.renumber(lab, "192.0.2.102")?;
    endpoints.expect_all_pairs("with a new public address")?;

    h1.kill_agent()?;
    h1.kill_keeper()?;
    endpoints.expect_all_pairs("without the hub's processes")?;
    h1.start_agent(&["--wireguard", "userspace"])?;
    endpoints.expect_all_pairs("with a hub in userspace")?;
    ensure!(!home.has_sent_vxlan()?, "VXLAN has left a site");
    Ok(())
}

fn by_the_kernel_of_a_guest(lab: &Lab) -> Result<()> {
    lab.in_a_guest(&[(BY_THE_KERNEL, Feature::Wireguard)])
}

/// For each of [`NETWORKS`], an echo server on each host. The last is the service's backend.
struct Endpoints([Vec<Sandbox>; 2]);

impl Endpoints {
    fn start(lab: &Lab) -> Result<Self> {
        lab.host(1).apply(STACK)?;
        let start = |network: &str| {
            let service = ["--service", &format!("shop_{network}")];
            let mut sandboxes = Vec::new();
            for host in lab.hosts() {
                let is_last = sandboxes.len() + 1 == lab.hosts().len();
                let flags = if is_last { &service[..] } else { &[] };
                let name = format!("on-{}", host.name());
                sandboxes.push(host.run_with(network, &name, flags, &echo("echo", &["7"]))?);
            }
            anyhow::Ok(sandboxes)
        };
        Ok(Self([start(NETWORKS[0])?, start(NETWORKS[1])?]))
    }

    fn expect_all_pairs(&self, when: &str) -> Result<()> {
        for (network, sandboxes) in NETWORKS.into_iter().zip(&self.0) {
            for (index, from) in sandboxes.iter().enumerate() {
                let what = format!("h{} reaches all on {network} {when}", index + 1);
                eventually(&what, TIMEOUT, || {
                    let mut addresses = sandboxes.iter().flat_map(|to| [to.v4(), to.v6()]);
                    addresses.try_for_each(|address| {
                        from.exec(&["ping", "-n", "-c", "1", "-W", "2", address]).map(drop)
                    })
                })?;
            }
        }
        Ok(())
    }

    fn every_size_passes(&self, lab: &Lab) -> Result<()> {
        for (network, sandboxes) in NETWORKS.into_iter().zip(&self.0) {
            for (index, from) in sandboxes.iter().enumerate() {
                let mut command = vec!["python3", "-c", SIZES];
                command.extend(sandboxes.iter().map(Sandbox::v4));
                command.push(sandboxes[(index + 1) % sandboxes.len()].v6());
                on_stable_paths(lab, || from.exec(&command))
                    .with_context(|| format!("{network}, from h{}", index + 1))?;
            }
        }
        Ok(())
    }
}

/// Runs `check`, and repeats it only if it has failed while a tunnel changed its path. Such a change
/// can lose a datagram, and a busy machine causes one by delaying probes.
fn on_stable_paths(lab: &Lab, check: impl Fn() -> Result<String>) -> Result<String> {
    for _ in 0..3 {
        let before = path_changes(lab)?;
        let result = check();
        if result.is_ok() || path_changes(lab)? == before {
            return result;
        }
    }
    check()
}

/// How often the agents have moved a tunnel to the hub or back.
fn path_changes(lab: &Lab) -> Result<usize> {
    // A hub behind a firewall has an agent that the lab has not started. It moves no tunnel.
    let logs = lab.hosts().iter().filter(|host| host.has_agent()).map(Host::agent_log);
    logs.map(|log| Ok(log?.matches("the tunnel to this peer").count())).sum()
}

/// Hosts 2 and 3 each have a site, and join after the hub is set.
fn form_cluster_behind_nat(lab: &Lab) -> Result<[Site; 2]> {
    let sites = [Site::new(lab, &[2])?, Site::new(lab, &[3])?];
    lab.form_cluster_of(1)?;
    set_hub(lab, "h1")?;
    for host in &lab.hosts()[1..] {
        host.start_agent(&[])?;
        host.join(lab.host(1))?;
    }
    lab.all_alive()?;
    Ok(sites)
}

fn set_hub(lab: &Lab, name: &str) -> Result<()> {
    let setting = format!("hub={name}");
    lab.host(1).overlayd(&["cluster", "set", &setting])?.prints(&[&setting])?;
    lab.converged()
}

fn reboot(host: &Host) -> Result<()> {
    host.stop_agent()?;
    host.overlayd(&["teardown"])?.ok()?;
    host.start_agent(&[])
}

fn relay_address(host: &Host, name: &str) -> Result<String> {
    let node = host.json(&["node", "inspect", name])?;
    Ok(node["relay_address"].as_str().context("no relay address")?.to_owned())
}

/// Waits until `host` uses the hub for exactly these peers.
fn expect_relayed(host: &Host, peers: &[&str]) -> Result<()> {
    let what = format!("{} uses the hub for {peers:?}", host.name());
    eventually_equals(&what, TIMEOUT, json!(peers), || {
        Ok(host.local_status()?["hub"]["relayed"].take())
    })
}

fn expect_healthy(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let what = format!("{} has no problem", host.name());
        eventually_empty(&what, TIMEOUT, || {
            let status = host.local_status()?;
            let mut problems = status["problems"].as_array().context("no problems")?.clone();
            problems.retain(|problem| problem["code"] != "few_managers");
            Ok(problems)
        })?;
        host.expect_no_drift(TIMEOUT)?;
    }
    Ok(())
}

/// The hub's public address serves the last host's backends, which see the client's address.
fn expect_published(lab: &Lab) -> Result<()> {
    let (client, public) = (lab.outside(), lab.host(1).address());
    for port in ["7001", "7002"] {
        for protocol in ["tcp", "udp"] {
            let reply = format!("{protocol} {public} echo {client} ");
            eventually_contains("the published port responds", TIMEOUT, &reply, || {
                lab.fabric().exec(&ask(&["from", client, port, &public]))
            })?;
        }
        let bytes = lab.fabric().exec(&ask(&["big", &public, port, "300000"]))?;
        ensure!(bytes.trim() == "300000", "port {port}: {bytes}");
    }
    Ok(())
}

fn connect(from: &Sandbox, to: &Sandbox) -> Result<TcpStream> {
    let address = to.v4();
    let stream =
        Namespace::of_process(from.pid()).within(|| Ok(TcpStream::connect((address, 7))?))?;
    stream.set_read_timeout(Some(TIMEOUT * 2))?;
    Ok(stream)
}

fn exchange(mut stream: &TcpStream) -> Result<()> {
    stream.write_all(b"x")?;
    ensure!(stream.read(&mut [0; 99])? > 0, "the server has closed the connection");
    Ok(())
}

/// The payloads of pings between public hosts, and of those to a host behind NAT.
const PUBLIC: &str = "publicly-overlay";
const PRIVATE: &str = "private-overlayd";

fn say(from: &Sandbox, to: &Sandbox, text: &str) -> Result<()> {
    let pattern = data_encoding::HEXLOWER.encode(text.as_bytes());
    from.exec(&["ping", "-n", "-c", "2", "-i", "0.1", "-p", &pattern, to.v4()]).map(drop)
}

fn is_on_the_wire(lab: &Lab, text: &str) -> Result<bool> {
    let capture = fs::read(lab.directory().join("fabric.pcap"))?;
    Ok(capture.windows(text.len()).any(|part| part == text.as_bytes()))
}
