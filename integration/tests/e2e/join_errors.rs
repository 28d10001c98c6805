//! Joins that must fail: the error says why, and the host can still join afterwards.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::{Host, Lab, Scenario, eventually};
use rustix::process::Signal;

use crate::host_changes::agent_with_mounts;
use crate::story::typed_code;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("join_errors::wrong_used_up_expired_and_revoked_tokens", 3, bad_tokens),
        Scenario::new("join_errors::a_token_of_another_cluster", 3, another_clusters_token)
            .full_tier(),
        Scenario::new("join_errors::an_unreachable_peer", 2, unreachable_peer).full_tier(),
        Scenario::new("join_errors::a_wrong_address_is_named", 3, wrong_address).full_tier(),
        Scenario::new("join_errors::routes_and_firewalls_are_named", 2, blocked_path).full_tier(),
        Scenario::new("join_errors::the_wrong_ip_family_is_named", 2, wrong_family).full_tier(),
        Scenario::new("join_errors::a_peer_without_a_manager_is_named", 3, no_manager).full_tier(),
        Scenario::new("join_errors::names_and_interfaces_take_the_clusters_family", 3, dual_stack)
            .full_tier(),
        Scenario::new("join_errors::an_approval_rejected_timed_out_or_mistyped", 2, no_approval)
            .full_tier(),
        Scenario::new("join_errors::joining_twice", 3, joining_twice).full_tier(),
    ]
}

fn bad_tokens(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    for host in [h2, h3] {
        host.start_agent(&[])?;
    }
    let mint = |flags: &[&str]| -> Result<String> {
        Ok(h1.overlayd(&[&["token", "create", "-q"], flags].concat())?.ok()?.trim().to_owned())
    };
    let join = |host: &Host, token: &str| host.overlayd(&["join", &h1.address(), "--token", token]);

    // A malformed token, a mistyped one, and one that was never issued.
    let good = mint(&["--uses", "1"])?;
    join(h2, "OVL1-what")?.explains(1, &["token"])?;
    join(h2, &good[..good.len() - 1])?.explains(1, &["token"])?;
    let at = good.len() - 10;
    let end = if good.as_bytes()[at] == b'a' { "b" } else { "a" };
    let forged = format!("{}{end}{}", &good[..at], &good[at + 1..]);
    ensure!(join(h2, &forged)?.code == 1, "a forged token lets in");
    is_unjoined(h2)?;

    // A token with no uses left is rejected.
    join(h2, &good)?.ok()?;
    join(h3, &good)?.explains(1, &["token", "used", "token create"])?;
    is_unjoined(h3)?;

    // An expired token is rejected.
    let short = mint(&["--ttl", "1s"])?;
    eventually("the token has expired", Duration::from_secs(5), || {
        ensure!(
            h1.list(&["token", "ls"])?.iter().any(|token| token["expires_seconds"] == 0),
            "not yet"
        );
        Ok(())
    })?;
    join(h3, &short)?.explains(1, &["token", "expired", "token create"])?;
    is_unjoined(h3)?;

    // A revoked token is rejected.
    let revoked = mint(&[])?;
    let before: Vec<_> = h1.list(&["token", "ls"])?;
    for token in
        before.iter().filter(|token| token["role"] == "worker" && token["expires_seconds"] != 0)
    {
        h1.overlayd(&["token", "revoke", token["id"].as_str().unwrap_or_default()])?.ok()?;
    }
    join(h3, &revoked)?.explains(1, &["token", "token create"])?;
    is_unjoined(h3)?;

    // A valid token still works after these failures.
    join(h3, &mint(&[])?)?.ok()?;
    lab.all_alive()
}

