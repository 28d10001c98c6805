//! `overlayd exec`, `capture` and `bugreport` against real endpoints.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use integration::{Finished, Host, Job, Lab, Sandbox, Scenario, binary, eventually};
use rustix::process::Signal;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("debugging_tools::exec_capture_and_bugreport", 2, all).full_tier()]
}

fn all(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app", "--encrypted", "--label", "k=s3cret-network"])?
        .ok()?;
    h2.expect_network("app")?;
    h1.apply(STACK)?;
    let flags = ["--dns-search", "corp.test", "--label", "k=s3cret-label", "--service", "shop_api"];
    let flags = [&flags[..], &["--add-host", "pinned:192.0.2.7"]].concat();
    let program =
        ["env", "PASSWORD=s3cret-environment", "sh", "-c", "sleep 600; : s3cret-argument"];
    let _web = h1.run_with("app", "web", &flags, &program)?;
    let db = h2.run("app", "db", &["sleep", "600"])?;
    eventually("web reaches db by name", TIMEOUT, || ping(h1, 1))?;

    exec(h1)?;
    capture(h1, db.v4())?;
    let _other = exec_prefers_names_to_id_prefixes(h1)?;
    health_output_is_shown_only_on_request(h1, h2)?;
    bugreport(h1)
}

fn health_output_is_shown_only_on_request(h1: &Host, h2: &Host) -> Result<()> {
    for (host, line, part) in [
        (h2, "service ps shop_api --json", "s3cret-env"),
        (h1, "status --json", "failing: status 1"),
        (h2, "status", "failing: status 1"),
        (h1, "why db shop_api:80", "failing: status 1"),
        (h1, "wait --service shop_api --timeout 1s", "failing: status 1"),
        (h1, "events --since 1h --json", "service_down"),
    ] {
        let text = eventually(line, TIMEOUT, || {
            let text = host.overlayd(&Vec::from_iter(line.split(' ')))?.to_string();
            ensure!(text.contains(part), "{text}");
            Ok(text)
        })?;
        ensure!(text.contains("s3cret-env") == line.starts_with("service ps"), "{text}");
    }
    let log = h1.agent_log()? + &h2.agent_log()?;
    ensure!(log.contains("endpoint health changed") && !log.contains("s3cret-env"), "{log}");
    Ok(())
}

fn ping(host: &Host, timeout_s: u64) -> Result<()> {
    let timeout = format!("-W{timeout_s}");
    host.overlayd(&["exec", "web", "--", "ping", "-4", "-n", "-c1", &timeout, "db"])?.ok().map(drop)
}

fn exec(host: &Host) -> Result<()> {
    let exec = |words: &[&str]| host.overlayd(&[&["exec", "app/web", "--"], words].concat());
    let before = fs::read_to_string("/etc/resolv.conf")?;
    let resolver = exec(&["cat", "/etc/resolv.conf"])?.ok()?;
    ensure!(resolver.starts_with("nameserver 127.0.0.11\nsearch corp.test\n"), "{resolver}");
    ensure!(fs::read_to_string("/etc/resolv.conf")? == before, "a mount reached the host");
    let pinned = exec(&["getent", "ahostsv4", "pinned"])?.ok()?;
    ensure!(pinned.starts_with("192.0.2.7 "), "{pinned}");
    exec(&["sh", "-c", "exit 7"])?.fails(7)?;
    exec(&["no-such-tool"])?.explains(127, &["no-such-tool", "this host"])?;
    exec(&["/etc/passwd"])?.explains(126, &["/etc/passwd"])?;
    host.overlayd(&["exec", "db", "--", "true"])?.explains(125, &["app/db is on h2"])?;
    without_tools(host, &["exec", "nope", "--", "true"])?.explains(125, &["no endpoint nope"])?;
    let mut job = host.spawn(&["exec", "web", "--", "sh", "-c", "echo started; exec sleep 600"])?;
    job.expect_output("started", TIMEOUT)?;
    job.stop(Signal::TERM, TIMEOUT)?.fails(128 + 15).map(drop)
}

