//! Parses the `x-overlayd` keys that say how a service survives a failure: `failover`,
//! `restart_unhealthy`, `shared` and `disposable`.
//!
//! Only the values are checked here. Whether they suit the service depends on its image, so
//! `overlayd up` decides that.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::diagnostic::Findings;
use super::fields::{self, given};
use super::files::clean_path;
use super::node::{Map, Node};
use super::{duration, keys};

const DEFAULT_DELAY: Duration = Duration::from_secs(10);

/// `x-overlayd.failover`. The default is what `failover: true` means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failover {
    /// The number of standbys. `None` means enough to replace the replicas of any one host.
    pub standbys: Option<u32>,
    /// How long a replica must be missing before a standby starts.
    pub delay: Duration,
}

impl Default for Failover {
    fn default() -> Self {
        Self { standbys: None, delay: DEFAULT_DELAY }
    }
}

/// The values of the four keys.
pub(super) struct Availability {
    pub(super) failover: Option<Failover>,
    pub(super) restart_unhealthy: bool,
    pub(super) shared: BTreeSet<String>,
    pub(super) disposable: BTreeSet<String>,
}

/// Reads a service's `x-overlayd`.
pub(super) fn read(settings: &Map, findings: &mut Findings) -> Availability {
    let shared = targets(settings, "shared", &BTreeSet::new(), findings);
    Availability {
        failover: given(settings, "failover").and_then(|node| failover(node, findings)),
        restart_unhealthy: given(settings, "restart_unhealthy")
            .and_then(|node| fields::boolean("`restart_unhealthy`", node, findings))
            .unwrap_or(false),
        disposable: targets(settings, "disposable", &shared, findings),
        shared,
    }
}

fn failover(node: &Node, findings: &mut Findings) -> Option<Failover> {
    if node.map().is_none() {
        let is_enabled = fields::boolean("", node, &mut Findings::default());
        if is_enabled.is_none() {
            let shown = fields::shown(node);
            let message = format!("`failover` must be true, false or a mapping, not {shown}");
            findings
                .error(&node.place, message)
                .hint("for example `failover: {standbys: 2, delay: 30s}`");
        }
        return is_enabled?.then(Failover::default);
    }
    let map = keys::X_FAILOVER.check("`failover`", node, findings)?;
    let counts = 1..=api::types::Failover::MAX_STANDBYS as u32;
    Some(Failover {
        standbys: given(map, "standbys")
            .and_then(|node| fields::integer("`standbys`", counts, node, findings)),
        delay: given(map, "delay").and_then(|node| delay(node, findings)).unwrap_or(DEFAULT_DELAY),
    })
}

fn delay(node: &Node, findings: &mut Findings) -> Option<Duration> {
    let delay = fields::duration("`delay`", node, findings)?;
    let (least, most) = api::types::Failover::DELAYS_MS.into_inner();
    let [least, most] = [least, most].map(Duration::from_millis);
    if !(least..=most).contains(&delay) {
        let [least, most] = [least, most].map(duration::shown);
        let shown = fields::shown(node);
        findings.error(&node.place, format!("`delay` must be from {least} to {most}, not {shown}"));
    }
    Some(delay)
}

/// The normalised container paths under `key`. `taken` has those of the other list.
fn targets(
    settings: &Map,
    key: &str,
    taken: &BTreeSet<String>,
    findings: &mut Findings,
) -> BTreeSet<String> {
    let mut targets = BTreeSet::new();
    let Some(node) = given(settings, key) else { return targets };
    for item in fields::one_or_list(&format!("`{key}`"), node, findings) {
        let shown = fields::shown(item);
        let Some(path) = item.scalar().filter(|path| path.starts_with('/')) else {
            findings
                .error(&item.place, format!("`{key}` must list absolute paths, not {shown}"))
                .hint("give the mount's path in the container, such as /data for `files:/data`");
            continue;
        };
        let target = clean_path(Path::new(path)).to_string_lossy().into_owned();
        if taken.contains(&target) {
            findings
                .error(&item.place, format!("{shown} cannot be both `shared` and `disposable`"))
                .hint("remove it from one of the lists");
        }
        targets.insert(target);
    }
    targets
}
