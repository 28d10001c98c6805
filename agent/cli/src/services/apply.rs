//! `overlayd apply`, `diff` and `rm`: read Compose files, show the planned changes, and send them to the agent.

mod difference;
mod files;
mod next;
mod request;

use api::client::Client;
use api::types::{ApplyAnswer, ApplyRequest};

use crate::terminal::output::{Io, ListFormat, count};
use files::{FileArgs, ParsedFiles};

/// Arguments of `overlayd apply`.
#[derive(Debug, clap::Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Remove the project's networks and services that the files no longer define
    #[arg(long)]
    prune: bool,
    /// Accept published ports that are in use on some nodes; those nodes bind them once they are free
    #[arg(long)]
    ports_later: bool,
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

pub(crate) async fn apply(client: &Client, args: ApplyArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let Some(stack) = stack(&args.files, io)? else { return Ok(1) };
    request::check_agent(client, &stack).await?;
    let (prune, ports_later) = (args.prune, args.ports_later);
    let request = ApplyRequest { prune, ports_later, ..request::of(&stack) };
    let planned = client.apply(&ApplyRequest { dry_run: true, ..request.clone() }).await;
    let planned = planned?;
    if args.dry_run {
        return print(&planned, args.format, io);
    }
    if !args.format.json && !args.format.quiet {
        show(&planned, io)?;
    }
    if !planned.changes.is_empty() || args.format.json {
        let done = client.apply(&request).await?;
        finish(&planned, &done, args.format, io)?;
    }
    if !args.format.json && !args.format.quiet {
        let services = client.services().await?;
        io.explain(&next::steps(&stack, &services, &args.files.for_compose()))?;
    }
    Ok(0)
}

pub(crate) async fn diff(client: &Client, args: DiffArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let Some(stack) = stack(&args.files, io)? else { return Ok(2) };
    let request = ApplyRequest { prune: args.prune, dry_run: true, ..request::of(&stack) };
    let planned = client.apply(&request).await?;
    print(&planned, args.format, io)?;
    Ok((!planned.changes.is_empty()).into())
}

pub(crate) async fn rm(client: &Client, args: RmArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let Some(stack) = stack(&args.files, io)? else { return Ok(1) };
    let mut request = request::removal(&stack);
    request.dry_run = true;
    let planned = client.remove(&request).await?;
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
    let done = client.remove(&request).await?;
    finish(&planned, &done, args.format, io)
}

/// Reads the files. Returns `None` if they are invalid, after printing the errors.
fn stack(files: &FileArgs, io: &mut Io<'_>) -> anyhow::Result<Option<stack::Stack>> {
    match files.read()? {
        ParsedFiles::Stack { stack, notices } => {
            io.explain(&notices)?;
            Ok(Some(stack))
        }
        ParsedFiles::Invalid(problems) => {
            io.explain(&problems)?;
            Ok(None)
        }
    }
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
    let lines: String = answer.notices.iter().map(|notice| format!("notice: {notice}\n")).collect();
    io.explain(&lines)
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
        // what only shows once it is done
        let is_new = |notice: &String| !planned.notices.contains(notice);
        let news = done.notices.iter().filter(|notice| is_new(notice)).cloned().collect();
        notices(&ApplyAnswer { notices: news, ..ApplyAnswer::default() }, io)?;
    }
    io.answer(&format!("\n{} made.\n", count(done.changes.len(), "change")))?;
    Ok(0)
}
