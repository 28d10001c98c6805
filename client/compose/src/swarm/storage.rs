//! Converts the mounts, volumes, secrets and configs of a Swarm file.

use std::collections::BTreeSet;
use std::path::Path;

use crate::diagnostic::Findings;
use crate::files::clean_path;
use crate::merge::{child, take, values};
use crate::node::{Entry, Node};

/// Names the volumes of `stack`, applies Swarm's defaults, and removes unused definitions.
pub(super) fn convert(root: &mut Node, stack: &str, findings: &mut Findings) {
    for service in values(child(root, "services")) {
        let mut targets = BTreeSet::new();
        for (section, parent) in
            [("volumes", None), ("secrets", Some("/run/secrets")), ("configs", Some("/"))]
        {
            for item in child(service, section).into_iter().flat_map(Node::items_mut) {
                match parent {
                    None => mount(item, findings),
                    Some(parent) => grant(item, parent, findings),
                }
                // Compose would silently keep the last one.
                if item
                    .word("target")
                    .is_some_and(|path| !targets.insert(clean_path(Path::new(path))))
                {
                    findings
                        .error(&item.place, "the service already mounts something at this target")
                        .hint("remove one of the entries");
                }
            }
        }
    }
    for section in ["volumes", "secrets", "configs"] {
        let used = used_keys(root, section, findings);
        let Some(definitions) = child(root, section) else { continue };
        definitions.retain(|entry| used.contains(&entry.key));
        for definition in definitions.entries_mut() {
            match section {
                "volumes" => volume(definition, stack, findings),
                _ => stored(definition, findings),
            }
        }
    }
}

/// The keys of `section` that services refer to. Those without a definition are reported.
fn used_keys(root: &Node, section: &str, findings: &mut Findings) -> BTreeSet<String> {
    let entries = |key| root.get(key).into_iter().flat_map(Node::entries);
    let defined: BTreeSet<_> = entries(section).map(|entry| entry.key.as_str()).collect();
    let items =
        entries("services").filter_map(|service| service.node.get(section)).flat_map(Node::items);
    let mut used = BTreeSet::new();
    for item in items.filter(|item| item.word("type").is_none_or(|kind| kind == "volume")) {
        let Some(key) = item.word("source") else { continue };
        if !defined.contains(key) {
            findings
                .error(&item.place, format!("`{key}` is not defined"))
                .hint(format!("add it to the top-level `{section}`"));
        }
        used.insert(key.to_owned());
    }
    used
}

fn mount(mount: &mut Node, findings: &mut Findings) {
    const KINDS: [&str; 3] = ["bind", "volume", "tmpfs"];
    let kind = mount.word("type").unwrap_or_default();
    let problem = match (kind, mount.get("source")) {
        _ if !KINDS.contains(&kind) => "a mount's `type` must be `volume`, `bind` or `tmpfs`",
        _ if KINDS.iter().any(|other| *other != kind && mount.get(other).is_some()) => {
            "the mount has options of another type of mount"
        }
        _ if !mount.word("target").is_some_and(|path| path.starts_with(['/', '{'])) => {
            "a mount's target must be an absolute path"
        }
        ("bind", None) => "a bind mount needs a `source`",
        ("tmpfs", Some(_)) => "a tmpfs mount cannot have a `source`",
        ("bind", Some(source)) => {
            // The agent may create a discovery directory only once the container has joined.
            let creates = source.scalar().is_some_and(|path| path.contains("/overlayd/discovery/"));
            return mount.section("bind").set_plain("create_host_path", creates);
        }
        ("volume", None) => {
            if let Some(options) = take(mount, "volume") {
                findings.notice(
                    &options.place,
                    "the options of an anonymous volume are ignored, as in Swarm",
                );
            }
            return;
        }
        _ => return,
    };
    findings.error(&mount.place, problem);
}

/// Completes an entry of a service's `secrets` or `configs`. A relative target is below `parent`.
fn grant(grant: &mut Node, parent: &str, findings: &mut Findings) {
    let Some(source) = grant.word("source") else {
        findings.error(&grant.place, "a secret or config needs a `source`");
        return;
    };
    let target = Path::new(parent).join(grant.word("target").unwrap_or(source));
    grant.set_text("target", target.display());
    for key in ["uid", "gid"] {
        if grant.get(key).is_none() {
            grant.set_text(key, 0);
        }
    }
}

fn volume(Entry { key, node: volume, .. }: &mut Entry, stack: &str, findings: &mut Findings) {
    if volume.is_true("external") {
        for key in ["driver", "driver_opts", "labels"] {
            let is_set = |node: &Node| node.scalar().is_some() || !node.entries().is_empty();
            if let Some(setting) = take(volume, key).filter(is_set) {
                findings
                    .error(&setting.place, format!("an external volume cannot have `{key}`"))
                    .hint("set it where the volume is created");
            }
        }
        return;
    }
    take(volume, "external");
    if volume.get("name").is_none() {
        volume.set_text("name", format!("{stack}_{key}"));
    }
    volume.section("labels").set_text("com.docker.stack.namespace", stack);
}

/// Keeps the keys of a secret or config that decide its content.
fn stored(Entry { key, place, node: definition }: &mut Entry, findings: &mut Findings) {
    let kept: &[&str] = if definition.is_true("external") {
        &["external", "name"]
    } else {
        &["file", "driver", "template_driver"]
    };
    definition.retain(|entry| kept.contains(&entry.key.as_str()));
    if definition.entries().is_empty() {
        findings.error(place, format!("`{key}` has no content")).hint("set `file` or `external`");
    }
}
