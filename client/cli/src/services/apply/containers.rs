//! `overlayd up`, `rollout` and `down`: the commands that also act on a stack's containers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use api::client::{Client, ClientError};
use api::types::{ApplyAnswer, ApplyRequest, Change, FieldChange, RemoveRequest, RunOperation};
use codes::ErrorCode;
use compose::{Dialect, Stack};
use deploy::{Deployed, Input, Output, SecretStore, UpOptions};

use super::files::{FileArgs, lines};
use super::{difference, discovery, escaped, limit, notices, plan, request};
use crate::agent_level::require_supported_level;
use crate::services::hosts::{
    QuorumArg, RestrictionsArg, SshArgs, StartEmptyArg, printer, require_manager,
};
use crate::terminal::output::Io;
use crate::terminal::values::parse_duration;

/// Arguments of `overlayd up`.
#[derive(Debug, clap::Args)]
pub struct UpArgs {
    #[command(flatten)]
    update: UpdateArgs,
    /// Remove the project's containers, services and networks that the files no longer define
    #[arg(long, conflicts_with = "services")]
    prune: bool,
    /// Save this and all later releases on the managers, with their secrets, for `stack rollback`,
    /// `service scale` and other commands that need no file
    #[arg(long)]
    save: bool,
    /// Send your registry credentials to the hosts for their pulls; they are not stored
    #[arg(long)]
    with_registry_auth: bool,
    #[command(flatten)]
    settings: ProjectArgs,
    #[command(flatten)]
    ssh: SshArgs,
}

/// The flags that `overlayd up` and `stack deploy` have in common.
#[derive(Debug, clap::Args)]
pub(crate) struct ProjectArgs {
    /// Accept published ports that are in use on some nodes; those nodes bind them once they are
    /// free
    #[arg(long)]
    ports_later: bool,
    /// Take over a stack from `overlayd stack deploy` to `overlayd up`, or the other way
    #[arg(long)]
    switch_dialect: bool,
    #[command(flatten)]
    restrictions: RestrictionsArg,
    #[command(flatten)]
    secrets: SecretsArg,
}

/// The source of external secrets.
#[derive(Debug, clap::Args)]
struct SecretsArg {
    /// Directory with a file for each external secret and config
    #[arg(long, value_name = "DIR", env = "OVERLAYD_SECRETS_DIR", hide_env_values = true)]
    secrets_dir: Option<PathBuf>,
}

/// Arguments of `overlayd rollout`.
#[derive(Debug, clap::Args)]
pub struct RolloutArgs {
    #[command(flatten)]
    update: UpdateArgs,
    #[command(flatten)]
    secrets: SecretsArg,
}