/// Returns the sandbox that it starts, because its removal would race with later steps.
fn exec_prefers_names_to_id_prefixes(host: &Host) -> Result<Sandbox> {
    let endpoints = host.list(&["endpoint", "ls"])?;
    let id = endpoints
        .iter()
        .find(|endpoint| endpoint["name"] == "web")
        .and_then(|endpoint| endpoint["id"].as_str());
    let id = id.context("web is not listed")?;
    let (name, alias, prefix) = (&id[..8], &id[..9], &id[..10]);
    let other = host.run_with("app", name, &["--alias", alias], &["sleep", "600"])?;
    for (target, is_other) in [(name, true), (alias, true), (prefix, false)] {
        let shown = host.overlayd(&["exec", target, "--", "ip", "-o", "address"])?.ok()?;
        ensure!(shown.contains(&format!(" {}/", other.v4())) == is_other, "{target}: {shown}");
    }
    Ok(other)
}

fn capture(host: &Host, db: &str) -> Result<()> {
    let start = |args: &[&str]| -> Result<Job> {
        let mut job = host.spawn(&[&["capture"], args].concat())?;
        job.expect_output("Capturing", TIMEOUT)?;
        Ok(job)
    };
    let read = |file: &str| host.exec(&["sh", "-c", &format!("tcpdump -n -r - < {file}")]);
    // Start this capture first, because its filter resolves `db`, and the other captures must not
    // record that query.
    let counted = start(&["web", "-w", "icmp.pcapng", "-c", "2", "icmp and host db"])?;
    let all = start(&["web", "-w", "all.pcapng"])?;
    let query = start(&["web", "-w", "dns.pcapng", "-c", "1", "udp", "dst", "port", "53"])?;
    let limited = start(&["web", "-w", "small.pcapng", "--max-size", "1K"])?;
    ping(host, TIMEOUT.as_secs())?;
    stopped(counted.wait(TIMEOUT)?, "2 packets captured, 0 dropped")?;
    stopped(query.wait(TIMEOUT)?, "1 packet captured")?;
    let dns = read("dns.pcapng")?;
    ensure!(dns.contains("> 127.0.0.11.53: ") && dns.contains(" A? db. "), "{dns}");
    let icmp = read("icmp.pcapng")?;
    ensure!(
        icmp.lines().count() == 2 && icmp.contains(&format!("> {db}: ICMP echo request")),
        "{icmp}"
    );
    stopped(all.stop(Signal::INT, TIMEOUT)?, "interrupted")?;
    let packets = read("all.pcapng")?;
    ensure!(
        packets.matches(" A? db. ").count() == 1 && packets.contains("echo reply"),
        "{packets}"
    );
    is_private(host, "all.pcapng")?;
    host.overlayd(&["exec", "web", "--", "ping", "-c1", "-s1100", "127.0.0.1"])?.ok()?;
    stopped(limited.wait(TIMEOUT)?, "size limit")?;
    ensure!(fs::metadata(host.home().join("small.pcapng"))?.len() <= 1024);
    read("small.pcapng")?;

    let pipe = "\"$0\" capture web -w - --duration 1ms arp | tcpdump -r -";
    host.exec(&["sh", "-c", pipe, &binary()?.to_string_lossy()])?;
    let invalid = ["capture", "web", "-w", "no.pcapng", "--", "-V /etc/passwd"];
    host.overlayd(&invalid)?.explains(1, &["syntax error", "pcap-filter"])?;
    without_tools(host, &invalid)?.explains(1, &["install tcpdump"])?;
    ensure!(!host.home().join("no.pcapng").exists());

    let brief = host.run("app", "brief", &["sleep", "600"])?;
    let job = start(&["brief", "-w", "brief.pcapng"])?;
    host.overlayd(&["detach", brief.id()])?.ok()?;
    stopped(job.wait(TIMEOUT)?, "the endpoint is gone")
}

