//! Commands for services: applying Compose files, managing backends and showing traffic.

pub(crate) mod apply;
pub(crate) mod hosts;
pub(crate) mod service;
pub(crate) mod stack;
pub(crate) mod top;
