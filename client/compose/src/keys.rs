//! The keys of the Compose specification and of `x-overlayd`, and which of them overlayd uses.

use super::diagnostic::{Findings, nearest, suggest};
use super::node::{Entry, Map, Node};
use super::restrictions::TRAFFIC_KEYS;

/// The keys of one kind of mapping.
#[derive(Debug)]
pub(super) struct Keys {
    /// Keys that overlayd reads.
    pub(super) used: &'static [&'static str],
    /// Keys that only the container engine uses.
    pub(super) unused: &'static [&'static str],
    /// Whether `x-…` and keys of a newer Compose are allowed.
    pub(super) extensions: bool,
}

impl Keys {
    /// Checks the keys of the mapping at `node` and returns it. `what` names it in messages. Null
    /// is an empty mapping.
    pub(super) fn check<'a>(
        &self,
        what: &str,
        node: &'a Node,
        findings: &mut Findings,
    ) -> Option<&'a Map> {
        static EMPTY: Map = Map { entries: Vec::new() };
        if node.is_null() {
            return Some(&EMPTY);
        }
        let Some(map) = node.map() else {
            findings.error(
                &node.place,
                format!("{what} must be a mapping, not {}", node.kind().name()),
            );
            return None;
        };
        for entry in &map.entries {
            let key = entry.key.as_str();
            if self.unused.contains(&key) {
                report_ignored(entry, findings);
            } else if !self.used.contains(&key) {
                self.report_unknown(what, entry, findings);
            }
        }
        Some(map)
    }

    /// Checks the `x-overlayd` of something that is left to the container engine, so that a
    /// misspelt restriction is refused too.
    pub(super) fn check_unread(&self, owner: &Map, findings: &mut Findings) {
        if let Some(node) = owner.get("x-overlayd").filter(|_| !findings.is_lenient) {
            self.check("`x-overlayd`", node, findings);
        }
    }

    /// An unknown key may come from a newer Compose. It is an error only if it was probably meant
    /// for overlayd.
    fn report_unknown(&self, what: &str, entry: &Entry, findings: &mut Findings) {
        let Entry { key, place, .. } = entry;
        let all = || self.used.iter().chain(self.unused).copied();
        let hint = if !self.extensions {
            suggest(key, all())
        } else if key == "x-overlayd" {
            Some(
                "`x-overlayd` is only allowed in a service, a network or a long-syntax port".into(),
            )
        } else if key.starts_with("x-") {
            // At the top level, it may hold an anchor.
            if self.used != FILE.used && misspelt(key, ["x-overlayd"]).is_some() {
                let ours = || X_SERVICE.used.iter().chain(X_NETWORK.used).copied();
                let mut inner = entry.node.entries().iter();
                let is_ours = inner.any(|inner| misspelt(&inner.key, ours()).is_some());
                let report = if is_ours { Findings::strict_error } else { Findings::notice };
                report(findings, place, format!("`{key}` is ignored by overlayd"))
                    .hint("did you mean `x-overlayd`?");
            }
            return;
        } else if let Some(parent) = self.parent_of(key) {
            Some(format!("move it under `{parent}`"))
        } else if key == "sources" {
            Some("set it under `x-overlayd` of a service or a long-syntax port".into())
        } else if misspelt(key, ["allow_to"]).is_some() {
            Some("set `allow_to` under `x-overlayd` of a service or a network".into())
        } else if let Some(meant) = misspelt(key, all()).filter(|key| self.used.contains(key)) {
            Some(format!("did you mean `{meant}`?"))
        } else if let Some(meant) = misspelt(key, TRAFFIC_KEYS) {
            findings
                .strict_error(place, format!("unknown key `{key}` in {what}"))
                .hint(format!("`{meant}` belongs under `x-overlayd`"));
            return;
        } else if key == "internal" {
            findings
                .strict_error(place, format!("unknown key `{key}` in {what}"))
                .hint("set it on a network in the top-level `networks`");
            return;
        } else {
            findings
                .notice(place, format!("unknown key `{key}` is ignored by overlayd"))
                .maybe_hint(suggest(key, all()));
            return;
        };
        findings.error(place, format!("unknown key `{key}` in {what}")).maybe_hint(hint);
    }

    /// The mapping below this one in which overlayd reads `key`.
    fn parent_of(&self, key: &str) -> Option<&'static str> {
        let nested = [
            (SERVICE, "x-overlayd", X_SERVICE),
            (SERVICE, "deploy", DEPLOY),
            (NETWORK, "x-overlayd", X_NETWORK),
            (PORT, "x-overlayd", X_PORT),
        ];
        let mut nested = nested.into_iter();
        let found =
            nested.find(|(outer, _, inner)| outer.used == self.used && inner.used.contains(&key));
        found.map(|(_, parent, _)| parent)
    }
}

