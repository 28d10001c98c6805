//! What a stack's containers look like to Docker and from the inside, as comparable lines of text.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use integration::Engine;
use serde_json::Value;

/// Lines such as `app Config.User=33`. Further replicas of `app` are `app#2`, `app#3` and so on.
pub(super) type Facts = BTreeSet<String>;

/// The starts of the facts that are not compared.
const IGNORED: &[&str] = &[
    // Other facts describe the effects of these fields, which the tools spell differently.
    "Config.Env=",
    "HostConfig.Binds=",
    "HostConfig.CapAdd=",
    "HostConfig.CapDrop=",
    "HostConfig.Mounts=",
    "HostConfig.NetworkMode=",
    "HostConfig.RestartPolicy.",
    // These have no effect on a detached Linux container.
    "Config.AttachStd",
    "HostConfig.Isolation=default",
    // The migration guide lists these differences.
    "Config.Labels.com.docker.compose.",
    "Config.Labels.com.docker.swarm.node.id=",
    "Config.Labels.com.docker.swarm.service.id=",
    "Config.Labels.com.docker.swarm.task.id=",
    "Config.Labels.com.docker.swarm.task=",
    "Config.Labels.io.overlayd.",
    "Config.Labels.overlayd.",
    "Volume.Labels.com.docker.compose.",
];

/// The facts of a stack's running containers.
pub(super) fn for_stack(engine: &Engine<'_>, stack: &str) -> Result<Facts> {
    let filter = format!("label=com.docker.stack.namespace={stack}");
    let mut services = BTreeMap::<String, Vec<Facts>>::new();
    for id in engine.docker(&["ps", "--quiet", "--filter", &filter])?.lines() {
        let container = inspect(engine, "container", id)?;
        let service = swarm_label(&container, "service.name").context("no service name")?;
        let service = service.replacen(&format!("{stack}_"), "", 1);
        services.entry(service).or_default().push(for_container(engine, id, &container)?);
    }
    let mut facts = Facts::new();
    for (service, mut replicas) in services {
        replicas.sort();
        for (number, replica) in (1..).zip(replicas) {
            let name = if number == 1 { service.clone() } else { format!("{service}#{number}") };
            facts.extend(replica.iter().map(|fact| format!("{name} {fact}")));
        }
    }
    Ok(facts)
}

fn for_container(engine: &Engine<'_>, id: &str, container: &Value) -> Result<Facts> {
    let inside = engine.docker(&["exec", id, "/bin/sh", "-c", include_str!("probe.sh")])?;
    let mut facts: Facts = inside.lines().map(String::from).collect();
    for section in ["Config", "HostConfig"] {
        flatten(section, &container[section], &mut facts);
    }
    for mount in container["Mounts"].as_array().context("no mounts")? {
        add_mount_source(engine, mount, &mut facts)?;
    }
    facts.insert(format!("restart {}", restart_policy(engine, container)?));
    let networks = container["NetworkSettings"]["Networks"].as_object().context("no networks")?;
    facts.extend(networks.keys().map(|name| format!("network {name}")));
    facts.retain(|fact| !IGNORED.iter().any(|start| fact.starts_with(start)));

    let task = swarm_label(container, "task.name").and_then(|name| name.rsplit('.').next());
    let (task, node, home) =
        (task.context("no task name")?, node_id(engine, container)?, engine.host.home());
    let generalise = |fact: &String| {
        fact.replace(id, "<container>")
            .replace(task, "<task>")
            .replace(&node, "<node>")
            .replace(&*home.to_string_lossy(), "<home>")
    };
    Ok(facts.iter().map(generalise).collect())
}

fn node_id(engine: &Engine<'_>, container: &Value) -> Result<String> {
    if let Some(id) = swarm_label(container, "node.id") {
        return Ok(id.into());
    }
    let node = engine.host.json(&["node", "inspect", engine.host.name()])?;
    Ok(node["id"].as_str().context("no node ID")?.into())
}

/// Adds a fact for each field that is set. The tools spell an unset field in different ways.
fn flatten(path: &str, value: &Value, facts: &mut Facts) {
    let text = match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten(&format!("{path}.{name}"), field, facts);
            }
            return;
        }
        // Compose passes these in a random order.
        Value::Array(items) if ["HostConfig.Ulimits", "HostConfig.ExtraHosts"].contains(&path) => {
            return facts.extend(items.iter().map(|item| format!("{path}={item}")));
        }
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    if path.contains(".Labels.")
        || !["null", "false", "0", "[]", r#""""#].contains(&&*value.to_string())
    {
        facts.insert(format!("{path}={text}"));
    }
}

/// Adds a volume's settings, or the path of a bind mount. Each tool has a private directory for
/// secrets and configs, so the probe alone describes those.
fn add_mount_source(engine: &Engine<'_>, mount: &Value, facts: &mut Facts) -> Result<()> {
    let [target, source] = ["Destination", "Source"].map(|key| mount[key].as_str().unwrap_or(""));
    if let Some(name) = mount["Name"].as_str() {
        let volume = inspect(engine, "volume", name)?;
        let is_anonymous = volume["Labels"]["com.docker.volume.anonymous"].is_string();
        let mut settings = Facts::new();
        settings.insert(format!("Volume.Name={}", if is_anonymous { "<anonymous>" } else { name }));
        for key in ["Driver", "Options", "Labels"] {
            flatten(&format!("Volume.{key}"), &volume[key], &mut settings);
        }
        facts.extend(settings.iter().map(|setting| format!("{setting} at {target}")));
    } else if mount["Type"] == "bind" && !source.contains("/state/overlayd/") {
        facts.insert(format!("bind {source} at {target}"));
    }
    Ok(())
}

/// The condition and the maximum attempts, in Swarm's terms. Swarm keeps them in the service.
fn restart_policy(engine: &Engine<'_>, container: &Value) -> Result<String> {
    if engine.host.has_agent() {
        let policy = &container["HostConfig"]["RestartPolicy"];
        let condition = match policy["Name"].as_str().context("no restart policy")? {
            "always" | "unless-stopped" => "any",
            "no" => "none",
            other => other,
        };
        return Ok(format!("{condition} {}", policy["MaximumRetryCount"]));
    }
    let service = swarm_label(container, "service.id").context("no service ID")?;
    let format = "{{with .Spec.TaskTemplate.RestartPolicy}}{{.Condition}} {{.MaxAttempts}}{{end}}";
    engine.docker(&["service", "inspect", "--format", format, service])
}

fn swarm_label<'a>(container: &'a Value, name: &str) -> Option<&'a str> {
    container["Config"]["Labels"][format!("com.docker.swarm.{name}")].as_str()
}

fn inspect(engine: &Engine<'_>, kind: &str, name: &str) -> Result<Value> {
    let mut list: Value = serde_json::from_str(&engine.docker(&[kind, "inspect", name])?)?;
    Ok(list[0].take())
}
