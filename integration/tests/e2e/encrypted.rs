//! Encrypted networks: traffic works and no cleartext reaches the underlay, whichever process is
//! killed.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Host, Lab, Namespace, Sandbox, Scenario, eventually};

use crate::errors::hold_port;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let mut scenarios = vec![
        Scenario::new("encrypted::no_cleartext_after_any_process_dies", 3, nothing_shows)
            .full_tier(),
        Scenario::new("encrypted::no_endpoint_without_a_tunnel", 2, no_tunnel).full_tier(),
        Scenario::new("encrypted::early_probes_are_not_counted_as_drops", 2, early_probes)
            .full_tier(),
        Scenario::new("encrypted::from_behind_nat", 4, from_behind_translators).full_tier(),
        Scenario::new(BY_THE_KERNEL, 2, by_the_kernel)
            .needs(&[Feature::OVERLAY, &[Feature::Wireguard]].concat()),
        Scenario::new("encrypted::by_the_kernel_of_a_guest", 0, by_the_kernel_of_a_guest)
            .full_tier()
            .needs(&[Feature::Root, Feature::Programs, Feature::Guest]),
    ];
    // Encrypted networks never use the fast path.
    let plain = Scenario::new("encrypted::unencrypted_behind_one_to_one_nat", 3, public_address)
        .full_tier();
    scenarios.extend(plain.on_both_paths_if_full());
    scenarios
}

const USERSPACE: &[&str] = &["--wireguard", "userspace"];
const BY_THE_KERNEL: &str = "encrypted::by_the_kernel_and_by_a_host_whose_kernel_cannot";

/// The payloads that endpoints send continuously on the encrypted and the plain network.
const SECRET: &str = "secretly-overlay";
const OPEN: &str = "openly-overlayd!";

/// Host 2 joins two networks while host 1 cannot learn of it, which normally lasts milliseconds.
fn early_probes(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h2.overlayd(&["network", "create", "app", "--encrypted"])?.ok()?;
    h2.overlayd(&["network", "create", "open"])?.ok()?;
    h1.expect_network("open")?;
    let join = |host: &Host| -> Result<Vec<Sandbox>> {
        let run = |network| host.run(network, &format!("on-{}", host.name()), &["sleep", "600"]);
        ["app", "open"].into_iter().map(run).collect()
    };
    let _first = join(h1)?;
    lab.converged()?;
    h1.stop_agent()?;
    let _second = join(h2)?;
    h1.start_agent(&[])?;
    eventually("the tunnel is up", Duration::from_secs(20), || {
        let doctor = h1.overlayd(&["doctor"])?.to_string();
        ensure!(doctor.contains("ok   cleartext") && doctor.contains("1 of 1 tunnel"), "{doctor}");
        Ok(())
    })?;
    let status = h1.overlayd(&["status"])?.ok()?;
    ensure!(!status.lines().any(|line| line.starts_with("dropped")), "{status}");
    Ok(())
}

