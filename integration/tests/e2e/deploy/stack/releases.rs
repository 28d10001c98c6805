//! Saved releases: where they are stored, and the commands that deploy them without the files.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Lab, Scenario};
use serde_json::{Value, json};

use crate::deploy::fleet::Fleet;
use crate::deploy::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("stack::releases_scale_update_and_roll_back_without_files", 3, daily_work)
            .full_tier(),
        scenario("stack::releases_of_up_describe_what_runs", 2, releases_of_up).full_tier(),
        scenario("stack::releases_never_undo_later_changes", 2, later_changes).full_tier(),
        scenario("stack::releases_come_only_from_intact_copies_on_managers", 3, damaged)
            .full_tier(),
    ]
}

const WEB: &str = "
services:
  web:
    <<: *idle
    secrets: [key]
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h2]}}
secrets:
  key: {file: key.txt}
";

/// Runs a command line, and returns its standard output.
pub(super) fn run(fleet: &Fleet<'_>, host: usize, line: &str) -> Result<String> {
    fleet.overlayd(host, &Vec::from_iter(line.split(' ')))?.ok()
}

fn refuses(fleet: &Fleet<'_>, host: usize, line: &str, words: &[&str]) -> Result<()> {
    fleet.overlayd(host, &Vec::from_iter(line.split(' ')))?.explains(1, words).map(drop)
}

/// One field of each release.
pub(super) fn history(fleet: &Fleet<'_>, field: &str) -> Result<Value> {
    let releases: Vec<Value> = serde_json::from_str(&run(fleet, 1, "stack history shop --json")?)?;
    Ok(releases.iter().map(|release| release[field].clone()).collect())
}

/// The directory of a host's releases.
fn directory(fleet: &Fleet<'_>, host: usize) -> String {
    format!("{}/shop/releases", fleet.lab.host(host).state_directory().display())
}

/// The modes of the release files on each host.
fn modes(fleet: &Fleet<'_>) -> Result<Vec<String>> {
    let on_host = |host| {
        let script = r#"[ ! -d "$0" ] || find "$0" -type f -printf '%m '"#;
        let modes = fleet.lab.host(host).exec(&["sh", "-c", script, &directory(fleet, host)])?;
        Ok(modes.trim().to_owned())
    };
    (1..=fleet.engines.len()).map(on_host).collect()
}

fn daily_work(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    for key in ["first", "second", "second"] {
        let path = write(lab.host(1), "key.txt", key)?;
        fleet.stack_deploy(WEB, &["--detach=false", "-q"])?.ok()?;
        fs::remove_file(path)?;
    }
    let first = fleet.containers("web")?.concat();
    run(&fleet, 2, "service scale shop_web=2")?;
    fleet.has("web", &[0, 2, 0])?;
    ensure!(fleet.containers("web")?[1].contains(&first[0]), "scaling replaced a replica");
    ensure!(history(&fleet, "description")? == json!(["deploy", "deploy", "scale web=2"]));

    run(&fleet, 2, "stack rollback shop --to 1")?;
    fleet.has("web", &[0, 1, 0])?;
    ensure!(fleet.exec(2, "web", "busybox cat /run/secrets/key")? == "first");
    ensure!(run(&fleet, 2, "stack rollback shop --to 1")?.contains("shop is up to date"));

    fleet.engines[1].docker(&["tag", "image", "image:2"])?;
    run(&fleet, 2, "service update --no-resolve-image --image image:2 web")?;
    ensure!(run(&fleet, 1, "stack ps shop")?.contains("image:2"));
    let plan = run(&fleet, 1, "stack rollback shop --dry-run")?;
    ensure!(plan.contains("release 4") && plan.contains("web: image: image:2 ("), "{plan}");
    ensure!(history(&fleet, "number")? == json!([3, 4, 5]));
    ensure!(modes(&fleet)? == ["660 660 660", "660 660 660", ""], "{:?}", modes(&fleet));
    refuses(&fleet, 3, "service scale web=3", &["needs a manager"])?;

    run(&fleet, 2, "stack rm shop")?;
    fleet.has("web", &[0, 0, 0])?;
    ensure!(modes(&fleet)?.concat().is_empty());
    ensure!(!run(&fleet, 1, "network ls")?.contains("shop_default"));
    fleet.overlayd(1, &["stack", "rm", "shop"])?.explains(0, &["Nothing found in stack: shop"])?;
    refuses(&fleet, 1, "stack rollback shop", &["there is no stack shop"])
}

fn two_services(page: &str) -> String {
    let service = format!("{{<<: *idle, environment: [PAGE={page}], x-overlayd: {{nodes: [h1]}}}}");
    format!("services:\n  web: {service}\n  api: {service}\n")
}

