//! Acknowledged data is served, or the command has refused.
//!
//! A copy of a service's data is known only by its rows, wherever they are. Each replica has its
//! own copy. The user gives one up in three ways:
//!
//! - `--start-empty` names the service, while the copy is lost.
//! - The service is scaled down, and an older or equally old copy stays.
//! - The copy's node is removed, and the service continues on its other replicas.

use std::collections::{BTreeMap, BTreeSet};

use super::{Run, Verdict, require};
use crate::simulation::histories::clients::Rows;
use crate::simulation::histories::event::Event;
use crate::simulation::histories::observation::{Exit, Observation, Server, Task, Volume};
use crate::simulation::histories::stack::{DATABASES, Stack};
use crate::simulation::histories::tools::{ARCHIVE, BACKUP};

const IS_SERVED: &str = "acknowledged data is served, or the command has refused";

#[derive(Default)]
pub(super) struct Data(BTreeMap<&'static str, Database>);

#[derive(Default)]
struct Database {
    /// The copies that the user has not given up.
    copies: Vec<DataCopy>,
    /// Whether a command has deployed replicas on them in full.
    is_deployed: bool,
    /// Whether the first rows went to only some of several replicas, until a deployment leaves all
    /// serving. A replica without rows may then be as old as any copy.
    has_unwritten_replica: bool,
    /// The numbers of replicas, other than 0, of that command and of those since.
    counts: Vec<usize>,
    /// The nodes on which a container has run.
    nodes: BTreeSet<&'static str>,
    /// The nodes on which a plan has placed one. Even a failed command may have written there.
    planned: BTreeSet<String>,
    /// Whether a removed node may have had any copy, until a deployment succeeds.
    has_lost_node: bool,
}

#[derive(Debug)]
struct DataCopy {
    /// Its acknowledged rows. There is at least one.
    rows: Rows,
    /// Whether no other copy has been in use for longer. Those of one deployment are equally old.
    is_oldest: bool,
}

impl Data {
    /// Checks a command of the first project, before [`Self::observe`].
    pub(super) fn follow(
        &mut self,
        run: &Run<'_>,
        target: &Stack,
        before: &Observation,
        after: &Observation,
    ) -> Verdict {
        for key in DATABASES {
            let database = self.0.entry(key).or_default();
            if let Event::MoveData(moved, to) = *run.event
                && moved == key
                && run.exit == Exit::Succeeded
            {
                let has_arrived = after.running(key).all(|server| server.node == to);
                require(has_arrived, "a move ends on its node", &to)?;
            }
            database.nodes.extend(after.running(key).map(|server| server.node));
            let prefix = format!("{key}: add a container on ");
            let planned = run.output.lines().filter_map(|line| line.strip_prefix(&prefix));
            database.planned.extend(planned.map(str::to_owned));
            if run.start_empty.contains(key) {
                database.accept_loss(key, before);
            }
            let replicas = target.replicas(key);
            if replicas > 0 && run.exit != Exit::Refused {
                database.counts.push(replicas);
            }
            database.check_starts(key, before, after)?;
            if replicas > 0 && run.exit == Exit::Succeeded && run.event.deploys(key) {
                database.check_deployed(key, before, after)?;
                database.keep(|copy| copy.runs(key, after));
                database.is_deployed = true;
                database.has_unwritten_replica &=
                    replicas > 1 && after.serving(key).count() < replicas;
                database.counts = vec![replicas];
                database.has_lost_node = false;
            }
        }
        Ok(())
    }

    /// Checks the state after any event, and notes the new rows.
    pub(super) fn observe(
        &mut self,
        files: &[Stack],
        before: &Observation,
        after: &Observation,
    ) -> Verdict {
        for key in DATABASES.into_iter().chain([ARCHIVE]) {
            let database = self.0.entry(key).or_default();
            let is_single = files.iter().all(|file| file.replicas(key) <= 1);
            database.check_kept(before, after)?;
            for server in after.running(key) {
                let name = server.volume.as_deref().unwrap_or_default();
                let is_stale = after.moves.is_stale(server.node, name);
                require(!is_stale, "nothing runs on a stale copy", server)?;
            }
            for server in after.serving(key).filter(|_| is_single) {
                database.check_oldest(&server.rows, before, IS_SERVED)?;
            }
            let task = after.task.as_ref().filter(|task| data_of(task) == key);
            if let Some(task) = task {
                database.check_task(task, is_single, before)?;
                if task.service != BACKUP {
                    database.nodes.insert(task.node);
                }
            }
            // A task beside a replica has written before the replica's clients.
            let written = task.filter(|task| task.has_written).map(|task| &task.rows);
            database
                .acknowledge(written.into_iter().chain(after.serving(key).map(|own| &own.rows)));
        }
        Ok(())
    }

    pub(super) fn note_removal(&mut self, node: &'static str) {
        for database in self.0.values_mut() {
            database.has_lost_node |=
                database.nodes.contains(node) || database.planned.contains(node);
        }
    }

    /// Whether the service has replicas that serve, and has lost nothing.
    pub(super) fn is_complete(&self, key: &str, seen: &Observation) -> bool {
        let has_loss = self.0.get(key).is_some_and(|database| database.has_lost_node);
        !has_loss && seen.serving(key).next().is_some()
    }

    pub(super) fn can_move(&self, key: &str, node: &str, seen: &Observation) -> bool {
        let Some(database) = self.0.get(key).filter(|own| own.is_deployed) else { return false };
        let [only] = &database.copies[..] else { return false };
        only.find(seen).filter(|volume| !volume.is_detached).is_some_and(|volume| {
            let marked = [&seen.moves.old, &seen.moves.incomplete];
            let mut stale = marked.into_iter().filter_map(|by_node| by_node.get(node)).flatten();
            let is_free = volume.node == node
                || !database.planned.contains(node)
                || stale.any(|name| *name == volume.name);
            is_free && !seen.down.contains(volume.node)
        })
    }

    /// Whether `run` has rightly refused, because the data is lost or no node lacks a stale copy.
    pub(super) fn is_barred_by_copies(&self, run: &Run<'_>, seen: &Observation) -> bool {
        let is_marked = !seen.moves.old.is_empty() || !seen.moves.incomplete.is_empty();
        is_marked
            && self.0.iter().any(|(key, database)| {
                let says = |text: &str| run.output.contains(&format!("{key}{text}"));
                database.oldest_left(seen) == 0 && says(" has only an old copy")
                    || says(": no node can take") && says(" cannot run on ")
            })
    }

    /// Whether `run` has rightly refused to replace a copy that was on a removed node, or in an
    /// anonymous volume that has lost its container.
    pub(super) fn is_barred_by_loss(&self, run: &Run<'_>, seen: &Observation) -> bool {
        let may_lack_copy = |key: &String| {
            self.0.get(key.as_str()).is_some_and(|database| database.has_lost_node)
                || key == "uploads" && seen.volumes.iter().any(|volume| volume.is_detached)
        };
        !run.without_data.is_empty() && run.without_data.iter().all(may_lack_copy)
    }

    /// The services that may have data on a host that is down.
    pub(super) fn unreachable(&self, seen: &Observation) -> impl Iterator<Item = &'static str> {
        self.0
            .iter()
            .filter(move |(_, database)| database.is_unreachable(seen))
            .map(|(key, _)| *key)
    }

    /// Whether `run` has rightly refused to guess which data a service needs.
    pub(super) fn is_ambiguous(&self, run: &Run<'_>, target: &Stack, seen: &Observation) -> bool {
        self.0.iter().any(|(key, database)| {
            if target.replicas(key) > 0 {
                database.planned.len() > 1
                    && database.oldest_left(seen) != target.replicas(key)
                    && run.output.contains(&format!("cannot tell which data of {key}"))
            } else {
                database.is_unreachable(seen)
                    && run.output.contains(&format!("may need the data of {key}"))
            }
        })
    }
}

