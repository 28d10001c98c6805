//! Which copy of the data serves.

use std::collections::{BTreeMap, BTreeSet};

use super::{Run, Verdict, require};
use crate::simulation::histories::observation::{Exit, Observation, Server};
use crate::simulation::histories::stack::{DATABASES, Stack};

#[derive(Default)]
pub(super) struct Data(BTreeMap<&'static str, Database>);

#[derive(Default)]
struct Database {
    /// The copies that have been in use the longest. Those of one command are equally old.
    oldest: BTreeSet<Volume>,
    /// The nodes on which a container has run.
    nodes: BTreeSet<&'static str>,
    /// The nodes on which a plan has placed one. Even a failed command may have written there.
    planned: BTreeSet<String>,
    /// The removed node that had the last of the oldest copies, until a plan reports the loss or a
    /// deployment succeeds.
    lost_on: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Volume {
    node: &'static str,
    name: String,
}

impl Data {
    pub(super) fn follow(&mut self, run: &Run<'_>, target: &Stack, seen: &Observation) -> Verdict {
        for key in DATABASES {
            let database = self.0.entry(key).or_default();
            let used = BTreeSet::from_iter(seen.running(key).map(volume));
            let is_first_use = used.iter().any(|volume| !database.nodes.contains(volume.node));
            database.nodes.extend(used.iter().map(|volume| volume.node));
            let prefix = format!("{key}: add a container on ");
            let planned = run.output.lines().filter_map(|line| line.strip_prefix(&prefix));
            database.planned.extend(planned.map(str::to_owned));
            if let Some(node) = database.lost_on {
                let is_reported = run.output.lines().any(|line| {
                    let is_removal = line.contains("was removed") || line.contains("were removed");
                    line.contains(key) && line.contains(node) && is_removal
                });
                require(is_reported || !is_first_use, "a plan reports lost data", &used)?;
                if is_reported {
                    database.lost_on = None;
                }
            }
            if run.exit != Exit::Succeeded || !run.event.deploys(key) || target.replicas(key) == 0 {
                continue;
            }
            database.lost_on = None;
            if database.oldest.is_empty() {
                database.oldest = used;
                continue;
            }
            let kept = &database.oldest & &used;
            let evidence = format_args!("{key} uses {used:?}, not {:?}", database.oldest);
            require(!kept.is_empty(), "the oldest data stays in use", &evidence)?;
            database.oldest = kept;
        }
        Ok(())
    }

    /// Unless a file asks for several replicas, no client reaches a newer copy.
    pub(super) fn check_traffic(&self, files: &[Stack], seen: &Observation) -> Verdict {
        for (key, Database { oldest, .. }) in &self.0 {
            if oldest.is_empty() || files.iter().any(|file| file.replicas(key) > 1) {
                continue;
            }
            for used in seen.serving(key).map(volume) {
                let evidence = format_args!("{key} serves {used:?}, not {oldest:?}");
                require(oldest.contains(&used), "one replica serves the oldest data", &evidence)?;
            }
        }
        Ok(())
    }

    pub(super) fn give_up(&mut self, node: &'static str) {
        for database in self.0.values_mut().filter(|database| !database.oldest.is_empty()) {
            database.oldest.retain(|volume| volume.node != node);
            if database.oldest.is_empty() {
                database.lost_on = Some(node);
            }
        }
    }

    /// Whether a service of `target` may have data on a host that is down.
    pub(super) fn is_unreachable(&self, target: &Stack, seen: &Observation) -> bool {
        let mut needed = self.0.iter().filter(|(key, _)| target.services.contains_key(*key));
        needed.any(|(_, database)| database.is_unreachable(seen))
    }

    /// Whether `run` has rightly refused to guess which data a service needs.
    pub(super) fn is_ambiguous(&self, run: &Run<'_>, target: &Stack, seen: &Observation) -> bool {
        self.0.iter().any(|(key, database)| {
            if target.replicas(key) > 0 {
                database.planned.len() > 1
                    && database.oldest.len() != target.replicas(key)
                    && run.output.contains(&format!("cannot tell which data of {key}"))
            } else {
                database.is_unreachable(seen)
                    && run.output.contains(&format!("may need the data of {key}"))
            }
        })
    }
}

impl Database {
    fn is_unreachable(&self, seen: &Observation) -> bool {
        seen.down.iter().any(|node| self.nodes.contains(node) || self.planned.contains(*node))
    }
}

fn volume(server: &Server) -> Volume {
    Volume { node: server.node, name: server.volume.clone().expect("a database has a volume") }
}
