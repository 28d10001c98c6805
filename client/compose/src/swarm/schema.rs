//! Checks a Swarm file against version 3.13 of the format, and gives each value one type.
//!
//! Invalid values are reported and removed, so later stages can rely on the types. Docker also
//! refuses a scalar of another type, such as `user: 1000`. Its meaning is clear, so it is accepted.

use crate::advice::USE_UP;
use crate::diagnostic::{Findings, suggest};
use crate::interpolate::Interpolation;
use crate::merge::{list_to_map, split_label};
use crate::node::{Entry, Kind, Node, Value};
use crate::{fields, keys, scalars};
use Shape::{
    Any, Boolean, Duration, Either, Extensible, Fields, Integer, List, Named, Number, Open, Pairs,
    Text, Variables,
};

type Table = &'static [(&'static str, Shape)];

/// The type of a value.
#[derive(Clone, Copy)]
enum Shape {
    Any,
    Text,
    Boolean,
    Integer,
    Number,
    Duration,
    /// A mapping of strings, or a list of `KEY=VALUE`, which becomes a mapping.
    Pairs,
    /// Like [`Pairs`], but a missing value stays null instead of becoming an empty string.
    Variables,
    List(&'static Shape),
    /// A mapping whose keys the user chooses.
    Named(&'static Shape),
    /// A mapping with only these keys.
    Fields(Table),
    /// A mapping that may also have keys that start with `x-`.
    Extensible(Table),
    /// A mapping whose other keys Swarm ignores. Those that may restrict something are refused.
    Open(Table),
    /// The first shape for a value of this kind, and otherwise the second.
    Either(Kind, &'static Shape, &'static Shape),
}

/// Checks a document. Fields that are null or an empty string are removed, as they mean nothing.
pub(super) fn check(root: &mut Node, interpolation: Interpolation, findings: &mut Findings) {
    Checker { interpolation, findings }.value("the file", root, FILE);
    // This reports a misplaced `x-overlayd`.
    keys::FILE.check("the file", root, findings);
    if let Some(version) = root.get("version")
        && version.scalar().is_some_and(|text| text.split('.').next() != Some("3"))
    {
        findings
            .error(&version.place, "Swarm reads only version 3 of the Compose format")
            .hint(USE_UP);
    }
}

struct Checker<'a> {
    interpolation: Interpolation,
    findings: &'a mut Findings,
}

impl Checker<'_> {
    /// Returns whether the value is valid. `what` names it in messages.
    fn value(&mut self, what: &str, node: &mut Node, shape: Shape) -> bool {
        let kind = node.kind();
        match (shape, &mut node.value) {
            (Any, _) => {}
            (Either(first_kind, first, second), _) => {
                return self.value(what, node, if kind == first_kind { *first } else { *second });
            }
            (Text | Boolean | Integer | Number | Duration, Value::Scalar(_))
                if kind != Kind::Null =>
            {
                return self.scalar(what, node, shape);
            }
            (Pairs | Variables, Value::List(_)) => {
                list_to_map(node, &format!("an entry of {what}"), self.findings, split_label);
                return self.value(what, node, shape);
            }
            (Pairs | Variables, Value::Map(map)) => map.entries.retain_mut(|entry| {
                scalars::resolve_value(&mut entry.node);
                if matches!(shape, Pairs) && entry.node.is_null() {
                    entry.node = Node::text(entry.place.clone(), String::new());
                }
                entry.node.is_null() || self.entry(entry, Text)
            }),
            (List(shape), Value::List(items)) => {
                let what = format!("an entry of {what}");
                items.retain_mut(|item| self.value(&what, item, *shape));
            }
            (Named(shape), Value::Map(map)) => {
                map.entries.retain_mut(|entry| entry.node.is_null() || self.entry(entry, *shape));
            }
            (Fields(table) | Extensible(table) | Open(table), Value::Map(map)) => {
                map.entries.retain_mut(|entry| self.field(what, entry, table, shape));
            }
            _ => return self.mismatch(what, node, shape),
        }
        true
    }

    fn entry(&mut self, entry: &mut Entry, shape: Shape) -> bool {
        self.value(&format!("`{}`", entry.key), &mut entry.node, shape)
    }

    /// Returns whether the field is kept.
    fn field(&mut self, parent: &str, entry: &mut Entry, table: Table, owner: Shape) -> bool {
        let key = entry.key.as_str();
        if let Some((_, shape)) = table.iter().find(|(known, _)| *known == key) {
            return !entry.node.is_null()
                && self.entry(entry, *shape)
                && (matches!(shape, Any) || entry.node.scalar() != Some(""));
        }
        let diagnostic = match owner {
            Extensible(_) if key.starts_with("x-") => return true,
            Open(_) if restricts_nothing(entry) => {
                self.findings.notice(&entry.place, format!("`{key}` is ignored, as in Swarm"))
            }
            Open(_) => self
                .findings
                .strict_error(&entry.place, format!("`{key}` would have no effect in {parent}")),
            _ => self
                .findings
                .error(&entry.place, format!("Swarm does not allow `{key}` in {parent}")),
        };
        let remedy = REMEDIES.iter().find(|(keys, _)| keys.contains(&key));
        diagnostic
            .maybe_hint(remedy.map(|(_, remedy)| (*remedy).to_owned()))
            .maybe_hint(suggest(key, table.iter().map(|(known, _)| *known)))
            .maybe_hint(Some(USE_UP.into()));
        false
    }