fn nothing_shows(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h2.give_disk()?;
    lab.form_cluster()?;
    // Force userspace WireGuard, because kernel WireGuard does not depend on the keeper.
    for host in lab.hosts() {
        restart(host, "userspace")?;
    }
    let made = h1.json(&["network", "create", "app", "--encrypted"])?;
    ensure!(made["encrypted"] == true, "{made}");
    h1.overlayd(&["network", "create", "open"])?.ok()?;
    for host in [h2, h3] {
        host.expect_network("open")?;
    }
    let a = speak(h1, "app", "a", &["b", "c"], SECRET, "0.02")?;
    let b = speak(h2, "app", "b", &["a", "c"], SECRET, "0.02")?;
    let c = speak(h3, "app", "c", &["a", "b"], SECRET, "0.02")?;
    let _x = speak(h1, "open", "x", &["y"], OPEN, "0.02")?;
    let _y = speak(h2, "open", "y", &["x"], OPEN, "0.02")?;
    let all_talk = |what: &str| all_talk(what, &[&a, &b, &c]);
    all_talk("at first")?;
    a.exec(&["ping", "-n", "-c", "1", "-s", "60000", "-W", "5", "c"])?;
    h1.expect_status_text("WireGuard in userspace, 2 of 2 tunnels up", Duration::from_secs(10))?;

    let doctor = h1.overlayd(&["doctor"])?.to_string();
    for found in [
        "ok   encryption: WireGuard",
        "neighbour table: the IPv4 limit is",
        "ok   cleartext: unencrypted frames of encrypted networks are blocked",
    ] {
        ensure!(doctor.contains(found), "{doctor}");
    }

    rotate(&[h1, h2], &a, &b, ["0.005", "1200"], 0)?;
    // Keys older than a month are rotated automatically.
    let key = h3.data_dir().join("tunnel.key");
    let old = fs::read(&key)?;
    h3.exec(&["touch", "-d", "31 days ago", &key.to_string_lossy()])?;
    restart(h3, "userspace")?;
    eventually("host 3 has another key", Duration::from_secs(10), || {
        ensure!(fs::read(&key)? != old, "it is the old one");
        Ok(())
    })?;
    all_talk("by new keys")?;
    h2.fill_disk()?;
    h2.overlayd(&["key", "rotate"])?.explains(1, &["No space left"])?;
    h2.kill_keeper()?;
    all_talk("with a full disk")?;
    h2.free_disk()?;

    h1.kill_agent()?;
    a.ping(b.v4())?;
    h2.kill_keeper()?;
    all_talk("without an agent, and with a new keeper")?;
    h1.start_agent(USERSPACE)?;
    h3.kill_agent()?;
    h3.kill_keeper()?;
    ensure!(c.ping(a.v4()).is_err(), "frames leave a host on which nobody seals them");
    h3.start_agent(USERSPACE)?;
    all_talk("with all agents")?;
    // A deleted device is recreated.
    let hidden = h2.hidden_namespaces();
    let app = hidden.iter().find(|ns| ns.ip(&["link", "show", "vx0", "type", "tun"]).is_ok());
    app.context("a TAP")?.ip(&["link", "del", "vx0"])?;
    all_talk("with a new device")?;
    lab.cut(&[1], &[2])?;
    ensure!(a.ping(b.v4()).is_err(), "they are cut off");
    lab.heal()?;
    all_talk("after a partition")?;
    h1.overlayd(&["node", "rm", "h3", "--force"])?.ok()?;
    eventually("host 3 is put out", Duration::from_secs(20), || {
        ensure!(b.ping(c.v4()).is_err(), "it is still there");
        b.ping(a.v4())
    })?;

    shows_nothing(lab)
}

fn restart(host: &Host, backend: &str) -> Result<()> {
    host.stop_agent()?;
    host.start_agent(&["--wireguard", backend])
}

/// Rotates the hosts' keys during `count` pings, sent `every` seconds apart. At most `may_lose` may
/// be lost.
fn rotate(
    hosts: &[&Host],
    from: &Sandbox,
    to: &Sandbox,
    [every, count]: [&str; 2],
    may_lose: usize,
) -> Result<()> {
    let mut command = from.command("ping");
    command.args(["-n", "-i", every, "-c", count, to.v4()]);
    let under_way = hosts[0].spawn_command(command)?;
    for host in hosts {
        host.overlayd(&["key", "rotate"])?.ok()?;
    }
    let said = under_way.wait(Duration::from_secs(30))?.ok()?;
    let (_, summary) = said.split_once("packets transmitted, ").context("no summary")?;
    let received: usize = summary.split(' ').next().unwrap_or_default().parse()?;
    ensure!(received + may_lose >= count.parse()?, "lost while keys changed: {said}");
    Ok(())
}

/// The number of pings that a key rotation may lose, which equals half a second. The kernel cannot
/// keep a peer's old session beside the new one, so it drops the packets in flight. A failed
/// handshake exceeds this limit, because it is repeated only after 5 s.
const LOST_BY_THE_KERNEL: usize = 5;

