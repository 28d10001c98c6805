//! Runs shell scripts on this host, or on another one through a single SSH connection.
//!
//! Scripts are constants. Names and paths are passed as arguments and secrets on standard input, so
//! no shell parses text from a Compose file.
//!
//! A long-running script exits when its standard input closes. It therefore does not outlive this
//! process, even after `kill -9`.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::time::Duration;

use api::error::{Failure, told};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The line that precedes a script's output. A login shell may print other lines before it.
const START: &str = "overlayd-script-start";
/// The limit of concurrent scripts. By default, sshd allows ten sessions on a connection.
const MAX_SESSIONS: usize = 6;
const MAX_OUTPUT_BYTES: u64 = 64 << 20;
const MAX_LINE_BYTES: u64 = 64 << 10;
const MAX_ERROR_BYTES: usize = 8 << 10;
const MAX_ERROR_LINES: usize = 8;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The options of every `ssh`. Batch mode refuses unknown host keys. Workers are untrusted, so
/// nothing is forwarded to them.
const SSH_OPTIONS: [&str; 5] = [
    "BatchMode=yes",
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ForwardX11=no",
    "RemoteCommand=none",
];

/// A place where scripts run.
#[derive(Debug)]
pub(crate) struct Shell {
    connection: Option<Connection>,
    sessions: Semaphore,
}

/// An SSH connection that all scripts of a host share.
#[derive(Debug)]
struct Connection {
    /// The arguments of `ssh`, up to and including the destination.
    arguments: Vec<OsString>,
    _master: ChildStdin,
    _socket_directory: TempDir,
}

impl Shell {
    /// Returns the shell of this host.
    pub(crate) fn local() -> Self {
        Self { connection: None, sessions: Semaphore::new(MAX_SESSIONS) }
    }