fn another_clusters_token(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        host.start_agent(&[])?;
    }
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    h1.overlayd(&["init"])?.ok()?;
    let token = h2.json(&["init"])?["worker_token"].as_str().unwrap_or_default().to_owned();
    h3.overlayd(&["join", &h1.address(), "--token", &token])?
        .explains(1, &["another cluster", "the peer belongs to", "token create"])?;
    is_unjoined(h3)?;

    // Under systemd, the agent outlasts a missing and a rejected token, and rereads the file.
    h3.stop_agent()?;
    let start_service = || {
        let mut agent = h3.agent_command(&["--join", &h1.address(), "--token-file", "token"])?;
        agent.env("NOTIFY_SOCKET", h3.home().join("notify"));
        h3.spawn_command(agent)
    };
    let shows = |field: &str, text: &str| {
        eventually(&format!("the status shows {text}"), Duration::from_secs(30), || {
            let status = h3.json(&["status"])?;
            ensure!(status[field].to_string().contains(text), "{status}");
            Ok(())
        })
    };
    let (service, file) = (start_service()?, h3.home().join("token"));
    shows("problems", "join_failed")?;
    let written = Instant::now();
    std::fs::write(&file, &token)?;
    shows("problems", "the peer belongs to")?;
    eventually("the second delay is twice the first", Duration::from_secs(30), || {
        let log = service.stderr();
        let delays: Vec<_> =
            log.split_whitespace().filter_map(|word| word.strip_prefix("retry_seconds=")).collect();
        ensure!(delays.starts_with(&["15", "30"]), "{log}");
        Ok(())
    })?;
    // The agent reads the file every second, but tries the same token at most every 15 s.
    std::thread::sleep(Duration::from_secs(2));
    let log = service.stderr();
    let rejections = log.lines().filter(|line| line.contains("the peer belongs to"));
    let attempts = rejections.filter(|line| line.contains("retry_seconds")).count() as u64;
    ensure!((1..=1 + written.elapsed().as_secs() / 15).contains(&attempts), "{log}");
    eventually("a manual join succeeds between two attempts", Duration::from_secs(30), || {
        h3.overlayd(&["join", &h2.address(), "--token", &token])?.ok()
    })?;
    h3.expect_problem("join_failed", false)?;

    // A token of another cluster does not keep a member's service from starting.
    service.stop(Signal::TERM, Duration::from_secs(30))?.ok()?;
    std::fs::write(&file, h1.overlayd(&["token", "create", "-q"])?.ok()?)?;
    let _service = start_service()?;
    shows("phase", "\"joined\"")
}

fn unreachable_peer(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h2.start_agent(&[])?;
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    lab.cut(&[1], &[2])?;
    // Without a token, too, the cause is the path and not a missing approval.
    h2.namespace().sh("ip neigh replace 192.0.2.1 lladdr 02:00:00:00:00:01 dev eth0")?;
    with_growing_timeout(2, |timeout| {
        h2.overlayd(&["join", &h1.address(), "--timeout", timeout])?
            .explains(1, &["no response from 192.0.2.1:7947", "UDP port 7947 is open"])
    })?;
    h2.namespace().sh("ip neigh del 192.0.2.1 dev eth0")?;
    // `join` reports its retries, and succeeds once the peer is reachable.
    let mut job = h2.spawn(&["join", &h1.address(), "--token", token.trim()])?;
    job.expect_output("192.0.2.1", Duration::from_secs(5))?;
    lab.heal()?;
    job.wait(Duration::from_secs(30))?.ok()?;
    lab.all_alive()
}

/// Requires that a join with these arguments fails, that its error has all `words`, and that it
/// gives no advice about a silent peer.
fn fails(host: &Host, arguments: &str, words: &[&str]) -> Result<()> {
    let done = host.overlayd(&Vec::from_iter(format!("join -q {arguments}").split(' ')))?;
    ensure!(!done.stderr.contains("open between the hosts"), "{done}");
    done.explains(1, words)?;
    is_unjoined(host)
}

/// As [`fails`], for a join that runs until its timeout of at least `seconds`.
fn times_out(host: &Host, arguments: &str, seconds: u64, words: &[&str]) -> Result<()> {
    with_growing_timeout(seconds, |timeout| {
        fails(host, &format!("{arguments} --timeout {timeout}"), words)
    })
}

/// Repeats `check` with a longer `--timeout` while it fails. On busy cores, a short timeout can
/// expire before the agent has found the cause.
fn with_growing_timeout(mut seconds: u64, check: impl Fn(&str) -> Result<()>) -> Result<()> {
    eventually("the error names the cause", Duration::from_secs(10), || {
        let timeout = format!("{seconds}s");
        seconds += 4;
        check(&timeout)
    })
}

