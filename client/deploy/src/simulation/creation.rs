//! The model of creating a container, with Compose or through Docker's API.

use std::collections::BTreeMap;

use api::compose::{PROJECT, SERVICE};
use serde_json::Value;

use super::call::Call;
use super::docker::{Docker, Spec};
use super::images;
use super::state::State;
use crate::project::values::{items, members, scalar};

const NUMBER_LABEL: &str = "com.docker.compose.container-number";

/// Adds a container of the service `key` to the `known` ones, unless there is one already.
pub(super) fn create(
    project: &str,
    base: &str,
    key: &str,
    known: &[String],
    networks: &[String],
    call: &Call<'_>,
    state: &mut State,
) -> Result<(), String> {
    check_networks(networks, call, state)?;
    let file: Value = serde_json::from_str(call.input).map_err(|error| error.to_string())?;
    let body = &file["services"][key];
    let id = state.new_id();
    let docker = state.docker(call.node);
    let own = || docker.containers.iter().filter(|container| container.service() == key);
    if own().any(|container| !known.contains(&container.id)) {
        return Ok(());
    }
    if own().any(|container| container.is_paused) {
        return Err("cannot start a paused container".into());
    }
    images::require(docker, &scalar(&body["image"]))?;
    let numbers = own().filter_map(|container| container.spec.labels[NUMBER_LABEL].parse().ok());
    let number = 1 + numbers.max().unwrap_or(0_u32);
    let mut spec = Spec {
        labels: texts(&body["labels"]),
        variables: texts(&body["environment"]),
        command: items(&body["command"]).map(scalar).collect(),
        networks: networks.iter().cloned().collect(),
        owner: owner(&body["network_mode"]),
        has_check: body["healthcheck"]["test"].is_array(),
        ..Spec::default()
    };
    let labels = [
        (PROJECT, project.to_owned()),
        (SERVICE, key.to_owned()),
        (NUMBER_LABEL, number.to_string()),
        ("com.docker.compose.project.working_dir", base.to_owned()),
    ];
    spec.labels.extend(labels.map(|(label, value)| (label.to_owned(), value)));
    for mount in items(&body["volumes"]) {
        let target = scalar(&mount["target"]);
        match mount["source"].as_str() {
            Some(path) if mount["type"] == "bind" => spec.binds.insert(target, path.to_owned()),
            Some(volume) => spec.volumes.insert(target, scalar(&file["volumes"][volume]["name"])),
            None => {
                let name = anonymous_volume(&id, spec.volumes.len());
                spec.volumes.insert(target, name)
            }
        };
    }
    for target in &docker.image_volumes {
        if spec.binds.contains_key(*target) {
            continue;
        }
        let name = anonymous_volume(&id, spec.volumes.len());
        spec.volumes.entry((*target).to_owned()).or_insert(name);
    }
    let policy = body["restart"].as_str().unwrap_or("no").to_owned();
    docker.create(id, format!("{project}-{key}-{number}"), policy, spec)
}

/// Runs the container of the one-off's Compose file, whose new anonymous volumes go with it.
pub(super) fn run_one_off(docker: &mut Docker) -> Result<(), String> {
    let file = docker.one_off_file.as_deref().ok_or("No such file")?;
    let file: Value = serde_json::from_str(file).map_err(|error| error.to_string())?;
    let (_, body) = members(&file["services"]).next().ok_or("no service")?;
    let mut spec = Spec::default();
    for mount in items(&body["volumes"]).filter(|mount| mount["type"] == "volume") {
        let Some(key) = mount["source"].as_str() else { continue };
        let name = scalar(&file["volumes"][key]["name"]);
        if file["volumes"][key]["external"] == true && !docker.volumes.contains(&name) {
            return Err(format!("external volume {name} not found"));
        }
        spec.volumes.insert(scalar(&mount["target"]), name);
    }
    docker.volumes.extend(spec.volumes.values().cloned());
    docker.one_off_runs.push(spec.into());
    Ok(())
}

/// The name of one of up to four anonymous volumes that are created with a container.
fn anonymous_volume(id: &str, index: usize) -> String {
    id.replace('c', ["f", "e", "d", "b"][index])
}

/// Removes the volumes that were created with a removed container, unless another has them.
pub(super) fn remove_anonymous_volumes(docker: &mut Docker, id: &str) {
    for volume in (0..4).map(|index| anonymous_volume(id, index)) {
        let mut mounted = docker.containers.iter().flat_map(|other| other.spec.volumes.values());
        if !mounted.any(|name| *name == volume) {
            docker.volumes.remove(&volume);
        }
    }
}

/// Creates a container from the first request to Docker's API. `networks` stands for the others.
pub(super) fn recreate(
    name: &str,
    stale: Option<&str>,
    networks: &[String],
    call: &Call<'_>,
    state: &mut State,
) -> Result<(), String> {
    check_networks(networks, call, state)?;
    let creation = call.input.lines().next().and_then(|request| request.split_once(' '));
    let (_, body) = creation.ok_or("no request")?;
    let body: Value = serde_json::from_str(body).map_err(|error| error.to_string())?;
    let settings = &body["HostConfig"];
    let id = state.new_id();
    let docker = state.docker(call.node);
    images::require(docker, &scalar(&body["Image"]))?;
    let replaced =
        docker.containers.iter().filter(|old| old.name == name || Some(&*old.id) == stale);
    for old in Vec::from_iter(replaced.map(|old| old.id.clone())) {
        docker.stop(&old).and_then(|()| docker.remove(&old))?;
    }
    let variables = items(&body["Env"]).filter_map(|entry| entry.as_str()?.split_once('='));
    let mounts = |kind: &'static str| {
        let mounts = items(&settings["Mounts"]).filter(|mount| mount["Type"] == kind);
        mounts.map(|mount| (scalar(&mount["Target"]), scalar(&mount["Source"]))).collect()
    };
    let spec = Spec {
        labels: texts(&body["Labels"]),
        variables: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        command: items(&body["Cmd"]).map(scalar).collect(),
        networks: networks.iter().cloned().collect(),
        volumes: mounts("volume"),
        binds: mounts("bind"),
        owner: owner(&settings["NetworkMode"]),
        has_check: body["Healthcheck"].is_object(),
    };
    docker.create(id, name.to_owned(), scalar(&settings["RestartPolicy"]["Name"]), spec)
}

/// The scripts wait for a network, so it is enough that its record has been written.
fn check_networks(networks: &[String], call: &Call<'_>, state: &State) -> Result<(), String> {
    match networks.iter().find(|name| !state.records().networks.contains_key(*name)) {
        Some(name) => Err(format!("{} has no network {name}", call.node)),
        None => Ok(()),
    }
}

fn owner(network_mode: &Value) -> Option<String> {
    network_mode.as_str()?.strip_prefix("container:").map(str::to_owned)
}

fn texts(map: &Value) -> BTreeMap<String, String> {
    members(map).map(|(key, value)| (key.clone(), scalar(value))).collect()
}

/// Removes a volume, unless a container or a snapshot has it.
pub(super) fn remove_unused_volume(docker: &mut Docker, volume: &str) {
    let mut mounted =
        docker.containers.iter().flat_map(|container| container.spec.volumes.values());
    if !mounted.any(|name| name == volume)
        && !docker.snapshots.values().any(|saved| saved.contains(volume))
    {
        docker.volumes.remove(volume);
    }
}
