//! DNS for a host's own programs, and zone transfers.

use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Feature, Host, Job, Lab, Scenario, echo, eventually, eventually_contains, eventually_equals,
};
use rustix::process::Signal;

use crate::machine::{self, Machine};
use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let systemd = [Feature::OVERLAY, &[Feature::Systemd]].concat();
    vec![
        Scenario::new("host_names::every_host_reaches_the_networks_for_hosts", 3, every_host),
        Scenario::new("host_names::port_53_is_free_for_other_servers", 1, port_53),
        Scenario::new("host_names::the_ttl_and_the_address_are_settings", 1, settings),
        Scenario::new("host_names::zone_transfer_to_another_dns_server", 2, copied),
        Scenario::new("host_names::systemd_resolved_asks_for_them", 2, resolved).needs(&systemd),
    ]
}

fn every_host(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app", "--hosts", "--encrypted=false"])?.ok()?;
    let mut web = h2.run("app", "web", SERVER)?;
    let site = "services: {site: {image: none, networks: [app], x-overlayd: {select: {name: web}}}}\n\
                networks: {app: {external: true}}\n";
    fs::write(h1.home().join("site.yaml"), site)?;
    h1.overlayd(&["apply", "-f", "site.yaml", "-p", "shop"])?.ok()?;
    let _others = lab.name_server("www.example", Ipv4Addr::new(192, 0, 2, 80))?;

    // libc queries the host's DNS server first, and falls back to the next server for other names.
    for host in lab.hosts() {
        for name in ["web", "site", "shop_site", "tasks.site"] {
            let url = format!("http://{name}.app.overlay.internal/");
            eventually(&format!("{} has {url}", host.name()), SOON, || {
                let page = by_resolv_conf(lab, host, &["curl", "-4sSf", "-m", "5", &url])?;
                ensure!(page == "hello from h2\n", "{page}");
                Ok(())
            })?;
        }
        let other = by_resolv_conf(lab, host, &["getent", "ahostsv4", "www.example"])?;
        ensure!(other.starts_with("192.0.2.80"), "{other}");
    }
    // The server sees each host's own address as the source.
    let log = web.job().stderr();
    for host in [h1, h3] {
        ensure!(log.contains(&format!("{} - -", host.address())), "{log}");
    }
    ensure!(dig(h3, &["-x", web.v4()])? == "web.app.overlay.internal.\n");

    // Without host access, a network's names resolve but its endpoints are unreachable.
    h1.overlayd(&["network", "create", "own"])?.ok()?;
    let own = h2.run("own", "db", &["sleep", "600"])?;
    eventually("its name is known", SOON, || {
        let found = dig(h3, &["db.own.overlay.internal"])?;
        ensure!(found.trim() == own.v4(), "{found}");
        Ok(())
    })?;

    // DNS and routing keep working without the agent.
    h3.kill_agent()?;
    let page = by_resolv_conf(lab, h3, &["curl", "-4sSf", "http://site.app.overlay.internal/"])?;
    ensure!(page == "hello from h2\n", "{page}");
    h3.start_agent(&[])?;

    // A port conflict is reported, and DNS starts once the port is free.
    h3.stop_agent()?;
    let config = h3.config_file();
    let text = fs::read_to_string(&config)?;
    let taken = h3.name_server("www.example", Ipv4Addr::LOCALHOST)?;
    let moved = text.replace("dns:\n", &format!("dns:\n  listen: {}\n", h3.address()));
    fs::write(&config, moved)?;
    h3.start_agent(&[])?;
    let says = |what: &str| h3.expect_status_text(what, SOON);
    says("not served at 192.0.2.3: ")?;
    h3.expect_problem("host_dns_not_served", true)?;
    drop(taken);
    says("overlay.internal, at 192.0.2.3")?;
    h3.expect_problem("host_dns_not_served", false)?;
    let at = format!("@{}", h3.address());
    let found = h1.exec(&["dig", "+short", &at, "web.app.overlay.internal"])?;
    ensure!(found.trim() == web.v4(), "{found}");
    Ok(())
}

