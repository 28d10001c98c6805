//! Where a host keeps releases, copied files and the other state of deployments.
//!
//! An agent provides a directory that all of Docker's users share. State in the home directory of
//! the SSH user moves there. The home directory stays in use if the shared one is inaccessible.

use api::error::{Failure, escape_untrusted};

use super::Host;
use super::containers::DEFAULT_BASE;
use super::operation::HostOperation;
use crate::output::Output;

/// A host's shared directory, once the user is known to have access.
#[derive(Clone)]
pub(super) struct SharedState {
    directory: String,
    /// Whether the project has data in the home directory, which never moves.
    has_personal_data: bool,
}

/// Why the user is not in a shared directory that the host may have.
#[derive(Clone)]
pub(super) enum InaccessibleState {
    /// The agent did not name it, for this reason.
    Unknown(String),
    /// The user cannot write to this directory.
    Denied(String),
}

impl Host {
    /// Switches to the directory `root` of the host's agent, and brings the user's state there.
    pub(crate) async fn share_state(&self, root: &str, output: Output<'_>) -> Result<(), Failure> {
        if !root.starts_with('/') || !root.ends_with("-shared") || escape_untrusted(root) != root {
            return Ok(());
        }
        // A node has a suffix only while another one has its name.
        let directory = state_below(root, self.name.split('~').next().unwrap_or_default());
        let open = HostOperation::OpenState {
            root: root.to_owned(),
            shared: directory.clone(),
            personal: self.personal_directory(),
            project: self.project.clone(),
        };
        let found = self.shell.query(&open).await.map_err(self.cannot(&format!("open {root}")))?;
        let has = |word| found.lines().any(|line| line == word);
        if has("shared") {
            let has_personal_data = has("data");
            self.shared.get_or_init(|| SharedState { directory, has_personal_data });
        } else if has("denied") {
            self.inaccessible.get_or_init(|| InaccessibleState::Denied(directory));
            output.notice(&format!(
                "{} cannot write to {root}, and so shares no releases with other users; it needs \
                 free space, and the group of Docker's socket",
                self.login()
            ));
        } else {
            output.notice(&format!(
                "{} has no {root}, and so shares no releases between users; an agent in a \
                 container must mount that path",
                self.name
            ));
        }
        Ok(())
    }

    /// Notes that the agent has failed to say whether it has a shared directory.
    pub(crate) fn note_unknown_state(&self, reason: &str) {
        self.inaccessible.get_or_init(|| InaccessibleState::Unknown(reason.to_owned()));
    }

    /// Fails if the agent has not said whether it has a shared directory.
    pub(crate) fn check_state_access(&self) -> Result<(), Failure> {
        let Some(InaccessibleState::Unknown(reason)) = self.inaccessible.get() else {
            return Ok(());
        };
        Err(Failure::new(format!("cannot find the shared directory of {}", self.name))
            .because_of(reason)
            .hint("run this command again when its agent responds"))
    }

    /// The project's shared directory, if this login cannot write to it.
    pub(crate) fn denied_directory(&self) -> Option<String> {
        let Some(InaccessibleState::Denied(directory)) = self.inaccessible.get() else {
            return None;
        };
        Some(format!("{directory}/{}", self.project))
    }

    pub(crate) fn shares_state(&self) -> bool {
        self.shared.get().is_some()
    }

    /// Returns the parent of all projects' directories.
    pub(crate) fn state_directory(&self) -> String {
        self.shared
            .get()
            .map_or_else(|| self.personal_directory(), |shared| shared.directory.clone())
    }

    /// Returns a path in the project's directory.
    pub(super) fn state_path(&self, path: &str) -> String {
        format!("{}/{}/{path}", self.state_directory(), self.project)
    }

    /// The places where a path of `project` may be, starting with the current one.
    pub(super) fn all_state_paths(&self, project: &str, path: &str) -> Vec<String> {
        let mut parents = vec![self.state_directory(), self.personal_directory()];
        parents.dedup();
        parents.iter().map(|parent| format!("{parent}/{project}/{path}")).collect()
    }

    /// The base of relative mounts if the host lacks the project directory.
    pub(super) fn default_base(&self) -> String {
        if self.shared.get().is_some_and(|shared| shared.has_personal_data) {
            format!("{}/{}/{DEFAULT_BASE}", self.personal_directory(), self.project)
        } else {
            self.state_path(DEFAULT_BASE)
        }
    }

    fn personal_directory(&self) -> String {
        state_below(&format!("{}/.local", self.facts.home.trim_end_matches('/')), &self.name)
    }
}

/// Hosts may share a home directory, so the path includes the node. The mounts of copied files are
/// recognised by these components.
fn state_below(root: &str, node: &str) -> String {
    format!("{root}/state/overlayd/{}", node.replace('/', "_"))
}