/// The known key that `key` is a likely misspelling of. A short key must match more closely,
/// because two edits can give an unrelated word, as from `ports` to `hosts`.
pub(super) fn misspelt<'a>(key: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let (distance, meant) = nearest(key, known)?;
    (distance <= if meant.len() < 7 { 1 } else { 2 }).then_some(meant)
}

/// Reports a key of the container engine that does not work on overlayd's networks.
fn report_ignored(entry: &Entry, findings: &mut Findings) {
    if entry.key == "link_local_ips" {
        findings.notice(&entry.place, "`link_local_ips` is ignored by overlayd");
    }
}

/// The file itself.
pub(super) const FILE: Keys = Keys {
    used: &["include", "name", "networks", "services"],
    unused: &["configs", "models", "secrets", "version", "volumes"],
    extensions: true,
};

/// A service.
pub(super) const SERVICE: Keys = Keys {
    used: &[
        "container_name",
        "deploy",
        "expose",
        "extends",
        "external_links",
        "healthcheck",
        "hostname",
        "label_file",
        "labels",
        "links",
        "network_mode",
        "networks",
        "ports",
        "profiles",
        "provider",
        "stop_grace_period",
        "x-overlayd",
    ],
    unused: &[
        "annotations",
        "attach",
        "blkio_config",
        "build",
        "cap_add",
        "cap_drop",
        "cgroup",
        "cgroup_parent",
        "command",
        "configs",
        "cpu_count",
        "cpu_percent",
        "cpu_period",
        "cpu_quota",
        "cpu_rt_period",
        "cpu_rt_runtime",
        "cpu_shares",
        "cpus",
        "cpuset",
        "credential_spec",
        "depends_on",
        "develop",
        "device_cgroup_rules",
        "devices",
        "dns",
        "dns_opt",
        "dns_search",
        "domainname",
        "entrypoint",
        "env_file",
        "environment",
        "extra_hosts",
        "gpus",
        "group_add",
        "image",
        "init",
        "ipc",
        "isolation",
        "logging",
        "mac_address",
        "mem_limit",
        "mem_reservation",
        "mem_swappiness",
        "memswap_limit",
        "models",
        "oom_kill_disable",
        "oom_score_adj",
        "pid",
        "pids_limit",
        "platform",
        "post_start",
        "pre_start",
        "pre_stop",
        "privileged",
        "pull_policy",
        "pull_refresh_after",
        "read_only",
        "restart",
        "runtime",
        "scale",
        "secrets",
        "security_opt",
        "shm_size",
        "stdin_open",
        "stop_signal",
        "storage_opt",
        "sysctls",
        "tmpfs",
        "tty",
        "ulimits",
        "use_api_socket",
        "user",
        "userns_mode",
        "uts",
        "volumes",
        "volumes_from",
        "working_dir",
    ],
    extensions: true,
};

/// `deploy`.
pub(super) const DEPLOY: Keys = Keys {
    used: &["endpoint_mode", "labels"],
    unused: &[
        "mode",
        "placement",
        "replicas",
        "resources",
        "restart_policy",
        "rollback_config",
        "update_config",
    ],
    extensions: true,
};