/// The arguments that `overlayd up` and `rollout` have in common.
#[derive(Debug, clap::Args)]
struct UpdateArgs {
    /// Update only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Build images on this machine even if they exist
    #[arg(long)]
    build: bool,
    /// How long a container may take to become ready [default: 2m, or as long as its health check
    /// needs; no limit for a job]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    start_empty: StartEmptyArg,
    #[command(flatten)]
    quorum: QuorumArg,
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

impl UpdateArgs {
    fn into_parts(self) -> (FileArgs, UpOptions) {
        let Self { services, files, dry_run, build, timeout, start_empty, quorum } = self;
        let options = UpOptions {
            services: BTreeSet::from_iter(services),
            start_empty: start_empty.into_services(),
            ignore_quorum: quorum.ignore_quorum,
            dry_run,
            build,
            timeout,
            ..UpOptions::default()
        };
        (files, options)
    }
}

pub(crate) async fn up(client: &Client, args: UpArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let UpArgs { update, prune, save, with_registry_auth: registry_auth, settings, ssh } = args;
    let (mut files, options) = update.into_parts();
    files.dialect = Some(Dialect::Compose);
    let options = UpOptions { ssh: Some(ssh.into_options(client)), save, registry_auth, ..options };
    deploy_files(client, files, settings, prune, options, io).await
}

/// Runs `overlayd up` or `stack deploy`.
pub(crate) async fn deploy_files(
    client: &Client,
    files: FileArgs,
    settings: ProjectArgs,
    prune: bool,
    options: UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    // With a stated name, a run that cannot read its files is recorded too.
    let stated = files.project.as_deref().map(str::to_lowercase);
    let command =
        async |options| read_and_deploy(client, files, settings, prune, options, io).await;
    match stated {
        Some(name) => {
            deploy::record_run(client, &name, RunOperation::Deploy, &options, command).await
        }
        None => Box::pin(command(options)).await,
    }
}

async fn read_and_deploy(
    client: &Client,
    mut files: FileArgs,
    ProjectArgs { ports_later, switch_dialect, restrictions, secrets }: ProjectArgs,
    prune: bool,
    options: UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some(mut input) = read(client, &mut files, secrets, &options, io).await? else {
        return Ok(1);
    };
    require_manager(client, command_name(&input)).await?;
    input.request.prune = prune;
    input.request.ports_later = ports_later || options.prepare.is_some();
    let project = input.stack.project.clone();
    deploy::record_run(client, &project, RunOperation::Deploy, &options, async |mut options| {
        plan::check_restrictions(client, &input.stack).await?;
        let mut planned =
            plan_beside_swarm(client, &mut input, &mut options, &files.for_compose()).await?;
        // The deployment refuses this, once it has the locks and current records.
        if !switch_dialect
            && client.project(&project).await.is_ok_and(|state| input.switches_dialect(&state))
        {
            planned = ApplyAnswer::default();
        }
        io.explain(&discovery::notices(client, &input.stack).await?)?;
        let lift_restrictions = restrictions.lift_restrictions;
        let options = UpOptions { switch_dialect, lift_restrictions, ..options };
        execute(client, &input, &planned, &options, io).await.map(|_| 0)
    })
    .await
}

/// Runs [`plan_definitions`]. A Swarm that is removing the stack may still have its ports, so that
/// refusal is left to the deployment, which sees the hosts.
async fn plan_beside_swarm(
    client: &Client,
    input: &mut Input,
    options: &mut UpOptions,
    compose_flags: &str,
) -> anyhow::Result<ApplyAnswer> {
    let may_wait = input.stack.startup.dialect == Dialect::Swarm && !options.dry_run;
    let planned = plan_definitions(client, input, &options.services, compose_flags).await;
    match planned.as_ref().map_err(|error| error.downcast_ref()) {
        Err(Some(ClientError::Refused(failure)))
            if may_wait && failure.code == ErrorCode::PortTaken =>
        {
            options.taken_ports = Some(failure.clone());
        }
        _ => return planned,
    }
    input.request.ports_later = true;
    let planned = plan_definitions(client, input, &options.services, compose_flags).await;
    input.request.ports_later = false;
    let mut planned = planned?;
    // The deployment waits for the ports, or fails.
    planned.notices.retain(|notice| !notice.ends_with("once it is free"));
    Ok(planned)
}

fn command_name(input: &Input) -> &'static str {
    if input.stack.startup.dialect == Dialect::Swarm { "stack deploy" } else { "up" }
}

/// Returns the changes to the networks, and to the `selected` services or else to all.
pub(crate) async fn plan_definitions(
    client: &Client,
    Input { stack, request, .. }: &mut Input,
    selected: &BTreeSet<String>,
    compose_flags: &str,
) -> anyhow::Result<ApplyAnswer> {
    limit::check(request)?;
    let compose = format!("docker compose{compose_flags} -p {}", stack.project);
    let networks = request.networks.clone();
    let planned = match dry_run(client, stack, request).await {
        Err(error)
            if !selected.is_empty() && SHORTAGES.iter().any(|code| error.has_code(*code)) =>
        {
            // The networks that the first plan has skipped need their notices.
            let whole = ApplyRequest { networks, ..request.clone() };
            dry_run_selected(client, stack, &whole, selected).await
        }
        planned => planned,
    };
    let mut planned = planned.map_err(|error| escaped(plan::with_remedy(error, &compose)))?;
    planned.changes.retain(|change| is_in_scope(change, stack, selected));
    planned.changes.iter_mut().flat_map(|change| &mut change.fields).for_each(name_default);
    Ok(planned)
}

