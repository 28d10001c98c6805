//! `overlayd service update`.

use api::client::Client;
use api::error::Failure;
use deploy::{
    ContainerState, ContainerStatus, Operation, Output, ResolveImage, RestartOptions,
    ServiceStatus, Stream, UpOptions,
};

use super::flags::{DockerSwitch as _, RunArgs};
use super::releases::replay;
use crate::services::hosts::{printer, require_manager};
use crate::services::listings::one_service::status;
use crate::services::lookup::{StackService, resolve_service};
use crate::terminal::output::Io;

/// Arguments of `overlayd service update`.
#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    /// Service name, full name (PROJECT_NAME) or ID
    #[arg(value_name = "SERVICE")]
    service: String,
    /// The image to run
    #[arg(long, value_parser = parse_image, required_unless_present_any = ["replicas", "force"])]
    image: Option<String>,
    /// The number of replicas
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Restart the containers even if nothing changes, or run a job again
    #[arg(long, docker_switch())]
    force: bool,
    /// Use the manager's copy of the image without asking the registry
    #[arg(long, docker_switch())]
    no_resolve_image: bool,
    #[command(flatten)]
    run: RunArgs,
}

pub(crate) async fn run(client: &Client, args: UpdateArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let UpdateArgs { service, image, replicas, force, no_resolve_image, run } = args;
    let resolve_image = if no_resolve_image { ResolveImage::Never } else { ResolveImage::Always };
    let mut options = UpOptions { resolve_image, ..run.into_options(client, io)? };
    require_manager(client, "service update").await?;
    let found = resolve_service(client, &service).await?;
    let ssh = options.ssh.clone().unwrap_or_default();
    let mut to_restart = Vec::new();
    if force {
        let before = status(client, &found, &ssh, io).await?;
        options.rerun = is_job(client, &found, &before).await?;
        if !options.rerun {
            to_restart.extend(before.containers.into_iter().filter(ContainerStatus::is_active));
        }
    }
    let lacks_replica = to_restart.iter().any(|old| old.state == ContainerState::Missing);
    let service = found.service.clone();
    let operation = match (image, replicas) {
        (Some(image), _) => Operation::SetImage { service, image, replicas },
        (None, Some(count)) => Operation::Scale([(service, count)].into()),
        (None, None) if to_restart.is_empty() || lacks_replica => Operation::Redeploy(service),
        (None, None) => return restart(client, &found, &options, io).await,
    };
    replay(client, &found.project, operation, &options, io).await?;
    if to_restart.is_empty() {
        return Ok(0);
    }
    let after = status(client, &found, &ssh, io).await?.containers;
    let mut active = after.iter().filter(|container| container.is_active());
    if active.any(|container| to_restart.iter().any(|old| old.id == container.id)) {
        restart(client, &found, &options, io).await
    } else {
        Ok(0)
    }
}

/// Whether the service has a job's mode, or may exit and has done so.
async fn is_job(
    client: &Client,
    found: &StackService,
    status: &ServiceStatus,
) -> Result<bool, Failure> {
    let records = client.project(&found.project).await?.deployments;
    let may_exit =
        records.iter().any(|record| record.service == found.service && record.replicas == 0);
    let mut active = status.containers.iter().filter(|container| container.is_active());
    let has_exited = active.all(|container| container.state == ContainerState::Exited);
    Ok(status.is_job() || may_exit && has_exited)
}

async fn restart(
    client: &Client,
    StackService { project, service }: &StackService,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    if options.dry_run {
        io.answer(&format!("{service}: restart the containers, unless they are replaced\n"))?;
        return Ok(0);
    }
    let print = printer(io, || ());
    let print = |stream: Stream, line: &str| {
        if !(options.quiet && stream == Stream::Progress) {
            print(stream, line);
        }
    };
    let ssh = options.ssh.clone().unwrap_or_default();
    let restart = RestartOptions {
        ssh,
        services: vec![(service.clone(), None)],
        timeout: options.timeout,
        ignore_quorum: options.ignore_quorum,
    };
    Box::pin(deploy::restart(client, project, &restart, Output(&print))).await?;
    Ok(0)
}

fn parse_image(text: &str) -> Result<String, String> {
    let is_valid = (1..=512).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '[')
        && text.ends_with(|last: char| !":@/".contains(last))
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "._-/:@[]".contains(character));
    is_valid.then(|| text.to_owned()).ok_or_else(|| "expected an image, such as web:1.2".to_owned())
}
