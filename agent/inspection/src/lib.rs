//! Reads the output of `docker inspect`, and derives the requests that create a container again. The
//! deployer and the agent both use it to undo a prune. It does no I/O.

#![forbid(unsafe_code)]

mod recreation;
mod views;

pub use recreation::{Recreation, mac_address_label};
pub use views::{
    ContainerView, HealthStatus, Healthcheck, HostConfig, MountKind, MountPoint, RestartPolicy,
    Snapshot, StateView, Status, VolumeView, view,
};
