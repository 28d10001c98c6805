//! Rewrites a merged Swarm file into the Compose file that gives the same containers.

use std::collections::BTreeSet;

use super::{networks, storage};
use crate::advice::USE_UP;
use crate::diagnostic::Findings;
use crate::document::{AWAITS, STACK_NAME};
use crate::merge::{child, fingerprint, remove_repeats, take, values};
use crate::node::{Entry, Node, Value};

const USE_NAMES: &str = "remove it; services on one network reach each other by name, on all ports";
const USE_TMPFS: &str = "add a mount with `type: tmpfs` to `volumes`";

/// The keys of a service that Swarm accepts and does not apply, each with its remedy.
const IGNORED: [(&str, &str); 20] = [
    ("build", "build the image first with `docker build`, and tag it as in `image`"),
    ("cgroup_parent", USE_UP),
    ("cgroupns_mode", "remove it; the daemon's `default-cgroupns-mode` applies"),
    ("container_name", "for another DNS name, set `aliases` under the service's network"),
    ("credential_spec", "remove it; it applies only on Windows"),
    ("depends_on", "only a job is awaited, so a service must retry its other connections"),
    ("devices", USE_UP),
    ("domainname", USE_UP),
    ("expose", USE_NAMES),
    ("external_links", USE_NAMES),
    ("ipc", USE_UP),
    ("links", USE_NAMES),
    ("mac_address", USE_UP),
    ("network_mode", "for the host's network, join an external network named `host`"),
    ("oom_score_adj", USE_UP),
    ("pid", USE_UP),
    ("privileged", "grant capabilities with `cap_add`"),
    ("shm_size", USE_TMPFS),
    ("tmpfs", USE_TMPFS),
    ("userns_mode", USE_UP),
];

/// Rewrites the file of the stack named `stack`.
pub(super) fn document(root: &mut Node, stack: &str, findings: &mut Findings) {
    root.retain(|entry| entry.key != "version" && !entry.key.starts_with("x-"));
    let services = root.get("services").into_iter().flat_map(Node::entries);
    let jobs =
        services.filter(|entry| may_be_job(&entry.node)).map(|entry| entry.key.clone()).collect();
    for entry in child(root, "services").into_iter().flat_map(Node::entries_mut) {
        keep_awaited(&mut entry.node, &jobs);
        service(entry, findings);
        entry.node.set_text(STACK_NAME, stack);
    }
    networks::convert(root, stack, findings);
    storage::convert(root, stack, findings);
}

fn may_be_job(service: &Node) -> bool {
    let deploy = service.get("deploy");
    let condition = deploy.and_then(|deploy| deploy.get("restart_policy")?.word("condition"));
    let policy = condition.or(service.word("restart")).unwrap_or_default();
    deploy.and_then(|deploy| deploy.word("mode")).is_some_and(|mode| mode.ends_with("-job"))
        || (policy == "none" || policy.starts_with("on-failure")) && service.get("ports").is_none()
}

/// Keeps a `depends_on` that belongs to a job, or names one, in a key that changes no container.
fn keep_awaited(service: &mut Node, jobs: &BTreeSet<String>) {
    let listed =
        service.get("depends_on").into_iter().flat_map(Node::items).filter_map(Node::scalar);
    let listed = Vec::from_iter(listed.map(str::to_owned));
    let names_job = listed.iter().any(|name| jobs.contains(name));
    if names_job {
        take(service, "depends_on");
    }
    if names_job || may_be_job(service) && !listed.is_empty() {
        service.set_text(AWAITS, listed.join(" "));
    }
}

fn service(Entry { key, place, node: service }: &mut Entry, findings: &mut Findings) {
    // A service without containers can still name other backends.
    let ours = service.get("x-overlayd");
    let has_backends =
        ours.is_some_and(|ours| ours.get("external").or(ours.get("select")).is_some());
    if service.get("image").is_none() && !has_backends {
        findings
            .error(place, format!("service `{key}` has no image"))
            .hint("set `image`, and check that its variables are set; Swarm builds nothing");
    }
    security_options(service, findings);
    service.retain(|Entry { key, place, node }| {
        if let Some((_, remedy)) = IGNORED.iter().find(|(ignored, _)| ignored == key) {
            match confinement_remedy(key, node.scalar().unwrap_or_default()) {
                Some(remedy) => findings.strict_error(place, unapplied(key)).hint(remedy),
                None => {
                    findings.notice(place, format!("`{key}` is ignored, as in Swarm")).hint(*remedy)
                }
            };
            return false;
        }
        // In Compose, an empty `command` or `entrypoint` would clear the image's.
        !matches!(&node.value, Value::List(items) if items.is_empty())
    });
    restart(service, findings);
    capabilities(service);
    for key in ["dns", "dns_search", "extra_hosts", "ports"] {
        remove_repeats(child(service, key), fingerprint);
    }
    for limit in values(child(service, "ulimits")).filter(|limit| limit.map().is_none()) {
        let both = std::mem::replace(limit, Node::mapping(limit.place.clone()));
        limit.set("soft", both.clone());
        limit.set("hard", both);
    }
    if let Some(check) = service.get("healthcheck").filter(|check| check.is_true("disable"))
        && let Some(test) = check.get("test").filter(|test| !test.items().is_empty())
    {
        findings.error(&test.place, "`test` conflicts with `disable`").hint("remove one of them");
    }
    let Some(deploy) = child(service, "deploy") else { return };
    if let Some(Node { value: Value::Scalar(mode), .. }) = child(deploy, "endpoint_mode") {
        mode.text.make_ascii_lowercase();
    }
    if let (Some("global" | "global-job"), Some(replicas)) =
        (deploy.word("mode"), deploy.get("replicas"))
    {
        findings
            .error(&replicas.place, "a global service cannot have `replicas`")
            .hint("remove `replicas` or `mode`");
    }
}

