//! The commands. Everything runs on one task, so concurrent steps share their state in cells.

pub(crate) mod cluster;
mod context;
pub(crate) mod daemons;
pub(crate) mod definitions;
pub(crate) mod down;
mod fleet;
mod follow;
mod images;
pub(crate) mod logs;
mod omissions;
pub(crate) mod prepare;
mod readiness;
mod replica;
mod rollback;
pub(crate) mod storage;
mod survey;
pub(crate) mod up;
mod update;
