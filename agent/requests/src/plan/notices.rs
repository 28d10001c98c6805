//! Groups the notices that apply to several services of a request.

use std::collections::BTreeMap;

use api::text::some_of;

/// The services that each notice applies to.
#[derive(Debug, Default)]
pub(super) struct ServiceNotices(BTreeMap<String, Vec<String>>);

impl ServiceNotices {
    /// Adds a notice. Its text must read correctly after the name of one service and after a list
    /// of several.
    pub(super) fn add(&mut self, service: &str, text: impl Into<String>) {
        self.0.entry(text.into()).or_default().push(service.to_owned());
    }

    /// One line for each distinct notice.
    pub(super) fn lines(self) -> impl Iterator<Item = String> {
        self.0.into_iter().map(|(text, names)| format!("{}: {text}", subject("service", &names)))
    }
}

/// `service a`, or `services a, b`.
pub(super) fn subject(noun: &str, names: &[String]) -> String {
    format!("{noun}{} {}", if names.len() == 1 { "" } else { "s" }, some_of(names))
}
