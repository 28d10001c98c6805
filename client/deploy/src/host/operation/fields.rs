//! The types that exist only as fields of operations, and the shell variables that they become.

use super::super::script::{Field, Script, Words};

/// What Compose does with the user's files.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ComposeTask {
    Config,
    ConfigAsYaml,
    /// Prints the hash of each service. The only argument is the project.
    Hashes,
    Build,
}

/// How volumes are transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyMethod {
    /// Everything, with `tar`.
    Tar,
    /// The changed files that consist mostly of holes, with `tar`. `rsync` then skips them.
    HollowFiles,
    /// The changed blocks of the changed files. `overlayd patch-blocks` updates the large ones, if
    /// both hosts have it.
    Rsync,
    /// The changed files in full.
    RsyncWholeFiles,
}

/// What is read of a saved release.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReleasePart {
    /// The first line.
    Manifest,
    /// The first line, and the checksum of the rest.
    Summary,
    Whole,
}

/// The logs to read.
#[derive(Clone, Debug)]
pub(crate) struct LogSelection {
    pub(crate) project: String,
    /// An empty list selects all services.
    pub(crate) services: Words,
    /// The number of lines from the end of each log.
    pub(crate) tail: Option<u32>,
}

impl Field for ComposeTask {
    fn bind(&self, name: &'static str, script: &mut Script) {
        script.set(name, format!("{self:?}"));
    }
}

impl Field for CopyMethod {
    fn bind(&self, name: &'static str, script: &mut Script) {
        script.set(name, format!("{self:?}"));
    }
}

impl Field for ReleasePart {
    fn bind(&self, name: &'static str, script: &mut Script) {
        script.set(name, format!("{self:?}"));
    }
}

impl Field for LogSelection {
    fn bind(&self, _: &'static str, script: &mut Script) {
        self.project.bind("project", script);
        self.services.bind("services", script);
        self.tail.bind("tail", script);
    }
}
