//! Files on disk: the data directory and the local state file.

pub(crate) mod data_dir;
pub(crate) mod last_addresses;
pub(crate) mod local;
pub(crate) mod pending_changes;
pub(crate) mod project_lock;
pub(crate) mod replica_addresses;
mod reserve;
pub(crate) mod shared_directory;
pub(crate) mod space;
