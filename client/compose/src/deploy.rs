//! Reads what only `overlayd up` needs: replica counts, placement and update settings.
//!
//! The errors are kept apart from the stack's, because `overlayd apply` accepts these files. They
//! quote no value, since interpolation does not track the variables under these keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::types::Dialect;

use super::availability::{self, Availability, Failover};
use super::diagnostic::{Diagnostic, Findings};
use super::duration;
use super::fields::{self, given};
use super::mounts::{self, items, word};
use super::node::{Map, Node, Section};

/// How many containers a service has, where they run, and how they are replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deploy {
    /// Whether the service has a `deploy` section.
    pub has_section: bool,
    /// Whether every eligible node runs one container, whatever `replicas` is.
    pub global: bool,
    /// The number of containers in the cluster. It is 1 unless stated.
    pub replicas: u32,
    /// `max_replicas_per_node`, unless it is unlimited.
    pub max_per_node: Option<u32>,
    /// The constraints that a node must all meet.
    pub constraints: Vec<Constraint>,
    /// The labels of `placement.preferences`, outermost first. Only the Swarm dialect has any.
    pub spread: Vec<Attribute>,
    /// `x-overlayd.nodes`, by name or ID. An empty set allows all nodes.
    pub nodes: BTreeSet<String>,
    /// `update_config`.
    pub update: Update,
    /// `x-overlayd.drain`, if it is stated.
    pub drain: Option<Duration>,
    /// `x-overlayd.failover`, unless it is off.
    pub failover: Option<Failover>,
    /// `x-overlayd.restart_unhealthy`.
    pub restart_unhealthy: bool,
    /// Whether `failover` is not stated, and the dialect turns it on where it suits the service.
    pub failover_by_default: bool,
    /// The same for `restart_unhealthy`.
    pub restart_unhealthy_by_default: bool,
    /// `x-overlayd.shared`: the normalised targets of the mounts with the same data on every host.
    pub shared: BTreeSet<String>,
    /// `x-overlayd.disposable`: the normalised targets of the mounts whose data may be lost.
    pub disposable: BTreeSet<String>,
    /// `x-overlayd.docker_socket`, if it is stated.
    pub docker_socket: Option<DockerSocket>,
    /// The targets of the bind mounts whose source is written as a relative path.
    pub relative_targets: BTreeSet<String>,
    /// `create_host_path` by target, for the bind mounts that state or imply it. Versions of
    /// Compose omit different values from their output.
    pub create_host_path: BTreeMap<String, bool>,
}

impl Deploy {
    /// Whether the mount at the normalised `target` is shared or disposable, so that it does not
    /// tie the service to a host.
    pub fn is_portable(&self, target: &str) -> bool {
        self.shared.contains(target) || self.disposable.contains(target)
    }
}

/// What a service gets where it mounts Docker's socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DockerSocket {
    /// Docker's own socket.
    Host,
    /// The read-only socket with the services of all Swarm stacks.
    Swarm,
    /// The discovery socket of the network with this key or name.
    Network(String),
}

impl DockerSocket {
    /// The value as the file has it.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Host => "host",
            Self::Swarm => "swarm",
            Self::Network(network) => network,
        }
    }
}

/// A placement constraint, such as `node.role == manager`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint {
    /// What is compared.
    pub key: Attribute,
    /// Whether the operator is `==` rather than `!=`.
    pub equal: bool,
    /// The value, which matches in any letter case.
    pub value: String,
}

/// A property of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// `node.hostname`.
    Hostname,
    /// `node.role`.
    Role,
    /// `node.labels.KEY`.
    Label(String),
    /// `node.platform.os`.
    Os,
    /// `node.platform.arch`.
    Architecture,
    /// `node.id`, in the Swarm dialect.
    Id,
    /// `engine.labels.KEY`, in the Swarm dialect.
    EngineLabel(String),
}

