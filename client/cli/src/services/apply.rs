//! `overlayd apply`, `diff` and `rm`: read Compose files, show the planned changes, and send them
//! to the agent.

pub(crate) mod containers;
mod difference;
mod discovery;
pub(crate) mod files;
mod limit;
mod local_networks;
pub(crate) mod logs;
mod next;
mod plan;
mod request;
mod warnings;

use std::collections::BTreeSet;

use api::client::{Client, ClientError};
use api::error::harmless;
use api::types::{ApplyAnswer, ApplyRequest, Dialect};

use crate::agent_level::require_supported_level;
use crate::services::hosts::RestrictionsArg;
use crate::terminal::output::{Io, ListFormat, count};
use files::FileArgs;
use local_networks::LocalNetworks;

/// Arguments of `overlayd apply`.
#[derive(Debug, clap::Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Remove the project's networks and services that the files no longer define
    #[arg(long)]
    prune: bool,
    /// Accept published ports that are in use on some nodes; those nodes bind them once they are
    /// free
    #[arg(long)]
    ports_later: bool,
    #[command(flatten)]
    restrictions: RestrictionsArg,
    /// Show the changes without making them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: ListFormat,
}

/// Arguments of `overlayd diff`.
#[derive(Debug, clap::Args)]
pub struct DiffArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Also show what `apply --prune` would remove
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    format: ListFormat,
}

/// Arguments of `overlayd rm`.
#[derive(Debug, clap::Args)]
pub struct RmArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: ListFormat,
}

pub(crate) async fn apply(
    client: &Client,
    mut args: ApplyArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some(stack) = stack(client, &mut args.files, io).await? else { return Ok(1) };
    require_supported_level(&client.status().await?)?;
    plan::check_restrictions(client, &stack).await?;
    let prune = args.prune;
    let ports_later = args.ports_later;
    let mut request = ApplyRequest { prune, ports_later, ..stack.to_request() };
    limit::check(&request)?;
    let flags = format!("{} -p {}", args.files.for_compose(), stack.project);
    let compose = format!("docker compose{flags}");
    let planned = plan::dry_run(client, &stack, &mut request).await;
    let planned = planned.map_err(|error| escaped(plan::with_remedy(error, &compose)))?;
    if !args.restrictions.lift_restrictions {
        deploy::check_openings(client, &stack, &request).await?;
    }
    io.explain(&warnings::text(&stack))?;
    io.explain(&discovery::notices(client, &stack).await?)?;
    if args.dry_run {
        return print(&planned, args.format, io);
    }
    if !args.format.json && !args.format.quiet {
        show(&planned, io)?;
    }
    // Send the request even if the plan is empty: the agent records static addresses and bind
    // mounts without listing them as changes.
    let done = client.apply(&request).await.map_err(escaped)?;
    if !planned.changes.is_empty() || !done.changes.is_empty() || args.format.json {
        finish(&planned, &done, args.format, io)?;
    } else if !args.format.quiet {
        new_notices(&planned, &done, io)?;
    }
    if args.format.json || args.format.quiet {
        return Ok(0);
    }
    if stack.startup.dialect == Dialect::Swarm {
        io.explain("\nRun `overlayd stack deploy` to update the containers.\n")?;
    } else {
        let local_networks = LocalNetworks::find(client, &stack, &done.changes).await?;
        let steps = next::steps(&stack, &done.changes, &local_networks, &flags);
        io.explain(&steps)?;
        if !steps.is_empty() && client.remote().is_some() {
            io.explain(
                "Run `docker` and `overlayd rollout` on the hosts, in a copy of the project.\n",
            )?;
        }
    }
    Ok(0)
}

pub(crate) async fn diff(
    client: &Client,
    mut args: DiffArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some(stack) = stack(client, &mut args.files, io).await? else { return Ok(2) };
    plan::check_restrictions(client, &stack).await?;
    let mut request = ApplyRequest { prune: args.prune, dry_run: true, ..stack.to_request() };
    limit::check(&request)?;
    let planned = plan::dry_run(client, &stack, &mut request).await.map_err(escaped)?;
    print(&planned, args.format, io)?;
    Ok((!planned.changes.is_empty()).into())
}

