//! Docker's `--filter`. An item must match every key, with any of its values, and every label.

use api::error::Failure;
use deploy::ServiceStatus;

use crate::terminal::output::list;

/// The keys and values of all `--filter` flags.
pub(super) struct Filters(Vec<(String, String)>);

/// Docker ignores an empty filter, which an unset variable gives.
pub(super) fn parse_filter(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.split_once('=').or(text.is_empty().then_some(("", "")));
    let (key, value) = parts.ok_or("expected KEY=VALUE")?;
    Ok((key.trim().to_lowercase(), value.trim().to_owned()))
}

impl Filters {
    pub(super) fn new(mut pairs: Vec<(String, String)>, keys: &[&str]) -> Result<Self, Failure> {
        pairs.retain(|(key, value)| !key.is_empty() || !value.is_empty());
        match pairs.iter().find(|(key, _)| !keys.contains(&key.as_str())) {
            None => Ok(Self(pairs)),
            Some((key, _)) => Err(Failure::new(format!("invalid filter '{key}'"))
                .hint(format!("use one of {}", list(keys)))),
        }
    }

    pub(super) fn values(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(own, _)| own == key).map(|(_, value)| value.as_str())
    }

    /// Whether there is no filter for `key`, or one of its values `matches`.
    pub(super) fn allows(&self, key: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.values(key).next().is_none() || self.values(key).any(matches)
    }

    /// Applies `label` and `runtime`, which test the service in both listings.
    pub(super) fn allows_service(&self, service: &ServiceStatus, stack: &str) -> bool {
        let has_label = |filter: &str| {
            let (key, wanted) = filter.split_once('=').unwrap_or((filter, ""));
            let value = match key {
                "com.docker.stack.namespace" => Some(stack),
                "com.docker.stack.image" => service.images.first().map(String::as_str),
                _ => service.labels.get(key).map(String::as_str),
            };
            value.is_some_and(|value| wanted.is_empty() || value == wanted)
        };
        self.values("label").all(has_label) && self.allows("runtime", |name| name == "container")
    }
}
