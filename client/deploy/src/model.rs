//! The planner's input and output: the project, the observed cluster, and the plan.
//!
//! A node is identified by its name and a service by its Compose key, unless stated otherwise.

mod contract;
pub(crate) mod data_move;
mod image;
mod jobs;
mod plan;
mod project;
mod quorum;
mod replica_name;
mod resources;
mod seed;
mod service_name;
pub(crate) mod socket;
mod stored_value;
mod swarm;
mod unclaimed;
mod volume_files;
mod world;

use std::io;
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) use self::contract::*;
pub(crate) use self::data_move::*;
pub(crate) use self::image::*;
pub(crate) use self::jobs::*;
pub(crate) use self::plan::*;
pub(crate) use self::project::*;
pub(crate) use self::quorum::*;
pub(crate) use self::replica_name::unique_name;
pub use self::replica_name::{ReplicaName, ReplicaSelector};
pub(crate) use self::resources::*;
pub(crate) use self::seed::*;
pub(crate) use self::service_name::*;
pub(crate) use self::stored_value::*;
pub(crate) use self::swarm::*;
pub(crate) use self::unclaimed::*;
pub(crate) use self::volume_files::*;
pub(crate) use self::world::*;
pub(crate) use inspection::Snapshot;

/// The label that holds [`Service::version`]. The version depends on secrets, so the label lacks
/// the prefix `overlayd.` of gossiped labels.
pub(crate) const VERSION_LABEL: &str = "io.overlayd.version";
/// The label that holds a digest of what a container and its service's definition must agree on.
pub(crate) const CONTRACT_LABEL: &str = "overlayd.contract";
/// The label that identifies the run that created a container.
pub(crate) const RUN_LABEL: &str = "overlayd.run";
/// The label whose value is unique to one container. Container names repeat across hosts.
pub(crate) const REPLICA_LABEL: &str = "overlayd.replica";
/// The label that holds [`Container::slot`].
pub(crate) const SLOT_LABEL: &str = "io.overlayd.slot";
/// The label that holds a service's `deploy.mode`, for listings.
pub(crate) const MODE_LABEL: &str = "io.overlayd.mode";

/// Returns the SHA-256 of the parts in hex. Each part is prefixed with its length.
pub(crate) fn digest(parts: &[&[u8]]) -> String {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    HEXLOWER.encode(context.finish().as_ref())
}

/// Returns what `sha256sum` prints for `content`.
pub(crate) fn sha256(content: &[u8]) -> String {
    HEXLOWER.encode(ring::digest::digest(&SHA256, content).as_ref())
}

/// Returns `BYTES` random bytes in hex.
pub(crate) fn random_hex<const BYTES: usize>() -> io::Result<String> {
    let mut bytes = [0; BYTES];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system has no random numbers"))?;
    Ok(HEXLOWER.encode(&bytes))
}

/// Whether one of the paths is or contains the other.
pub(crate) fn paths_overlap(a: &str, b: &str) -> bool {
    Path::new(a).starts_with(b) || Path::new(b).starts_with(a)
}