pub(crate) async fn rm(client: &Client, mut args: RmArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let Some(stack) = args.files.read_leniently(client).await?.report(io)? else { return Ok(1) };
    require_supported_level(&client.status().await?)?;
    let mut request = request::removal(&stack);
    request.dry_run = true;
    let planned = client.remove(&request).await.map_err(escaped)?;
    if args.dry_run {
        return print(&planned, args.format, io);
    }
    if !args.format.json && !args.format.quiet {
        show(&planned, io)?;
    }
    if planned.changes.is_empty() && !args.format.json {
        return Ok(0);
    }
    request.dry_run = false;
    let done = client.remove(&request).await.map_err(escaped)?;
    finish(&planned, &done, args.format, io)
}

/// Reads the files. Returns `None` if they are invalid, after printing the errors.
async fn stack(
    client: &Client,
    files: &mut FileArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<Option<compose::Stack>> {
    files.read(client).await?.report(io)
}

/// Escapes the agent's error, newlines included, because it quotes the files.
fn escaped(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(failure) = &mut error {
        let texts = failure.causes.iter_mut().chain(&mut failure.hint);
        for text in texts.chain([&mut failure.message]) {
            *text = harmless(text, &[]).into_owned();
        }
    }
    error
}

fn print(answer: &ApplyAnswer, format: ListFormat, io: &mut Io<'_>) -> anyhow::Result<u8> {
    if format.json {
        io.json(answer)?;
    } else if format.quiet {
        io.answer(&difference::names(answer))?;
    } else {
        show(answer, io)?;
    }
    Ok(0)
}

fn show(answer: &ApplyAnswer, io: &mut Io<'_>) -> anyhow::Result<()> {
    io.answer(&difference::text(answer))?;
    notices(answer, io)
}

fn notices(answer: &ApplyAnswer, io: &mut Io<'_>) -> anyhow::Result<()> {
    let lines: String = answer
        .notices
        .iter()
        .map(|notice| difference::line(&format!("notice: {notice}")))
        .collect();
    io.explain(&lines)
}

/// Prints the notices that the plan did not have.
fn new_notices(planned: &ApplyAnswer, done: &ApplyAnswer, io: &mut Io<'_>) -> anyhow::Result<()> {
    let shown: BTreeSet<_> = planned.notices.iter().collect();
    let new = done.notices.iter().filter(|notice| !shown.contains(notice)).cloned().collect();
    notices(&ApplyAnswer { notices: new, ..ApplyAnswer::default() }, io)
}

/// Prints the result, and the full list of changes if it differs from the plan.
fn finish(
    planned: &ApplyAnswer,
    done: &ApplyAnswer,
    format: ListFormat,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    if format.json || format.quiet {
        return print(done, format, io);
    }
    let what = |answer: &ApplyAnswer| {
        let change = |c: &api::types::Change| (c.action.clone(), c.name.clone());
        answer.changes.iter().map(change).collect::<Vec<_>>()
    };
    if what(planned) != what(done) {
        io.explain("The cluster changed after the plan was shown. These changes were made:\n")?;
        show(done, io)?;
    } else {
        new_notices(planned, done, io)?;
    }
    io.answer(&format!("\n{} made.\n", count(done.changes.len(), "change")))?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use api::error::{Failure, report};

    use super::*;

    #[test]
    fn notices_and_errors_of_the_agent_stay_on_one_line() {
        let answer = ApplyAnswer { notices: vec!["a\nerror: b".into()], ..ApplyAnswer::default() };
        let mut err = Vec::new();
        notices(&answer, &mut Io { out: &mut std::io::sink(), err: &mut err }).expect("memory");
        assert_eq!(err, b"notice: a\\nerror: b\n");
        let refused = ClientError::Refused(Failure::new("a\nb").because_of("c\nd").hint("e\nf"));
        assert_eq!(report(&escaped(refused).into()), "error: a\\nb\n  why: c\\nd\n  try: e\\nf\n");
    }
}