/// `healthcheck`.
pub(super) const HEALTHCHECK: Keys = Keys {
    used: &["disable", "interval", "retries", "start_interval", "start_period", "test", "timeout"],
    unused: &[],
    extensions: true,
};

/// An entry of `include`.
pub(super) const INCLUDE: Keys =
    Keys { used: &["env_file", "path", "project_directory"], unused: &[], extensions: true };

/// `extends`.
pub(super) const EXTENDS: Keys =
    Keys { used: &["file", "service"], unused: &[], extensions: false };

/// A network of a service.
pub(super) const ATTACHMENT: Keys = Keys {
    used: &["aliases", "ipv4_address", "ipv6_address"],
    unused: &[
        "driver_opts",
        "gw_priority",
        "interface_name",
        "link_local_ips",
        "mac_address",
        "priority",
    ],
    extensions: true,
};

/// A port in its long form.
pub(super) const PORT: Keys = Keys {
    used: &["host_ip", "mode", "name", "protocol", "published", "target", "x-overlayd"],
    unused: &["app_protocol"],
    extensions: true,
};

/// A network.
pub(super) const NETWORK: Keys = Keys {
    used: &[
        "attachable",
        "driver",
        "driver_opts",
        "enable_ipv4",
        "enable_ipv6",
        "external",
        "internal",
        "ipam",
        "labels",
        "name",
        "x-overlayd",
    ],
    unused: &[],
    extensions: true,
};

/// `external` in its old form.
pub(super) const EXTERNAL: Keys = Keys { used: &["name"], unused: &[], extensions: true };

/// `ipam`.
pub(super) const IPAM: Keys =
    Keys { used: &["config", "driver"], unused: &["options"], extensions: true };

/// A block of `ipam.config`.
pub(super) const IPAM_CONFIG: Keys = Keys {
    used: &["aux_addresses", "gateway", "ip_range", "subnet"],
    unused: &[],
    extensions: true,
};

/// `x-overlayd` of a service.
pub(super) const X_SERVICE: Keys = Keys {
    used: &[
        "affinity",
        "allow_from",
        "allow_to",
        "disposable",
        "docker_socket",
        "drain",
        "external",
        "failover",
        "healthcheck",
        "ingress",
        "interface",
        "local_first",
        "nodes",
        "port_names",
        "prefer_same",
        "restart_unhealthy",
        "select",
        "shared",
        "source_ip",
        "sources",
        "vip",
        "weight",
    ],
    unused: &[],
    extensions: false,
};

/// `x-overlayd` of a network.
pub(super) const X_NETWORK: Keys = Keys {
    used: &[
        "allow_to",
        "discovery",
        "discovery_labels",
        "egress",
        "encrypted",
        "hosts",
        "ipv4_only_dns",
        "isolated",
        "mtu",
        "multicast",
        "parents",
        "routes",
    ],
    unused: &[],
    extensions: false,
};

/// `x-overlayd` of a port.
pub(super) const X_PORT: Keys =
    Keys { used: &["interface", "nodes", "source_ip", "sources"], unused: &[], extensions: false };

/// `x-overlayd.healthcheck`: a probe, and the timing keys of Compose's `healthcheck`.
pub(super) const X_HEALTHCHECK: Keys = Keys {
    used: &["http", "interval", "retries", "start_interval", "start_period", "tcp", "timeout"],
    unused: &[],
    extensions: false,
};

/// `x-overlayd.healthcheck.http`.
pub(super) const X_HTTP: Keys = Keys { used: &["path", "port"], unused: &[], extensions: false };

/// `x-overlayd.failover`.
pub(super) const X_FAILOVER: Keys =
    Keys { used: &["delay", "standbys"], unused: &[], extensions: false };

/// `x-overlayd.select`.
pub(super) const X_SELECT: Keys =
    Keys { used: &["labels", "name"], unused: &[], extensions: false };
