#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod agent;
mod config;
mod files;
mod host;
mod images;
mod model;
mod output;
mod plan;
mod project;
mod render;
mod run;
#[cfg(test)]
mod simulation;
mod supervisor;
mod templates;

pub use host::SshOptions;
pub use output::{Output, Stream};
pub use run::definitions::use_engine_checks;
pub use run::down::down;
pub use run::logs::{LogOptions, logs};
pub use run::prepare::{Input, ResolveImage, Sources, UpOptions};
pub use run::up::up;
