//! `overlayd logs` and `overlayd service logs`.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::logs::are_merged_and_outlive_their_containers", 2, merged).full_tier(),
        scenario("stack::logs::of_a_rollback_are_kept_if_the_disk_allows", 1, saved).full_tier(),
        scenario("stack::logs::are_followed_despite_a_slow_host", 2, slow_host).full_tier(),
    ]
}

const TALKERS: &str = "
services:
  Talk: {<<: *idle, deploy: {replicas: 3, update_config: {monitor: 100ms}}}
";

/// The lines without their prefixes, joined with commas.
fn texts(output: &str) -> String {
    Vec::from_iter(output.lines().filter_map(|line| Some(line.split_once(" | ")?.1))).join(",")
}

fn merged(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(TALKERS)?.ok()?;
    let hosts = fleet.engines.iter().zip(fleet.containers("Talk")?);
    let replicas: Vec<_> =
        hosts.flat_map(|(engine, ids)| ids.into_iter().map(move |id| (engine, id))).collect();
    let say = |number: usize| {
        let (engine, id) = &replicas[number % 3];
        let script = format!("echo {number} >/proc/1/fd/{}", 1 + number % 2);
        engine.docker(&["exec", id, "sh", "-c", &script]).map(drop)
    };
    (0..6).try_for_each(say)?;
    let logs =
        |flags: &[&str]| fleet.overlayd(2, &[&["service", "logs", "shop_talk"], flags].concat());
    let prints = |flags: &[&str], expected: &str| {
        let output = logs(flags)?.ok()?;
        ensure!(texts(&output) == expected, "{flags:?}: {output}");
        Ok(())
    };
    let timed = logs(&["--timestamps"])?.ok()?;
    let time =
        |index| timed.lines().nth(index).and_then(|line| line.split(' ').nth(3)).context("no time");
    let period = ["--since", time(1)?, "--until", time(5)?];
    // The flags round down to milliseconds.
    prints(&period, "1,2,3,4")?;
    logs(&["--previous"])?.explains(1, &["no saved logs", "up --save"])?;

    let mut follower = lab.host(2).spawn(&["logs", "-p", "shop", "--follow", "--tail", "1"])?;
    follower.until("the backlog", RUN, |output| output.find("| 5"))?;
    say(6)?;
    eventually("a new line follows the backlog", RUN, || {
        ensure!(texts(&follower.stdout()) == "3,4,5,6", "{}", follower.stdout());
        Ok(())
    })?;
    drop(follower);

    fleet.write(1, &TALKERS.replace("replicas: 3", "replicas: 0"))?;
    fleet.overlayd(1, &["up", "--save"])?.ok()?;
    prints(&[&period[..], &["--previous"]].concat(), "1,2,3,4")?;
    prints(&["--previous", "--tail", "1"], "4,5,6")
}

fn saved(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let deploy = |page: &str| {
        let script = format!("echo serving {page}; test {page} != broken && sleep 3600");
        let web = format!("{{<<: *idle, command: [sh, -c, '{script}']}}");
        fleet.stack_deploy(&format!("services: {{web: {web}}}"), &[])
    };
    let previous = || fleet.overlayd(1, &["logs", "-p", "shop", "--previous"]);
    deploy("one")?.ok()?;
    previous()?.explains(1, &["omit --previous"])?;
    deploy("two")?.ok()?;
    ensure!(texts(&previous()?.ok()?) == "serving one");
    deploy("broken")?.explains(1, &["rolled back"])?;
    let output = previous()?.ok()?;
    ensure!(texts(&output).split(',').all(|text| text == "serving broken"), "{output}");
    fleet.overlayd(1, &["stack", "rm", "shop"])?.ok()?;
    previous()?.explains(1, &["no saved logs"])?;

    deploy("one")?.ok()?;
    // A file in place of the directory makes the write fail, as a full disk does.
    fleet.intercept_docker(
        1,
        r#"[ "$1" != stop ] || : >~/../data-shared/state/overlayd/h1/shop/logs"#,
    )?;
    deploy("two")?.explains(0, &["notice: cannot save the log"])
}

fn slow_host(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(TALKERS)?.ok()?;
    fleet.exec(1, "Talk", "printf '%0100000d\\n' 0 >/proc/1/fd/1")?;
    fleet.exec(2, "Talk", "echo late >/proc/1/fd/1")?;
    fleet.intercept_docker(2, r#"[ "$1 $2" != "logs --timestamps" ] || sleep 3600"#)?;
    let mut follower = lab.host(1).spawn(&["service", "logs", "-f", "talk"])?;
    follower.until("a notice", RUN, |output| output.find("h2 is slow"))?;
    follower.until("the line of h2", RUN, |output| output.find("| late"))?;
    let printed = texts(&follower.stdout()).replace(',', "");
    ensure!(printed == "0".repeat(100_000) + "late", "{}", printed.replace("000", ""));
    Ok(())
}
