//! Runs Docker Compose on the user's files, and converts from and to its JSON form.

mod env_files;
mod repair;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::mem;
use std::time::Duration;

use api::error::{Failure, harmless};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

pub(crate) use self::env_files::EnvFiles;
pub(crate) use self::repair::{repair, restore_zero_limits};
use crate::advice::Advice;
use crate::host::ComposeProgram;
use crate::host::operation::{ComposeTask, HostOperation};
use crate::host::script::strings;
use crate::host::shell::{Shell, failed, within};
use crate::host::transport::{Process, Writer};
use crate::output::Output;
use crate::supervisor::waiting_for;

/// The flags with which Compose reads only its standard input, and no `.env` file.
pub const DOCUMENT_FLAGS: [&str; 4] = ["--env-file", "/dev/null", "-f", "-"];

const CONFIG_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a build may print nothing.
const BUILD_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Compose's errors about what is valid in a cluster: a service without containers, and replicas
/// that have the same name on different hosts.
const TOLERATED: [&str; 2] = ["neither an image nor a build", "container name must be unique"];
/// Compose's error when it cannot print a valid project as JSON, as with `build.ssh: [key=PATH]`.
const NO_JSON: &str = "error calling MarshalJSON";
/// Compose's warning about a `$` in a value. It quotes the rest of the value as a variable's name.
const UNSET_VARIABLE: &str = "variable is not set. Defaulting to a blank string";

/// Returns the normalized project. It contains the environment of all services, so it must not be
/// printed.
pub(crate) async fn read(
    shell: &Shell,
    stack: &compose::Stack,
    flags: &[OsString],
    stdin: Option<&str>,
    messages: Output<'_>,
) -> Result<Value, Failure> {
    let compose = Compose::find(shell, stdin.unwrap_or_default()).await?;
    if let Some(notice) = compose.program.upgrade_notice("this machine") {
        messages.notice(&notice);
    }
    let flags: Vec<_> = flags.iter().map(|flag| flag.to_string_lossy()).collect();
    let mut arguments = vec!["-p", &stack.project];
    arguments.extend(flags.iter().map(|flag| &**flag).chain(["config"]));
    let mut output = compose.run(ComposeTask::Config, &arguments).await;
    if let Err(error) = &output
        && TOLERATED.iter().any(|text| error.to_string().contains(text))
    {
        arguments.push("--no-consistency");
        output = compose.run(ComposeTask::Config, &arguments).await;
    }
    let config = match output {
        Err(error) if error.to_string().contains(NO_JSON) => compose
            .run(ComposeTask::ConfigAsYaml, &arguments)
            .await
            .and_then(|output| parse_yaml(&output)),
        output => output.and_then(|output| parse(&output)),
    };
    let check = Advice::for_dialect(stack.startup.dialect).check_files;
    let hint = format!("correct the file, and check it with `{check}`");
    config
        .map_err(without_values)
        .map_err(failed("Docker Compose cannot read the project".to_owned(), &hint))
}

/// Returns the hash with which Compose labels the containers of each service of `config`.
pub(crate) async fn hashes(
    shell: &Shell,
    project: &str,
    config: &Value,
) -> Result<BTreeMap<String, String>, Failure> {
    // A hash of the user's files would omit their env files. Without hashes, containers that
    // Compose created are merely replaced once.
    let mut config = config.clone();
    if let Some(Value::Object(services)) = config.get_mut("services") {
        services.values_mut().for_each(repair);
    }
    let file = write(config);
    let hashes = Compose::find(shell, &file).await?.run(ComposeTask::Hashes, &[project]).await;
    let hashes = hashes.unwrap_or_default();
    let hashes = hashes.lines().filter_map(|line| line.split_once(' '));
    Ok(hashes.map(|(key, hash)| (key.to_owned(), hash.to_owned())).collect())
}

/// Builds the image of a service on this host, and copies Compose's progress to standard error.
pub(crate) async fn build(
    shell: &Shell,
    project: &str,
    flags: &[OsString],
    stdin: Option<&str>,
    service: &str,
) -> Result<(), Failure> {
    let compose = Compose::find(shell, stdin.unwrap_or_default()).await?;
    let flags: Vec<_> = flags.iter().map(|flag| flag.to_string_lossy()).collect();
    let flags = flags.iter().map(|flag| &**flag);
    let arguments: Vec<_> = flags.chain(["-p", project, "build", "--", service]).collect();
    let run = async {
        let (mut process, _input) = compose.start(ComposeTask::Build, &arguments).await?;
        let what = || format!("the build of {service}");
        while let Some(line) = waiting_for(what, within(BUILD_TIMEOUT, process.line())).await? {
            if !line.contains(UNSET_VARIABLE) {
                // A closed terminal must not interrupt the build.
                let _ = writeln!(io::stderr(), "{}", harmless(&line, &['\t']));
            }
        }
        process.wait().await
    };
    let hint = "correct the error that Compose printed, then run this command again";
    run.await.map_err(failed(format!("cannot build the image of {service}"), hint))
}

