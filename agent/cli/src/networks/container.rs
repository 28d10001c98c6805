//! Containers, by the names that people know them by: asked of the engines' own commands, which know where theirs are.

use std::io;

use api::error::Failure;
use api::names::resolvable;
use tokio::process::Command;

/// A container that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Container {
    /// Its first process.
    pub(super) pid: u32,
    /// Its name, if an endpoint can have it.
    pub(super) name: Option<String>,
}

/// The running container that a name, or the start of an id, means to an engine of this host.
pub(super) async fn find(wanted: &str) -> Result<Container, Failure> {
    let mut found: Vec<(&str, Container)> = Vec::new();
    let mut failure = Failure::new(format!("no container {wanted} runs"));
    for engine in ENGINES {
        let mut command = Command::new(engine);
        command.args(["inspect", "--type", "container", "--format", FORMAT, "--", wanted]);
        match command.output().await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                failure = failure.because_of(format!("{engine} cannot be asked: {error}"))
            }
            Ok(output) if !output.status.success() => {
                let said = String::from_utf8_lossy(&output.stderr);
                let said = said.trim().lines().last().unwrap_or_default();
                failure = failure.because_of(format!("{engine} says: {said}"));
            }
            Ok(output) => match read(&String::from_utf8_lossy(&output.stdout)) {
                None => {
                    let stopped = format!("{engine} has one that does not run");
                    failure = failure.because_of(stopped).hint(format!("{engine} start {wanted}"));
                }
                // `docker` may be Podman's
                Some(container) if found.iter().any(|(_, other)| *other == container) => {}
                Some(container) => found.push((engine, container)),
            },
        }
    }
    match found.as_slice() {
        [(_, container)] => Ok(container.clone()),
        [] if failure.causes.is_empty() => {
            let why = format!("neither {} is installed", ENGINES.join(" nor "));
            Err(failure.because_of(why).hint("overlayd attach --pid attaches any process's"))
        }
        [] => Err(failure),
        several => {
            let engines: Vec<_> = several.iter().map(|(engine, _)| *engine).collect();
            Err(Failure::new(format!("{} have a container {wanted} each", engines.join(" and ")))
                .hint("write its id"))
        }
    }
}

/// Reads an answer in [`FORMAT`]; a container that does not run has pid 0.
fn read(answer: &str) -> Option<Container> {
    let (pid, name) = answer.trim().split_once(' ')?;
    let pid = pid.parse().ok().filter(|pid| *pid > 0)?;
    Some(Container { pid, name: resolvable(name.trim_start_matches('/')) })
}

const ENGINES: [&str; 2] = ["docker", "podman"];
const FORMAT: &str = "{{.State.Pid}} {{.Name}}";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_running_container_with_a_name_that_resolves_or_none() {
        let container = |pid, name: Option<&str>| Container { pid, name: name.map(str::to_owned) };
        assert_eq!(read("12 /Shop_web_1\n"), Some(container(12, Some("shop_web_1"))));
        assert_eq!(read("12 web-\n"), Some(container(12, None)));
        assert_eq!(read("0 /web\n"), None);
        assert_eq!(read(""), None);
    }
}
