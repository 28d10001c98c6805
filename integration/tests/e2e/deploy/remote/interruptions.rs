//! A laptop that loses its network, and commands that are killed.

use anyhow::{Context, Result, ensure};
use integration::{HttpLoad, Job, Lab, Laptop, Scenario, eventually};
use rustix::process::Signal;

use super::{full, leaves_nothing, press_ctrl_c, write_stack};
use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::discovery_traefik::{addresses, serves};

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        full("interruptions::a_rerun_finishes_an_update_that_was_cut_off", 3, long_outage),
        full("interruptions::an_update_survives_a_short_outage", 2, short_outage),
        full("interruptions::killed_commands_leave_nothing", 2, killed_commands),
    ]
}

/// A replica becomes healthy when the test creates a file in it.
const STACK: &str = r#"
services:
  web:
    <<: *server
    environment: {PAGE: VERSION}
    ports: ["80:80"]
    healthcheck: {test: "test -e /tmp/ready", interval: 1s, retries: 3000}
    deploy: {mode: global, update_config: {order: start-first, monitor: 100ms}}
"#;

fn long_outage(lab: &Lab) -> Result<()> {
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    finish(&fleet, start_up(&laptop, "one")?, "one")?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);

    let up = update_one_replica(&fleet, &laptop, "two")?;
    laptop.disconnect()?;
    let failed = up.wait(RUN)?;
    ensure!(!failed.stderr.contains("no container runs"), "{}", failed.stderr);
    failed.explains(1, &["connection", "again"])?;
    laptop.has_no_leftovers()?;

    laptop.reconnect()?;
    finish(&fleet, laptop.spawn(&["up"])?, "two")?;
    load.has_lost_nothing()?;
    laptop.overlayd(&["up"])?.prints(&["shop is up to date"])?;
    laptop.has_no_leftovers()
}

fn short_outage(lab: &Lab) -> Result<()> {
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    finish(&fleet, start_up(&laptop, "one")?, "one")?;
    let mut up = update_one_replica(&fleet, &laptop, "two")?;
    laptop.disconnect()?;
    up.until("a reconnection", RUN, |output| output.find("was lost"))?;
    laptop.reconnect()?;
    finish(&fleet, up, "two")?;
    laptop.has_no_leftovers()
}

fn killed_commands(lab: &Lab) -> Result<()> {
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    finish(&fleet, start_up(&laptop, "one")?, "one")?;
    for (page, is_ctrl_c) in [("two", false), ("three", true)] {
        let interrupt = |job: Job| {
            let done = if is_ctrl_c { press_ctrl_c(job) } else { job.stop(Signal::KILL, RUN) }?;
            leaves_nothing(lab, &laptop).with_context(|| done.to_string())
        };
        interrupt(update_one_replica(&fleet, &laptop, page)?)?;
        finish(&fleet, laptop.spawn(&["up"])?, page)?;

        for (line, sign_of_life) in [
            ("logs web --follow", "h2 shop_web.h2"),
            ("service forward shop_web 0:80 --node h2", "127.0.0.1:"),
            ("events --since 1h --follow", "node h2 joined"),
            ("dashboard", "http://127.0.0.1:"),
        ] {
            let mut job = laptop.spawn(&line.split(' ').collect::<Vec<_>>())?;
            job.until(sign_of_life, RUN, |output| output.find(sign_of_life))?;
            interrupt(job)?;
        }

        laptop.disconnect()?;
        let logging_in = laptop.spawn(&["service", "ls"])?;
        eventually("ssh is connecting", RUN, || {
            ensure!(!laptop.namespace().exec(&["ss", "-Htn", "state", "syn-sent"])?.is_empty());
            Ok(())
        })?;
        interrupt(logging_in)?;
        laptop.reconnect()?;
    }
    Ok(())
}

fn start_up(laptop: &Laptop<'_>, page: &str) -> Result<Job> {
    write_stack(laptop, &STACK.replace("VERSION", page))?;
    laptop.spawn(&["up"])
}

/// Starts an update, and returns when it has replaced one replica and waits for the second.
fn update_one_replica(fleet: &Fleet<'_>, laptop: &Laptop<'_>, page: &str) -> Result<Job> {
    let mut up = start_up(laptop, page)?;
    let first = up.until("a started replica", RUN, |output| {
        (1..=fleet.engines.len()).find(|host| output.contains(&format!("on h{host}: started")))
    })?;
    fleet.exec(first, "web", ": >/tmp/ready")?;
    up.until("a second replica", RUN, |output| output.matches(": started").nth(1).map(drop))?;
    Ok(up)
}

/// Lets the replicas become healthy, and requires that `up` leaves one with `page` on each host.
fn finish(fleet: &Fleet<'_>, mut up: Job, page: &str) -> Result<()> {
    let hosts = 1..=fleet.engines.len();
    eventually("up exits", RUN, || {
        for host in hosts.clone() {
            // The host may have no running replica yet.
            let _ = fleet.exec(host, "web", ": >/tmp/ready");
        }
        ensure!(!up.is_running()?, "{}{}", up.stderr(), up.stdout());
        Ok(())
    })?;
    up.wait(RUN)?.ok()?;
    fleet.has("web", &vec![1; fleet.engines.len()])?;
    for host in hosts {
        let found = fleet.exec(host, "web", "echo $PAGE")?;
        ensure!(found == page, "h{host} has {found}");
    }
    serves(fleet.lab, SITE, page)
}
