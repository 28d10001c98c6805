//! Finds a running container by name or ID, with `docker inspect` and `podman inspect`.

use std::io;

use api::error::Failure;
use api::names::resolvable;
use tokio::process::Command;

/// A running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Container {
    /// The PID of its init process.
    pub(crate) pid: u32,
    /// Its name, if that is a valid endpoint name.
    pub(super) name: Option<String>,
}

/// Finds the running container with this name or ID prefix.
pub(crate) async fn find(wanted: &str) -> Result<Container, Failure> {
    let mut found: Vec<(&str, Container)> = Vec::new();
    let mut failure = Failure::new(format!("no running container {wanted}"));
    for engine in ENGINES {
        let mut command = Command::new(engine);
        command.args(["inspect", "--type", "container", "--format", FORMAT, "--", wanted]);
        match command.output().await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => failure = failure.because_of(format!("cannot run {engine}: {error}")),
            Ok(output) if !output.status.success() => {
                let stderr = String::from_utf8_lossy(&output.stderr);
                let stderr = stderr.trim().lines().last().unwrap_or_default();
                failure = failure.because_of(format!("{engine}: {stderr}"));
            }
            Ok(output) => match read(&String::from_utf8_lossy(&output.stdout)) {
                None => {
                    let stopped = format!("the {engine} container is not running");
                    failure = failure.because_of(stopped).hint(format!("{engine} start {wanted}"));
                }
                // `docker` may be a wrapper for Podman, and report the same container.
                Some(container) if found.iter().any(|(_, other)| *other == container) => {}
                Some(container) => found.push((engine, container)),
            },
        }
    }
    match found.as_slice() {
        [(_, container)] => Ok(container.clone()),
        [] if failure.causes.is_empty() => {
            let why = format!("neither {} is installed", ENGINES.join(" nor "));
            Err(failure
                .because_of(why)
                .hint("use `overlayd attach --pid PID` to attach any process"))
        }
        [] => Err(failure),
        several => {
            let engines: Vec<_> = several.iter().map(|(engine, _)| *engine).collect();
            Err(Failure::new(format!("{} both have a container {wanted}", engines.join(" and ")))
                .hint("use the container's ID"))
        }
    }
}

/// Parses output in [`FORMAT`]. A stopped container has PID 0.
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
    fn inspect_output_is_parsed() {
        let container = |pid, name: Option<&str>| Container { pid, name: name.map(str::to_owned) };
        assert_eq!(read("12 /Shop_web_1\n"), Some(container(12, Some("shop_web_1"))));
        assert_eq!(read("12 web-\n"), Some(container(12, None)));
        assert_eq!(read("0 /web\n"), None);
        assert_eq!(read(""), None);
    }
}
