//! The flags that the commands which deploy have in common, with Docker's syntax.

use std::time::Duration;

use api::client::Client;
use clap::ArgAction;
use clap::builder::BoolishValueParser;
use deploy::UpOptions;

use crate::services::hosts::{QuorumArg, SshArgs, StartEmptyArg};
use crate::terminal::output::Io;
use crate::terminal::values::parse_duration;

/// How a deployment runs.
#[derive(Debug, clap::Args)]
pub struct RunArgs {
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// How long a container may take to become ready [default: 2m, or as long as its health check
    /// needs; no limit for a job]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Send your registry credentials to the hosts for their pulls; they are not stored
    #[arg(long, docker_switch())]
    with_registry_auth: bool,
    /// Omit the progress of single containers
    #[arg(short, long, docker_switch())]
    quiet: bool,
    #[command(flatten)]
    start_empty: StartEmptyArg,
    #[command(flatten)]
    quorum: QuorumArg,
    #[command(flatten)]
    detach: DetachArg,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Docker's `--detach`.
#[derive(Debug, clap::Args)]
pub(crate) struct DetachArg {
    /// Accepted for Docker's scripts; the command always waits
    #[arg(short, long, docker_switch())]
    detach: bool,
}

/// Makes a switch accept a value too, as in Docker's `--detach=false`.
pub(super) trait DockerSwitch {
    fn docker_switch(self) -> Self;
}

impl DockerSwitch for clap::Arg {
    fn docker_switch(self) -> Self {
        let optional = self.action(ArgAction::Set).num_args(0..=1).require_equals(true);
        let defaults = optional.default_value("false").default_missing_value("true");
        let parsed = defaults.value_parser(BoolishValueParser::new()).value_name("BOOL");
        parsed.hide_default_value(true).hide_possible_values(true)
    }
}

impl RunArgs {
    pub(crate) fn into_options(
        self,
        client: &Client,
        io: &mut Io<'_>,
    ) -> anyhow::Result<UpOptions> {
        let Self { dry_run, timeout, with_registry_auth, quiet, start_empty, quorum, detach, ssh } =
            self;
        detach.report(io)?;
        let ssh = Some(ssh.into_options(client));
        let registry_auth = with_registry_auth;
        let start_empty = start_empty.into_services();
        Ok(UpOptions {
            ssh,
            start_empty,
            ignore_quorum: quorum.ignore_quorum,
            dry_run,
            timeout,
            registry_auth,
            quiet,
            ..UpOptions::default()
        })
    }
}

impl DetachArg {
    pub(super) fn report(&self, io: &mut Io<'_>) -> anyhow::Result<()> {
        if self.detach {
            io.explain(
                "notice: --detach has no effect, because this command does the work itself\n",
            )?;
        }
        Ok(())
    }
}
