//! State that belongs to the cluster: releases, secrets and configs.

use anyhow::{Result, ensure};
use integration::{Finished, Host, Lab, Laptop, Scenario, eventually, eventually_empty};

use super::releases::run;
use super::{DEPLOY, HEADER};
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    let full = |name: &str, hosts, test| {
        scenario(&format!("stack::team::{name}"), hosts, test).full_tier()
    };
    vec![
        full("a_colleague_rolls_back_what_a_deleted_user_deployed", 1, two_users),
        full("stored_secrets_reach_only_their_containers", 3, secrets),
        full("a_secret_of_an_unsaved_project_is_in_use", 1, unsaved_project),
        full("a_former_manager_keeps_no_secrets", 4, former_managers),
        full("a_later_mount_is_outside_the_first_users_home", 1, later_mount),
        full("a_backup_from_a_laptop_restores_releases_and_secrets", 1, backup),
    ]
}

const STACK: &str = "
services:
  web:
    <<: *idle
    secrets: [key]
    configs: [key]
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h1]}}
secrets: {key: {external: true}}
configs: {key: {external: true}}
";

pub(super) fn shell(host: &Host, script: &str) -> Result<Finished> {
    let mut command = host.command("sh");
    command.args(["-ec", script]);
    host.spawn_command(command)?.wait(RUN)
}

/// The files of the deployer's state on a host.
pub(super) fn state_files(host: &Host, pattern: &str) -> Result<String> {
    let state = host.state_directory();
    host.exec(&["find", &state.to_string_lossy(), "-type", "f", "-path", pattern])
}

fn two_users(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let host = lab.host(1);
    // Root has used the directory before the group exists.
    shell(host, "echo first | overlayd config create early -")?.ok()?;
    let sockets = format!("$OVERLAYD_SOCKET {}", fleet.engines[0].at("docker.sock"));
    shell(
        host,
        &format!("chgrp 60910 {sockets}; chmod 660 {sockets}; chmod o+x $OVERLAYD_RUN_DIR"),
    )?
    .ok()?;
    let login = |user: u32, group: u32, script: &str| {
        shell(
            host,
            &format!(
                "install -d -m 700 -o {user} ovt-{user}; cd ovt-{user}
             HOME=$PWD setpriv --reuid {user} --regid {user} --groups {group} sh -ec '{script}'"
            ),
        )
    };
    let as_user = |user, script: &str| login(user, 60910, script)?.ok();
    let page = || fleet.exec(1, "web", "busybox cat /site/pages/index /run/secrets/key");
    fleet.write(1, "services: {web: {<<: *idle, volumes: ['./site:/site:ro'], secrets: [{source: key, uid: '999', mode: 0400}]}}\nsecrets: {key: {external: true}}")?;

    as_user(60902, "printf s3cret | overlayd secret create key -")?;
    for version in ["v1", "v2"] {
        let files =
            format!("cp ../compose.yaml .; mkdir -p site/pages; echo {version} >site/pages/index");
        as_user(60901, &format!("{files}; overlayd up --save"))?;
    }
    shell(host, "rm -r ovt-60901; docker restart $(docker ps -q)")?.ok()?;
    ensure!(page()? == "v2\ns3cret");
    ensure!(fleet.exec(1, "web", "busybox stat -c %a,%u /run/secrets/key")? == "400,999");
    as_user(60902, "overlayd service scale shop_web=2; overlayd stack rollback shop --to 1")?;
    ensure!(page()? == "v1\ns3cret");
    run(&fleet, 1, "service scale shop_web=2")?;

    let read = format!("ls {}", host.state_directory().display());
    login(60903, 60903, &read)?.explains(2, &["Permission denied"])?;
    as_user(60902, "overlayd stack rm shop")?;
    eventually_empty("the other users' copies are deleted", RUN, || {
        shell(host, "find $OVERLAYD_DATA_DIR-shared -name index -o -type f -path '*/shop/*'")?.ok()
    })?;

    // The stack keeps its first directory, so the file of a second checkout is copied there.
    let stack = |volumes| {
        format!("services: {{web: {{<<: *idle, user: '70', volumes: [./data:/data, {volumes}]}}}}")
    };
    fleet.write(1, &stack(""))?;
    as_user(60902, "mkdir -p second; cp ../compose.yaml .; overlayd up")?;
    fleet.write(1, &stack("./private:/private"))?;
    for version in ["v1", "v2"] {
        write(host, "private", version)?;
        shell(host, "install -m 660 -o 70 -g 60910 private compose.yaml ovt-60902/second")?.ok()?;
        as_user(60902, "cd second; overlayd up")?;
        let seen = fleet.exec(1, "web", "busybox chmod 600 /private; busybox cat /private")?;
        ensure!(seen == version, "{seen}");
    }
    Ok(())
}

