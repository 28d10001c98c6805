//! A helper for watch channels.

use tokio::sync::watch;

/// Sets a watch's value, and notifies receivers only if it changed. Returns the previous value in
/// that case.
pub(crate) fn publish<T: PartialEq>(watch: &watch::Sender<T>, value: T) -> Option<T> {
    let mut before = None;
    watch.send_if_modified(|current| {
        before = (*current != value).then(|| std::mem::replace(current, value));
        before.is_some()
    });
    before
}