/// The settings of a rolling update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// The number of containers to replace at once. It is 1 unless stated, and 0 means all.
    pub parallelism: usize,
    /// The pause between two batches.
    pub delay: Duration,
    /// How long a new container is watched for a failure, if that is stated.
    pub monitor: Option<Duration>,
    /// Whether `order` is `start-first`, if it is stated.
    pub start_first: Option<bool>,
    /// `failure_action`.
    pub on_failure: OnFailure,
    /// `max_failure_ratio`, in thousandths.
    pub max_failure_permille: u32,
}

/// What an update does when a new container fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFailure {
    /// It restores the previous version.
    #[default]
    Rollback,
    /// It stops, and leaves the containers as they are.
    Pause,
    /// It goes on with the other containers.
    Continue,
}

const MAX_REPLICAS: u32 = 10_000;
const MAX_PREFERENCES: usize = 16;
const SWARM_ID_CHARS: usize = 25;

/// Reads the active services that have containers. `secrets` and `configs` are the top-level ones.
/// Invalid values under `x-overlayd` go to `findings`, because `overlayd apply` rejects them too.
pub(super) fn read(
    services: &BTreeMap<&str, &Map>,
    secrets: &Section<'_>,
    configs: &Section<'_>,
    dialect: Dialect,
    findings: &mut Findings,
) -> (BTreeMap<String, Deploy>, Vec<Diagnostic>) {
    let mut reader = Reader { is_swarm: dialect == Dialect::Swarm, ..Reader::default() };
    let mut found = BTreeMap::new();
    for (&key, &service) in services {
        reader.refuse_hooks(service);
        let availability = availability::read(child(service, "x-overlayd"), findings);
        if service.get("image").or(service.get("build")).is_some() {
            reader.refuse_stored("secret", items(service, "secrets"), secrets);
            reader.refuse_stored("config", items(service, "configs"), configs);
            found.insert(key.to_owned(), reader.deploy(service, availability));
        }
    }
    (found, reader.findings.into_sorted(&[]))
}

#[derive(Default)]
struct Reader {
    is_swarm: bool,
    findings: Findings,
}

impl Reader {
    fn deploy(&mut self, service: &Map, availability: Availability) -> Deploy {
        let Availability { failover, restart_unhealthy, shared, disposable } = availability;
        let deploy = child(service, "deploy");
        let ours = child(service, "x-overlayd");
        let placement = child(deploy, "placement");
        let modes = [
            ("replicated", false),
            ("global", true),
            ("replicated-job", false),
            ("global-job", true),
        ];
        let replicas = self.count(deploy, "replicas").or_else(|| self.count(service, "scale"));
        let constraints = items(placement, "constraints").iter();
        // The service's parser reports invalid values under `x-overlayd`.
        let nodes = ours.get("nodes").map(|node| fields::nodes("", node, &mut Findings::default()));
        // Swarm does not replace a task whose condition is `none`.
        let recovers =
            self.is_swarm && word(child(deploy, "restart_policy"), "condition") != Some("none");
        let has_default = |key| recovers && given(ours, key).is_none();
        Deploy {
            has_section: given(service, "deploy").is_some(),
            global: self.choice(deploy, "mode", &modes).unwrap_or(false),
            replicas: replicas.unwrap_or(1),
            max_per_node: self.count(placement, "max_replicas_per_node").filter(|most| *most > 0),
            constraints: constraints.filter_map(|item| self.constraint(item)).collect(),
            spread: self.spread(placement),
            nodes: nodes.unwrap_or_default(),
            update: self.update(child(deploy, "update_config")),
            drain: word(ours, "drain").and_then(duration::parse),
            failover,
            restart_unhealthy,
            failover_by_default: has_default("failover"),
            restart_unhealthy_by_default: has_default("restart_unhealthy"),
            shared,
            disposable,
            docker_socket: self.docker_socket(ours),
            relative_targets: mounts::relative_targets(service).map(str::to_owned).collect(),
            create_host_path: items(service, "volumes").iter().filter_map(creates_path).collect(),
        }
    }

