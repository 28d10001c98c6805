//! Runs Docker Compose on the user's files, and converts from and to its JSON form.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::Stdio;

use api::error::Failure;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::host::find_compose;
use crate::host::shell::{Shell, failed};

const CONFIG: &str = r#"compose=$1; shift; exec $compose "$@" --format json"#;
const HASHES: &str = r#"exec $1 -p "$2" --env-file /dev/null --profile '*' -f - config --hash '*'"#;
/// Compose's errors about what is valid in a cluster: a service without containers, and replicas
/// that have the same name on different hosts.
const TOLERATED: [&str; 2] = ["neither an image nor a build", "container name must be unique"];

/// Returns the normalized project. It contains the environment of all services, so it must not be
/// printed.
pub(crate) async fn read(
    shell: &Shell,
    project: &str,
    flags: &[OsString],
    stdin: Option<&str>,
) -> Result<Value, Failure> {
    let compose = find_compose(shell, "this host").await?;
    let flags: Vec<_> = flags.iter().map(|flag| flag.to_string_lossy()).collect();
    let mut arguments = vec![compose.as_str(), "-p", project];
    arguments.extend(flags.iter().map(|flag| &**flag).chain(["config"]));
    let input = stdin.unwrap_or_default().as_bytes();
    let mut output = shell.run(&[CONFIG], &arguments, input).await;
    if let Err(error) = &output
        && TOLERATED.iter().any(|text| error.to_string().contains(text))
    {
        arguments.push("--no-consistency");
        output = shell.run(&[CONFIG], &arguments, input).await;
    }
    output.and_then(|output| parse(&output)).map_err(failed(
        "Docker Compose cannot read the project".to_owned(),
        "correct the file, and check it with docker compose config --quiet",
    ))
}

/// Returns the hash with which Compose labels the containers of each service of `config`.
pub(crate) async fn hashes(
    shell: &Shell,
    project: &str,
    config: &Value,
) -> Result<BTreeMap<String, String>, Failure> {
    let compose = find_compose(shell, "this host").await?;
    // A hash of the user's files would omit their env files. Without hashes, containers that
    // Compose created are merely replaced once.
    let hashes = shell.run(&[HASHES], &[&compose, project], write(config.clone()).as_bytes()).await;
    let hashes = hashes.unwrap_or_default();
    let hashes = hashes.lines().filter_map(|line| line.split_once(' '));
    Ok(hashes.map(|(key, hash)| (key.to_owned(), hash.to_owned())).collect())
}

/// Builds the image of a service on this host. Compose shows its progress on standard error.
pub(crate) async fn build(
    shell: &Shell,
    project: &str,
    flags: &[OsString],
    stdin: Option<&str>,
    service: &str,
) -> Result<(), Failure> {
    let compose = find_compose(shell, "this host").await?;
    let hint = "correct the error that Compose printed, then run this command again";
    let cannot = failed(format!("cannot build the image of {service}"), hint);
    let mut command = Command::new("env");
    command.args(compose.split(' ')).args(flags).args(["-p", project, "build", "--", service]);
    let mut child = command.stdin(Stdio::piped()).stdout(io::stderr()).spawn().map_err(&cannot)?;
    if let (Some(mut input), Some(text)) = (child.stdin.take(), stdin) {
        // If Compose stops reading, its exit status reports the failure.
        let _ = input.write_all(text.as_bytes()).await;
    }
    let status = child.wait().await.map_err(&cannot)?;
    if status.success() { Ok(()) } else { Err(cannot(io::Error::other(status.to_string()))) }
}

/// Parses the output of `compose config`, which doubles each `$` in keys and values.
fn parse(output: &str) -> io::Result<Value> {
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

    #[test]
    fn values_are_escaped_again_and_keys_are_not() -> io::Result<()> {
        let config = parse(r#"{"a$$b":["$$x $$$$ \u0085"]}"#)?;
        assert_eq!(config["a$b"][0], "$x $$ \u{85}");
        assert_eq!(write(config), r#"{"a$b":["$$x $$$$ \u0085"]}"#);
        Ok(())
    }
}
