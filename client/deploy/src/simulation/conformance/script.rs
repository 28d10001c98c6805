//! Reads the steps that the model and real Docker must run with equal results. The end-to-end tests
//! include this file too.

use serde_json::Value;

/// A command, with the exit code and the [`rows`] that it must produce.
pub(super) struct Step {
    pub(super) file: Value,
    /// `up`, `down`, or `prune` for `docker container prune` on all hosts.
    pub(super) command: String,
    pub(super) exit: i32,
    pub(super) rows: Vec<String>,
}

pub(super) fn steps() -> Vec<Step> {
    let script: Value = serde_json::from_str(include_str!("script.json")).expect("valid JSON");
    let mut file = script["file"].clone();
    for service in file["services"].as_object_mut().expect("services").values_mut() {
        let common = script["every_service"].as_object().expect("settings").clone();
        service.as_object_mut().expect("a service").extend(common);
    }
    let steps = items(&script["steps"]).map(|step| {
        for (pointer, value) in step["set"].as_object().into_iter().flatten() {
            *file.pointer_mut(pointer).expect("an existing setting") = value.clone();
        }
        Step {
            file: file.clone(),
            command: text(&step["command"]).to_owned(),
            exit: i32::from(step["exit"] != 0),
            rows: items(&step["rows"]).map(|row| text(row).to_owned()).collect(),
        }
    });
    steps.collect()
}

/// Describes containers from their hosts and the output of `docker container inspect`.
pub(super) fn rows<'a>(containers: impl Iterator<Item = (&'a str, Value)>) -> Vec<String> {
    let rows = containers.map(|(host, json)| {
        let name = text(&json["Name"]).trim_start_matches('/');
        let name = name.split_inclusive("-replaced").next().unwrap_or_default();
        let page =
            items(&json["Config"]["Env"]).find_map(|entry| text(entry).strip_prefix("PAGE="));
        let runs = matches!(text(&json["State"]["Status"]), "running" | "restarting");
        let page = page.unwrap_or_default();
        let state = if runs { "runs" } else { "stopped" };
        let policy = text(&json["HostConfig"]["RestartPolicy"]["Name"]);
        let volumes = items(&json["Mounts"]).filter(|mount| mount["Type"] == "volume").count();
        format!("{host} {name} {page} {state} {policy} {volumes}")
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort();
    rows
}

fn items(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
}
