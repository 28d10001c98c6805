//! `overlayd up`, `rollout`, `logs` and `down`: the commands that also act on a stack's containers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use api::client::{Client, ClientError};
use api::error::Failure;
use api::types::{ApplyAnswer, ApplyRequest, Change, FieldChange, RemoveRequest};
use codes::ErrorCode;
use compose::Stack;
use deploy::{Input, LogOptions, Output, SshOptions, UpOptions};
use gossip::Level;
use tokio::sync::Notify;

use super::files::{FileArgs, lines};
use super::{difference, discovery, escaped, limit, notices, plan, request, stack, warnings};
use crate::services::hosts::{SshArgs, printer, require_manager};
use crate::terminal::output::Io;
use crate::terminal::values::parse_duration;

/// Arguments of `overlayd up`.
#[derive(Debug, clap::Args)]
pub struct UpArgs {
    #[command(flatten)]
    update: RolloutArgs,
    /// Remove the project's containers, services and networks that the files no longer define
    #[arg(long, conflicts_with = "services")]
    prune: bool,
    /// Accept published ports that are in use on some nodes; those nodes bind them once they are
    /// free
    #[arg(long)]
    ports_later: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `overlayd rollout`, which `up` has too.
#[derive(Debug, clap::Args)]
pub struct RolloutArgs {
    /// Services to update [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Build images on this host even if they exist
    #[arg(long)]
    build: bool,
    /// How long a container may take to become ready [default: 2m, or as long as its health check
    /// needs; no limit for a job]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

/// Arguments of `overlayd logs`.
#[derive(Debug, clap::Args)]
pub struct LogsArgs {
    /// Services to show [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
    /// Keep printing new lines
    #[arg(long)]
    follow: bool,
    /// Print only the last N lines of each container
    #[arg(long, value_name = "N")]
    tail: Option<u32>,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `overlayd down`.
#[derive(Debug, clap::Args)]
pub struct DownArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

impl RolloutArgs {
    /// Reads the files. Returns `None` if they cannot be deployed, after printing the errors.
    async fn read(&mut self, client: &Client, io: &mut Io<'_>) -> anyhow::Result<Option<Input>> {
        let (parsed, sources) = self.files.read_with_sources(client).await?;
        let Some(stack) = parsed.report(io)? else { return Ok(None) };
        if !stack.startup.deploy_errors.is_empty() {
            io.explain(&lines(&stack.startup.deploy_errors))?;
            return Ok(None);
        }
        let mut request = request::from_stack(&stack);
        deploy::use_engine_checks(&mut request);
        Ok(Some(Input { stack, request, sources }))
    }