impl Database {
    /// No event deletes a copy, except for the removal of its node.
    fn check_kept(&self, before: &Observation, after: &Observation) -> Verdict {
        for copy in &self.copies {
            let old = copy.find(before).filter(|old| after.managers.contains(old.node));
            let is_kept = old.is_none() || copy.find(after).is_some();
            require(is_kept, "no command deletes acknowledged data", &old)?;
        }
        Ok(())
    }

    /// No replica starts in the place of a lost copy. A scale-down may have dropped that one.
    fn check_starts(&self, key: &str, before: &Observation, after: &Observation) -> Verdict {
        let lost = Vec::from_iter(self.copies.iter().filter(|copy| copy.is_lost(after)));
        let is_missed = lost.len() == self.copies.len() || !self.may_have_scaled_down();
        let is_new = |server: &&Server| {
            before.running(key).all(|old| (old.node, &old.volume) != (server.node, &server.volume))
                && !self.copies.iter().any(|copy| copy.is_in(&server.rows))
        };
        let new = after.running(key).find(is_new).filter(|_| !lost.is_empty() && is_missed);
        require(new.is_none(), IS_SERVED, &format_args!("{new:?} lacks {lost:?}"))
    }

    /// A scale-down keeps one of the oldest copies, and any other deployment keeps all.
    fn check_deployed(&self, key: &str, before: &Observation, after: &Observation) -> Verdict {
        let oldest = self.oldest(before);
        let may_keep_unwritten = self.has_unwritten_replica && self.may_have_scaled_down();
        let is_served = oldest.is_empty()
            || may_keep_unwritten
            || oldest.iter().any(|copy| copy.runs(key, after));
        require(is_served, IS_SERVED, &format_args!("{key} has none of {oldest:?}"))?;
        let mut left = self.copies.iter().filter(|copy| !copy.is_lost(before));
        let dropped = left.find(|copy| !copy.runs(key, after) && !self.may_have_scaled_down());
        require(dropped.is_none(), "each replica keeps its data", &dropped)
    }

