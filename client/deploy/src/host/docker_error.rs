//! Classifies the errors of Docker and Compose, whose exit codes do not tell them apart.

/// A cause of failure that a command reacts to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DockerError {
    /// A container was removed meanwhile, as by a prune.
    ContainerGone,
    /// A stopped container refers to its networks by ID, and a pruned one has a new ID.
    NetworkGone,
    /// An image has a container or a foreign name, or another image is built on it.
    ImageInUse,
    /// The registry does not have the image.
    ImageNotFound,
    /// The registry refuses the login, or hides whether it has the image.
    AccessDenied,
    /// The classic image store refuses an archive that lacks content.
    ArchiveIncomplete,
}

impl DockerError {
    /// Whether the error of an operation has this cause. Its lines may name several.
    pub(crate) fn matches(self, error: &impl ToString) -> bool {
        let text = error.to_string();
        let lowercase = text.to_lowercase();
        match self {
            Self::ContainerGone => {
                lowercase.contains("no such container") || lowercase.contains("marked for removal")
            }
            Self::NetworkGone => lowercase.contains("network") && lowercase.contains("not found"),
            Self::ImageInUse => text.ends_with("it is in use") || text.contains("cannot be forced"),
            Self::ImageNotFound => text.ends_with("not found"),
            Self::AccessDenied => text.contains("denied"),
            Self::ArchiveIncomplete => text.contains("/blobs/") && text.contains("no such file"),
        }
    }
}