    /// Connects to `destination` with the system's `ssh`, which also gets `flags`.
    pub(crate) async fn connect(flags: &[OsString], destination: &str) -> io::Result<Self> {
        // `$TMPDIR` can be too long for the path of a socket.
        let directory = tempfile::Builder::new()
            .prefix("overlayd-ssh-")
            .permissions(std::fs::Permissions::from_mode(0o700))
            .tempdir_in("/tmp")?;
        let mut arguments = flags.to_vec();
        arguments.extend(SSH_OPTIONS.iter().flat_map(|option| ["-o", option]).map(OsString::from));
        arguments.extend(["-T".into(), "-S".into(), directory.path().join("socket").into()]);
        arguments.extend(["--".into(), destination.into()]);

        // The shell around `ssh` removes the directory if this process is killed.
        let mut command = Command::new("sh");
        command.args(["-c", r#"d=$1; shift; ssh "$@"; s=$?; rm -rf "$d"; exit $s"#, "sh"]);
        command.arg(directory.path()).args(["-M", "-o", "ControlPersist=no"]);
        command.args(["-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=5"]).args(&arguments);
        command.arg(remote_command(&words(&["exec cat >/dev/null"], &[])));
        let master = Process::start(command, None).await?.input;
        let connection = Connection { arguments, _master: master, _socket_directory: directory };
        Ok(Self { connection: Some(connection), ..Self::local() })
    }

    /// Starts the script that consists of the given parts.
    pub(crate) async fn spawn(
        &self,
        script: &[&'static str],
        arguments: &[&str],
    ) -> io::Result<Process<'_>> {
        let words = words(script, arguments);
        let mut command = Command::new(if self.connection.is_some() { "ssh" } else { "sh" });
        match &self.connection {
            // A lost connection has also lost its lock, so `ssh` must not open another one.
            Some(connection) => command
                .args(["-o", "ControlMaster=no", "-o", "ProxyCommand=false"])
                .args(&connection.arguments)
                .arg(remote_command(&words)),
            None => command.args(words),
        };
        Process::start(command, self.sessions.acquire().await.ok()).await
    }

    /// Runs a script for as long as it takes, and returns its output.
    pub(crate) async fn run(
        &self,
        script: &[&'static str],
        arguments: &[&str],
        input: &[u8],
    ) -> io::Result<String> {
        self.spawn(script, arguments).await?.finish(input).await
    }

    /// Runs a script that only reads, and gives up if it hangs.
    pub(crate) async fn query(
        &self,
        script: &[&'static str],
        arguments: &[&str],
    ) -> io::Result<String> {
        with_timeout(self.spawn(script, arguments).await?.finish(tokio::io::empty())).await
    }
}

/// A running script.
#[derive(Debug)]
pub(crate) struct Process<'a> {
    pub(crate) input: ChildStdin,
    pub(crate) output: BufReader<ChildStdout>,
    errors: ChildStderr,
    child: Child,
    _session: Option<SemaphorePermit<'a>>,
}

impl<'a> Process<'a> {
    async fn start(mut command: Command, session: Option<SemaphorePermit<'a>>) -> io::Result<Self> {
        // In its own process group, a script is not interrupted halfway by Ctrl-C.
        command.process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let mut process = Self {
            input: child.stdin.take().expect("the input is piped"),
            output: BufReader::new(child.stdout.take().expect("the output is piped")),
            errors: child.stderr.take().expect("the errors are piped"),
            child,
            _session: session,
        };
        with_timeout(async move {
            while let Some(line) = process.line().await? {
                if line.ends_with(START) {
                    return Ok(process);
                }
            }
            process.wait().await?;
            Err(io::Error::other("the login shell did not run the command"))
        })
        .await
    }

    /// Reads a line of output, or `None` at the end. A very long line is split.
    pub(crate) async fn line(&mut self) -> io::Result<Option<String>> {
        let mut line = Vec::new();
        let length = (&mut self.output).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
        let line = String::from_utf8_lossy(&line);
        Ok((length > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned()))
    }

    /// Sends `data`, waits for the script, and returns its remaining output. If the script fails,
    /// the error has the last lines of its standard error.
    pub(crate) async fn finish(self, mut data: impl AsyncRead + Unpin) -> io::Result<String> {
        let Self { mut input, output, errors, mut child, _session } = self;
        let write = async move {
            // A script that stops reading reports the reason itself.
            let _ = tokio::io::copy(&mut data, &mut input).await;
            io::Result::Ok(())
        };
        let ((), output, errors) = tokio::try_join!(write, read_bounded(output), tail(errors))?;
        match child.wait().await? {
            status if status.success() => Ok(output),
            status if errors.is_empty() => Err(io::Error::other(status.to_string())),
            _ => Err(io::Error::other(errors)),
        }
    }

    /// Waits for the script, and fails as [`Process::finish`] does.
    pub(crate) async fn wait(self) -> io::Result<()> {
        self.finish(tokio::io::empty()).await.map(drop)
    }
}

/// Returns a function that makes a script's error the cause of a failure.
pub(crate) fn failed(what: String, hint: &str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(&what).because(&error).hint(hint)
}

async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::other(format!("no response in {} s", RESPONSE_TIMEOUT.as_secs()));
    tokio::time::timeout(RESPONSE_TIMEOUT, work).await.map_err(late)?
}

async fn read_bounded(output: BufReader<ChildStdout>) -> io::Result<String> {
    let (mut output, mut bytes) = (output.take(MAX_OUTPUT_BYTES), Vec::new());
    output.read_to_end(&mut bytes).await?;
    if output.limit() == 0 {
        return Err(io::Error::other(format!("the output exceeds {} MiB", MAX_OUTPUT_BYTES >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads a stream to its end, and returns its last lines in a form that is safe to print.
async fn tail(mut errors: ChildStderr) -> io::Result<String> {
    let mut bytes = Vec::new();
    while errors.read_buf(&mut bytes).await? > 0 {
        bytes.drain(..bytes.len().saturating_sub(MAX_ERROR_BYTES));
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.trim().lines().map(|line| told(line.trim())).collect();
    Ok(lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n"))
}

/// Returns the arguments of `sh` that run a script.
fn words(script: &[&'static str], arguments: &[&str]) -> Vec<String> {
    let script = format!("echo {START}\n{}", script.join("\n"));
    ["-c", &script, "sh"].iter().chain(arguments).map(|word| (*word).to_owned()).collect()
}

/// Returns the line that makes a login shell run `sh` with exactly these arguments. Backslashes
/// stay outside the quotes, because fish interprets them inside.
fn remote_command(words: &[String]) -> String {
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
        let line = remote_command(&words(&[r#"printf '%s|' "$@""#], &arguments));
        let mut login = Command::new("sh");
        login.arg("-c").arg(format!("printf 'hello\nthere'; {line}"));
        let output = Process::start(login, None).await?.finish(tokio::io::empty()).await?;
        assert_eq!(output, arguments.join("|") + "|");
        Ok(())
    }

    #[tokio::test]
    async fn script_that_ignores_its_input_fails_with_its_last_lines_escaped() {
        let script = r"seq 30000 >&2; printf 'full\033\n' >&2; exit 1";
        let result = Shell::local().run(&[script], &[], &vec![0; 1 << 20]).await;
        let error = result.expect_err("the script fails").to_string();
        assert!(error.ends_with("30000\nfull\\u{1b}"), "{error}");
        assert_eq!(error.lines().count(), MAX_ERROR_LINES);
    }
}
