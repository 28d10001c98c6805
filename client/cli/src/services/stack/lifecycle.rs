//! `overlayd stack deploy` and `stack rm`.

use std::path::PathBuf;

use api::client::Client;
use api::error::Failure;
use api::names::check_project_name;
use api::types::RemoveRequest;
use deploy::{Output, ResolveImage, UpOptions};

use super::flags::{DetachArg, DockerSwitch as _, RunArgs};
use crate::services::apply::containers::{self, ProjectArgs};
use crate::services::apply::files::FileArgs;
use crate::services::hosts::{SshArgs, printer, require_manager};
use crate::terminal::output::Io;

/// Arguments of `overlayd stack deploy`.
#[derive(Debug, clap::Args)]
pub(super) struct DeployArgs {
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
    /// Stack file, or `-` for standard input; later files override earlier ones
    #[arg(short, long, value_name = "FILE", required = true, value_delimiter = ',')]
    compose_file: Vec<PathBuf>,
    /// Remove the stack's containers, services and networks that the files no longer define
    #[arg(long, docker_switch())]
    prune: bool,
    /// Prepare the move of a stack that Docker Swarm still runs, and start nothing: check the files,
    /// deliver the images, and preserve what `docker stack rm` deletes
    #[arg(long)]
    prepare: bool,
    /// When to ask the registry which image a tag refers to
    #[arg(long, value_name = "WHEN", default_value = "always", value_parser = ["always", "changed", "never"])]
    resolve_image: String,
    #[command(flatten)]
    project: ProjectArgs,
    #[command(flatten)]
    run: RunArgs,
}

/// Arguments of `overlayd stack rm`.
#[derive(Debug, clap::Args)]
pub(super) struct RemoveArgs {
    /// Names of the stacks
    #[arg(required = true, value_name = "STACK")]
    stacks: Vec<String>,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    detach: DetachArg,
    #[command(flatten)]
    ssh: SshArgs,
}

pub(super) async fn deploy(
    client: &Client,
    args: DeployArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let DeployArgs { stack, compose_file, prune, prepare, resolve_image, project, run } = args;
    let resolve_image = match resolve_image.as_str() {
        "never" => ResolveImage::Never,
        "changed" => ResolveImage::Changed,
        _ => ResolveImage::Always,
    };
    let mut options = UpOptions { save: true, resolve_image, ..run.into_options(client, io)? };
    if prepare {
        let name = project_name(&stack)?;
        require_manager(client, "stack deploy").await?;
        let print = printer(io, || ());
        let live = deploy::preserve_swarm_stack(client, &name, &options, Output(&print)).await?;
        options.prepare = Some(live);
    }
    let files = FileArgs::for_stack(compose_file, stack);
    containers::deploy_files(client, files, project, prune, options, io).await
}

pub(super) async fn remove(
    client: &Client,
    args: RemoveArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let RemoveArgs { stacks, dry_run, detach, ssh } = args;
    let projects = stacks.iter().map(|name| project_name(name)).collect::<Result<Vec<_>, _>>()?;
    detach.report(io)?;
    require_manager(client, "stack rm").await?;
    let ssh = ssh.into_options(client);
    let print = printer(io, || ());
    let mut failures = Vec::new();
    for project in projects {
        let request = RemoveRequest { project, dry_run, ..RemoveRequest::default() };
        let removal = Box::pin(deploy::down(client, None, request, &ssh, Output(&print)));
        failures.extend(removal.await.err());
    }
    Failure::several(failures).map_or(Ok(0), |failure| Err(failure.into()))
}

/// The project that a `STACK` argument names. It becomes a part of paths on the hosts.
pub(super) fn project_name(stack: &str) -> Result<String, Failure> {
    let name = stack.to_lowercase();
    check_project_name(&name).map(|()| name)
}
