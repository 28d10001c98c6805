//! The soak test: a stack under steady writes goes through random chores and faults, and must
//! recover from each without a command. Only `integration/soak.sh` runs it.

mod cluster;
mod invariants;
pub(crate) mod load;
mod resources;
mod schedule;
mod stack;
mod steps;

use std::time::{Instant, SystemTime};

use anyhow::{Context, Result};
use integration::{Feature, Lab, Scenario};

use self::cluster::Cluster;
use self::load::Load;
use self::resources::Resources;
use self::schedule::{Kind, Schedule};
use self::stack::Stack;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let programs = [Feature::Docker, Feature::Ssh, Feature::Systemd, Feature::Traefik];
    let needs = [&[Feature::Soak], Feature::SERVICES, &programs].concat();
    vec![
        Scenario::new("soak::only_lasting_growth_is_a_leak", 0, |_| resources::test_leak_check())
            .needs(&needs),
        Scenario::new("soak::stack_survives_chores_and_faults", 3, soak).needs(&needs),
    ]
}

fn soak(lab: &Lab) -> Result<()> {
    let schedule = Schedule::from_environment()?;
    let _upstream_dns = lab.name_server("outside.example", lab.outside().parse()?)?;
    println!();
    log("booting the hosts");
    let mut cluster = Cluster::boot(lab)?;
    let result = deploy_and_run(&mut cluster, schedule);
    if let Err(error) = &result {
        log(&format!("FAILED: {error:#}"));
        cluster.print_diagnostics();
    }
    result
}

fn deploy_and_run(cluster: &mut Cluster<'_>, schedule: Schedule) -> Result<()> {
    cluster.install()?;
    log("deploying the stack");
    let mut stack = Stack::create(cluster)?;
    invariants::recovers(cluster, stack.version())?;
    let load = Load::start(cluster.lab, cluster.lab.hosts())?;
    let mut resources = Resources::default();
    let result = run_steps(cluster, &mut stack, &load, &mut resources, schedule);
    println!("\n{load}\n\n{resources}");
    result.and_then(|()| resources.level_off())
}

fn run_steps(
    cluster: &mut Cluster<'_>,
    stack: &mut Stack,
    load: &Load,
    resources: &mut Resources,
    schedule: Schedule,
) -> Result<()> {
    resources.sample(cluster)?;
    for (number, step) in (1..).zip(schedule) {
        let name = format!("step {number} {step}");
        log(&name);
        let mut run_and_check = || {
            let start = Instant::now();
            if step.kind.is_fault() {
                load.allow_failures();
            }
            steps::run(step, cluster, stack)?;
            let end = Instant::now();
            invariants::recovers(cluster, stack.version())?;
            let recovery = end.elapsed();
            let failures = load.forbid_failures();
            invariants::has_rows(cluster, &load.acknowledged())?;
            invariants::no_daemon_crashed(cluster)?;
            // A blackout restarts all processes, which would hide their growth.
            if step.kind != Kind::Blackout {
                resources.sample(cluster)?;
            }
            load.has_lost_nothing()?;
            log(&format!(
                "{name} passed: took {:.0?}, recovered in {recovery:.0?}, {failures} requests failed",
                end - start
            ));
            anyhow::Ok(())
        };
        run_and_check().context(name.clone())?;
    }
    log("waiting until all standbys have stopped");
    invariants::standbys_stop(cluster)?;
    load.has_lost_nothing()
}

fn log(message: &str) {
    println!("{} {message}", time_of_day());
}

/// The time in UTC, as in the printed journals.
fn time_of_day() -> String {
    let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}