    fn docker_socket(&mut self, ours: &Map) -> Option<DockerSocket> {
        self.value(ours, "docker_socket", "`swarm`, `host` or a network", |text| match text {
            "" => None,
            "host" => Some(DockerSocket::Host),
            "swarm" => Some(DockerSocket::Swarm),
            network => Some(DockerSocket::Network(network.to_owned())),
        })
    }

    fn update(&mut self, map: &Map) -> Update {
        let time = "a duration such as 500ms, 10s or 1m30s";
        let actions = [
            ("rollback", OnFailure::Rollback),
            ("pause", OnFailure::Pause),
            ("continue", OnFailure::Continue),
        ];
        let ratio = self.value(map, "max_failure_ratio", "a number from 0 to 1", |text| {
            text.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio))
        });
        Update {
            parallelism: self.count(map, "parallelism").unwrap_or(1) as usize,
            delay: self.value(map, "delay", time, duration::parse).unwrap_or_default(),
            monitor: self.value(map, "monitor", time, duration::parse),
            start_first: self.choice(map, "order", &[("start-first", true), ("stop-first", false)]),
            on_failure: self.choice(map, "failure_action", &actions).unwrap_or_default(),
            max_failure_permille: (ratio.unwrap_or(0.0) * 1000.0).round() as u32,
        }
    }

    fn constraint(&mut self, item: &Node) -> Option<Constraint> {
        let parsed = parse_constraint(item.scalar().unwrap_or_default(), self.is_swarm);
        if let Err(hint) = &parsed {
            self.findings.error(&item.place, "unsupported placement constraint").hint(*hint);
        }
        parsed.ok()
    }

    /// Reads `preferences`. As in Swarm, one that names no label has no effect.
    fn spread(&mut self, placement: &Map) -> Vec<Attribute> {
        let preferences = if self.is_swarm { items(placement, "preferences") } else { &[] };
        if let Some(surplus) = preferences.get(MAX_PREFERENCES) {
            let message = format!("`preferences` must have at most {MAX_PREFERENCES} entries");
            self.findings.error(&surplus.place, message);
        }
        preferences.iter().filter_map(|entry| parse_label(word(entry.map()?, "spread")?)).collect()
    }

    /// Refuses the keys that take effect only when Compose itself starts or stops a service.
    fn refuse_hooks(&mut self, service: &Map) {
        let remedies = [
            ("provider", "give the service a profile, and start it with `docker compose up`"),
            ("pre_start", "run the command in a service that this one awaits with `depends_on`"),
            ("post_start", "run the command in the container's entrypoint"),
            ("pre_stop", "run the command when the container receives its stop signal"),
        ];
        for (key, hint) in remedies {
            if let Some(entry) = service.entry(key).filter(|entry| !entry.node.is_null()) {
                let message = format!("`overlayd up` and `rollout` do not support `{key}`");
                self.findings.error(&entry.place, message).hint(hint);
            }
        }
    }

    /// Refuses the used secrets or configs whose content only Swarm can supply.
    fn refuse_stored(&mut self, what: &str, used: &[Node], defined: &Section<'_>) {
        let names =
            used.iter().filter_map(|node| node.scalar().or_else(|| word(node.map()?, "source")));
        for definition in names.filter_map(|name| defined.get(name)) {
            let Some(map) = definition.node.map() else { continue };
            for key in ["driver", "template_driver"] {
                let Some(node) = given(map, key) else { continue };
                if fields::boolean(key, node, &mut Findings::default()) != Some(false) {
                    let name = &definition.key;
                    self.findings
                        .error(&node.place, format!("{what} `{name}` uses `{key}`, which needs Swarm"))
                        .hint(format!("save its content in a local file, and use `file: PATH` instead of `{key}`"));
                }
            }
        }
    }

    fn count(&mut self, map: &Map, key: &str) -> Option<u32> {
        self.value(map, key, &format!("an integer from 0 to {MAX_REPLICAS}"), |text| {
            text.parse::<u32>().ok().filter(|count| *count <= MAX_REPLICAS)
        })
    }

    fn choice<T: Copy>(&mut self, map: &Map, key: &str, choices: &[(&str, T)]) -> Option<T> {
        let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
        self.value(map, key, &words.join(" or "), |text| {
            choices.iter().find(|(word, _)| *word == text).map(|(_, choice)| *choice)
        })
    }

    fn value<T>(
        &mut self,
        map: &Map,
        key: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let node = given(map, key)?;
        let value = node.scalar().and_then(parse);
        if value.is_none() {
            self.findings.error(&node.place, format!("`{key}` must be {expected}"));
        }
        value
    }
}