fn port_53(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let web = host.run("app", "web", &["sleep", "600"])?;
    let resolves_with = |option: &str| {
        let found = dig(host, &["+tries=1", "+time=1", option, "web.app.overlay.internal"])?;
        ensure!(found.trim() == web.v4(), "{option}: {found}");
        Ok(())
    };
    let resolves = || ["+notcp", "+tcp"].into_iter().try_for_each(resolves_with);
    eventually("the host resolves the endpoint", SOON, resolves)?;
    let reaches = |server: &str| {
        for address in ["127.0.0.1", &host.address()] {
            eventually(&format!("{server} responds at {address}"), SOON, || {
                let reply = host.namespace().within(|| ask_port_53(address))?;
                ensure!(reply.starts_with(server), "{reply}");
                Ok(())
            })?;
        }
        anyhow::Ok(())
    };

    let published = ["-p", "53:53/udp", "-p", "53:53"];
    let container = host.run_with("app", "dns", &published, &echo("container", &["53"]))?;
    reaches("container")?;
    resolves()?;
    container.into_job().stop(Signal::TERM, SOON)?;

    let mut wildcard = eventually("a server binds port 53 on all addresses", SOON, || {
        let mut command = host.command("python3");
        command.args(&echo("wildcard", &["53"])[1..]);
        let mut job = host.spawn_command(command)?;
        job.until("that it listens", SOON, |output| output.starts_with("ready").then_some(()))?;
        Ok(job)
    })?;
    reaches("wildcard")?;
    resolves()?;

    // An engine without a userland proxy applies its DNAT to loopback addresses too.
    let engine = "add table ip engine
        add chain ip engine output { type nat hook output priority -100; }
        add rule ip engine output fib daddr type local udp dport 53 dnat to 127.0.0.1:53";
    host.exec(&["nft", engine])?;
    host.kill_agent()?;
    resolves()?;

    // While the redirect is missing, a client starts a flow that goes to the other server.
    host.exec(&["nft", &format!("flush ruleset\n{engine}")])?;
    let same_flow = "-b127.0.0.1#20053";
    ensure!(resolves_with(same_flow).is_err(), "the redirect has survived the flush");
    host.start_agent(&[])?;
    eventually("the flow is redirected", SOON, || resolves_with(same_flow))?;

    // Repeat the flush without restarting the agent.
    let same_flow = "-b127.0.0.1#20054";
    let bypassed = host.with_agent_paused(|| {
        host.exec(&["nft", &format!("flush ruleset\n{engine}")])?;
        Ok(resolves_with(same_flow).is_err())
    })?;
    ensure!(bypassed, "the redirect has survived the flush");
    eventually("the flow is redirected after a repair", SOON, || resolves_with(same_flow))?;
    resolves()?;
    ensure!(wildcard.is_running()?, "{}", wildcard.stderr());

    // The redirect must target a privileged port, so that an ordinary user cannot bind it while no
    // keeper runs.
    let sockets = host.exec(&["ss", "-Hlnu", "src", "127.0.0.79"])?;
    let port = sockets.split_once("127.0.0.79:").and_then(|(_, rest)| rest.split(' ').next());
    ensure!(port.context("no socket")?.parse::<u16>()? < 53, "{sockets}");
    Ok(())
}

