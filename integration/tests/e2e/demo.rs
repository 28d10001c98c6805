//! `overlayd demo`: a whole cluster on one machine, which leaves nothing behind.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Finished, Job, Lab, Scenario, binary, eventually};
use rustix::process::Signal;

pub(crate) fn scenarios() -> Vec<Scenario> {
    // A single scenario, because a machine can run only one demo at a time.
    vec![
        Scenario::new("demo::starts_responds_and_leaves_nothing", 0, |lab| {
            stands_answers_and_leaves_nothing(lab)?;
            a_killed_one_is_cleared_away(lab)
        })
        .full_tier(),
    ]
}

fn stands_answers_and_leaves_nothing(lab: &Lab) -> Result<()> {
    let demo = start(lab)?;
    for n in ["1", "2", "3"] {
        let overlayd = binary()?.to_string_lossy().into_owned();
        eventually("the host is in sync", Duration::from_secs(60), || {
            let status =
                overlayd_demo(lab, &["exec", n, "--", &overlayd, "status", "--json"])?.ok()?;
            let status: serde_json::Value = serde_json::from_str(&status)?;
            ensure!(status["phase"] == "joined" && status["members"]["alive"] == 3, "{status}");
            ensure!(status["data_plane"]["in_sync"] == true, "{status}");
            Ok(())
        })?;
    }
    let printed = demo.stdout();
    let url = printed.split_whitespace().find(|word| word.starts_with("http://127.0.0.1:"));
    let url = url.context("the demo prints no dashboard URL")?;
    eventually("the dashboard shows the demo's traffic", Duration::from_secs(60), || {
        let mut curl = lab.command("curl");
        curl.args(["-fsS", "--noproxy", "*", url]);
        let page = Job::start(curl, &lab.directory())?.wait(Duration::from_secs(30))?.ok()?;
        // Only the background traffic goes from billing to web.
        let flows = ["guest to db, 80/tcp, denied", "billing to web, 80/tcp, allowed"];
        ensure!(flows.iter().all(|flow| page.contains(flow)), "{page}");
        Ok(())
    })?;
    traffic_is_encrypted(lab)?;
    ensure!(
        overlayd_demo(lab, &["exec", "2", "--", "sh", "-c", "exit 5"])?.code == 5,
        "an exit code is lost"
    );
    // A second demo is rejected.
    overlayd_demo(lab, &[])?.explains(1, &["demo down"])?;
    let done = demo.stop(Signal::INT, Duration::from_secs(30))?;
    ensure!(done.code == 0 || done.code == 130, "{done}");
    nothing_is_left()
}

/// Captures the background traffic at the demo's switch.
fn traffic_is_encrypted(lab: &Lab) -> Result<()> {
    let mut tcpdump = lab.command("ip");
    tcpdump.args("netns exec ovd-fabric tcpdump -n -A -i any -c 200".split(' '));
    tcpdump.arg("udp and not port 7947");
    let packets = Job::start(tcpdump, &lab.directory())?.wait(Duration::from_secs(60))?.ok()?;
    ensure!(packets.contains(".7949: UDP"), "{packets}");
    ensure!(!packets.contains(".7948: ") && !packets.contains("HTTP/"), "{packets}");
    Ok(())
}

fn a_killed_one_is_cleared_away(lab: &Lab) -> Result<()> {
    let demo = start(lab)?;
    demo.stop(Signal::KILL, Duration::from_secs(5))?;
    let again = start(lab)?;
    overlayd_demo(lab, &["down"])?.ok()?;
    again.wait(Duration::from_secs(30))?;
    nothing_is_left()?;
    // `down` succeeds when no demo is running.
    overlayd_demo(lab, &["down"])?.ok().map(drop)
}

/// Starts the demo and waits until it prints its suggested commands.
fn start(lab: &Lab) -> Result<Job> {
    let mut command = lab.command(binary()?);
    // The demo's clients must ignore a proxy.
    command.arg("demo").env("HTTP_PROXY", "http://127.0.0.1:9");
    let mut demo = Job::start(command, &lab.directory())?;
    demo.expect_output("demo exec", Duration::from_secs(90))?;
    Ok(demo)
}

fn overlayd_demo(lab: &Lab, args: &[&str]) -> Result<Finished> {
    let mut command = lab.command(binary()?);
    command.arg("demo").args(args);
    Job::start(command, &lab.directory())?.wait(Duration::from_secs(60))
}

fn nothing_is_left() -> Result<()> {
    eventually("nothing of the demo is left", Duration::from_secs(10), || {
        for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
            ensure!(
                !entry.file_name().to_string_lossy().starts_with("ovd-"),
                "{:?} is left",
                entry.path()
            );
        }
        ensure!(
            !fs::read_to_string("/proc/self/mountinfo")?.contains("overlayd-demo"),
            "a mount is left"
        );
        for entry in fs::read_dir("/proc")?.flatten() {
            let command = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let command = String::from_utf8_lossy(&command).into_owned();
            ensure!(!command.contains("overlayd-demo"), "{:?} is left: {command}", entry.path());
        }
        for place in ["/run/overlayd-demo", "/tmp/overlayd-demo"] {
            ensure!(!Path::new(place).exists(), "{place} is left");
        }
        Ok(())
    })
}