fn later_mount(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let host = lab.host(1);
    let base = host.home().join(".local/state/overlayd/h1/shop/data/project");
    fleet.write(1, "services: {web: *idle}")?;
    shell(
        host,
        &format!(
            "mkdir -p {0}; cp compose.yaml {0}; cd {0}; overlayd up; rm compose.yaml",
            base.display()
        ),
    )?
    .ok()?;
    fleet.up("services: {web: {<<: *idle, volumes: ['./uploads:/uploads']}}")?.ok()?;
    ensure!(host.home().join("uploads").is_dir() && !base.join("uploads").exists());
    Ok(())
}

fn store_both(host: &Host) -> Result<()> {
    write(host, "value", "hunter2 $X\n\u{0}ü")?;
    shell(
        host,
        "overlayd secret create -l tier=db key - <value; echo site | overlayd config create key -",
    )?
    .ok()
    .map(drop)
}

fn secrets(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let mounted = || fleet.exec(1, "web", "busybox cat /run/secrets/key /key");
    fleet
        .stack_deploy(STACK, &[])?
        .explains(1, &["external secret `key`", "overlayd secret create"])?;
    store_both(h2)?;
    for (line, error) in [
        ("echo other | overlayd secret create key -", "exists already"),
        ("overlayd secret create empty /dev/null", "is empty"),
        ("overlayd secret create large /dev/zero", "exceeds 500 KiB"),
        ("echo other | overlayd secret create ../key -", "not a valid name"),
        ("overlayd secret rm key absent", "there is no secret absent"),
    ] {
        shell(h1, line)?.explains(1, &[error])?;
    }
    shell(h3, "overlayd secret ls")?.explains(1, &["needs a manager"])?;
    ensure!(run(&fleet, 1, "secret ls -f label=tier=db --format {{.Name}}")?.trim() == "key");
    ensure!(run(&fleet, 1, "secret ls -q -f name=other")?.is_empty());
    ensure!(run(&fleet, 1, "config inspect key")?.contains(r#""Data": "c2l0ZQo=""#));
    run(&fleet, 1, "secret inspect key")?;
    ensure!(!run(&fleet, 1, "stack ls")?.contains("store"));

    let plan = fleet.stack_deploy(STACK, &[])?.ok()?;
    ensure!(
        plan.contains("take secret key from the store") && plan.contains("take config key"),
        "{plan}"
    );
    for host in lab.hosts() {
        let search = "! grep -rlE 'hunter[2]|aHVudGVy[M]' $OVERLAYD_DATA_DIR ../jobs";
        shell(host, search)?.ok()?;
    }
    ensure!(state_files(h3, "*")?.is_empty());
    ensure!(mounted()? == "hunter2 $X\n\u{0}üsite");
    shell(h1, &format!("mkdir secrets; cp {}/value secrets/key", h2.home().display()))?.ok()?;
    let same = fleet.stack_deploy(STACK, &["--secrets-dir", "secrets"])?.ok()?;
    ensure!(same.contains("shop is up to date") && !same.contains("take secret"), "{same}");
    fleet.stack_deploy(STACK, &["--secrets-dir", "mistyped"])?.explains(1, &["mistyped/key"])?;

    fleet.stack_deploy(STACK, &[])?.ok()?;

    // Concurrent commands wait for the store, and `rm` takes only the unused values.
    let spares = "for n in 1 2 3 4 5 6; do echo $n | overlayd secret create spare$n - & done; wait";
    ensure!(shell(h1, spares)?.ok()?.lines().count() == 6);
    shell(h1, "overlayd secret rm $(overlayd secret ls -q)")?
        .explains(1, &["secret key is in use by shop_web"])?;
    ensure!(run(&fleet, 1, "secret ls --format {{.Name}}")?.trim() == "key");

    // A manager that has missed a change never supplies the old value.
    shell(h2, "printf new | overlayd secret create --replace --skip-host h1 key -")?
        .explains(0, &["stay on h1"])?;
    fleet
        .stack_deploy(STACK, &["--skip-host", "h2"])?
        .explains(1, &["no reachable manager has the current"])?;
    fleet.stack_deploy(STACK, &[])?.ok()?;
    ensure!(mounted()? == "newsite");
    ensure!(state_files(h1, "*/.store/*")?.lines().count() == 1);
    run(&fleet, 1, "secret inspect --skip-host h2 key")?;

    let earlier = run(&fleet, 1, "stack rollback shop")?;
    ensure!(mounted()? == "newsite", "{earlier}");

    let unrelated = h2.state_directory().join(".store/releases").join("0".repeat(64));
    std::fs::write(&unrelated, "from the other side of a partition")?;
    shell(h1, "echo spare | overlayd config create spare -")?.explains(0, &["not in effect"])?;
    ensure!(unrelated.exists());

    for host in [h1, h2] {
        std::fs::remove_dir_all(host.state_directory().join(".store"))?;
    }
    shell(h1, "overlayd stack rollback shop")?.explains(1, &["no reachable manager has the"])?;
    run(&fleet, 1, "service scale shop_web=2")?;
    shell(h1, "echo again | overlayd secret create key -")?.explains(1, &["--discard-lost"])?;
    shell(h1, "echo again | overlayd secret create --discard-lost key -")?.ok()?;
    // The config comes from the release.
    run(&fleet, 1, "stack rollback shop")?;
    ensure!(mounted()? == "again\nsite");

    for value in ["leaked", "rotated"] {
        shell(h1, &format!("printf {value} >secrets/key; printf site >secrets/site"))?.ok()?;
        let stack = STACK.replace(
            "configs: {key: {external: true",
            "configs: {key: {name: site, external: true",
        );
        fleet.stack_deploy(&stack, &["--secrets-dir", "secrets"])?.ok()?;
    }
    let rollback = run(&fleet, 1, "stack rollback shop")?;
    ensure!(mounted()? == "rotatedsite", "{rollback}");
    Ok(())
}

fn unsaved_project(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let host = lab.host(1);
    store_both(host)?;
    fleet
        .up("services: {web: {<<: *idle, secrets: [key]}}\nsecrets: {key: {external: true}}")?
        .ok()?;
    shell(host, "overlayd secret rm key")?.explains(1, &["in use by shop_web"])?;
    shell(host, "overlayd config rm key; overlayd down; overlayd secret rm key")?.ok().map(drop)
}

fn former_managers(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    let releases = |host| anyhow::Ok(state_files(host, "*/releases/[!.]*")?.lines().count());
    store_both(h1)?;
    fleet.stack_deploy(STACK, &[])?.ok()?;
    shell(h1, "overlayd node promote h3 --skip-host h3")?
        .explains(0, &["cannot copy the cluster's secrets", "cannot copy the saved releases"])?;
    lab.converged()?;
    eventually("status reports h3", RUN, || {
        let status = shell(h1, "overlayd status")?;
        ensure!(status.stdout.contains("the manager h3 has no copy"), "{status}");
        Ok(())
    })?;

    shell(h1, "overlayd node rm h2 --skip-host h3")?.fails(1)?;
    ensure!(releases(h2)? == 2, "a refused removal has deleted releases");
    let blocked = h1.state_directory().join("shop/releases");
    std::fs::remove_dir_all(&blocked)?;
    std::fs::write(&blocked, "")?;
    shell(h1, "overlayd node demote h2 --skip-host h3")?
        .explains(0, &["h2 keeps the saved releases of shop", "deleted the cluster's secrets"])?;
    ensure!(releases(h2)? == 1, "the only copy was deleted");
    std::fs::remove_file(&blocked)?;

    lab.converged()?;
    shell(h1, "overlayd node demote h2 --skip-host h3")?
        .explains(1, &["h2: deleted", "already a worker"])?;
    ensure!([releases(h2)?, releases(h3)?] == [0, 0]);
    shell(h3, "overlayd node rm --force h1")?
        .explains(0, &["h1: deleted the saved releases of shop"])?;
    ensure!([releases(h1)?, releases(h3)?] == [0, 2]);
    write(h3, "stack.yml", &format!("{HEADER}{}", STACK.replace("h1", "h3")))?;
    fleet.overlayd(3, &[&DEPLOY[..], &["shop"]].concat())?.ok()?;
    ensure!(fleet.exec(3, "web", "busybox cat /key")? == "site");

    run(&fleet, 3, "node promote h4")?;
    ensure!(releases(lab.host(4))? == releases(h3)?);
    ensure!(!shell(lab.host(4), "overlayd status")?.stdout.contains("has no copy"));
    let prepared = h3.state_directory().join("shop/swarm/secret-key");
    shell(h3, &format!("install -D /dev/null {}", prepared.display()))?.ok()?;
    // Its exit code says that it has missed a manager.
    shell(h3, "overlayd stack rm shop --skip-host h4")?;
    ensure!(!prepared.exists());
    let reports_releases = |expected: bool| {
        eventually("the status of h4", RUN, || {
            let status = shell(lab.host(4), "overlayd status")?;
            let report = "h4 still has releases of the removed stack shop";
            ensure!(status.stdout.contains(report) == expected, "{status}");
            Ok(())
        })
    };
    reports_releases(true)?;
    run(&fleet, 3, "stack rm shop")?;
    reports_releases(false)?;
    // No record names a stack that is only prepared.
    let [old, new] = [h3, lab.host(4)].map(|host| host.state_directory().join("blog/swarm"));
    std::fs::create_dir_all(&old)?;
    std::fs::write(old.join("secret-key"), b"\xff\0\n")?;
    shell(h3, "overlayd node leave")?
        .explains(0, &["h3: deleted the cluster's secrets", "h3: moved the secrets"])?;
    ensure!(!old.join("secret-key").exists());
    ensure!(std::fs::read(new.join("secret-key"))? == b"\xff\0\n");
    run(&fleet, 4, "secret inspect key").map(drop)
}

fn backup(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let host = lab.host(1);
    let laptop = Laptop::new(lab)?;
    store_both(host)?;
    let job = "services:\n  seed: {image: image, command: [sh, -c, 'true'], deploy: {mode: replicated-job}}";
    let stack = STACK.replace("services:", job);
    fleet.stack_deploy(&stack, &[])?.ok()?;
    run(&fleet, 1, "service scale shop_web=2")?;
    laptop.sh("overlayd backup default && grep -q aHVudGVy default")?.ok()?;
    laptop.sh("overlayd backup --no-secrets plain && ! grep -q aHVudGVy plain")?.ok()?;
    let saved = laptop.sh("overlayd backup --with-releases full; stat -c %a full")?.ok()?;
    ensure!(
        saved.contains("2 releases, secrets and configs") && saved.ends_with("600\n"),
        "{saved}"
    );

    shell(host, "docker rm -f $(docker ps -aq); rm -r $OVERLAYD_DATA_DIR-shared")?.ok()?;
    laptop.sh("overlayd backup --with-releases full")?.explains(1, &["no reachable manager"])?;
    host.stop_agent()?;
    let file = laptop.home().join("full");
    shell(
        host,
        &format!(
            "rm -rf $OVERLAYD_DATA_DIR $OVERLAYD_DATA_DIR-shared; overlayd restore {}",
            file.display()
        ),
    )?
    .ok()?;
    host.overlayd(&["teardown", "--purge"])?.explains(1, &["still has secrets", "node retire"])?;
    host.start_agent(&[])?;
    run(&fleet, 1, "stack rollback shop")?;
    fleet.has("web", &[1])?;
    ensure!(fleet.stack_deploy(&stack, &[])?.ok()?.contains("shop is up to date"));
    fleet.has("seed", &[0])
}
