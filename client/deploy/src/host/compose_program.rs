//! Finds Docker Compose on a machine.

use std::io;

use api::error::{Failure, escape_untrusted};

use super::operation::HostOperation;
use super::shell::{Shell, failed};

const MIN_VERSION: (u32, u32) = (2, 0);
/// The first version that has `create --scale`.
const MIN_VERSION_TO_CREATE: (u32, u32) = (2, 16);
const HINT: &str =
    "install Docker Compose 2.16 or later, such as the package docker-compose-plugin";

/// The plugin or the standalone program.
#[derive(Clone, Debug, Default)]
pub(crate) struct ComposeProgram {
    /// The command that runs it. Scripts split it into words.
    pub(crate) command: String,
    version: String,
}

impl ComposeProgram {
    /// Prefers a version that can create containers.
    pub(crate) async fn find(shell: &Shell, host: &str) -> Result<Self, Failure> {
        let cannot = failed(format!("cannot run Docker Compose on {host}"), HINT);
        let mut fallback = None;
        let mut reasons = Vec::new();
        for command in ["docker compose", "docker-compose"] {
            let find = HostOperation::FindCompose { compose: command.to_owned() };
            let output = shell.query(&find).await.map_err(&cannot)?;
            let found =
                Self { command: command.to_owned(), version: escape_untrusted(output.trim()) };
            if found.version.is_empty() {
                reasons.push(format!("`{command}` is not installed"));
            } else if found.is_before(MIN_VERSION) {
                reasons.push(found.describe());
            } else if found.is_before(MIN_VERSION_TO_CREATE) {
                fallback = fallback.or(Some(found));
            } else {
                return Ok(found);
            }
        }
        fallback.ok_or_else(|| cannot(io::Error::other(reasons.join(", and "))))
    }

    #[cfg(test)]
    pub(crate) fn stub(command: &str) -> Self {
        Self { command: command.to_owned(), version: String::new() }
    }

    /// Fails unless this version can add a container to a service.
    pub(crate) fn check_can_create(&self, host: &str) -> Result<(), Failure> {
        if !self.is_before(MIN_VERSION_TO_CREATE) {
            return Ok(());
        }
        Err(Failure::new(format!("Docker Compose on {host} is too old to create containers"))
            .because_of(self.describe())
            .hint(HINT))
    }

    /// Asks for an upgrade, if this version cannot create containers.
    pub(crate) fn upgrade_notice(&self, host: &str) -> Option<String> {
        self.is_before(MIN_VERSION_TO_CREATE)
            .then(|| format!("{} on {host}; {HINT}", self.describe()))
    }

    fn describe(&self) -> String {
        format!("`{}` is version {}", self.command, self.version)
    }

    /// Compares a version such as `v2.15.1` or `2.6.1-4`. A build from source reports `dev`, and
    /// counts as the latest.
    fn is_before(&self, minimum: (u32, u32)) -> bool {
        let mut numbers = self.version.trim_start_matches('v').split(|c: char| !c.is_ascii_digit());
        let mut next = || numbers.next()?.parse::<u32>().ok();
        next().zip(next()).is_some_and(|version| version < minimum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_creates_containers_from_2_16() {
        let program =
            |version: &str| ComposeProgram { version: version.into(), ..ComposeProgram::default() };
        assert!(program("1.29.2").is_before(MIN_VERSION));
        for old in ["v2.15.1", "2.6.1-4", "2.9.0+ds1"].map(program) {
            assert!(!old.is_before(MIN_VERSION) && old.check_can_create("h1").is_err(), "{old:?}");
        }
        for new in ["v2.16.0", "2.26.1-4", "2.40.3-desktop.1", "5.0.0", "dev"].map(program) {
            assert!(new.check_can_create("h1").is_ok(), "{new:?}");
        }
    }
}
