//! The client-only binary, for laptops and CI jobs. Releases ship it under the name `overlayd`.

use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::Context;
use api::error::report;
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
    runtime.block_on(cli.command.run(&cli.connection, client::command, &mut io))
}