/// Encodes text as a pattern for `ping -p`.
fn hex(what: &str) -> String {
    what.bytes().map(|byte| format!("{byte:02x}")).collect()
}

/// Sends a payload from one endpoint to others at a fixed interval.
fn speak(
    host: &Host,
    network: &str,
    name: &str,
    to: &[&str],
    what: &str,
    every: &str,
) -> Result<Sandbox> {
    let what = hex(what);
    let one = |other| format!("(while :; do ping -n -i {every} -w 2 -p {what} {other}; done) & ");
    let script: String = to.iter().map(one).collect();
    host.run(network, name, &["sh", "-c", &format!("{script} wait")])
}

fn shows_nothing(lab: &Lab) -> Result<()> {
    let seen = fs::read(lab.directory().join("fabric.pcap"))?;
    let shows = |what: &str| seen.windows(what.len()).any(|part| part == what.as_bytes());
    ensure!(shows(OPEN), "the recording has nothing that was said openly");
    ensure!(!shows(SECRET), "the wire shows what endpoints of an encrypted network say");
    Ok(())
}

/// Hosts 3 and 4 are behind NAT, and accept no inbound connections.
fn from_behind_translators(lab: &Lab) -> Result<()> {
    for n in [3, 4] {
        translate(lab, n)?;
    }
    lab.form_cluster()?;
    let (h1, h2, h3, h4) = (lab.host(1), lab.host(2), lab.host(3), lab.host(4));
    h1.overlayd(&["network", "create", "app", "--encrypted"])?.ok()?;
    for host in [h2, h3, h4] {
        host.expect_network("app")?;
    }
    let a = h1.run("app", "a", &["sleep", "600"])?;
    let b = h2.run("app", "b", &["sleep", "600"])?;
    let c = h3.run("app", "c", &["sleep", "600"])?;
    let d = h4.run("app", "d", &["sleep", "600"])?;
    all_talk("with the first translator's host", &[&a, &b, &c])?;
    all_talk("with the second one's", &[&a, &b, &d])?;
    a.exec(&["ping", "-n", "-c", "1", "-W", "5", "c"])?;
    // Requests to a host behind NAT use the connection that it keeps open.
    h1.overlayd(&["network", "create", "later", "--encrypted"])?.ok()?;
    h4.expect_network("later")?;
    // Two hosts behind NAT cannot reach each other, because there is no relay.
    ensure!(c.ping(d.v4()).is_err(), "the translators let strangers in");
    h3.expect_status_text("h3 (10.77.3.2) and h4", Duration::from_secs(60))?;
    let status = h1.overlayd(&["status", "--local"])?.ok()?;
    ensure!(
        !status.contains("passes through the tunnel") && !status.contains("behind NAT"),
        "{status}"
    );
    let tested = h1.overlayd(&["test"])?.ok()?;
    let parts =
        ["All 10 paths work", "2 plain, 8 encrypted", "h3 to h4: both hosts are behind NAT"];
    ensure!(parts.iter().all(|part| tested.contains(part)), "{tested}");
    // Expect two VXLAN paths between the public hosts, and ten WireGuard paths.
    ensure!(tested.matches("found").count() == 2 + 10, "{tested}");
    // An unencrypted network uses WireGuard across NAT.
    h1.overlayd(&["network", "create", "open"])?.ok()?;
    h3.expect_network("open")?;
    let x = h1.run("open", "x", &["sleep", "600"])?;
    let y = h3.run("open", "y", &["sleep", "600"])?;
    all_talk("on an unencrypted network", &[&x, &y])?;

    h3.kill_agent()?;
    h3.kill_keeper()?;
    h3.start_agent(&[])?;
    all_talk("with a new agent and a new keeper", &[&a, &b, &c])
}