/// The target of a bind mount, and whether a missing source is created. The short syntax creates it.
fn creates_path(mount: &Node) -> Option<(String, bool)> {
    let (_, target) = mounts::bind(mount)?;
    let Some(mount) = mount.map() else { return Some((target.to_owned(), true)) };
    let stated = given(child(mount, "bind"), "create_host_path")?;
    Some((target.to_owned(), fields::boolean("", stated, &mut Findings::default())?))
}

/// The mapping under `key`, or an empty one. Compose reports a value of another type.
fn child<'a>(map: &'a Map, key: &str) -> &'a Map {
    static EMPTY: Map = Map { entries: Vec::new() };
    map.get(key).and_then(Node::map).unwrap_or(&EMPTY)
}

/// Parses a constraint. The error is the remedy.
fn parse_constraint(text: &str, is_swarm: bool) -> Result<Constraint, &'static str> {
    let parts = text.split_once("==").or_else(|| text.split_once("!="));
    let (key, value) = parts
        .map(|(key, value)| (key.trim(), value.trim()))
        .filter(|(_, value)| !value.is_empty() && !value.starts_with('='))
        .ok_or("write `KEY == VALUE` or `KEY != VALUE`")?;
    let is_role = ["manager", "worker"].iter().any(|role| value.eq_ignore_ascii_case(role));
    let key = match key.to_ascii_lowercase().as_str() {
        "node.hostname" => Attribute::Hostname,
        "node.role" if is_role => Attribute::Role,
        "node.role" => return Err("compare `node.role` with `manager` or `worker`"),
        "node.platform.os" => Attribute::Os,
        "node.platform.arch" => Attribute::Architecture,
        // With `!=`, an ID from Swarm would allow the node that it is meant to exclude.
        "node.id" if is_swarm && value.len() == SWARM_ID_CHARS => {
            return Err("replace Swarm's node ID with the one from `overlayd node ls`");
        }
        "node.id" if is_swarm => Attribute::Id,
        _ => parse_label(key)
            .filter(|label| is_swarm || matches!(label, Attribute::Label(_)))
            .ok_or(KNOWN_ATTRIBUTES)?,
    };
    Ok(Constraint { key, equal: text.contains("=="), value: value.to_owned() })
}

/// Parses `node.labels.KEY` or `engine.labels.KEY`. Only the key is case-sensitive.
fn parse_label(text: &str) -> Option<Attribute> {
    let key_after = |prefix: &str| {
        let (start, key) = text.split_at_checked(prefix.len())?;
        (start.eq_ignore_ascii_case(prefix) && !key.is_empty()).then(|| key.to_owned())
    };
    let of_node = key_after("node.labels.").map(Attribute::Label);
    of_node.or_else(|| key_after("engine.labels.").map(Attribute::EngineLabel))
}

const KNOWN_ATTRIBUTES: &str = "use node.hostname, node.role, node.platform.os, node.platform.arch or node.labels.KEY; \
    set a label with `overlayd node update NODE --label-add KEY=VALUE`";
