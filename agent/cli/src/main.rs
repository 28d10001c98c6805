//! The `overlayd` binary: daemon, keeper and command line; an engine's plugin, where it is called `overlayd-cni` or `overlayd-netavark`.

use std::io::{self, Write};
use std::process::ExitCode;

use agent::{daemon, pairs};
use anyhow::Context;
use api::error::report;
use clap::Parser;
use cli::{Cli, Command, Io};
use config::{Config, logging};
use plugins::Plugin;
use tokio::runtime::{Builder, Runtime};

fn main() -> ExitCode {
    if let Some(plugin) = Plugin::called_as(std::env::args_os().next().as_deref()) {
        return answer(plugin).unwrap_or_else(|error| {
            let _ = io::stderr().write_all(report(&error).as_bytes());
            ExitCode::FAILURE
        });
    }
    let cli = Cli::parse();
    let failure_code = cli.failure_code();
    match dispatch(cli) {
        Ok(code) => code.into(),
        Err(error) if reader_is_gone(&error) => ExitCode::SUCCESS,
        Err(error) => {
            // Without stderr there is nobody to tell.
            let _ = io::stderr().write_all(report(&error).as_bytes());
            failure_code.into()
        }
    }
}

/// Answers an engine on stdout.
fn answer(plugin: Plugin) -> anyhow::Result<ExitCode> {
    let answer = runtime(Builder::new_current_thread())?
        .block_on(plugins::answer(plugin, io::stdin().lock()));
    let answer = answer.context("cannot read what is asked")?;
    io::stdout().write_all(answer.stdout.as_bytes()).context("cannot write the answer")?;
    Ok(answer.code.into())
}

fn dispatch(cli: Cli) -> anyhow::Result<u8> {
    match cli.command {
        // Before any thread is started: namespaces are a thread's.
        Command::SandboxExec(args) => Ok(sandbox::exec(&args)),
        Command::SandboxCheck(args) => Ok(sandbox::check(&args)),
        Command::SandboxTry(args) => Ok(pairs::probe::run(&args).map(|()| 0)?),
        Command::Agent(flags) => {
            let config = Config::load(*flags)?;
            logging::start(&config.log)?;
            runtime(Builder::new_multi_thread())?.block_on(daemon::run(config))?;
            Ok(0)
        }
        Command::Keeper(args) => {
            let config = Config::of_keeper(&args.run_dir);
            logging::start(&config.log)?;
            let plugin = args.docker_plugin.or(config.docker_plugin());
            let keeper = keeper::server::run(&args.run_dir, plugin);
            // On one thread: name servers answer at once, and another thread would be woken by each question only to find it answered.
            runtime(Builder::new_current_thread())?.block_on(keeper)?;
            Ok(0)
        }
        _ => {
            let (mut out, mut err) = (io::stdout(), io::stderr());
            let mut io = Io { out: &mut out, err: &mut err };
            runtime(Builder::new_current_thread())?.block_on(cli.run(&mut io))
        }
    }
}

fn runtime(mut builder: Builder) -> anyhow::Result<Runtime> {
    builder.enable_all().build().context("cannot start the runtime")
}

/// Whether the answer went to a pipe that nobody reads any more, as in `overlayd node ls | head -1`.
fn reader_is_gone(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}
