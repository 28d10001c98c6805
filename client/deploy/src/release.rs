//! Saved releases: all that is needed to create a project's containers again without its files.
//! The module does no I/O.

mod changes;
mod credentials;
mod eviction;
mod format;
pub(crate) mod network_settings;
pub(crate) mod objects;
mod partial;
mod replay;
mod rotation;
pub(crate) mod runs;
#[cfg(test)]
mod tests;

pub(crate) use self::changes::describe_changes;
pub(crate) use self::credentials::check_credentials;
pub(crate) use self::eviction::retained_with;
pub(crate) use self::format::{MAX_BYTES, Manifest, Release, SavedSeed, SavedService};
pub(crate) use self::partial::{complete, without_services};
pub use self::replay::{Operation, Replay};
pub(crate) use self::replay::{build, deviations};
pub(crate) use self::rotation::rotated_secrets;
