//! Task support: the supervisor, clocks, locks, timeouts and watch channels.
//!
//! A task that takes no cancellation token may be dropped at any `await`. That is safe because
//! tasks are level-triggered: the next start finds whatever was left undone.

pub(crate) mod clock;
pub(crate) mod gate;
pub(crate) mod group_commit;
pub(crate) mod http_listener;
pub(crate) mod keyed_locks;
pub(crate) mod lifetime;
pub(crate) mod progress;
pub(crate) mod supervisor;
pub(crate) mod watches;