    fn scalar(&mut self, what: &str, node: &mut Node, shape: Shape) -> bool {
        if matches!(shape, Integer | Number) {
            scalars::resolve_value(node);
        }
        let place = node.place.clone();
        let text = node.scalar().unwrap_or_default();
        let typed = match shape {
            _ if self.interpolation == Interpolation::Skip && text.contains('$') => return true,
            Duration if fields::duration(what, node, self.findings).is_none() => return false,
            Boolean => fields::boolean(what, node, &mut Findings::default())
                .map(|value| Node::plain(place, value)),
            Integer => {
                if text.len() > 1 && text.starts_with('0') {
                    self.findings
                        .notice(&place, format!("{what} is read as a decimal number, as in Swarm"))
                        .hint("an octal number needs to be written without quotes and variables");
                }
                text.parse::<i64>().ok().map(|value| Node::plain(place, value))
            }
            Number => text.parse::<f64>().ok().map(|value| Node::plain(place, value)),
            _ => Some(Node::text(place, text.to_owned())),
        };
        typed.map(|typed| *node = typed).is_some() || self.mismatch(what, node, shape)
    }

    /// Reports a value of the wrong type, and returns `false`. The value may be a secret.
    fn mismatch(&mut self, what: &str, node: &Node, shape: Shape) -> bool {
        let expected = match shape {
            Text => "a string",
            Boolean => "true or false",
            Integer => "an integer",
            Number => "a number",
            Duration => "a duration",
            Pairs | Variables => "a mapping or a list",
            List(_) => "a list",
            _ => "a mapping",
        };
        let found = node.kind().name();
        self.findings.error(&node.place, format!("{what} must be {expected}, not {found}"));
        false
    }
}

/// Whether a mount, a secret or a config is as restricted without this option.
fn restricts_nothing(option: &Entry) -> bool {
    match option.key.as_str() {
        "create_host_path" | "labels" | "selinux" => true,
        // A tmpfs that all users can write to, in octal and in decimal.
        "mode" => matches!(
            option.node.scalar(),
            Some("1777" | "01777" | "0o1777" | "1023" | "777" | "0777" | "0o777" | "511")
        ),
        key => key.starts_with("x-"),
    }
}

/// What replaces the keys of Compose that Swarm forbids.
const REMEDIES: [(&[&str], &str); 4] = [
    (&["extends", "include"], "use YAML anchors, or pass several files with -c"),
    (&["volume_driver"], "set `driver` in the top-level `volumes`"),
    (&["volumes_from"], "mount a named volume in both services"),
    (
        &["cpu_quota", "cpu_shares", "cpus", "cpuset", "mem_limit", "memswap_limit"],
        "set limits in `deploy.resources.limits`",
    ),
];

const TEXTS: Shape = List(&Text);
const TEXT_OR_LIST: Shape = Either(Kind::List, &TEXTS, &Text);
const EXTERNAL: Shape = Either(Kind::Map, &Fields(&[("name", Text)]), &Boolean);

const FILE: Shape = Extensible(&[
    ("configs", Named(&STORED)),
    ("networks", Named(&NETWORK)),
    ("secrets", Named(&STORED)),
    ("services", Named(&SERVICE)),
    ("version", Text),
    ("volumes", Named(&VOLUME)),
]);