fn bugreport(host: &Host) -> Result<()> {
    let token = host.json(&["token", "create"])?["secret"].as_str().context("a token")?.to_owned();
    let config = format!(
        "# s3cret-comment\nname: h1\ntoken_file: {token}\ndns: {{transfer_keys: ['hmac-sha256:k:{TSIG}']}}\n"
    );
    fs::write(host.home().join("good.yaml"), config)?;
    fs::write(host.home().join("bad.yaml"), "listen: s3cret-misplaced\n")?;
    host.overlayd(&["policy", "allow", "--network", "app", "k=s3cret-label", "db"])?.ok()?;
    host.exec(&["ip", "link", "set", "lo", "alias", "s3cret-alias"])?;
    host.exec(&[
        "nft",
        "add table ip ovt; add chain ip ovt c; add rule ip ovt c accept comment \"s3cret-rule\"",
    ])?;
    host.exec(&["sysctl", &format!("net.ipv4.tcp_fastopen_key={FASTOPEN}")])?;

    // Returns every line of the unpacked archive, prefixed with its file's name.
    let unpack = |report: Finished| -> Result<String> {
        let file = report.ok()?.trim().to_owned();
        is_private(host, &file)?;
        let script = "d=$(mktemp -d -p .) && tar -xzf \"$0\" -C $d --strip-components 1 && cd $d && grep -r ''";
        let text = host.exec(&["sh", "-c", script, &file])?;
        for secret in ["s3cret", &token[5..], TSIG, FASTOPEN] {
            let leaks: Vec<_> = text.lines().filter(|line| line.contains(secret)).collect();
            ensure!(leaks.is_empty(), "{leaks:#?}");
        }
        Ok(text)
    };
    let has = |text: &str, file: &str, part: &str| -> Result<()> {
        let lines: Vec<_> = text.lines().filter(|line| line.starts_with(file)).collect();
        ensure!(lines.iter().any(|line| line.contains(part)), "no {part} in {file}: {lines:#?}");
        Ok(())
    };
    let text = unpack(host.overlayd(&["bugreport", "--config", "good.yaml"])?)?;
    for (file, part) in [
        ("contents.txt", ", 0 failed"),
        ("config.txt", "transfer_keys: 1"),
        ("doctor.txt", "good.yaml"),
        ("nodes.json", "h2"),
        ("backends.json", "health check is failing"),
        ("policies.json", "k=[redacted]"),
        ("events.json", "app: k=[redacted]"),
        ("events.json", "admits workers"),
        ("metrics.txt", "overlayd_"),
        ("agent.log", "endpoint health changed"),
        ("netns/host/nftables.txt", "table ip ovt"),
        ("netns/host/sysctls.txt", "ip_forward"),
        ("netns/net-", "master br0"),
        ("netns/sb-", "default via"),
    ] {
        has(&text, file, part)?;
    }

    host.signal_agent(Signal::STOP)?;
    let doctor = host.spawn(&["doctor", "--config", "good.yaml"]);
    let hung = host.overlayd(&["bugreport", "--config", "good.yaml", "--timeout", "1s"]);
    let doctor = doctor.and_then(|doctor| doctor.wait(4 * TIMEOUT));
    host.signal_agent(Signal::CONT)?;
    let doctor = doctor?.stdout;
    ensure!(doctor.contains("did not respond within 3 s") && doctor.contains("vxlan"), "{doctor}");
    let text = unpack(hung?)?;
    has(&text, "contents.txt:status.json", "timed out")?;
    has(&text, "version.txt", "overlayd")?;

    host.kill_agent()?;
    let text = unpack(without_tools(host, &["bugreport", "--config", "bad.yaml"])?)?;
    has(&text, "contents.txt:status.json", "failed")?;
    has(&text, "contents.txt:config.txt", "bad.yaml:1:")?;
    has(&text, "contents.txt:netns/host/links.txt", "cannot run ip")?;
    has(&text, "netns/net-", "forwarding")
}

/// Runs `overlayd` with a `PATH` in which there is no program.
fn without_tools(host: &Host, args: &[&str]) -> Result<Finished> {
    let mut command = host.command("env");
    command.arg(format!("PATH={}", host.home().display())).arg(binary()?).args(args);
    host.spawn_command(command)?.wait(TIMEOUT)
}

fn stopped(capture: Finished, reason: &str) -> Result<()> {
    ensure!(capture.code == 0 && capture.stderr.contains(reason), "{capture}");
    Ok(())
}

fn is_private(host: &Host, file: &str) -> Result<()> {
    let mode = fs::metadata(host.home().join(file))?.permissions().mode() & 0o777;
    ensure!(mode == 0o600, "{file} has mode {mode:o}");
    Ok(())
}

/// The failing check prints a secret that is not among its arguments, so the agent cannot mask it.
const STACK: &str = r#"name: shop
services:
  api:
    networks: [app]
    healthcheck:
      test: [CMD-SHELL, "printf 's3%s-env' cret; false --password s3cret-check"]
      interval: 200ms
      retries: 1
  site:
    networks: [app]
    x-overlayd:
      select: {labels: {k: s3cret-selector}}
      healthcheck: {http: {port: 80, path: /s3cret-path}}
networks:
  app: {external: true}
"#;
const TSIG: &str = "dHNpZy1zZWNyZXQtdHNpZy1zZWNyZXQtdHNpZw==";
const FASTOPEN: &str = "5ec2e701-5ec2e702-5ec2e703-5ec2e704";
const TIMEOUT: Duration = Duration::from_secs(20);