/// Prints the `planned` definitions, and deploys the project.
pub(crate) async fn execute(
    client: &Client,
    input: &Input,
    planned: &ApplyAnswer,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<Deployed> {
    notices(planned, io)?;
    if !planned.changes.is_empty() {
        // A closed pipe would otherwise exit with 0, although nothing is deployed.
        let _ = io.answer(&difference::text(planned));
    }
    Ok(Box::pin(deploy::up(client, input, options, Output(&printer(io, || ())))).await?)
}

/// Runs `overlayd rollout`, which only the full binary has. It shares its code with `up`.
pub async fn rollout(client: &Client, args: RolloutArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let (mut files, options) = args.update.into_parts();
    let Some(input) = read(client, &mut files, args.secrets, &options, io).await? else {
        return Ok(1);
    };
    require_supported_level(&client.status().await?)?;
    // A rollout changes no network, so each keeps its discovery settings.
    let mut unapplied = input.stack.clone();
    for network in unapplied.networks.values_mut() {
        network.request.discovery = None;
        network.request.discovery_labels = None;
    }
    plan::check_restrictions(client, &unapplied).await?;
    execute(client, &input, &ApplyAnswer::default(), &options, io).await.map(|_| 0)
}

pub(crate) async fn down(
    client: &Client,
    mut args: DownArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let Some(stack) = args.files.read_leniently(client).await?.report(io)? else { return Ok(1) };
    require_manager(client, "down").await?;
    let request = RemoveRequest { dry_run: args.dry_run, ..request::removal(&stack) };
    let ssh = args.ssh.into_options(client);
    Box::pin(deploy::down(client, Some(&stack), request, &ssh, Output(&printer(io, || ()))))
        .await?;
    Ok(0)
}

/// Reads the files. Returns `None` if they cannot be deployed, after printing the errors.
async fn read(
    client: &Client,
    files: &mut FileArgs,
    secrets: SecretsArg,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<Option<Input>> {
    files.secrets_dir = secrets.secrets_dir;
    let (parsed, sources) = files.read_with_sources(client).await?;
    let Some(stack) = parsed.report(io)? else { return Ok(None) };
    let mut input = Input::new(stack, sources);
    if let Some(ssh) =
        options.ssh.as_ref().filter(|_| !input.stack.startup.missing_externals.is_empty())
    {
        require_manager(client, command_name(&input)).await?;
        let print = printer(io, || ());
        SecretStore { client, ssh, output: Output(&print) }
            .supply(&mut input, options.dry_run)
            .await?;
    }
    if !input.stack.startup.deploy_errors.is_empty() {
        io.explain(&lines(&input.stack.startup.deploy_errors))?;
        return Ok(None);
    }
    Ok(Some(input))
}

/// The refusals that remain when the services to prune have given up their ports and names.
const UNRELATED_TO_ORPHANS: [ErrorCode; 5] = [
    ErrorCode::BadRecord,
    ErrorCode::BadService,
    ErrorCode::HostInRange,
    ErrorCode::ShareUsed,
    ErrorCode::UnknownNode,
];

/// Plans the networks and services. The agent refuses to prune what containers still use, but `up`
/// removes those containers first.
async fn dry_run(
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
            match plan::dry_run(client, stack, &mut unpruned).await {
                Err(error) if UNRELATED_TO_ORPHANS.iter().any(|code| error.has_code(*code)) => {
                    Err(error)
                }
                planned => {
                    let mut planned = planned.unwrap_or_default();
                    planned.notices.retain(|notice| !notice.contains("--prune"));
                    Ok(planned)
                }
            }
        }
        planned => planned,
    }
}

/// The refusals that concern only the services which a run applies.
const SHORTAGES: [ErrorCode; 3] =
    [ErrorCode::AddressInUse, ErrorCode::NoSpace, ErrorCode::ShareUsed];

/// Plans the `selected` services beside the current definitions of the others.
async fn dry_run_selected(
    client: &Client,
    stack: &Stack,
    request: &ApplyRequest,
    selected: &BTreeSet<String>,
) -> Result<ApplyAnswer, ClientError> {
    let is_selected = |name: &str| selected.iter().any(|key| key.eq_ignore_ascii_case(name));
    let mut services = client.project(&request.project).await?.services;
    services.retain(|live| !is_selected(&live.name));
    services.extend(request.services.iter().filter(|wanted| is_selected(&wanted.name)).cloned());
    dry_run(client, stack, &mut ApplyRequest { services, ..request.clone() }).await
}

/// Whether `up` makes a change. It keeps unselected services, and those of inactive profiles.
fn is_in_scope(change: &Change, stack: &Stack, selected: &BTreeSet<String>) -> bool {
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
}
