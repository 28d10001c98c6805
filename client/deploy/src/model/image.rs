//! The image of a service.

use std::collections::BTreeSet;

pub(crate) use api::compose::IMAGE as IMAGE_LABEL;

/// The image that all hosts run for a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) name: String,
    /// A digest of the layers and settings. Docker's image ID depends on the image store.
    pub(crate) identity: String,
    /// The paths that the image declares as volumes.
    pub(crate) volumes: BTreeSet<String>,
    /// The registry's reference, as `REPOSITORY@sha256:HEX`.
    pub(crate) digest: Option<String>,
    /// The platform that the service states, or "" for each host's own.
    pub(crate) platform: String,
    /// Whether a hint may name `platform`, which suits neither Swarm files nor saved releases.
    pub(crate) can_state_platform: bool,
    /// The node that has the image.
    pub(crate) source: String,
}

/// Whether any of an image's `digests` has the hash of `reference`, in whichever repository.
pub(crate) fn includes_digest(digests: &[String], reference: Option<&str>) -> bool {
    let Some((_, hash)) = reference.and_then(|reference| reference.split_once('@')) else {
        return false;
    };
    digests.iter().any(|other| other.split_once('@').is_some_and(|(_, own)| own == hash))
}