fn settings(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let web = host.run("app", "web", &["sleep", "600"])?;
    let in_sandbox = || web.exec(QUERY);
    let on_host = |port: &str| host.exec(&[QUERY, &["@127.0.0.79", "-p", port]].concat());
    let expect_no_server = |port: &str| {
        eventually(&format!("port {port} has no server"), SOON, || {
            ensure!(on_host(port).is_err(), "it responds");
            Ok(())
        })
    };
    expect_ttl("5", in_sandbox)?;
    expect_ttl("5", || on_host("53"))?;
    // dnsmasq forwards to this port.
    expect_ttl("5", || on_host("36"))?;

    host.stop_agent()?;
    host.configure("dns.ttl", Some("1m30s"))?;
    host.configure("dns.listen", Some("127.0.0.79:5300"))?;
    host.start_agent(&[])?;
    expect_ttl("90", || on_host("5300"))?;
    ["53", "36"].into_iter().try_for_each(expect_no_server)?;

    host.stop_agent()?;
    host.configure("dns.listen", Some("none"))?;
    host.start_agent(&[])?;
    ["5300", "53", "36"].into_iter().try_for_each(expect_no_server)?;
    expect_ttl("90", in_sandbox)
}

/// Prints the A record of `web`.
const QUERY: &[&str] =
    &["dig", "+tries=1", "+time=1", "+noall", "+answer", "web.app.overlay.internal"];

/// Waits until `query` prints a record with a TTL of `seconds`.
fn expect_ttl(seconds: &str, query: impl Fn() -> Result<String>) -> Result<()> {
    eventually(&format!("the record has a TTL of {seconds} s"), SOON, || {
        let record = query()?;
        ensure!(record.split_whitespace().nth(1) == Some(seconds), "{record}");
        Ok(())
    })
}

/// Sends a datagram to an echo server on port 53, and returns its reply.
fn ask_port_53(address: &str) -> Result<String> {
    let (socket, mut reply) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.connect((address, 53))?;
    socket.send(b"?")?;
    let len = socket.recv(&mut reply)?;
    Ok(String::from_utf8_lossy(&reply[..len]).into_owned())
}

/// BIND transfers the forward zone and a reverse zone from host 1, with a TSIG key.
fn copied(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    let key = "c2l4dGVlbiBieXRlcywgb3IgbW9yZQ==";
    let config = h1.config_file();
    let settings =
        format!("dns:\n  listen: {}\n  transfer_keys: ['hmac-sha256:ns2:{key}']\n", h1.address());
    let text = fs::read_to_string(&config)?.replace("dns:\n", &settings);
    fs::write(&config, text)?;
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app", "--subnet", "10.20.30.0/24"])?.ok()?;
    let web = h2.run("app", "web", &["sleep", "600"])?;
    let _named = secondary(h2, &h1.address(), key)?;
    let ask = |words: &[&str]| {
        let at = format!("@{}", h2.address());
        h2.exec(&[&["dig", "+short", &at], words].concat())
    };
    let has = |name: &str, address: &str| {
        eventually(&format!("the copy has {name}"), SOON, || {
            let found = ask(&[&format!("{name}.app.overlay.internal")])?;
            ensure!(found.trim() == address, "{found}");
            Ok(())
        })
    };
    has("web", web.v4())?;
    eventually_equals("and its address", SOON, "web.app.overlay.internal.\n", || {
        ask(&["-x", web.v4()])
    })?;
    // NOTIFY makes BIND fetch changes before its next refresh.
    let db = h1.run("app", "db", &["sleep", "600"])?;
    has("db", db.v4())?;
    let refused = h2.exec(&["dig", &format!("@{}", h1.address()), "overlay.internal", "AXFR"])?;
    ensure!(refused.contains("Transfer failed"), "{refused}");
    Ok(())
}

/// Starts BIND as a secondary for host 1's zones.
fn secondary(host: &Host, primary: &str, secret: &str) -> Result<Job> {
    let directory = host.home().join("named");
    fs::create_dir(&directory)?;
    let zone = |name: &str| {
        format!(
            "zone \"{name}\" {{ type secondary; primaries {{ {primary} key ns2; }}; file \"{name}\"; }};\n"
        )
    };
    let config = format!(
        "options {{ directory \"{}\"; pid-file none; listen-on {{ {}; }}; listen-on-v6 {{ none; }};
           recursion no; dnssec-validation no; min-refresh-time 1; }};
         controls {{ }};
         key \"ns2\" {{ algorithm hmac-sha256; secret \"{secret}\"; }};\n{}{}",
        directory.display(),
        host.address(),
        zone("overlay.internal"),
        zone("30.20.10.in-addr.arpa"),
    );
    fs::write(directory.join("named.conf"), config)?;
    let mut command = host.command("named");
    command.arg("-g").arg("-c").arg(directory.join("named.conf"));
    host.spawn_command(command)
}

