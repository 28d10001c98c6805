//! The keys of the Compose specification and of `x-overlayd`, and which of them overlayd uses.

use super::diagnostic::{Findings, Place, suggest};
use super::node::{Map, Node};

/// The keys of one kind of mapping.
#[derive(Debug)]
pub(super) struct Keys {
    /// Keys that overlayd reads.
    pub(super) used: &'static [&'static str],
    /// Keys that only the container engine uses.
    pub(super) unused: &'static [&'static str],
    /// Whether `x-…` is allowed.
    pub(super) extensions: bool,
}

impl Keys {
    /// Checks the keys of the mapping at `node` and returns it. `what` names it in messages. Null is an empty mapping.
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
            if let Some(unused) = self.unused.iter().find(|unused| **unused == key) {
                leave(unused, &entry.place, findings);
            } else if !self.has(key) {
                findings
                    .error(&entry.place, format!("unknown key `{key}` in {what}"))
                    .maybe_hint(self.hint(key));
            }
        }
        Some(map)
    }

    fn has(&self, key: &str) -> bool {
        self.used.contains(&key) || self.extensions && is_foreign_extension(key)
    }

    fn hint(&self, key: &str) -> Option<String> {
        if key.starts_with("x-") {
            let ours = self.used.contains(&"x-overlayd");
            let elsewhere =
                "`x-overlayd` is only allowed in a service, a network or a long-syntax port";
            return if ours { suggest(key, ["x-overlayd"]) } else { Some(elsewhere.into()) };
        }
        let all = self.used.iter().chain(self.unused).copied();
        let nearest = suggest(key, all);
        let exact = |keys: &Keys, parent: &str| {
            let here = self.used.contains(&parent) && keys.used.contains(&key);
            here.then(|| format!("move it under `{parent}`"))
        };
        exact(&X_SERVICE, "x-overlayd").or_else(|| exact(&DEPLOY, "deploy")).or(nearest)
    }
}

/// Whether `key` is another program's extension. A key that resembles `x-overlayd` is treated as a typo.
fn is_foreign_extension(key: &str) -> bool {
    key.starts_with("x-") && (key.len() < 8 || suggest(key, ["x-overlayd"]).is_none())
}

/// Reports an ignored key. Network-related keys get their own notice with a reason; the others share one.
fn leave(key: &'static str, place: &Place, findings: &mut Findings) {
    let reason = match key {
        "dns" | "dns_opt" | "dns_search" | "domainname" => {
            "overlayd forwards queries for external names to the host's DNS servers"
        }
        "extra_hosts" => "the container engine writes it into the container's hosts file",
        "mac_address" | "link_local_ips" => "overlayd assigns each endpoint's MAC address itself",
        "gw_priority" | "priority" | "interface_name" => {
            "interfaces are named and ordered as they are attached"
        }
        "include" => "pass each included file with `-f`",
        _ => {
            findings.unused(place, key);
            return;
        }
    };
    findings.notice(place, format!("`{key}` is ignored by overlayd")).hint(reason);
}

/// The file itself.
pub(super) const FILE: Keys = Keys {
    used: &["name", "networks", "services"],
    unused: &["configs", "include", "models", "secrets", "version", "volumes"],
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
        "labels",
        "links",
        "network_mode",
        "networks",
        "ports",
        "profiles",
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
        "label_file",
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
        "pre_stop",
        "privileged",
        "provider",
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
        "drain",
        "external",
        "healthcheck",
        "ingress",
        "interface",
        "local_first",
        "nodes",
        "port_names",
        "select",
        "source_ip",
        "vip",
        "weight",
    ],
    unused: &[],
    extensions: false,
};

/// `x-overlayd` of a network.
pub(super) const X_NETWORK: Keys = Keys {
    used: &["egress", "encrypted", "hosts", "isolated", "mtu", "multicast", "parents", "routes"],
    unused: &[],
    extensions: false,
};

/// `x-overlayd` of a port.
pub(super) const X_PORT: Keys =
    Keys { used: &["interface", "nodes", "source_ip"], unused: &[], extensions: false };

/// `x-overlayd.healthcheck`: a probe, and the times of Compose's own.
pub(super) const X_HEALTHCHECK: Keys = Keys {
    used: &["http", "interval", "retries", "start_interval", "start_period", "tcp", "timeout"],
    unused: &[],
    extensions: false,
};

/// `x-overlayd.healthcheck.http`.
pub(super) const X_HTTP: Keys = Keys { used: &["path", "port"], unused: &[], extensions: false };

/// `x-overlayd.select`.
pub(super) const X_SELECT: Keys =
    Keys { used: &["labels", "name"], unused: &[], extensions: false };
