//! Files on disk: the data directory, the local state file and the recovery key.

pub(crate) mod data_dir;
pub(crate) mod last_addresses;
pub(crate) mod local;
pub(crate) mod pending_changes;
pub mod recovery_key;
pub(crate) mod space;
