//! Gives each deploying command its entry in the [`Journal`].

use api::client::Client;
use api::types::{ReleaseId, RunOperation};

use super::cluster::Cluster;
use super::input::{Input, UpOptions};
use super::journal::{Intent, Journal};
use super::prepared::Prepared;
use crate::output::Output;
use crate::release::{Operation, runs};

/// Records a command whose first steps precede [`up`](crate::up), such as reading the files.
/// `command` must pass on the options that it gets.
pub async fn record_run<T>(
    client: &Client,
    project: &str,
    operation: RunOperation,
    options: &UpOptions,
    command: impl AsyncFnOnce(UpOptions) -> T,
) -> T {
    let cluster = Cluster::new(client, project, Output(&|_, _| ()));
    recorded(&cluster, operation, options, command).await
}

/// Runs [`record_run`] on a cluster. A run that is recorded already gets no second entry.
pub(crate) async fn recorded<T>(
    cluster: &Cluster<'_>,
    operation: RunOperation,
    options: &UpOptions,
    command: impl AsyncFnOnce(UpOptions) -> T,
) -> T {
    let deploys = !options.dry_run && options.prepare.is_none();
    let is_new = deploys && options.ssh.is_some() && options.journal.is_none();
    let mut options = options.clone();
    if is_new {
        options.journal = Some(Journal::begin(cluster, operation).await);
    }
    let own_journal = options.journal.clone().filter(|_| is_new);
    let result = Box::pin(command(options)).await;
    if let Some(journal) = own_journal {
        journal.close(cluster).await;
    }
    result
}

/// What a run is about to do. `staged` are the project's releases after a success.
pub(super) fn intent(prepared: &Prepared, input: &Input, staged: &[ReleaseId]) -> Intent {
    let operation = input.replay.as_ref().map(|replay| &replay.operation);
    // A new image is not among these, because it is the usual repair of a failed deployment.
    let is_edit = matches!(operation, Some(Operation::Scale(_) | Operation::Redeploy(_)));
    let mut intent = Intent {
        author: prepared.fleet.login(),
        history: prepared.history.clone(),
        releases: prepared.record.releases.clone(),
        target: staged.last().map(|id| id.number),
        unfinished_release: None,
        stays_unfinished: is_edit
            && runs::edit_stays_unfinished(prepared.runs(), &prepared.record.releases, staged),
    };
    // An equal release replaces the last finished one, and is then finished too.
    let mut original = prepared.last_finished().filter(|id| !staged.contains(id));
    if let Some(Operation::Rollback(number)) = operation {
        intent.target = *number;
        original = intent.releases.iter().find(|id| Some(id.number) == *number);
    }
    let is_finished = original.is_some_and(|id| runs::is_finished(prepared.runs(), id));
    if !is_finished && staged != intent.releases {
        intent.unfinished_release = staged.last().map(|id| id.digest.clone());
    }
    intent
}