/// The remedy for an ignored key, if its value would confine the containers more than the default.
fn confinement_remedy(key: &str, value: &str) -> Option<&'static str> {
    match (key, value) {
        ("network_mode", "none") => Some("remove it, and join an external network named `none`"),
        // The other container is usually a VPN or a firewall.
        ("network_mode", mode) if mode.contains(':') => Some(USE_UP),
        ("userns_mode", "host") => None,
        ("cgroupns_mode", "private") => {
            Some("remove it, and set the daemon's `default-cgroupns-mode`")
        }
        ("cgroup_parent" | "userns_mode", _) | ("ipc", "none") => Some(USE_UP),
        _ => None,
    }
}

fn unapplied(key: &str) -> String {
    format!("`{key}` would not restrict the containers, because Swarm ignores it")
}

/// Swarm ignores `security_opt`. `no-new-privileges` is kept, and other restrictions are refused.
fn security_options(service: &mut Node, findings: &mut Findings) {
    let Some(options) = take(service, "security_opt") else { return };
    let mut no_new_privileges = None;
    for option in options.items() {
        let text = option.scalar().unwrap_or_default();
        match text.split_once(['=', ':']).unwrap_or((text, "true")) {
            ("no-new-privileges", "true" | "1") => no_new_privileges = Some(option),
            ("no-new-privileges", "false" | "0") => no_new_privileges = None,
            (_, "unconfined" | "disable")
            | ("apparmor", "docker-default")
            | ("seccomp", "builtin") => {
                findings
                    .notice(&option.place, "`security_opt` is ignored, as in Swarm")
                    .hint(USE_UP);
            }
            _ => {
                findings.strict_error(&option.place, unapplied("security_opt")).hint(USE_UP);
            }
        }
    }
    if let Some(option) = no_new_privileges {
        service.set(
            "security_opt",
            Node::new(options.place.clone(), Value::List(vec![option.clone()])),
        );
    }
}

/// Docker reports `restart` as ignored, but takes `on-failure` as the default `restart_policy`.
fn restart(service: &mut Node, findings: &mut Findings) {
    let Some(node) = take(service, "restart") else { return };
    let text = node.scalar().unwrap_or_default();
    let (name, attempts) = text.split_once(':').unwrap_or((text, "0"));
    if name == "no"
        || service.get("deploy").is_some_and(|deploy| deploy.get("restart_policy").is_some())
    {
        findings
            .notice(&node.place, "`restart` is ignored, as in Swarm")
            .hint("`deploy.restart_policy` applies, and restarts always by default");
        return;
    }
    let (condition, attempts) = match (name, attempts.parse::<u32>()) {
        ("always" | "unless-stopped", Ok(attempts)) => ("any", attempts),
        ("on-failure", Ok(attempts)) => (name, attempts),
        _ => {
            findings
                .error(&node.place, "invalid restart policy")
                .hint("use `no`, `always`, `unless-stopped` or `on-failure[:ATTEMPTS]`");
            return;
        }
    };
    let mut policy = Node::mapping(node.place.clone());
    policy.set_text("condition", condition);
    if attempts > 0 {
        policy.set_plain("max_attempts", attempts);
    }
    service.section("deploy").set("restart_policy", policy);
}

/// Normalises the names. A capability that is both added and dropped is added.
fn capabilities(service: &mut Node) {
    let [added, dropped] = ["cap_add", "cap_drop"].map(|key| {
        let listed = service.get(key).into_iter().flat_map(Node::items).filter_map(Node::scalar);
        let names = listed.map(|name| name.trim().to_uppercase()).filter(|name| name != "RESET");
        if names.clone().any(|name| name == "ALL") {
            BTreeSet::from(["ALL".to_owned()])
        } else {
            names.map(|name| format!("CAP_{}", name.trim_start_matches("CAP_"))).collect()
        }
    });
    for (key, names) in [("cap_drop", &dropped - &added), ("cap_add", added)] {
        if let Some(list) = child(service, key) {
            let items = names.into_iter().map(|name| Node::text(list.place.clone(), name));
            list.value = Value::List(items.collect());
        }
    }
}
