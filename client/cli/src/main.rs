//! The client-only binary, for laptops and CI jobs. Releases ship it under the name `overlayd`.

use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::Context;
use api::client::ClientError;
use api::error::{Failure, report};
use client::terminal::output::{Io, reader_is_gone};
use client::{Cli, Command};
use tokio::runtime::Builder;

fn main() -> ExitCode {
    let cli = client::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let failure_code = cli.command.failure_code();
    match run(cli) {
        Ok(code) => code.into(),
        Err(error) if reader_is_gone(&error) => ExitCode::SUCCESS,
        Err(error) => {
            // A failure to write to stderr cannot be reported.
            let _ = io::stderr().write_all(report(&error).as_bytes());
            failure_code.into()
        }
    }
}

fn run(cli: Cli<Command>) -> anyhow::Result<u8> {
    let runtime =
        Builder::new_current_thread().enable_all().build().context("cannot start the runtime")?;
    let mut io = Io { out: &mut io::stdout(), err: &mut io::stderr() };
    let result = runtime.block_on(cli.command.run(&cli.connection, client::command, &mut io));
    // The usual hint is to start the agent, which this build lacks.
    let no_agent = ClientError::NotRunning { socket: cli.connection.socket }.to_string();
    match result {
        Err(error) if error.to_string() == no_agent => Err(Failure::new(no_agent)
            .hint("name a manager with -H ssh://USER@HOST, or set OVERLAYD_HOST")
            .into()),
        result => result,
    }
}