/// Docker Compose on this host, with the text that it gets on standard input.
struct Compose<'a> {
    shell: &'a Shell,
    program: ComposeProgram,
    input: &'a str,
}

impl<'a> Compose<'a> {
    async fn find(shell: &'a Shell, input: &'a str) -> Result<Self, Failure> {
        Ok(Self { shell, program: ComposeProgram::find(shell, "this machine").await?, input })
    }

    /// Starts Compose. It is killed when the returned writer is dropped, or this process dies.
    async fn start(
        &self,
        task: ComposeTask,
        arguments: &[&str],
    ) -> io::Result<(Process<'a>, Writer)> {
        let compose = HostOperation::Compose {
            compose_task: task,
            program: self.program.command.clone(),
            input_bytes: self.input.len(),
            arguments: strings(arguments),
        };
        let mut process = self.shell.spawn(&compose).await?;
        let mut input = mem::replace(&mut process.input, Box::new(tokio::io::sink()));
        // A script that stops reading reports the reason itself.
        let _ = input.write_all(self.input.as_bytes()).await;
        Ok((process, input))
    }

    async fn run(&self, task: ComposeTask, arguments: &[&str]) -> io::Result<String> {
        let (process, _input) = self.start(task, arguments).await?;
        let output = within(CONFIG_TIMEOUT, process.finish(tokio::io::empty()));
        waiting_for(|| "docker compose config on this machine".into(), output).await
    }
}

/// Removes the warnings that may quote a part of a secret.
fn without_values(error: io::Error) -> io::Error {
    let text = error.to_string();
    let lines: Vec<_> = text.lines().filter(|line| !line.contains(UNSET_VARIABLE)).collect();
    io::Error::other(lines.join("\n"))
}

/// Like [`parse`], for YAML. The parser's error is left out, because it quotes the output.
fn parse_yaml(output: &str) -> io::Result<Value> {
    serde_saphyr::from_str(&output.replace("$$", "$"))
        .map_err(|_| io::Error::other("its output is not valid YAML"))
}

/// Parses the output of `compose config`, which doubles each `$` in keys and values.
pub(crate) fn parse(output: &str) -> io::Result<Value> {
    Ok(serde_json::from_str(&output.replace("$$", "$"))?)
}

/// Returns a file that Compose reads as exactly `config`.
pub(crate) fn write(mut config: Value) -> String {
    escape_values(&mut config);
    // Compose reads JSON as YAML, which rejects these characters or treats them as line breaks.
    let mut file = String::new();
    for character in config.to_string().chars() {
        match character {
            '\u{7f}'..='\u{9f}'
            | '\u{2028}'
            | '\u{2029}'
            | '\u{feff}'
            | '\u{fffe}'
            | '\u{ffff}' => {
                file.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => file.push(character),
        }
    }
    file
}

/// Doubles each `$` in values. Compose does not interpolate keys.
fn escape_values(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape_values),
        Value::Object(members) => members.values_mut().for_each(escape_values),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn compose_gets_exactly_its_input() -> io::Result<()> {
        let (shell, input) = (&Shell::local(), &format!("{}%s\\n.\n\n", "ä".repeat(100_000)));
        let compose = Compose { shell, program: ComposeProgram::stub("cat"), input };
        assert!(compose.run(ComposeTask::ConfigAsYaml, &[]).await? == *input);
        Ok(())
    }

    #[tokio::test]
    async fn blocked_compose_is_killed_when_its_input_closes()
    -> Result<(), Box<dyn std::error::Error>> {
        let compose =
            Compose { shell: &Shell::local(), program: ComposeProgram::stub("sh -c"), input: "" };
        let blocked = ["trap '' TERM; echo started; sleep 100"];
        let (mut process, input) = compose.start(ComposeTask::Build, &blocked).await?;
        assert_eq!(process.line().await?.as_deref(), Some("started"));
        drop(input);
        // The output ends only when no descendant holds it.
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), process.line()).await??, None);
        Ok(())
    }

    #[test]
    fn values_are_escaped_again_and_keys_are_not() -> io::Result<()> {
        let config = parse(r#"{"a$$b":["$$x $$$$ \u0085"]}"#)?;
        assert_eq!(config["a$b"][0], "$x $$ \u{85}");
        assert_eq!(write(config), r#"{"a$b":["$$x $$$$ \u0085"]}"#);
        Ok(())
    }
}