/// Host 3 is behind one-to-one NAT, as in a public cloud.
fn public_address(lab: &Lab) -> Result<()> {
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let router = translate(lab, 3)?;
    router.exec(&[
        "nft",
        "flush chain ip nat in; add chain ip nat to { type nat hook prerouting priority -100; }; \
        add rule ip nat to iifname eth0 ip daddr 192.0.2.3 dnat to 10.77.3.2",
    ])?;
    lab.form_cluster_of(2)?;
    h3.start_agent(&["--advertise", &h3.address()])?;
    h3.join(h1)?;
    lab.all_alive()?;
    for (network, flags) in [("open", &[][..]), ("app", &["--encrypted"])] {
        h1.overlayd(&[&["network", "create", network], flags].concat())?.ok()?;
        h2.expect_network(network)?;
        h3.expect_network(network)?;
        let one = |host: &Host, name: &str| host.run(network, name, &["sleep", "600"]);
        let all = [one(h1, "a")?, one(h2, "b")?, one(h3, "c")?];
        all_talk(network, &all.each_ref())?;
    }
    h3.overlayd(&["status"])?.prints(&["this host advertises 192.0.2.3"])
}

/// Puts a host behind a NAT router that takes over its address and drops unsolicited traffic.
/// Tunnel source ports are mapped to ports that other hosts use for VXLAN.
pub(crate) fn translate(lab: &Lab, n: usize) -> Result<Namespace> {
    let (host, router) = (lab.host(n).namespace(), lab.namespace(&format!("nat{n}"))?);
    let name = |ns: &Namespace| {
        let name = ns.path().file_name().context("it is mounted")?;
        Ok::<_, anyhow::Error>(name.to_string_lossy().into_owned())
    };
    let (inside, outside) = (name(host)?, name(&router)?);
    let ip = |ns: &Namespace, line: &str| ns.ip(&line.split(' ').collect::<Vec<_>>()).map(drop);
    ip(host, &format!("link set eth0 netns {outside}"))?;
    ip(&router, &format!("addr add {}/24 dev eth0", lab.host(n).address()))?;
    ip(&router, "link set eth0 up")?;
    ip(&router, &format!("link add lan type veth peer name eth0 netns {inside}"))?;
    ip(&router, &format!("addr add 10.77.{n}.1/24 dev lan"))?;
    ip(&router, "link set lan up")?;
    ip(host, &format!("addr add 10.77.{n}.2/24 dev eth0"))?;
    ip(host, "link set eth0 up")?;
    ip(host, &format!("route add default via 10.77.{n}.1"))?;
    router.exec(&["sysctl", "-q", "-w", "net.ipv4.ip_forward=1"])?;
    let rules = "add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }; \
        add rule ip nat out oifname eth0 ip daddr 192.0.2.1 udp sport 7949 masquerade to :7948; \
        add rule ip nat out oifname eth0 ip daddr 192.0.2.2 udp sport 7949 masquerade to :7950; \
        add rule ip nat out oifname eth0 masquerade random; \
        add chain ip nat in { type filter hook forward priority 0; }; \
        add rule ip nat in iifname eth0 ct state new drop";
    router.exec(&["nft", rules])?;
    Ok(router)
}

