//! Records each run in the cluster: when it begins, before its first change, and when it ends.
//!
//! The first write needs no lock, so that a run which cannot read its files or reach its hosts is
//! recorded too. Every write names the revision that it replaces, and is repeated after a conflict.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use api::error::Failure;
use api::types::{ReleaseId, Run, RunHistory, RunOperation, RunOutcome};
use ring::rand::{SystemRandom, generate};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::status::service_names;
use crate::release::runs;

/// What a run knows once it has its locks and its plan. [`Run`] describes the fields.
pub(super) struct Intent {
    pub(super) author: String,
    pub(super) target: Option<u32>,
    pub(super) unfinished_release: Option<String>,
    /// Whether even a success leaves the release only partly deployed.
    pub(super) stays_unfinished: bool,
    /// The recorded runs.
    pub(super) history: RunHistory,
    /// The project's releases before the run.
    pub(super) releases: Vec<ReleaseId>,
}

impl Intent {
    /// A restart is an update without a target, and finishes no release.
    pub(super) fn for_restart(
        author: String,
        history: RunHistory,
        releases: Vec<ReleaseId>,
    ) -> Self {
        Self {
            author,
            target: None,
            unfinished_release: None,
            stays_unfinished: true,
            history,
            releases,
        }
    }
}

/// The entry of the current run.
#[derive(Clone, Debug)]
pub struct Journal(Rc<RefCell<Entry>>);

#[derive(Clone, Debug)]
struct Entry {
    run: Run,
    stays_unfinished: bool,
    /// The runs as they were last read, or `None` while nothing is to be recorded.
    history: Option<RunHistory>,
    /// The project's releases.
    releases: Vec<ReleaseId>,
}

impl Journal {
    /// A failure is ignored, because the command's own requests report its cause better.
    pub(super) async fn begin(cluster: &Cluster<'_>, operation: RunOperation) -> Self {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let random = generate(&SystemRandom::new());
        let id = random.map_or(now.subsec_nanos(), |bytes| u32::from_le_bytes(bytes.expose()));
        let state = timeout(OPTIONAL_TIMEOUT, cluster.agent.project(cluster.project)).await;
        let state = state.ok().and_then(Result::ok).unwrap_or_default();
        let run = Run {
            id,
            operation,
            started_unix_seconds: now.as_secs(),
            source: state.releases.last().map(|current| current.number),
            ..Run::default()
        };
        // A mistyped name must leave no record.
        let exists = !state.releases.is_empty() || !service_names(&state).is_empty();
        let history = state.history.filter(|_| exists);
        let entry = Entry { run, stays_unfinished: false, history, releases: state.releases };
        let journal = Self(Rc::new(entry.into()));
        let _ = timeout(OPTIONAL_TIMEOUT, journal.write(cluster, RunOutcome::Preparing)).await;
        journal
    }

    /// Records that the run is about to make changes.
    pub(super) async fn start(&self, cluster: &Cluster<'_>, intent: Intent) -> Result<(), Failure> {
        let Intent { mut author, target, unfinished_release, stays_unfinished, history, releases } =
            intent;
        author.truncate(author.floor_char_boundary(RunHistory::MAX_AUTHOR_BYTES));
        let run = Run {
            author: Some(author),
            source: releases.last().map(|current| current.number),
            target,
            unfinished_release,
            ..self.0.borrow().run.clone()
        };
        self.0.replace(Entry { run, stays_unfinished, history: Some(history), releases });
        self.write(cluster, RunOutcome::Running).await
    }

    /// Records the success of the run, which has left the project with `releases`.
    pub(super) async fn succeed(
        &self,
        cluster: &Cluster<'_>,
        releases: &[ReleaseId],
    ) -> Result<(), Failure> {
        self.0.borrow_mut().releases = releases.to_vec();
        self.write(cluster, RunOutcome::Succeeded).await
    }

    /// Notes that the run has undone all its changes.
    pub(super) fn note_rollback(&self) {
        self.0.borrow_mut().run.outcome = RunOutcome::RolledBack;
    }

    /// Records the failure of a run that has not succeeded. Without this write, the run appears
    /// as interrupted, which a rollback treats alike.
    pub(super) async fn close(&self, cluster: &Cluster<'_>) {
        let outcome = match self.0.borrow().run.outcome {
            RunOutcome::Succeeded => return,
            RunOutcome::Preparing => RunOutcome::Aborted,
            RunOutcome::Running => RunOutcome::Failed,
            other => other,
        };
        let _ = timeout(OPTIONAL_TIMEOUT, self.write(cluster, outcome)).await;
    }

    async fn write(&self, cluster: &Cluster<'_>, outcome: RunOutcome) -> Result<(), Failure> {
        let Entry { mut run, stays_unfinished, history, releases } = self.0.borrow().clone();
        let Some(history) = history else { return Ok(()) };
        run.outcome = outcome;
        let record = |all: &mut RunHistory| {
            runs::record(&mut all.runs, &run, &releases, stays_unfinished);
        };
        let stored = update(cluster, history, record).await?;
        self.0.replace(Entry { run, stays_unfinished, history: Some(stored), releases });
        Ok(())
    }
}

/// Applies the idempotent `edit` to the recorded runs, of which `known` may be an outdated copy.
pub(super) async fn update(
    cluster: &Cluster<'_>,
    mut known: RunHistory,
    edit: impl Fn(&mut RunHistory),
) -> Result<RunHistory, Failure> {
    for _ in 0..MAX_ATTEMPTS {
        edit(&mut known);
        let stored = cluster.retry(|| cluster.agent.set_runs(cluster.project, &known)).await?;
        // An agent that does not store the moves returns none.
        let has_moves =
            stored.unfinished_moves == known.unfinished_moves || stored.revision == known.revision;
        if stored.runs == known.runs && has_moves {
            return Ok(stored);
        }
        known = stored;
    }
    Err(Failure::new(format!("cannot record the runs of {}", cluster.project))
        .because_of("other commands keep changing them")
        .hint("run the command again when they have ended"))
}

/// How long a command waits for a request that it can do without.
pub(super) const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_ATTEMPTS: usize = 10;