fn wrong_address(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let h2 = lab.host(2);
    h2.start_agent(&[])?;
    lab.host(3).start_agent(&[])?;
    times_out(h2, "192.0.2.1:9", 2, &["nothing listens on UDP 192.0.2.1:9"])?;
    fails(h2, "192.0.2.1:0", &["cannot connect to 192.0.2.1:0", "overlayd status"])?;
    times_out(h2, "192.0.2.2", 2, &["192.0.2.2:7947 is this host"])?;
    times_out(h2, "192.0.2.99", 8, &["no host on the local network responds"])?;
    times_out(h2, "no.such.host.invalid", 2, &["cannot resolve no.such.host", "DNS"])?;
    // Each peer keeps its cause and its hint.
    let words = ["not in a cluster", "overlayd init", "nothing listens", "agent runs"];
    times_out(h2, "192.0.2.3 192.0.2.1:9", 3, &words)
}

fn blocked_path(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let h2 = lab.host(2);
    h2.start_agent(&[])?;
    let filter = |host: usize, hook: &str, verdict: &str| {
        lab.host(host).namespace().sh(&format!(
            "nft 'add table inet ovt-join; add chain inet ovt-join filter {{ type filter hook {hook} priority 0; }}; \
             add rule inet ovt-join filter udp dport 7947 {verdict}'"
        ))
    };
    filter(1, "input", "reject with icmpx admin-prohibited")?;
    times_out(h2, "192.0.2.1", 2, &["a firewall on 192.0.2.1 rejects", "port 7947"])?;
    let v6 = lab.host(1).address_v6();
    times_out(h2, &v6, 6, &[&format!("a firewall on {v6} rejects")])?;

    lab.fabric().sh("ip route add unreachable 10.9.0.0/16")?;
    let words = ["10.9.0.1 is unreachable", "private address", "behind NAT"];
    times_out(h2, "10.9.0.1", 6, &words)?;
    filter(2, "output", "drop")?;
    times_out(h2, "192.0.2.1", 2, &["this host's firewall blocks", "outgoing UDP"])?;
    h2.namespace().sh("nft delete table inet ovt-join; ip route del default")?;
    for flags in ["", " --advertise eth0"] {
        let words = ["no route to 10.9.0.1", "ip route get"];
        times_out(h2, &format!("10.9.0.1{flags}"), 2, &words)?;
    }

    h2.stop_agent()?;
    h2.start_agent(&["--listen", "127.0.0.1"])?;
    times_out(h2, "192.0.2.1", 2, &["cannot send to 192.0.2.1:7947 from 127.0.0.1"])
}

fn wrong_family(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let h2 = lab.host(2);
    let v6 = lab.host(1).address_v6();
    h2.start_agent(&[])?;
    // These would wait for 10 minutes, far beyond the deadline of a command.
    let words = ["192.0.2.1 is an IPv4 address, but --advertise", "one IP family"];
    fails(h2, &format!("192.0.2.1 --advertise {}", h2.address_v6()), &words)?;
    fails(h2, &format!("{v6} --advertise 192.0.2.2"), &["is an IPv6 address, but --advertise"])?;

    h2.namespace().sh("ip -4 address flush dev eth0")?;
    // The family is wrong even if this host has no route to the peer.
    fails(h2, &format!("192.0.2.1 --advertise {}", h2.address_v6()), &words)?;
    times_out(h2, "192.0.2.1", 2, &["this host has no IPv4 address", "one IP family"])?;
    times_out(h2, &v6, 2, &[&format!("nothing listens on UDP [{v6}]:7947")])?;
    h2.stop_agent()?;
    h2.start_agent(&["--listen", &h2.address_v6()])?;
    fails(h2, "192.0.2.1", &["is an IPv4 address, but --listen"])
}

fn no_manager(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    h2.start_agent(&[])?;
    h2.join(h1)?;
    h3.start_agent(&[])?;
    h1.kill_agent()?;
    times_out(h3, "192.0.2.2", 3, &["join through a manager"])
}

