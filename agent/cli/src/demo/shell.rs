//! Runs command lines on the demo's hosts, and prints them with their output as a terminal session.

use std::process::Output;

use anyhow::Context;
use api::error::Failure;
use client::terminal::output::Io;
use tokio::time::timeout;

use super::progress::{DEADLINE, eventually};
use super::{fabric, host};

/// Runs exactly the command lines that it prints.
pub(super) struct Shell<'a, 'io>(pub(super) &'a mut Io<'io>);

impl Shell<'_, '_> {
    /// Starts a section.
    pub(super) fn heading(&mut self, text: &str) -> anyhow::Result<()> {
        self.0.answer(&format!("\n== {text}\n\n"))
    }

    /// Runs a command once. It must succeed.
    pub(super) async fn run(&mut self, host: u8, line: &str) -> anyhow::Result<()> {
        self.prompt(host, line)?;
        let output = checked(host, line, 0, |_| true).await?;
        self.0.answer(&String::from_utf8_lossy(&output.stdout))
    }

    /// Runs a command until it exits with `code` and its stdout passes `check`, and prints that
    /// attempt.
    ///
    /// Retries are needed because a change takes a moment to reach the other hosts.
    pub(super) async fn until(
        &mut self,
        host: u8,
        line: &str,
        code: i32,
        check: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        self.prompt(host, line)?;
        let output = eventually(async || checked(host, line, code, &check).await).await?;
        self.0.answer(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat()))
    }

    /// Starts a command in the background, with its output in the log called `name`. It is stopped
    /// with the demo.
    pub(super) fn spawn(&mut self, host: u8, line: &str, name: &str) -> anyhow::Result<()> {
        self.prompt(host, &format!("{line} &"))?;
        host::spawn(host, line, name).with_context(|| format!("cannot start {name}")).map(drop)
    }

    fn prompt(&mut self, host: u8, line: &str) -> anyhow::Result<()> {
        self.0.answer(&format!("{}# {line}\n", fabric::name(host)))
    }
}

async fn checked(
    host: u8,
    line: &str,
    code: i32,
    check: impl Fn(&str) -> bool,
) -> anyhow::Result<Output> {
    let mut command = tokio::process::Command::from(host::command(host, line));
    let output = timeout(DEADLINE, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("`{line}` did not finish"))?;
    let output = output.with_context(|| format!("cannot run `{line}`"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    if output.status.code() == Some(code) && check(&stdout) {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(format!("`{line}` on {} gave an unexpected result", fabric::name(host)))
        .because_of(format!("{}\n{stdout}{stderr}", output.status))
        .into())
}
