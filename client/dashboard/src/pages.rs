//! The pages, as pure functions of the API's types.

mod deployments;
pub(crate) mod events;
pub(crate) mod frame;
pub(crate) mod hosts;
mod map;
mod matrix;
pub(crate) mod networks;
pub(crate) mod overview;
pub(crate) mod policies;
pub(crate) mod problems;
pub(crate) mod services;
pub(crate) mod why;
mod widgets;
