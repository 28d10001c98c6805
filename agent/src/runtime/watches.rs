//! What the agent's tasks have in common. Each that takes no token follows watches until it is dropped, which may be at any `await`: what it was about to do is
//! found missing at the next start. It ends by itself only with what it watches.

use tokio::sync::watch;

/// Gives a watch a value, and wakes nobody if that is what it has. Returns the one before, if it was another.
pub(crate) fn publish<T: PartialEq>(watch: &watch::Sender<T>, value: T) -> Option<T> {
    let mut before = None;
    watch.send_if_modified(|now| {
        before = (*now != value).then(|| std::mem::replace(now, value));
        before.is_some()
    });
    before
}