fn releases_of_up(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let page = |service| fleet.exec(1, service, "printf %s $PAGE");
    fleet.up(&two_services("v1"))?.ok()?;
    ensure!(modes(&fleet)?.concat().is_empty(), "`up` saved secrets without being asked");
    for line in ["service scale web=2", "stack rollback shop", "node drain h1 --move --dry-run"] {
        refuses(&fleet, 1, line, &["no saved release", "--save"])?;
    }
    ensure!(run(&fleet, 1, "up --save")?.contains("shop is up to date"));

    fleet.write(1, &two_services("v2"))?;
    run(&fleet, 1, "up web")?;
    run(&fleet, 2, "service scale api=2 web=2")?;
    fleet.has("api", &[2, 0])?;
    ensure!([page("web")?, page("api")?] == ["v2", "v1"]);

    let with_cache = two_services("v3") + "  cache: *idle\n";
    let refused = fleet.stack_deploy(&with_cache, &[])?;
    ensure!(refused.stdout.is_empty(), "{refused}");
    refused.explains(1, &["--switch-dialect"])?;
    fleet.stack_deploy(&with_cache, &["--switch-dialect"])?.ok()?;
    refuses(&fleet, 1, "up --dry-run", &["was deployed with `overlayd stack deploy`"])?;
    run(&fleet, 2, "stack rollback shop")?;
    ensure!([page("web")?, page("api")?] == ["v2", "v1"]);
    fleet.has("cache", &[0, 0])?;
    run(&fleet, 1, "up --dry-run")?;
    run(&fleet, 1, "down")?;
    ensure!(modes(&fleet)?.concat().is_empty());
    Ok(())
}

fn later_changes(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = |page: &str, more: &str| {
        format!(
            "services:\n  web:\n    <<: *server\n    environment: [PAGE={page}]\n    \
             deploy: {{update_config: {{failure_action: pause}}}}\n    {more}\n"
        )
    };
    for page in ["v1", "v2"] {
        fleet.write(1, &stack(page, ""))?;
        run(&fleet, 1, "up --save")?;
    }
    fleet.up(&stack("broken", ""))?.explains(1, &["paused"])?;
    ensure!(modes(&fleet)? == ["660 660", "660 660"], "a failed release stays");
    for line in ["service scale web=2", "service update --image image web"] {
        refuses(&fleet, 2, line, &["did not finish"])?;
    }
    ensure!(run(&fleet, 2, "stack rollback shop")?.contains("return to release 2"));
    fleet.has("web", &[1, 0])?;
    ensure!(fleet.exec(1, "web", "printf %s $PAGE")? == "v2");

    // A rollout is undone, even if it has the version of an earlier release.
    fleet.write(1, &stack("v1", ""))?;
    run(&fleet, 1, "rollout")?;
    refuses(&fleet, 2, "stack rebalance shop --dry-run", &["another version than release 2"])?;
    ensure!(run(&fleet, 2, "stack rollback shop")?.contains("return to release 2"));

    fleet.write(1, &stack("v2", "x-overlayd: {allow_from: []}"))?;
    run(&fleet, 1, "apply")?;
    for line in ["service scale web=2", "stack rebalance shop", "node drain h1 --move"] {
        refuses(&fleet, 1, line, &["would undo changes to service shop_web"])?;
    }
    ensure!(lab.host(1).json(&["node", "inspect", "h1"])?["drained"] != true);

    // Lab hosts share a file system, so the file is missing on both.
    let path = write(lab.host(1), "state.json", "{}")?;
    fleet.up(&stack("v2", "volumes: [./state.json:/state.json]"))?.ok()?;
    fs::remove_file(path)?;
    refuses(&fleet, 2, "service scale web=2", &["lacks", "state.json", "writable mount"])
}

fn damaged(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    for key in ["first", "second"] {
        write(lab.host(1), "key.txt", key)?;
        fleet.stack_deploy(WEB, &[])?.ok()?;
    }
    let edit = |host, script: &str| {
        let script = format!(r#"mkdir -p "$0" && cd "$0" && {script}"#);
        let (own, first) = (directory(&fleet, host), directory(&fleet, 1));
        lab.host(host).exec(&["sh", "-c", &script, &own, &first])
    };
    for damage in [r#"sed -i 's/"sleep"/"false"/' *"#, "sed -i '2s/s/z/' *"] {
        edit(1, damage)?;
        ensure!(history(&fleet, "managers")? == json!([["h2"], ["h2"]]));
        run(&fleet, 1, "stack rebalance shop")?;
        ensure!(history(&fleet, "managers")? == json!([["h1", "h2"], ["h1", "h2"]]));
    }

    // Only the worker has the current release, and the managers have an older one.
    edit(3, r#"cp "$1"/* ."#)?;
    for manager in [1, 2] {
        edit(manager, "rm $(grep -lx second *)")?;
    }
    refuses(&fleet, 1, "service scale web=2", &["no reachable manager has release 2"])?;
    fleet.stack_deploy(WEB, &[])?.ok()?;
    run(&fleet, 1, "service scale web=2")?;
    ensure!(modes(&fleet)?[2].is_empty(), "the worker keeps releases");

    let removal = fleet.overlayd(2, &["stack", "rm", "shop", "--skip-host", "h1"])?;
    removal.explains(1, &["stay on h1"])?;
    run(&fleet, 2, "stack rm shop")?;
    ensure!(modes(&fleet)?.concat().is_empty());
    Ok(())
}