/// Host 1 uses kernel WireGuard. Host 2 switches from userspace to kernel WireGuard and back.
fn by_the_kernel(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    restart(h2, "userspace")?;
    h1.overlayd(&["network", "create", "app", "--encrypted"])?.ok()?;
    h2.expect_network("app")?;
    let a = h1.run("app", "a", &["sleep", "3600"])?;
    let b = h2.run("app", "b", &["sleep", "3600"])?;
    let talk = |what: &str| {
        all_talk(what, &[&a, &b])?;
        // Ping by address, because after repeated outages DNS omits a host for a while although the
        // tunnel works.
        a.exec(&["ping", "-n", "-c", "3", "-i", "0.2", "-W", "5", "-p", &hex(SECRET), b.v4()])
    };
    talk("at first")?;
    eventually("the name resolves", Duration::from_secs(20), || a.ping("b"))?;
    for (host, backend) in [(h1, "kernel"), (h2, "userspace")] {
        let status = host.overlayd(&["status"])?.ok()?;
        let up = format!("WireGuard in {backend}, 1 of 1 tunnel up");
        ensure!(status.contains(&up), "{status}");
        let doctor = host.overlayd(&["doctor"])?.to_string();
        let refused = "ok   cleartext: unencrypted frames of encrypted networks are blocked";
        ensure!(doctor.contains(refused), "{doctor}");
        rotate(&[host], &a, &b, ["0.1", "100"], LOST_BY_THE_KERNEL)?;
    }
    h1.kill_agent()?;
    h1.kill_keeper()?;
    a.ping(b.v4()).context("the kernel takes no agent")?;
    h1.start_agent(&[])?;

    restart(h2, "kernel")?;
    talk("by both kernels")?;
    rotate(&[h1], &a, &b, ["0.1", "100"], LOST_BY_THE_KERNEL)?;
    // A deleted device is recreated.
    let hidden = h1.hidden_namespaces();
    let tunnels = hidden.iter().find(|ns| ns.ip(&["link", "show", "wg0"]).is_ok());
    tunnels.context("a WireGuard device")?.ip(&["link", "del", "wg0"])?;
    talk("with a new device")?;
    restart(h2, "userspace")?;
    talk("without the kernel again")?;

    h1.exec(&["ping", "-n", "-c", "1", "-p", &hex(OPEN), &h2.address()])?;
    shows_nothing(lab)
}

/// Runs the kernel WireGuard test in a guest, for machines that lack the module.
fn by_the_kernel_of_a_guest(lab: &Lab) -> Result<()> {
    lab.in_a_guest(&[(BY_THE_KERNEL, Feature::Wireguard)])
}

fn all_talk(what: &str, sandboxes: &[&Sandbox]) -> Result<()> {
    eventually(&format!("all talk {what}"), Duration::from_secs(20), || {
        for from in sandboxes {
            for to in sandboxes {
                from.ping(to.v4()).and_then(|()| from.ping(to.v6()))?;
            }
        }
        Ok(())
    })
}

/// Another process has bound the WireGuard port.
fn no_tunnel(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["cluster", "set", "encrypted=true"])?.ok()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    let open = h1.json(&["network", "create", "open", "--encrypted=false"])?;
    ensure!(open["encrypted"] == false, "{open}");
    for network in ["app", "open"] {
        h2.expect_network(network)?;
    }
    let holder = hold_port(h2, 7949)?;
    let taken = ["UDP port 7949 is taken by python3"];
    h2.overlayd(&["run", "--network", "app", "--", "true"])?.explains(125, &taken)?;
    h2.overlayd(&["run", "--network", "open", "--", "true"])?.ok()?;
    let tested = h1.overlayd(&["test"])?;
    ensure!(tested.code == 1 && tested.stdout.contains(taken[0]), "{tested}");
    drop(holder);
    let here = h1.run("app", "here", &["sleep", "600"])?;
    h2.overlayd(&["run", "--network", "app", "--", "ping", "-c", "1", "-W", "5", here.v4()])?
        .ok()?;

    // A stack file cannot turn off a network's encryption.
    let stack = "name: shop\nnetworks: {app: {name: app, driver_opts: {encrypted: \"false\"}}}\n";
    fs::write(h1.home().join("shop.yaml"), stack)?;
    h1.overlayd(&["apply", "-f", "shop.yaml"])?.explains(1, &["network app already exists"])?;

    // A firewall between the hosts blocks tunnel traffic.
    let there = h2.run("app", "there", &["sleep", "600"])?;
    eventually("the tunnel works", Duration::from_secs(20), || there.ping(here.v4()))?;
    let rule = "add table inet ovt-blocked; add chain inet ovt-blocked in { type filter hook prerouting priority -400; }; add rule inet ovt-blocked in udp dport 7949 drop";
    h2.exec(&["nft", rule])?;
    h1.expect_status_text("check that UDP port 7949 is open", Duration::from_secs(60))
}
