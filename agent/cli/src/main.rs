//! The `overlayd` binary: the agent, the keeper and the CLI. Under the name `overlayd-cni` or
//! `overlayd-netavark`, it acts as that container plugin.

use std::io::{self, Write};
use std::process::ExitCode;

use agent::{daemon, pairs};
use anyhow::Context;
use api::error::report;
use cli::Command;
use client::Cli;
use client::terminal::output::{Io, reader_is_gone};
use config::{Config, logging};
use plugins::Plugin;
use tokio::runtime::{Builder, Runtime};

fn main() -> ExitCode {
    if let Some(plugin) = Plugin::called_as(std::env::args_os().next().as_deref()) {
        return run_plugin(plugin).unwrap_or_else(|error| {
            logging::write_error(&report(&error));
            ExitCode::FAILURE
        });
    }
    let cli = cli::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let failure_code = cli.command.failure_code();
    match dispatch(cli) {
        Ok(code) => code.into(),
        Err(error) if reader_is_gone(&error) => ExitCode::SUCCESS,
        Err(error) => {
            logging::write_error(&report(&error));
            failure_code.into()
        }
    }
}

/// Handles one request from a container engine and writes the response to stdout.
fn run_plugin(plugin: Plugin) -> anyhow::Result<ExitCode> {
    let answer = runtime(Builder::new_current_thread())?
        .block_on(plugins::answer(plugin, io::stdin().lock()));
    let answer = answer.context("cannot read the plugin request")?;
    io::stdout().write_all(answer.stdout.as_bytes()).context("cannot write the plugin response")?;
    Ok(answer.code.into())
}

fn dispatch(cli: Cli<Command>) -> anyhow::Result<u8> {
    match cli.command {
        // Namespaces are per thread, so the sandbox commands run before any other thread starts.
        Command::SandboxExec(args) => Ok(sandbox::exec(&args)),
        Command::SandboxCheck(args) => Ok(sandbox::check(&args)),
        Command::SandboxTry(args) => Ok(pairs::probe::run(&args).map(|()| 0)?),
        Command::Agent(flags) => {
            let config = Config::load(*flags)?;
            logging::start(&config.log);
            daemon::configure_heap();
            runtime(Builder::new_multi_thread())?.block_on(daemon::run(config))?;
            Ok(0)
        }
        Command::Keeper(args) => {
            let config = Config::of_keeper(&args.run_dir);
            logging::start(&config.log);
            let plugin = args.docker_plugin.or(config.docker_plugin());
            let keeper = keeper::server::run(&args.run_dir, plugin);
            // The keeper uses a single-threaded runtime. DNS queries are answered immediately, so a
            // second thread would wake for each query and find no work.
            runtime(Builder::new_current_thread())?.block_on(keeper)?;
            Ok(0)
        }
        command => {
            let mut out = io::stdout();
            let mut err = io::stderr();
            let mut io = Io { out: &mut out, err: &mut err };
            runtime(Builder::new_current_thread())?.block_on(command.run(&cli.connection, &mut io))
        }
    }
}

fn runtime(mut builder: Builder) -> anyhow::Result<Runtime> {
    builder.enable_all().build().context("cannot start the runtime")
}
