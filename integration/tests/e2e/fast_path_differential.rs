//! Sends the same generated frames through the bridge path and the fast path, and compares
//! deliveries and drop counters.
//!
//! `OVERLAYD_FAST_PATH_SEED` chooses the frames, and an even seed uses an IPv6 underlay.
//! `fast_path_differential/cases.py` generates the frames, and `replay.py` sends them. The default
//! tier sends each single defect but fewer random frames, and switches only the first host.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Sandbox, Scenario, eventually, is_full_run};
use serde_json::{Value, json};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("fast_path_differential::both_paths_deliver_and_drop_alike", 3, compare)]
}

const REPLAY: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/fast_path_differential/replay.py");
const TIMEOUT: Duration = Duration::from_secs(30);

/// Host, network and name. The policy isolates the endpoints whose names start with `isolated`.
const ENDPOINTS: [(usize, &str, &str); 9] = [
    (1, "app", "isolated-local"),
    (2, "app", "isolated-remote"),
    (1, "app", "local"),
    (2, "app", "remote"),
    (1, "app", "sender"),
    (1, "other", "other-local"),
    (2, "other", "other-remote"),
    (1, "secret", "secret-local"),
    (2, "secret", "secret-remote"),
];

/// Host 3 is a member without endpoints.
fn compare(lab: &Lab) -> Result<()> {
    let seed = env::var("OVERLAYD_FAST_PATH_SEED").map_or(Ok(1), |text| text.parse::<u64>());
    let seed = seed.context("OVERLAYD_FAST_PATH_SEED is not a number")?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let underlay = if seed % 2 == 0 { 6 } else { 4 };
    form_cluster(lab, if underlay == 6 { Host::address_v6 } else { Host::address })?;
    let sandboxes = start_endpoints(lab)?;
    let layout = describe(lab, &sandboxes, seed, underlay)?.to_string();
    let replay = || -> Result<Value> {
        let mut command = lab.fabric().command("/usr/bin/python3");
        command.args(["-B", REPLAY, &layout]);
        Ok(serde_json::from_str(&h1.spawn_command(command)?.wait(10 * TIMEOUT)?.ok()?)?)
    };

    let reference = replay()?;
    for host in [h1, h2] {
        ensure!(reference["valid_bridged"][host.name()] != 0, "the taps miss the bridge path");
    }
    // With only host 1 switched, the kernel's VXLAN device has to accept what the programs
    // encapsulate.
    let switched = if is_full_run() { 2 } else { 1 };
    for (host, local, remote) in [(h1, 5, 3), (h2, 4, 4)].into_iter().take(switched) {
        host.stop_agent()?;
        host.configure("fast_path", Some("on"))?;
        host.start_agent(&[])?;
        let what = format!("OVERLAYD_FAST_PATH_SEED={seed}, after switching {}", host.name());
        // Repeat the replay if a late probe has suspended the fast path to a peer. A difference
        // between the two paths fails the test at once.
        eventually(&format!("valid frames take the fast path ({what})"), 2 * TIMEOUT, || {
            let status = &host.local_status()?["fast_path"];
            let is_ready =
                status["local_endpoints"] == local && status["remote_endpoints"] == remote;
            ensure!(status["active"] == true && is_ready, "{status}");
            let outcome = replay().and_then(|fast| same(&reference, &fast).map(|()| fast));
            if let Ok(fast) = &outcome {
                let bridged = &fast["valid_bridged"][host.name()];
                ensure!(bridged == 0, "{bridged} of them took the bridge path");
            }
            Ok(outcome)
        })?
        .context(what)?;
    }
    Ok(())
}

fn form_cluster(lab: &Lab, address: fn(&Host) -> String) -> Result<()> {
    for host in lab.hosts() {
        host.configure("fast_path", Some("off"))?;
        host.configure("advertise", Some(&address(host)))?;
        host.start_agent(&[])?;
    }
    let init = lab.host(1).json(&["init", "--trusted", Lab::TRUSTED])?;
    let token = init["worker_token"].as_str().context("init prints a worker token")?;
    for host in &lab.hosts()[1..] {
        host.overlayd(&["join", &address(lab.host(1)), "--token", token])?.ok()?;
    }
    lab.all_alive()
}

fn start_endpoints(lab: &Lab) -> Result<BTreeMap<&'static str, Sandbox>> {
    let h1 = lab.host(1);
    // The MTU leaves room on the underlay for oversized frames.
    for network in [&["app", "--mtu", "1400"][..], &["other"], &["secret", "--encrypted"]] {
        h1.overlayd(&[&["network", "create"], network].concat())?.ok()?;
    }
    h1.overlayd(&["policy", "allow", "*", "tier=isolated:9000/udp", "--network", "app"])?.ok()?;
    lab.host(2).expect_network("secret")?;
    let mut sandboxes = BTreeMap::new();
    for (host, network, name) in ENDPOINTS {
        let label = if name.starts_with("isolated") { "tier=isolated" } else { "tier=open" };
        let flags = ["--label", label];
        sandboxes.insert(name, lab.host(host).run_with(network, name, &flags, &["sleep", "3600"])?);
    }
    // Both hosts wrote their `secret` endpoints last. Once those reach each other, the earlier
    // records have arrived too.
    for (from, to) in
        [("secret-local", "secret-remote"), ("other-local", "other-remote"), ("sender", "remote")]
    {
        eventually(&format!("{from} reaches {to}"), TIMEOUT, || {
            sandboxes[from].ping(sandboxes[to].v4())
        })?;
    }
    lab.converged()?;
    Ok(sandboxes)
}

/// The argument of `replay.py`.
fn describe(
    lab: &Lab,
    sandboxes: &BTreeMap<&str, Sandbox>,
    seed: u64,
    underlay: u8,
) -> Result<Value> {
    let mut layout = json!({ "seed": seed, "underlay": underlay, "hosts": {}, "endpoints": {} });
    layout["rounds"] = json!(if is_full_run() { 50 } else { 5 });
    for host in lab.hosts() {
        layout["hosts"][host.name()] = json!({
            "namespace": host.namespace().path(),
            "networks": host.run_dir().join("netns"),
            "ips": [host.address(), host.address_v6()],
        });
    }
    for (host, network, name) in ENDPOINTS {
        let (host, sandbox) = (lab.host(host), &sandboxes[name]);
        layout["endpoints"][name] = json!({
            "namespace": format!("/proc/{}/ns/net", sandbox.pid()),
            "ips": [sandbox.v4(), sandbox.v6()],
            "vni": host.json(&["network", "inspect", network])?["vni"],
        });
    }
    Ok(layout)
}

/// Fails with the first differences between two replays.
fn same(bridge: &Value, fast: &Value) -> Result<()> {
    let (bridge, fast) = (&bridge["observed"], &fast["observed"]);
    let all = [bridge, fast].into_iter().filter_map(Value::as_object);
    let keys: BTreeSet<_> = all.flat_map(serde_json::Map::keys).collect();
    let differences: Vec<_> = keys
        .into_iter()
        .filter(|key| bridge[*key] != fast[*key])
        .map(|key| format!("{key}\n  bridge path: {}\n  fast path:   {}", bridge[key], fast[key]))
        .collect();
    let first = differences[..differences.len().min(20)].join("\n");
    ensure!(differences.is_empty(), "{} differences, starting with:\n{first}", differences.len());
    Ok(())
}
