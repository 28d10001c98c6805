//! `overlayd stack history`: a stack's saved releases, and the runs that have deployed it.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use api::client::Client;
use api::text::some_of;
use api::types::{Run, RunOutcome};
use deploy::{Output, ReleaseSummary};

use super::lifecycle::project_name;
use crate::services::hosts::{SshArgs, manager_status, printer};
use crate::terminal::output::{Io, ShowFormat, Table, list, span};

/// Arguments of `overlayd stack history`.
#[derive(Debug, clap::Args)]
pub(super) struct HistoryArgs {
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
    /// List the last 16 runs with their outcomes, in place of the releases
    #[arg(long)]
    runs: bool,
    #[command(flatten)]
    format: ShowFormat,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(super) async fn run(client: &Client, args: HistoryArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let project = project_name(&args.stack)?;
    manager_status(client, "stack history").await?;
    let runs = client.project(&project).await?.history.unwrap_or_default().runs;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    if args.runs {
        return args.format.print(&runs, |runs| run_table(runs, now), io);
    }
    let mut unfinished = runs;
    unfinished.retain(|run| run.outcome != RunOutcome::Succeeded);
    let run_section = if unfinished.is_empty() {
        String::new()
    } else {
        format!("\nRuns that did not finish:\n{}", run_table(&unfinished, now))
    };
    let ssh = args.ssh.into_options(client);
    let releases =
        Box::pin(deploy::history(client, &project, &ssh, Output(&printer(io, || ())))).await;
    // A first deployment that failed has left a run, but no release.
    if releases.is_err() {
        io.explain(run_section.trim_start())?;
    }
    args.format.print(&releases?, |releases| release_table(releases, now) + &run_section, io)
}

/// Each row names the images that the release before it does not have.
fn release_table(releases: &[ReleaseSummary], now_unix_seconds: u64) -> String {
    let mut table = Table::new(["release", "age", "by", "operation", "new images", "saved on"]);
    let mut earlier = BTreeSet::new();
    for release in releases {
        let images = BTreeSet::from_iter(release.images.values());
        let age = release.created_unix_seconds.map(|at| span(now_unix_seconds.saturating_sub(at)));
        table.row([
            format!("{}{}", release.number, if release.current { " (current)" } else { "" }),
            age.unwrap_or_default(),
            release.author.clone().unwrap_or_default(),
            release.description.clone().unwrap_or_default(),
            some_of(&Vec::from_iter(images.difference(&earlier))),
            list(&release.managers),
        ]);
        earlier = images;
    }
    table.render()
}

fn run_table(runs: &[Run], now_unix_seconds: u64) -> String {
    let mut table = Table::new(["age", "by", "operation", "from", "to", "outcome"]);
    for run in runs {
        let target = match run.unfinished_release {
            // A later release may have the same number.
            Some(_) if run.outcome != RunOutcome::Succeeded => Some("new".to_owned()),
            _ => run.target.map(|number| number.to_string()),
        };
        table.row([
            span(now_unix_seconds.saturating_sub(run.started_unix_seconds)),
            run.author.clone().unwrap_or_default(),
            run.operation.as_str().to_owned(),
            run.source.map(|number| number.to_string()).unwrap_or_default(),
            target.unwrap_or_default(),
            run.outcome.description().to_owned(),
        ]);
    }
    table.render()
}