    fn check_task(&self, task: &Task, is_single: bool, before: &Observation) -> Verdict {
        let mut replicas = before.running(data_of(task));
        let is_beside_replica =
            replicas.any(|own| own.node == task.node && own.rows.is_subset(&task.rows));
        let is_any_copy = self.copies.iter().any(|copy| copy.is_in(&task.rows));
        if !is_single && (is_any_copy || is_beside_replica) {
            return Ok(());
        }
        self.check_oldest(&task.rows, before, "a task finds the acknowledged data, or has refused")
    }

    fn check_oldest(&self, rows: &Rows, before: &Observation, rule: &'static str) -> Verdict {
        let oldest = self.oldest(before);
        let is_found = oldest.is_empty() || oldest.iter().any(|copy| copy.is_in(rows));
        require(is_found, rule, &format_args!("it has {rows:?}, and none of {oldest:?}"))
    }

    /// Takes the contents of the volumes that have just got a row.
    fn acknowledge<'a>(&mut self, volumes: impl Iterator<Item = &'a Rows>) {
        let volumes = Vec::from_iter(volumes);
        if self.copies.is_empty() {
            self.has_unwritten_replica = self.counts.last() > Some(&volumes.len().max(1));
        }
        let is_oldest = self.copies.is_empty() || self.has_unwritten_replica;
        for rows in volumes {
            match self.copies.iter_mut().find(|copy| copy.is_in(rows)) {
                Some(copy) => copy.rows.clone_from(rows),
                None => self.copies.push(DataCopy { rows: rows.clone(), is_oldest }),
            }
        }
    }

    /// Gives up the lost copies. Without an oldest one, the service may use any that its host has.
    fn accept_loss(&mut self, key: &str, seen: &Observation) {
        let has_oldest = self.copies.iter().any(|copy| copy.is_oldest && !copy.is_lost(seen));
        self.keep(|copy| {
            let is_down = copy.find(seen).is_some_and(|volume| seen.down.contains(volume.node));
            !copy.is_lost(seen) && (has_oldest || is_down || copy.runs(key, seen))
        });
        if self.copies.is_empty() {
            self.is_deployed = false;
            self.counts.clear();
        }
    }

    fn keep(&mut self, is_kept: impl FnMut(&DataCopy) -> bool) {
        self.copies.retain(is_kept);
        if !self.copies.iter().any(|copy| copy.is_oldest) {
            self.copies.iter_mut().for_each(|copy| copy.is_oldest = true);
        }
    }

    /// The copies of which a single replica must have one. A lost one counts only if all are lost.
    fn oldest(&self, seen: &Observation) -> Vec<&DataCopy> {
        let rank = |copy: &DataCopy| (copy.is_lost(seen), !copy.is_oldest);
        let best = self.copies.iter().map(rank).min();
        self.copies.iter().filter(|copy| Some(rank(copy)) == best).collect()
    }

    /// How many of the oldest copies of a finished deployment are not lost.
    fn oldest_left(&self, seen: &Observation) -> usize {
        let oldest = self.copies.iter().filter(|copy| self.is_deployed && copy.is_oldest);
        oldest.filter(|copy| !copy.is_lost(seen)).count()
    }

    fn may_have_scaled_down(&self) -> bool {
        !self.counts.is_sorted()
    }

    fn is_unreachable(&self, seen: &Observation) -> bool {
        seen.down.iter().any(|node| self.nodes.contains(node) || self.planned.contains(*node))
    }
}

impl DataCopy {
    fn is_in(&self, rows: &Rows) -> bool {
        self.rows.is_subset(rows)
    }

    fn find<'a>(&self, seen: &'a Observation) -> Option<&'a Volume> {
        seen.volumes.iter().find(|volume| self.is_in(&volume.rows))
    }

    /// Whether its node was removed, or its anonymous volume has no container any more.
    fn is_lost(&self, seen: &Observation) -> bool {
        self.find(seen).is_none_or(|volume| volume.is_detached)
    }

    fn runs(&self, key: &str, seen: &Observation) -> bool {
        seen.running(key).any(|server| self.is_in(&server.rows))
    }
}

/// The service whose data a task mounts.
fn data_of(task: &Task) -> &'static str {
    if task.service == BACKUP { "db" } else { task.service }
}