    async fn run(
        self,
        client: &Client,
        input: &Input,
        ssh: Option<SshOptions>,
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        let Self { services, dry_run, build, timeout, .. } = self;
        let options = UpOptions {
            ssh,
            services: BTreeSet::from_iter(services),
            dry_run,
            build,
            timeout,
            ..UpOptions::default()
        };
        let output = Output(&printer(io, || ()));
        Box::pin(deploy::up(client, input, &options, output)).await?;
        Ok(0)
    }
}

pub(crate) async fn up(client: &Client, args: UpArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let UpArgs { mut update, prune, ports_later, ssh } = args;
    let Some(mut input) = update.read(client, io).await? else { return Ok(1) };
    require_manager(client, "up").await?;
    let Input { stack, request, .. } = &mut input;
    (request.prune, request.ports_later) = (prune, ports_later);
    limit::check(request)?;
    let compose = format!("docker compose{} -p {}", update.files.for_compose(), stack.project);
    let planned = plan_definitions(client, stack, request).await;
    let mut planned = planned.map_err(|error| escaped(plan::with_remedy(error, &compose)))?;
    planned.changes.retain(|change| is_in_scope(change, stack, &update.services));
    planned.changes.iter_mut().flat_map(|change| &mut change.fields).for_each(name_default);
    io.explain(&warnings::credentials(stack))?;
    io.explain(&discovery::notices(client, stack).await?)?;
    notices(&planned, io)?;
    if !planned.changes.is_empty() {
        // A closed pipe would otherwise exit with 0, although nothing is deployed.
        let _ = io.answer(&difference::text(&planned));
    }
    update.run(client, &input, Some(ssh.into_options()), io).await
}

pub(crate) async fn rollout(
    client: &Client,
    mut args: RolloutArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some(input) = args.read(client, io).await? else { return Ok(1) };
    if client.status().await?.node.is_some_and(|node| node.level < Some(Level::STACKS.0)) {
        let message = "the running agent is too old for `overlayd rollout`";
        return Err(Failure::conflict(ErrorCode::UpgradeRequired, message)
            .hint("upgrade and restart it")
            .into());
    }
    args.run(client, &input, None, io).await
}

pub(crate) async fn logs(client: &Client, args: LogsArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let LogsArgs { services, mut files, follow, tail, ssh } = args;
    check_log_files(&files.files)?;
    let project = match files.project.clone() {
        Some(project) => project,
        None => match stack(client, &mut files, io).await? {
            Some(stack) => stack.project,
            None => return Ok(1),
        },
    };
    let options = LogOptions { ssh: ssh.into_options(), services, follow, tail };
    let closed = Notify::new();
    let print = printer(io, || closed.notify_one());
    // cancel-safe: reading logs changes nothing, and the commands exit when their pipes close
    tokio::select! {
        result = Box::pin(deploy::logs(client, &project, &options, Output(&print))) => result?,
        () = closed.notified() => {}
    }
    Ok(0)
}

pub(crate) async fn down(
    client: &Client,
    mut args: DownArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some(stack) = stack(client, &mut args.files, io).await? else { return Ok(1) };
    require_manager(client, "down").await?;
    let request = RemoveRequest { dry_run: args.dry_run, ..request::removal(&stack) };
    let ssh = args.ssh.into_options();
    Box::pin(deploy::down(client, &stack, request, &ssh, Output(&printer(io, || ())))).await?;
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

/// Plans the networks and services. The agent refuses to prune what containers still use, but `up`
/// removes those containers first.
async fn plan_definitions(
    client: &Client,
    stack: &Stack,
    request: &mut ApplyRequest,
) -> Result<ApplyAnswer, ClientError> {
    let is_in_use = |error: &ClientError| {
        error.has_code(ErrorCode::NetworkInUse) || error.has_code(ErrorCode::PolicyNeedsIt)
    };
    match plan::dry_run(client, stack, request).await {
        Err(error) if request.prune && is_in_use(&error) => {
            let mut unpruned = ApplyRequest { prune: false, ..request.clone() };
            Ok(plan::dry_run(client, stack, &mut unpruned).await.unwrap_or_default())
        }
        planned => planned,
    }
}

/// Whether `up` makes a change. It keeps unselected services, and those of inactive profiles.
fn is_in_scope(change: &Change, stack: &Stack, selected: &[String]) -> bool {
    let is_changed =
        |key: &String| change.name == format!("{}_{}", stack.project, key.to_lowercase());
    match (change.subject.as_str(), change.action.as_str()) {
        ("service", "remove") => {
            !stack.startup.defined.difference(&stack.startup.engine_only).any(is_changed)
        }
        ("service", _) => selected.is_empty() || selected.iter().any(is_changed),
        _ => true,
    }
}

/// Names two defaults, which would otherwise read as the removal of a check or of the replicas.
fn name_default(change: &mut FieldChange) {
    let default = match change.field.as_str() {
        "health" => "checked by Docker",
        "replicas" => "as planned below",
        _ => return,
    };
    change.after.get_or_insert_with(|| default.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_moves_to_docker_is_not_shown_as_removed() {
        let before = Some("exec true".into());
        let mut change = FieldChange { field: "health".into(), before, after: None };
        name_default(&mut change);
        assert_eq!(change.after.as_deref(), Some("checked by Docker"));
    }

    #[test]
    fn logs_refuses_a_service_as_its_file() {
        assert!(check_log_files(&["-".into(), "/dev/null".into()]).is_ok());
        assert!(check_log_files(&["web".into()]).is_err());
    }
}
