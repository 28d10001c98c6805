//! Commands for services: applying Compose files, managing backends and showing traffic.

pub(crate) mod access;
pub(crate) mod apply;
mod backends;
pub(crate) mod hosts;
pub(crate) mod image;
pub(crate) mod listings;
pub(crate) mod lookup;
mod removal;
mod restart;
pub(crate) mod secrets;
pub(crate) mod service;
pub(crate) mod stack;
pub(crate) mod top;
pub(crate) mod volume;
