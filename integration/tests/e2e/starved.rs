//! Agents that get too little processor time.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};
use rustix::process::{Pid, Signal, kill_process};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("starved::wait_covers_new_records_and_an_unfinished_pass", 2, wait)
            .full_tier(),
        Scenario::new("starved::an_observer_keeps_its_healthy_peers", 6, observer).full_tier(),
    ]
}

const SOON: Duration = Duration::from_secs(30);
const IDLE: &[&str] = &["sleep", "600"];

/// An `nft` that holds back every write for as long as the file `slow` exists.
const SLOW_NFT: &str = r#"#!/bin/sh
PATH=${PATH#*:}
while [ "$*" = "-f -" ] && [ -e "${0%/*}/slow" ]; do touch "${0%/*}/waiting"; sleep 0.1; done
exec nft "$@"
"#;

fn wait(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    let _web = h1.run("app", "web", IDLE)?;
    lab.converged()?;

    // The last comparison found both hosts equal, but host 2 has written since.
    lab.cut(&[1], &[2])?;
    h2.overlayd(&["network", "create", "later"])?.ok()?;
    let waiting = h1.spawn(&["wait", "--converged", "--timeout", "1h"])?;
    // Host 2 becomes suspect within this time, which must not end the wait.
    h1.overlayd(&["wait", "--converged", "--timeout", "5s"])?.explains(1, &["timed out"])?;
    lab.heal()?;
    waiting.wait(SOON)?.ok()?;
    h1.overlayd(&["network", "inspect", "later"])?.ok()?;

    // The last pass left the kernel in sync, but the current one has yet to program a policy.
    let file = |name: &str| h1.programs().join(name);
    fs::create_dir_all(h1.programs())?;
    h1.exec(&["sh", "-c", r#"printf %s "$0" >"$1""#, SLOW_NFT, &file("new").to_string_lossy()])?;
    fs::set_permissions(file("new"), fs::Permissions::from_mode(0o755))?;
    fs::rename(file("new"), file("nft"))?;
    fs::write(file("slow"), "")?;
    h2.overlayd(&["policy", "isolate", "app"])?.ok()?;
    eventually("the pass is held back", SOON, || Ok(fs::metadata(file("waiting"))?))?;
    h1.overlayd(&["wait", "--in-sync", "--timeout", "1s"])?.explains(1, &["timed out"])?;
    fs::remove_file(file("slow"))?;
    lab.converged()?;
    h1.overlayd(&["verify"])?.ok().map(drop)
}

/// Host 1's agent runs in short bursts, so that its next probes are due whenever it runs.
fn observer(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    let sandboxes =
        lab.hosts().iter().map(|host| host.run("app", &format!("on-{}", host.name()), IDLE));
    let sandboxes = sandboxes.collect::<Result<Vec<_>>>()?;
    lab.converged()?;
    for peer in &lab.hosts()[1..] {
        let name = format!("on-{}", peer.name());
        eventually("the peer is reachable", SOON, || sandboxes[0].ping(&name))?;
    }
    let before = h1.agent_log()?.len();
    let agent = Pid::from_raw(h1.agent_pid()?.try_into()?).context("a pid")?;
    for _ in 0..150 {
        kill_process(agent, Signal::STOP)?;
        sleep(Duration::from_millis(160));
        kill_process(agent, Signal::CONT)?;
        sleep(Duration::from_micros(500));
    }
    lab.converged()?;
    let log = h1.agent_log()?;
    ensure!(!log[before..].contains("peer is unreachable"), "{}", &log[before..]);
    Ok(())
}
