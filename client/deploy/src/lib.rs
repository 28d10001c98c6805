#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod advice;
mod agent;
mod concurrent;
mod config;
mod files;
mod host;
mod images;
mod model;
mod output;
mod plan;
mod progress;
mod project;
mod provision;
mod release;
mod render;
mod run;
#[cfg(test)]
mod simulation;
mod sockets;
mod supervisor;
#[cfg(test)]
mod swarm_comparison;
mod templates;
mod view;

pub use advice::Advice;
pub use config::DOCUMENT_FLAGS;
pub use host::SshOptions;
pub use host::api_stdio::serve_api;
pub use host::manager::{Manager, SshUrl};
pub use host::relay::relay;
pub use model::data_move::MoveOptions;
pub use output::{Output, Stream};
pub use plan::one_off::BusyMounts;
pub use provision::add::{AddOptions, NewHost, add_nodes};
pub use provision::host_key::HostKeyPolicy;
pub use provision::membership::{NewCluster, RecoveryStore};
pub use provision::upgrade::{UpgradeOptions, upgrade_nodes};
pub use release::objects::{ObjectKind, StoredObject};
pub use release::{Operation, Replay};
pub use run::backup::backup_with_releases;
pub use run::down::down;
pub use run::exec::{ExecOptions, exec};
pub use run::fleet::is_down;
pub use run::forward::forward;
pub use run::hand_over::hand_over;
pub use run::history::{ReleaseSummary, history, load_release};
pub use run::input::{Input, ResolveImage, Sources, UpOptions};
pub use run::journal::Journal;
pub use run::logs::{LogOptions, logs};
pub use run::one_off::{OneOffOptions, run_one_off};
pub use run::prune::{PruneReport, PrunedImage, prune_images};
pub use run::recording::record_run;
pub use run::removal::remove_services;
pub use run::restart::{RestartOptions, restart};
pub use run::retire::clear_node;
pub use run::secrets::{CreateOptions, SecretStore};
pub use run::status::report::{ContainerRole, ContainerState, ContainerStatus, ServiceStatus};
pub use run::status::usage::{ContainerUsage, usage};
pub use run::status::{released_services, service_names, status, status_of};
pub use run::swarm::import::import_swarm;
pub use run::swarm::preserve::preserve_swarm_stack;
pub use run::swarm_objects::SwarmStack;
pub use run::target::Target;
pub use run::up::{Deployed, up};
pub use run::volumes::{VolumeState, VolumeStatus, list_volumes};
