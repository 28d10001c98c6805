//! Which copy of the data serves.

use std::collections::{BTreeMap, BTreeSet};

use super::{Run, Verdict, require};
use crate::simulation::histories::event::Event;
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
    /// Whether the last of the oldest copies was on a removed node, until the user accepts the loss
    /// or a deployment succeeds.
    is_lost: bool,
    /// Whether a removed node may have had any copy, until a deployment succeeds.
    has_lost_copy: bool,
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
            if let Event::MoveData(moved, to) = *run.event
                && moved == key
            {
                database.follow_move(to, seen);
                let has_arrived = seen.running(key).all(|server| server.node == to);
                require(
                    has_arrived || run.exit != Exit::Succeeded,
                    "a move ends on its node",
                    &to,
                )?;
            }
            let used = BTreeSet::from_iter(seen.running(key).map(volume));
            let is_first_use = used.iter().any(|volume| !database.nodes.contains(volume.node));
            database.nodes.extend(used.iter().map(|volume| volume.node));
            let prefix = format!("{key}: add a container on ");
            let planned = run.output.lines().filter_map(|line| line.strip_prefix(&prefix));
            database.planned.extend(planned.map(str::to_owned));
            database.is_lost &= !run.start_empty.contains(key);
            let starts_empty = database.is_lost && is_first_use;
            require(!starts_empty, "only a named service starts without its data", &used)?;
            if run.exit != Exit::Succeeded || !run.event.deploys(key) || target.replicas(key) == 0 {
                continue;
            }
            database.is_lost = false;
            database.has_lost_copy = false;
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
            for used in seen.running(key).map(volume) {
                require(
                    !seen.moves.is_stale(used.node, &used.name),
                    "nothing runs on a stale copy",
                    &used,
                )?;
            }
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

    pub(super) fn can_move(&self, key: &str, node: &str, seen: &Observation) -> bool {
        self.0.get(key).is_some_and(|database| {
            let is_free = |volume: &Volume| {
                volume.node == node || !database.planned.contains(node) || seen.moves.is_stale(node, &volume.name)
            };
            matches!(Vec::from_iter(&database.oldest)[..], [only] if is_free(only) && !seen.down.contains(only.node))
        })
    }

    /// Whether `run` has rightly refused, because the data is lost or no node lacks a stale copy.
    pub(super) fn is_barred_by_copies(&self, run: &Run<'_>, seen: &Observation) -> bool {
        let is_marked = !seen.moves.old.is_empty() || !seen.moves.incomplete.is_empty();
        is_marked
            && self.0.iter().any(|(key, database)| {
                let says = |text: &str| run.output.contains(&format!("{key}{text}"));
                database.oldest.is_empty() && says(" has only an old copy")
                    || says(": no node can take") && says(" cannot run on ")
            })
    }

    pub(super) fn give_up(&mut self, node: &'static str) {
        for database in self.0.values_mut() {
            database.has_lost_copy |=
                database.nodes.contains(node) || database.planned.contains(node);
            let had_data = !database.oldest.is_empty();
            database.oldest.retain(|volume| volume.node != node);
            database.is_lost |= had_data && database.oldest.is_empty();
        }
    }

    /// Whether `run` has rightly refused to replace a copy that was on a removed node.
    pub(super) fn is_barred_by_loss(&self, run: &Run<'_>) -> bool {
        let has_lost_copy =
            |key: &String| self.0.get(key.as_str()).is_some_and(|database| database.has_lost_copy);
        !run.without_data.is_empty() && run.without_data.iter().all(has_lost_copy)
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
    /// The data is on the new node from the moment at which its original is listed as old.
    fn follow_move(&mut self, to: &'static str, seen: &Observation) {
        let moved = Vec::from_iter(
            self.oldest.extract_if(.., |own| seen.moves.is_old(own.node, &own.name)),
        );
        self.oldest.extend(moved.into_iter().map(|own| Volume { node: to, ..own }));
    }

    fn is_unreachable(&self, seen: &Observation) -> bool {
        seen.down.iter().any(|node| self.nodes.contains(node) || self.planned.contains(*node))
    }
}

fn volume(server: &Server) -> Volume {
    Volume { node: server.node, name: server.volume.clone().expect("a database has a volume") }
}
