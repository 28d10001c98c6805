//! The hosts' copies of secrets, configs and read-only mounts: their permissions, and their loss.

use anyhow::{Result, ensure};
use integration::{Lab, Scenario};

use super::fleet::Fleet;
use super::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("copies::permissions_change_in_place", 1, permissions).full_tier(),
        scenario("copies::missing_secret_is_restored", 1, missing_secret).full_tier(),
    ]
}

const STACK: &str = "
secrets:
  key: {file: ./key}
services:
  app:
    <<: *idle
    user: '1000'
    volumes: ['./app.conf:/app.conf:ro', './conf:/conf:ro']
    secrets: [key]
    deploy: {update_config: {monitor: 100ms}}
";

fn shell(fleet: &Fleet<'_>, script: &str) -> Result<String> {
    fleet.lab.host(1).exec(&["sh", "-ec", script])
}

fn deploy(lab: &Lab) -> Result<Fleet<'_>> {
    let fleet = Fleet::start(lab)?;
    let files =
        "umask 077; mkdir conf; echo text | tee key app.conf 'conf/a\nb'; ln -s gone conf/link";
    shell(&fleet, files)?;
    fleet.write(1, STACK)?;
    fleet.overlayd(1, &["up", "--save"])?.ok()?;
    Ok(fleet)
}

/// The path of the copy that the container mounts at `target`.
fn copy_of(fleet: &Fleet<'_>, target: &str) -> Result<String> {
    let format = r#"{{range .Mounts}}{{if eq .Destination "TARGET"}}{{.Source}}{{end}}{{end}}"#;
    let id = &fleet.containers("app")?[0][0];
    let path =
        fleet.engines[0].docker(&["inspect", "-f", &format.replace("TARGET", target), id])?;
    ensure!(path.contains("/shop/files/"), "{target} is {path}");
    Ok(path.trim().to_owned())
}

fn permissions(lab: &Lab) -> Result<()> {
    let fleet = deploy(lab)?;
    let expect = |expected: &str| {
        let script = "echo $(busybox stat -c %a:%u /app.conf /conf /run/secrets/key)";
        let found = fleet.exec(1, "app", script)?;
        ensure!(found.trim() == expected, "the permissions are {found}, not {expected}");
        Ok(())
    };
    let old = "600:0 700:0 444:0";
    let new = "644:0 750:1000 444:0";
    let containers = fleet.containers("app")?;
    shell(&fleet, "chmod 644 app.conf; chmod 750 conf; chmod 640 conf/a*; chown -R 1000 conf")?;
    let plan = fleet.overlayd(1, &["up", "--dry-run"])?.ok()?;
    ensure!(plan.contains("/app.conf on h1: 0600 0:0 -> 0644 0:0"), "{plan}");
    expect(old)?;

    let broken = format!("{STACK}  broken: {{<<: *idle, command: [/absent]}}\n");
    fleet.up(&broken)?.explains(1, &["was rolled back"])?;
    expect(old)?;

    fleet.up(STACK)?.ok()?;
    expect(new)?;
    fleet.exec(1, "app", "busybox cat /app.conf /conf/a*")?;
    ensure!(fleet.containers("app")? == containers, "the container was replaced");
    fleet.is_up_to_date(1, STACK)?;

    // Another user's checkout changes neither the copies nor the releases.
    shell(&fleet, "chown -R 1001 app.conf conf key")?;
    fleet.up(STACK)?.explains(0, &["the owner or mode of /conf"])?;
    expect(new)?;
    fleet.overlayd(1, &["stack", "rollback", "shop", "--dry-run"])?.prints(&["release 1"])?;

    fleet.overlayd(1, &["service", "scale", "shop_app=2"])?.ok()?;
    expect(new)?;
    fleet.overlayd(1, &["stack", "rollback", "shop", "--to", "1"])?.ok()?;
    expect(old)
}

fn missing_secret(lab: &Lab) -> Result<()> {
    let fleet = deploy(lab)?;
    let repair = || {
        let plan = fleet.up(STACK)?.ok()?;
        ensure!(plan.contains("lacks its copied files"), "{plan}");
        fleet.exec(1, "app", "busybox grep text /run/secrets/key")
    };
    let copy = copy_of(&fleet, "/run/secrets/key")?;
    shell(&fleet, &format!("rm '{copy}'"))?;
    let restarted = fleet.engines[0].docker(&["restart", "shop-app-1"]);
    shell(&fleet, &format!("test ! -e '{copy}'"))?;
    ensure!(restarted.is_err(), "the container started without its secret");
    repair()?;

    // Docker does this for a container whose bind mount may create its source.
    let copy = copy_of(&fleet, "/run/secrets/key")?;
    shell(&fleet, &format!("rm '{copy}'; mkdir '{copy}'"))?;
    repair()?;
    fleet.is_up_to_date(1, STACK)
}
