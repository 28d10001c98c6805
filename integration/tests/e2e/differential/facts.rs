//! Reduces Compose's model and overlayd's request to sets of comparable facts, one line each.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The facts in the output of `docker compose config --format json`.
pub(super) fn of_compose(config: &Value) -> BTreeSet<String> {
    let mut facts = BTreeSet::from([format!("project {}", text(&config["name"]))]);
    let networks = &config["networks"];
    for (_, network) in entries(networks).filter(|(_, network)| network["external"] != true) {
        let subnets = items(&network["ipam"]["config"]).map(|pool| text(&pool["subnet"]));
        facts.insert(network_fact(network, subnets.collect()));
    }
    // A service with `network_mode` is on none of the stack's networks.
    let services = entries(&config["services"]).filter(|(_, one)| one["network_mode"].is_null());
    for (name, service) in services {
        let name = name.to_lowercase();
        let mut add = |fact: String| facts.insert(format!("service {name}: {fact}"));
        for (key, attachment) in entries(&service["networks"]) {
            let own = [&service["container_name"], &service["hostname"]];
            let aliases =
                items(&attachment["aliases"]).chain(own).map(|one| text(one).to_lowercase());
            let aliases: BTreeSet<_> =
                aliases.filter(|one| !one.is_empty() && *one != name).collect();
            add(format!("on {} as {aliases:?}", text(&networks[key]["name"])));
        }
        // Docker publishes no port of a container that has only internal networks.
        let is_internal =
            entries(&service["networks"]).all(|(key, _)| networks[key]["internal"] == true);
        for port in items(&service["ports"]).filter(|_| !is_internal) {
            let published = Some(text(&port["published"])).filter(|published| published != "0");
            add(port_fact(port, &published.unwrap_or_default(), number(&port["target"])));
        }
        let labels = entries(&service["labels"]).chain(entries(&service["deploy"]["labels"]));
        for (key, value) in labels.collect::<BTreeMap<_, _>>() {
            add(format!("label {key}={:?}", unescaped(value)));
        }
        add(compose_health(&service["healthcheck"]));
    }
    facts
}

/// The facts in the body of `POST /v1/apply`.
pub(super) fn of_request(request: &Value) -> BTreeSet<String> {
    let mut facts = BTreeSet::from([format!("project {}", text(&request["project"]))]);
    // Compose drops a network that no service joins. overlayd creates it, for other stacks and
    // `overlayd run`.
    let is_joined = |network: &&Value| {
        let name = text(&network["name"]);
        items(&request["services"]).any(|service| service["networks"].get(&name).is_some())
    };
    for network in items(&request["networks"]).filter(is_joined) {
        facts.insert(network_fact(network, items(&network["subnets"]).map(text).collect()));
    }
    for service in items(&request["services"]) {
        let name = text(&service["name"]);
        let mut add = |fact: String| facts.insert(format!("service {name}: {fact}"));
        for (network, attachment) in entries(&service["networks"]) {
            let aliases: BTreeSet<_> = items(&attachment["aliases"]).map(text).collect();
            add(format!("on {network} as {aliases:?}"));
        }
        for port in items(&service["ports"]) {
            for offset in 0..port["count"].as_u64().unwrap_or(1) {
                let published = match entries(&port["published"]).next() {
                    None => String::new(),
                    Some((_, Value::Array(range))) => format!("{}-{}", range[0], range[1]),
                    Some((_, fixed)) => (number(fixed) + offset).to_string(),
                };
                add(port_fact(port, &published, number(&port["target"]) + offset));
            }
        }
        // overlayd adds this label by itself.
        let labels =
            entries(&service["labels"]).filter(|(key, _)| *key != "io.overlayd.closed-ports");
        for (key, value) in labels {
            add(format!("label {key}={:?}", text(value)));
        }
        let check = &service["health"]["check"];
        add(if check.is_null() {
            format!("health {}", text(&service["health"]))
        } else {
            let command = items(&check["probe"]["exec"]["command"]).map(text).collect();
            let times = TIMES.map(|(key, _)| number(&check[format!("{key}_ms")]));
            health_fact(command, times, number(&check["retries"]))
        });
    }
    facts
}

fn network_fact(network: &Value, subnets: BTreeSet<String>) -> String {
    let internal = network["internal"] == true;
    format!("network {}: {subnets:?} internal={internal}", text(&network["name"]))
}

fn port_fact(port: &Value, published: &str, target: u64) -> String {
    let or = |key: &str, default: &str| port[key].as_str().unwrap_or(default).to_lowercase();
    let (ip, protocol, mode) = (or("host_ip", ""), or("protocol", "tcp"), or("mode", "ingress"));
    format!("port {ip}:{published}:{target}/{protocol} {mode}")
}

fn health_fact(command: Vec<String>, times_ms: [u64; 4], retries: u64) -> String {
    format!("health {command:?} {times_ms:?} retries={retries}")
}

fn compose_health(check: &Value) -> String {
    let mut test = items(&check["test"]).map(unescaped);
    let command = match test.next().as_deref() {
        _ if check["disable"] == true => return "health disabled".into(),
        Some("NONE") => return "health disabled".into(),
        None => return "health engine".into(),
        Some("CMD") => test.collect(),
        Some(_) => ["/bin/sh".to_owned(), "-c".to_owned()].into_iter().chain(test).collect(),
    };
    // To Docker, zero means the default.
    let or = |value: u64, default| if value == 0 { default } else { value };
    let times = TIMES.map(|(key, default)| or(milliseconds(&text(&check[key])), default));
    health_fact(command, times, or(number(&check["retries"]), 3))
}

/// Parses a duration as Go prints it, such as `1m30s`, `1.5s` or `500ms`.
fn milliseconds(duration: &str) -> u64 {
    let amounts = duration.split(char::is_alphabetic).filter_map(|one| one.parse::<f64>().ok());
    let units = duration.split(|c: char| !c.is_alphabetic()).filter(|unit| !unit.is_empty());
    let scale = |unit| match unit {
        "h" => 3_600_000.0,
        "m" => 60_000.0,
        "s" => 1_000.0,
        _ => 1.0,
    };
    amounts.zip(units).map(|(amount, unit)| amount * scale(unit)).sum::<f64>().round() as u64
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Unescapes `$$`, which Compose prints so that its output can be interpolated again.
fn unescaped(value: &Value) -> String {
    text(value).replace("$$", "$")
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

/// The durations of a health check, with Docker's defaults in milliseconds.
const TIMES: [(&str, u64); 4] =
    [("interval", 30_000), ("timeout", 30_000), ("start_period", 0), ("start_interval", 5_000)];
