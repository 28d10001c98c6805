//! The guide "Run a database", with the commands in its text. Two SSH users without `sudo` run them
//! from a laptop, while a client writes to PostgreSQL through the application.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use integration::recipes::{code_blocks, read_guide};
use integration::{Feature, Finished, Host, Lab, Laptop, Scenario, eventually};

use super::team::shell;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};
use crate::services::write;
use crate::soak::load::{Load, get};

const OVERRIDE: &str = "
version: '3.9'
services:
  db: {volumes: ['/usr:/usr:ro'], stop_signal: SIGINT}
  migrate: {volumes: ['/usr:/usr:ro']}
  web: {volumes: ['/usr:/usr:ro']}
";

/// Adds the SSH users, with a group that may use Docker and the agent.
pub(super) const ADD_USERS: &str = r#"
for user in 60901:ovt-ci 60902:ovt-ops; do
    install -d -m 700 -o "${user%:*}" "${user#*:}"
    echo "${user#*:}:*:${user%:*}:60910::$PWD/${user#*:}:/bin/sh" >>ssh/passwd
    echo "${user#*:}:*:::::::" >>ssh/shadow
done
chgrp 60910 $OVERLAYD_SOCKET docker/docker.sock
chmod 660 $OVERLAYD_SOCKET docker/docker.sock
chmod o+x $OVERLAYD_RUN_DIR
"#;

pub(super) fn scenarios() -> Vec<Scenario> {
    let all = [&needs()[..], &[Feature::Servers]].concat();
    vec![scenario("stack::the_database_guide_loses_no_row", 4, follow).needs(&all).full_tier()]
}

fn run_as(laptop: &Laptop<'_>, user: &str, script: &str) -> Result<Finished> {
    let mut command = laptop.command("sh");
    command.env("OVERLAYD_HOST", format!("ssh://{user}@192.0.2.1"));
    // No registry has the lab's images.
    command.args([
        "-ec",
        &script.replace("-c stack.yml", "-c stack.yml -c lab.yml --resolve-image never"),
    ]);
    laptop.spawn_command(command)?.wait(Duration::from_secs(240))
}

/// Checks the units, and returns the command that systemd would run.
fn dump_command(host: &Host, guide: &str) -> Result<String> {
    let [service, timer] = code_blocks(guide, "ini")[..] else { bail!("expected two units") };
    write(host, "shop-dump.service", service)?;
    write(host, "shop-dump.timer", timer)?;
    let findings =
        shell(host, "systemd-analyze verify ./shop-dump.service ./shop-dump.timer 2>&1")?.ok()?;
    ensure!(!findings.contains("shop-dump"), "{findings}");
    let (_, command) = service.split_once("ExecStart=").context("no command")?;
    Ok(command.replace("$$", "$").replace("%%", "%"))
}

fn follow(lab: &Lab) -> Result<()> {
    let guide = read_guide("run-a-database.md")?;
    let [deploy, migrate, roll_back, restore, relocate, retire, new_password] =
        code_blocks(&guide, "sh")[..]
    else {
        bail!("expected seven scripts")
    };
    let fleet = Fleet::start(lab)?;
    let manager = lab.host(1);
    for host in lab.hosts() {
        shell(host, ADD_USERS)?.ok()?;
    }
    write(manager, "app.py", include_str!("../../soak/app.py"))?;
    shell(manager, include_str!("database_guide/images.sh"))?.ok()?;
    let laptop = Laptop::new(lab)?;
    laptop.write("stack.yml", code_blocks(&guide, "yaml")[0])?;
    laptop.write("lab.yml", OVERRIDE)?;
    let pipeline = |script: &str| run_as(&laptop, "ovt-ci", script);
    let operator = |script: &str| run_as(&laptop, "ovt-ops", script)?.ok();
    let page = |path| get(lab.fabric(), manager.address().parse()?, path);
    let rows = || {
        anyhow::Ok(page("/rows")?.lines().map(str::parse).collect::<Result<BTreeSet<u64>, _>>()?)
    };

    pipeline(deploy)?.ok()?;
    let load = Load::start(lab, &lab.hosts()[..2])?;
    pipeline(migrate)?.ok()?;
    ensure!(page("/version")? == "2");
    operator(roll_back)?;
    pipeline(&migrate.replace("TAG=2", "TAG=broken"))?
        .explains(1, &["\"absent\" does not exist"])?;
    ensure!(page("/version")? == "1");
    load.has_lost_nothing()?;

    let refused = pipeline(retire)?;
    ensure!(refused.code == 1 && refused.stdout.contains("volume move shop_data"), "{refused}");
    load.allow_failures();
    let moved = operator(relocate)?;
    ensure!(moved.ends_with(code_blocks(&guide, "text")[0]), "{moved}");
    load.forbid_failures();
    operator(retire)?;
    ensure!(fleet.engines[2].docker(&["ps", "-aq"])?.is_empty());
    load.has_lost_nothing()?;
    let acknowledged = load.acknowledged();
    ensure!(rows()?.is_superset(&acknowledged), "an acknowledged row is lost");
    println!("{load}");
    drop(load);

    shell(manager, &format!("{} cat ???.dump >last", dump_command(manager, &guide)?))?.ok()?;
    fs::copy(manager.home().join("last"), laptop.home().join("Mon.dump"))?;
    page("/write/0")?;
    fleet.exec(4, "db", "psql -c 'CREATE TABLE later (id bigint REFERENCES orders)'")?;
    operator(restore)?;
    let restored = rows()?;
    ensure!(restored.is_superset(&acknowledged) && !restored.contains(&0));

    let password = || fleet.exec(4, "db", "cat /run/secrets/db_password");
    let before = password()?;
    operator(new_password)?;
    ensure!(
        password()? != before && eventually("the application connects", RUN, rows)? == restored
    );
    Ok(())
}
