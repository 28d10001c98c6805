//! The real transports: `sh` on this host, and one connection of the system's `ssh` to another.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;

use async_trait::async_trait;
use tokio::io::{AsyncReadExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::greeting::{self, skip_to};
use super::master::{Askpass, Master};
use super::operation::HostOperation;
use super::script::Script;
use super::transport::{Dialer, Process, Transport, Writer};

/// The line that precedes a script's output. A login shell may print other lines before it.
const START: &str = "overlayd-script-start";
const SIGPIPE: i32 = 13;

/// Reaches hosts with the programs of this system.
pub(crate) struct System;

struct Local;

#[async_trait(?Send)]
impl Dialer for System {
    fn local(&self) -> Box<dyn Transport> {
        Box::new(Local)
    }

    async fn dial(&self, flags: &[OsString], destination: &str) -> io::Result<Box<dyn Transport>> {
        Ok(Box::new(Arc::new(Master::open(flags, destination, Askpass::Allowed).await?)))
    }
}

/// A transport that runs each script as a child process.
trait Launcher {
    /// The command that runs `sh` with `words` on the host.
    fn command(&self, words: &[String], is_terminal: bool) -> Command;
}

impl Launcher for Local {
    fn command(&self, words: &[String], _is_terminal: bool) -> Command {
        let mut command = Command::new("sh");
        command.args(words);
        command
    }
}

impl Launcher for Arc<Master> {
    fn command(&self, words: &[String], is_terminal: bool) -> Command {
        self.session(&remote_command(words), is_terminal)
    }
}

#[async_trait(?Send)]
impl<T: Launcher> Transport for T {
    async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
        start(self.command(&announced_words(operation), false), input_for(operation)).await
    }

    async fn attach(&self, operation: &HostOperation, is_terminal: bool) -> io::Result<ExitStatus> {
        if is_terminal {
            return self.command(&words(operation.script()), true).status().await;
        }
        let command = self.command(&announced_words(operation), false);
        match copy_output(command, &mut io::stdout()).await {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                Ok(ExitStatus::from_raw(SIGPIPE))
            }
            result => result,
        }
    }
}

/// Runs a command, and copies its output after [`START`], so that no greeting gets into a dump.
async fn copy_output(mut command: Command, to: &mut impl Write) -> io::Result<ExitStatus> {
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut output = BufReader::new(child.stdout.take().expect("the output is piped"));
    if let Err(printed) = skip_to(START, &mut output).await? {
        return Err(greeting::failure(child, &printed).await);
    }
    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = output.read(&mut buffer).await? {
        to.write_all(&buffer[..length])?;
        to.flush()?;
    }
    child.wait().await
}

/// The first scripts of a login get no input, so that a forced command which reads it ends at once.
fn input_for(operation: &HostOperation) -> Stdio {
    match operation {
        HostOperation::AsRoot { operation } => input_for(operation),
        HostOperation::Probe
        | HostOperation::Preflight
        | HostOperation::FindCompose { .. }
        | HostOperation::DiagnoseAgent { .. }
        | HostOperation::InspectMachine => Stdio::null(),
        _ => Stdio::piped(),
    }
}

async fn start(command: Command, input: Stdio) -> io::Result<Process<'static>> {
    let (mut child, output) = launch(command, input).await?;
    let input: Writer = match child.stdin.take() {
        Some(pipe) => Box::new(pipe),
        None => Box::new(tokio::io::sink()),
    };
    Ok(Process::new(
        input,
        Box::new(output),
        Box::new(child.stderr.take().expect("the errors are piped")),
        Box::pin(async move { child.wait().await }),
    ))
}

/// As [`Transport::start`], with a result that another task can own.
pub(super) async fn launch_on(
    master: &Master,
    operation: &HostOperation,
) -> io::Result<(Child, BufReader<ChildStdout>)> {
    launch(
        master.session(&remote_command(&announced_words(operation)), false),
        input_for(operation),
    )
    .await
}

/// Runs a command, and skips its output up to [`START`].
async fn launch(mut command: Command, input: Stdio) -> io::Result<(Child, BufReader<ChildStdout>)> {
    // In its own process group, a script is not interrupted halfway by Ctrl-C.
    command.process_group(0);
    command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let mut output = BufReader::new(child.stdout.take().expect("the output is piped"));
    match skip_to(START, &mut output).await? {
        Ok(()) => Ok((child, output)),
        Err(printed) => Err(greeting::failure(child, &printed).await),
    }
}

/// Returns the arguments of `sh` that print [`START`] and run a script.
fn announced_words(operation: &HostOperation) -> Vec<String> {
    let mut script = operation.script();
    script.text.insert_str(0, &format!("echo {START}\n"));
    words(script)
}

/// Returns the arguments of `sh` that run a script.
pub(super) fn words(script: Script) -> Vec<String> {
    let mut words = vec!["-c".to_owned(), script.text, "sh".to_owned()];
    words.extend(script.arguments);
    words
}

/// Returns the line that makes a login shell run `sh` with exactly these arguments. Backslashes
/// stay outside the quotes, because fish interprets them inside.
pub(super) fn remote_command(words: &[String]) -> String {
    let mut line = String::from("exec sh");
    for word in words {
        line.push_str(" '");
        for character in word.chars() {
            match character {
                '\'' | '\\' => line.extend(['\'', '\\', character, '\'']),
                _ => line.push(character),
            }
        }
        line.push('\'');
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn arguments_stay_text_in_a_login_shell_that_prints_a_greeting() -> io::Result<()> {
        let arguments =
            ["it's", "$(echo x) `echo y` $HOME", r"a\'b\\", "two\nlines", "", "*", "-n"];
        let print = HostOperation::custom(r#"printf '%s|' "$@""#, &arguments);
        let line = remote_command(&announced_words(&print));
        let mut login = Command::new("sh");
        login.arg("-c").arg(format!("printf 'hello\nthere'; {line}"));
        let output = start(login, Stdio::piped()).await?.finish(tokio::io::empty()).await?;
        assert_eq!(output, arguments.join("|") + "|");
        Ok(())
    }
}