fn dual_stack(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let join = |host: &Host, peer: &str, flags: &[&str]| {
        let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
        host.overlayd(&[&["join", peer, "--token", token.trim()], flags].concat())?.ok()
    };
    // The resolver prefers the IPv6 address, and the cluster uses IPv4.
    lab.form_cluster_of(1)?;
    let hosts = h2.home().join("hosts");
    std::fs::write(&hosts, format!("{} ovt-seed\n{} ovt-seed\n", h1.address_v6(), h1.address()))?;
    let _agent = agent_with_mounts(h2, &[(&hosts, "/etc/hosts")])?;
    join(h2, "ovt-seed", &[])?;
    // A member reconnects through the same name.
    join(h2, "ovt-seed", &[])?;

    // An interface prefers its IPv4 address, and the cluster uses IPv6.
    h1.overlayd(&["node", "rm", "h2", "--force"])?.ok()?;
    h1.overlayd(&["node", "leave"])?.ok()?;
    h1.overlayd(&["init", "--advertise", &h1.address_v6()])?.ok()?;
    h3.start_agent(&[])?;
    join(h3, &h1.address_v6(), &["--advertise", "eth0"]).map(drop)
}

fn no_approval(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(1)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h2.start_agent(&[])?;
    let ask = || -> Result<_> {
        let mut job = h2.spawn(&["join", &h1.address()])?;
        let code = job.until("the code", Duration::from_secs(10), typed_code)?;
        Ok((job, code))
    };

    let (job, code) = ask()?;
    h1.expect_problem("join_pending", true)?;
    let status = h1.overlayd(&["status"])?.ok()?;
    ensure!(status.contains("approval to join: h2 (") && !status.contains(&code), "{status}");
    h1.overlayd(&["node", "reject", &code])?.ok()?;
    h1.expect_problem("join_pending", false)?;
    job.wait(Duration::from_secs(10))?.explains(1, &["rejected"])?;
    is_unjoined(h2)?;

    // Without --timeout this would wait for 10 minutes, far beyond the deadline of a command.
    with_growing_timeout(3, |timeout| {
        h2.overlayd(&["join", &h1.address(), "--timeout", timeout])?.explains(1, &["approve"])
    })?;
    is_unjoined(h2)?;

    // A wrong code admits no node, and the right one still works afterwards.
    let (job, code) = ask()?;
    let wrong = if code == "AAAAAA" { "BBBBBB" } else { "AAAAAA" };
    h1.overlayd(&["node", "approve", wrong])?.explains(1, &[wrong])?;
    ensure!(h1.list(&["node", "ls"])?.len() == 1, "a wrong code lets in");
    h1.overlayd(&["node", "approve", &code.to_lowercase(), "--role", "manager"])?.ok()?;
    job.wait(Duration::from_secs(10))?.ok()?;
    lab.all_alive()?;
    ensure!(h2.json(&["status"])?["node"]["role"] == "manager", "the role was not given");
    Ok(())
}

fn joining_twice(lab: &Lab) -> Result<()> {
    lab.form_cluster_of(2)?;
    let (h1, h2, h3) = (lab.host(1), lab.host(2), lab.host(3));
    let token = h1.overlayd(&["token", "create", "-q"])?.ok()?;
    let before = h2.json(&["status"])?["cluster"].clone();
    // On an existing member, `join` only contacts the given peer, and succeeds.
    h2.overlayd(&["join", &h1.address(), "--token", token.trim()])?.ok()?;
    h2.overlayd(&["init"])?.explains(1, &["already"])?;
    h1.overlayd(&["init"])?.explains(1, &["already"])?;
    ensure!(h2.json(&["status"])?["cluster"] == before, "the cluster has changed");
    // A member of another cluster cannot join, either by command or by agent flags.
    h3.start_agent(&["--init-if-alone"])?;
    h3.expect_phase("joined", Duration::from_secs(10))?;
    h3.overlayd(&["join", &h1.address(), "--token", token.trim()])?.explains(1, &["already"])?;
    h3.stop_agent()?;
    let file = h3.home().join("token");
    std::fs::write(&file, token)?;
    let agent =
        h3.spawn_agent(&["--join", &h1.address(), "--token-file", &file.to_string_lossy()])?;
    agent.wait(Duration::from_secs(20))?.explains(1, &["another cluster", "node leave"])
}

fn is_unjoined(host: &Host) -> Result<()> {
    let status = host.json(&["status"])?;
    ensure!(status["phase"] == "unjoined", "{status}");
    Ok(())
}
