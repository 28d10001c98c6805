//! `overlayd logs` and `overlayd service logs`.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use api::client::Client;
use api::error::Failure;
use api::types::Dialect;
use deploy::{LogOptions, Output};
use tokio::sync::Notify;

use super::files::FileArgs;
use crate::services::hosts::{SshArgs, printer};
use crate::services::lookup::{StackService, find_replica, resolve_replica};
use crate::terminal::output::Io;
use crate::terminal::values::{check_period, parse_time};

/// Arguments of `overlayd logs`.
#[derive(Debug, clap::Args)]
pub struct LogsArgs {
    /// Services or replicas to show [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
    /// Keep printing new lines
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    lines: LineArgs,
}

/// Arguments of `overlayd service logs`.
#[derive(Debug, clap::Args)]
pub struct ServiceLogsArgs {
    /// Service name, full name (PROJECT_NAME) or ID, or a replica's name from `stack ps`
    service: String,
    /// Keep printing new lines
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    lines: LineArgs,
}

/// The arguments that both commands have.
#[derive(Debug, clap::Args)]
struct LineArgs {
    /// Print only the last N lines of each container, or `all`
    #[arg(short = 'n', long, value_name = "N", value_parser = parse_tail, allow_negative_numbers = true)]
    tail: Option<Tail>,
    /// Print only the lines from this time on: 1h, or 2026-01-31T14:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Print only the lines up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<u64>,
    /// Print each line's time, in UTC
    #[arg(short, long)]
    timestamps: bool,
    /// Print the saved logs of the containers that were last replaced or rolled back
    #[arg(long, conflicts_with = "follow")]
    previous: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

/// The number of lines, or `None` for all.
type Tail = Option<u32>;

/// As in Docker, -1 also means all lines.
fn parse_tail(text: &str) -> Result<Tail, &'static str> {
    match text {
        "all" | "-1" => Ok(None),
        _ => text.parse().map(Some).map_err(|_| "expected a number or `all`"),
    }
}

impl LineArgs {
    fn into_options(
        self,
        client: &Client,
        services: Vec<String>,
        follow: bool,
    ) -> Result<LogOptions, Failure> {
        let Self { tail, since, until, timestamps, previous, ssh } = self;
        let tail = tail.flatten();
        check_period(since, until)?;
        let [since, until] =
            [since, until].map(|unix_ms| Some(UNIX_EPOCH + Duration::from_millis(unix_ms?)));
        let ssh = ssh.into_options(client);
        Ok(LogOptions { ssh, services, follow, tail, since, until, timestamps, previous })
    }
}

pub(crate) async fn for_project(
    client: &Client,
    args: LogsArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let LogsArgs { services, mut files, follow, lines } = args;
    check_log_files(&files.files)?;
    let stated = match (&files.project, services.first()) {
        (None, Some(first)) if files.files.is_empty() => project_of_replica(client, first).await,
        (stated, _) => stated.clone(),
    };
    let project = match stated {
        Some(project) => project.to_lowercase(),
        None => match files.read_leniently(client).await?.report(io)? {
            Some(stack) => stack.project,
            None => return Ok(1),
        },
    };
    print(client, &project, &lines.into_options(client, services, follow)?, io).await
}

/// The project of a replica, if `text` is its full name.
async fn project_of_replica(client: &Client, text: &str) -> Option<String> {
    let (service, replica) = find_replica(client, text).await.ok()??;
    replica.to_string().eq_ignore_ascii_case(text).then_some(service.project)
}

pub(crate) async fn for_service(
    client: &Client,
    args: ServiceLogsArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let (found, replica) = resolve_replica(client, &args.service).await?;
    if !args.follow && !args.lines.previous && is_scaled_to_zero(client, &found).await? {
        io.explain(&format!("notice: {found} has no replicas\n"))?;
        return Ok(0);
    }
    let name = replica.map_or(found.service, |replica| replica.to_string());
    let options = args.lines.into_options(client, vec![name], args.follow)?;
    print(client, &found.project, &options, io).await
}

/// Whether the service is one of a Swarm stack, and has no container on any node.
async fn is_scaled_to_zero(client: &Client, found: &StackService) -> Result<bool, Failure> {
    let state = client.project(&found.project).await?;
    let record = state.deployments.iter().find(|record| record.service == found.service);
    let is_empty = record.is_some_and(|record| record.nodes.is_empty() && !record.unfinished);
    Ok(state.dialect == Dialect::Swarm && is_empty)
}

async fn print(
    client: &Client,
    project: &str,
    options: &LogOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let closed = Notify::new();
    let print = printer(io, || closed.notify_one());
    // cancel-safe: reading logs changes nothing, and the commands exit when their pipes close
    tokio::select! {
        result = Box::pin(deploy::logs(client, project, options, Output(&print))) => result?,
        () = closed.notified() => {}
    }
    Ok(0)
}

/// Refuses Docker's `logs -f SERVICE`. With `-p`, no file is read, so it would go unnoticed.
fn check_log_files(files: &[PathBuf]) -> Result<(), Failure> {
    match files.iter().find(|file| file.as_os_str() != "-" && (file.is_dir() || !file.exists())) {
        None => Ok(()),
        Some(file) => Err(Failure::new(format!("there is no file {}", file.display()))
            .hint("-f names a Compose file; use --follow to keep printing new lines")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_refuses_a_service_as_its_file() {
        assert!(check_log_files(&["-".into(), "/dev/null".into()]).is_ok());
        assert!(check_log_files(&["web".into()]).is_err());
    }
}
