//! How files, releases and records refer to a secret or config of the cluster's store.

use std::fmt;
use std::path::{Path, PathBuf};

use api::error::escape_untrusted;

use super::{Content, File};

/// Saved releases have this path, so it must not change.
const PLACEHOLDER_DIRECTORY: &str = "/nonexistent/overlayd";

/// `secret/NAME` or `config/NAME`. It is displayed with a space in place of the slash.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoreKey(String);

impl StoreKey {
    pub(crate) fn new(kind: impl fmt::Display, name: &str) -> Self {
        Self(format!("{kind}/{name}"))
    }

    /// The path that a project has as the value's `file`.
    pub(crate) fn placeholder(&self) -> PathBuf {
        Path::new(PLACEHOLDER_DIRECTORY).join(&self.0)
    }

    pub(crate) fn for_placeholder(path: &Path) -> Option<Self> {
        Some(Self(path.strip_prefix(PLACEHOLDER_DIRECTORY).ok()?.to_str()?.to_owned()))
    }

    /// The key of a file that comes from the store, and whose content has not been read.
    pub(crate) fn for_file(file: &File) -> Option<Self> {
        match &file.content {
            Content::Path(path) => Self::for_placeholder(path),
            Content::Text(_) => None,
        }
    }

    pub(crate) fn is_secret(&self) -> bool {
        self.0.starts_with("secret/")
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for StoreKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&escape_untrusted(&self.0.replacen('/', " ", 1)))
    }
}
