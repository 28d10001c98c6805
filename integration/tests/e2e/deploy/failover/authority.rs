//! An agent starts and stops only the containers whose labels permit it.

use anyhow::{Result, ensure};
use integration::{Engine, Host, Lab, eventually};
use serde_json::{Value, json};

use super::service::{Service, fleet_with_one_manager, with_anchors};
use crate::docker::TIMEOUT;

const WORKER: &str = "
services:
  app: {<<: *idle, deploy: *quick, x-overlayd: {failover: {delay: 5s}}}
";

const PROJECT: &str = "--label=com.docker.compose.project=shop";
const SERVICE: &str = "--label=com.docker.compose.service=app";
const UP: &str = "--label=overlayd.up=true";
const STANDBY: &str = "--label=overlayd.standby=true";
const OTHER_PROJECT: &str = "--label=com.docker.compose.project=other";
const OTHER_SERVICE: &str = "--label=com.docker.compose.service=other";

/// The names and flags of stopped containers that no record of `app` may start.
const STOPPED: [(&str, &[&str]); 6] = [
    ("ovt-unlabelled", &[]),
    ("ovt-not-from-up", &[PROJECT, SERVICE, STANDBY]),
    ("ovt-other-project", &[OTHER_PROJECT, SERVICE, UP, STANDBY]),
    ("ovt-other-service", &[PROJECT, OTHER_SERVICE, UP, STANDBY]),
    ("ovt-replica", &[PROJECT, SERVICE, UP]),
    ("ovt-parked", &[PROJECT, SERVICE, UP, STANDBY]),
];

/// The same for running containers that no record of `app` may stop.
const RUNNING: [(&str, &[&str]); 5] = [
    ("ovt-running-unlabelled", &[]),
    ("ovt-running-not-from-up", &[PROJECT, SERVICE]),
    ("ovt-running-other-project", &[OTHER_PROJECT, SERVICE, UP]),
    ("ovt-running-other-service", &[PROJECT, OTHER_SERVICE, UP]),
    ("ovt-running-with-data", &[PROJECT, SERVICE, UP, "--volume=ovt-data:/data"]),
];

pub(super) fn forged_record(lab: &Lab) -> Result<()> {
    let fleet = fleet_with_one_manager(lab)?;
    fleet.up(&with_anchors(WORKER))?.ok()?;
    let worker = &fleet.engines[1];
    let standby = Service::new(&fleet, "app").idle_standbys()?.remove(0).id;
    let create = |(name, flags)| add_container(worker, &["create"], name, flags);
    let run =
        |(name, flags)| add_container(worker, &["run", "-d", "--restart=always"], name, flags);
    let others = STOPPED.into_iter().map(create).chain(RUNNING.into_iter().map(run));
    let others = others.collect::<Result<Vec<_>>>()?;
    let others: Vec<_> = others.iter().map(String::as_str).collect();
    let parked = others[STOPPED.len() - 1];
    worker.docker(&["rename", parked, &format!("ovt-parked-replaced-{parked}-no")])?;
    let replica = run(("ovt-stateless", &[PROJECT, SERVICE, UP]))?;
    let states = |ids: &[&str]| {
        let format = "{{.Name}} {{.State.Status}} {{.HostConfig.RestartPolicy.Name}} \
                      {{.State.StartedAt}}";
        worker.docker(&[&["inspect", "--format", format], ids].concat())
    };
    let becomes = |id: &str, state: &str| {
        eventually(&format!("the labelled container is {state}"), TIMEOUT, || {
            let found = states(&[id])?;
            ensure!(found.contains(state), "{found}");
            Ok(())
        })
    };
    let before = states(&others)?;

    // So many replicas are missing that every listed container is due. The real standby is last.
    let (stopped, running) = others.split_at(STOPPED.len());
    let standbys = [stopped, &[&standby]].concat();
    write_record(lab.host(1), 20, &standbys, &[running, &[&replica]].concat())?;
    becomes(&standby, "running no")?;
    becomes(&replica, "exited no")?;

    // Now every listed container is surplus. The real standby is the last to stop.
    write_record(lab.host(1), 1, &[&[standby.as_str()], running].concat(), &[])?;
    becomes(&standby, "exited no")?;
    let after = states(&others)?;
    ensure!(after == before, "{before}\nbecame\n{after}");
    Ok(())
}

/// Creates a container on the stack's network, and returns its short ID.
fn add_container(engine: &Engine<'_>, verb: &[&str], name: &str, flags: &[&str]) -> Result<String> {
    let common = ["--name", name, "--network=shop_default", "--stop-signal=KILL"];
    let id = engine.docker(&[verb, &common, flags, &["image", "sleep", "3600"]].concat())?;
    Ok(id[..12].to_owned())
}

/// Writes a deployment of `app` that names containers of host 2.
pub(super) fn write_record(
    manager: &Host,
    replicas: u32,
    standbys: &[&str],
    replaced: &[&str],
) -> Result<()> {
    let standbys: Value =
        standbys.iter().map(|id| json!({"node": "h2", "container": id})).collect();
    let record = json!({
        "project": "shop",
        "service": "app",
        "replicas": replicas,
        "nodes": {"h1": replicas},
        "failover": {"standbys": standbys, "delay_ms": 5000},
        "replaced_containers": {"h2": replaced},
    });
    let post = r#"curl -sS --fail-with-body --unix-socket "$OVERLAYD_SOCKET" \
        -H 'Content-Type: application/json' --data "$0" http://overlayd/v1/deployments"#;
    manager.exec(&["sh", "-c", post, &record.to_string()]).map(drop)
}