const SERVICE: Shape = Extensible(&[
    ("build", Any),
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("cgroup_parent", Text),
    ("cgroupns_mode", Text),
    ("command", TEXT_OR_LIST),
    ("configs", List(&Either(Kind::Map, &GRANT, &Text))),
    ("container_name", Text),
    ("credential_spec", Any),
    ("depends_on", TEXTS),
    ("deploy", DEPLOY),
    ("devices", TEXTS),
    ("dns", TEXT_OR_LIST),
    ("dns_search", TEXT_OR_LIST),
    ("domainname", Text),
    ("entrypoint", TEXT_OR_LIST),
    ("env_file", TEXT_OR_LIST),
    ("environment", Variables),
    ("expose", TEXTS),
    ("external_links", TEXTS),
    ("extra_hosts", Either(Kind::Map, &Variables, &TEXTS)),
    ("healthcheck", HEALTHCHECK),
    ("hostname", Text),
    ("image", Text),
    ("init", Boolean),
    ("ipc", Text),
    ("isolation", Text),
    ("labels", Pairs),
    ("links", TEXTS),
    ("logging", Fields(&[("driver", Text), ("options", Pairs)])),
    ("mac_address", Text),
    ("network_mode", Text),
    ("networks", Either(Kind::Map, &Named(&ATTACHMENT), &TEXTS)),
    ("oom_score_adj", Integer),
    ("pid", Text),
    ("ports", List(&Either(Kind::Map, &PORT, &Text))),
    ("privileged", Boolean),
    ("read_only", Boolean),
    ("restart", Text),
    ("secrets", List(&Either(Kind::Map, &GRANT, &Text))),
    ("security_opt", TEXTS),
    ("shm_size", Text),
    ("stdin_open", Boolean),
    ("stop_grace_period", Duration),
    ("stop_signal", Text),
    ("sysctls", Pairs),
    ("tmpfs", TEXT_OR_LIST),
    ("tty", Boolean),
    (
        "ulimits",
        Named(&Either(Kind::Map, &Fields(&[("hard", Integer), ("soft", Integer)]), &Integer)),
    ),
    ("user", Text),
    ("userns_mode", Text),
    ("volumes", List(&Either(Kind::Map, &MOUNT, &Text))),
    ("working_dir", Text),
]);

/// An entry of a service's `secrets` or `configs`.
const GRANT: Shape =
    Open(&[("gid", Text), ("mode", Integer), ("source", Text), ("target", Text), ("uid", Text)]);

const HEALTHCHECK: Shape = Fields(&[
    ("disable", Boolean),
    ("interval", Duration),
    ("retries", Integer),
    ("start_interval", Duration),
    ("start_period", Duration),
    ("test", TEXT_OR_LIST),
    ("timeout", Duration),
]);

const ATTACHMENT: Shape = Fields(&[
    ("aliases", TEXTS),
    ("driver_opts", Pairs),
    ("ipv4_address", Text),
    ("ipv6_address", Text),
]);

/// Swarm has neither `host_ip` nor `x-overlayd`, which restrict a port. The model checks them.
const PORT: Shape = Fields(&[
    ("host_ip", Any),
    ("mode", Text),
    ("protocol", Text),
    ("published", Integer),
    ("target", Integer),
    ("x-overlayd", Any),
]);

const MOUNT: Shape = Fields(&[
    ("bind", Open(&[("propagation", Text)])),
    ("consistency", Text),
    ("read_only", Boolean),
    ("source", Text),
    ("target", Text),
    ("tmpfs", Open(&[("size", Integer)])),
    ("type", Text),
    ("volume", Open(&[("nocopy", Boolean), ("subpath", Text)])),
]);

const DEPLOY: Shape = Fields(&[
    ("endpoint_mode", Text),
    ("labels", Pairs),
    ("mode", Text),
    ("placement", PLACEMENT),
    ("replicas", Integer),
    ("resources", RESOURCES),
    ("restart_policy", RESTART_POLICY),
    ("rollback_config", UPDATE),
    ("update_config", UPDATE),
]);

const PLACEMENT: Shape = Fields(&[
    ("constraints", TEXTS),
    ("max_replicas_per_node", Integer),
    ("preferences", List(&Fields(&[("spread", Text)]))),
]);

const RESOURCES: Shape = Fields(&[
    ("limits", Fields(&[("cpus", Text), ("memory", Text), ("pids", Integer)])),
    ("reservations", Fields(&[("cpus", Text), ("generic_resources", Any), ("memory", Text)])),
]);

const RESTART_POLICY: Shape = Fields(&[
    ("condition", Text),
    ("delay", Duration),
    ("max_attempts", Integer),
    ("window", Duration),
]);

const UPDATE: Shape = Fields(&[
    ("delay", Duration),
    ("failure_action", Text),
    ("max_failure_ratio", Number),
    ("monitor", Duration),
    ("order", Text),
    ("parallelism", Integer),
]);

const NETWORK: Shape = Extensible(&[
    ("attachable", Boolean),
    ("driver", Text),
    ("driver_opts", Pairs),
    ("external", EXTERNAL),
    ("internal", Boolean),
    ("ipam", Fields(&[("config", List(&Fields(&[("subnet", Text)]))), ("driver", Text)])),
    ("labels", Pairs),
    ("name", Text),
]);

const VOLUME: Shape = Extensible(&[
    ("driver", Text),
    ("driver_opts", Pairs),
    ("external", EXTERNAL),
    ("labels", Pairs),
    ("name", Text),
]);

/// The definition of a secret or a config.
const STORED: Shape = Extensible(&[
    ("driver", Text),
    ("driver_opts", Pairs),
    ("external", EXTERNAL),
    ("file", Text),
    ("labels", Pairs),
    ("name", Text),
    ("template_driver", Text),
]);