fn resolved(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let package = machine::build(lab)?;
    let mut unpack = lab.command(concat!(env!("CARGO_MANIFEST_DIR"), "/resolved.sh"));
    unpack.arg(machine::shared(lab).join("resolved"));
    Job::start(unpack, &lab.directory())?.wait(machine::TIMEOUT)?.ok()?;
    let machine = Machine::boot(lab, h1)?;
    // The packaged unit needs mount features that the test machine lacks, so use a transient one.
    let begin =
        "tar -C /mnt/resolved -c . | tar -C / -x --keep-directory-symlink && systemd-sysusers &&
        systemctl start dbus && systemd-run --unit resolved --property Type=notify \
            /lib/systemd/systemd-resolved || { journalctl --no-pager -u resolved >&2; exit 1; }";
    // Links inherit these global settings, and either one would reject the answers of overlayd's
    // DNS server.
    let strict = "mkdir -p /etc/systemd/resolved.conf.d &&
        printf '[Resolve]\\nDNSOverTLS=yes\\nDNSSEC=yes\\n' >/etc/systemd/resolved.conf.d/strict.conf";
    machine.run(&["sh", "-c", strict])?;
    machine.run(&["sh", "-c", begin])?;
    machine.run(&["dpkg", "--install", &package])?;
    let token = machine.run(&["overlayd", "init", "--json"])?;
    let token: serde_json::Value = serde_json::from_str(&token)?;
    let token = token["manager_token"].as_str().context("a token")?;
    h2.start_agent(&[])?;
    h2.overlayd(&["join", &h1.address(), "--token", token])?.ok()?;
    machine.run(&["overlayd", "network", "create", "app", "--hosts"])?;
    let web = h2.run("app", "web", SERVER)?;

    // Wait for the link's DNS server first. An earlier query would go to the global servers, which
    // the lab lacks, and hang for minutes.
    eventually("systemd-resolved has the link's server", machine::TIMEOUT, || {
        let servers = machine.run(&["resolvectl", "dns"])?;
        ensure!(servers.contains("127.0.0.79"), "{servers}");
        Ok(())
    })?;
    let query = ["resolvectl", "query", "web.app.overlay.internal"];
    eventually_contains("systemd-resolved has the name", machine::TIMEOUT, web.v4(), || {
        machine.run(&query)
    })?;
    let found = machine.run(&["resolvectl", "query", web.v4()])?;
    ensure!(found.contains("web.app.overlay.internal"), "{found}");
    // Removing the network's link also removes its DNS configuration.
    drop(web);
    eventually("nobody is on the network any more", machine::TIMEOUT, || {
        machine.run(&["overlayd", "network", "rm", "app"])
    })?;
    eventually("systemd-resolved has forgotten it", machine::TIMEOUT, || {
        let domains = machine.run(&["resolvectl", "domain"])?;
        ensure!(!domains.contains("overlay.internal"), "{domains}");
        Ok(())
    })
}

/// Runs a command whose resolv.conf lists the host's DNS server and then the lab's.
fn by_resolv_conf(lab: &Lab, host: &Host, words: &[&str]) -> Result<String> {
    let servers = format!("nameserver 127.0.0.79\nnameserver {}\n", lab.router());
    fs::write(host.home().join("resolv.conf"), servers)?;
    let script = "mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"";
    host.exec(&[&["unshare", "--mount", "sh", "-c", script, "sh"], words].concat())
}

fn dig(host: &Host, words: &[&str]) -> Result<String> {
    host.exec(&[&["dig", "+short", "@127.0.0.79"], words].concat())
}

const SOON: Duration = Duration::from_secs(15);
