//! Docker's `--filter`. An item must match every key, with any of its values, and every label.

use api::error::Failure;
use deploy::ServiceStatus;
use regex_automata::nfa::thompson::{self, pikevm::PikeVM};
use regex_automata::util::syntax;
use types::swarm_api::STACK_NAMESPACE;

use crate::terminal::output::list;

pub(super) const IMAGE_LABEL: &str = "com.docker.stack.image";
const MAX_NFA_BYTES: usize = 1 << 20;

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

    /// Refuses a value of `key` that is not among the `known` ones.
    pub(super) fn check(&self, key: &str, known: &[&str]) -> Result<(), Failure> {
        match self.values(key).find(|value| !known.contains(&value.to_lowercase().as_str())) {
            None => Ok(()),
            Some(value) => Err(Failure::new(format!("invalid {key} filter '{value}'"))
                .hint(format!("use one of {}", list(known)))),
        }
    }

    /// As [`Self::allows`], for regular expressions. As in Docker, an invalid one matches nothing.
    pub(super) fn allows_pattern(&self, key: &str, text: &str) -> bool {
        let mut builder = PikeVM::builder();
        builder.syntax(syntax::Config::new().unicode(false).utf8(false));
        builder.thompson(thompson::Config::new().utf8(false).nfa_size_limit(Some(MAX_NFA_BYTES)));
        self.allows(key, |pattern| {
            builder
                .build(pattern)
                .is_ok_and(|regex| regex.is_match(&mut regex.create_cache(), text))
        })
    }

    /// Whether `label` finds each `NAME[=VALUE]` that the filter `key` asks for.
    pub(super) fn allows_labels<'a>(
        &self,
        key: &str,
        label: impl Fn(&str) -> Option<&'a str>,
    ) -> bool {
        self.values(key).all(|filter| {
            let (name, wanted) = filter.split_once('=').unwrap_or((filter, ""));
            label(name).is_some_and(|value| wanted.is_empty() || value == wanted)
        })
    }

    /// Applies `label` and `runtime`, which test the service in the listings of tasks too.
    pub(super) fn allows_service(&self, service: &ServiceStatus, stack: Option<&str>) -> bool {
        let has_labels = self.allows_labels("label", |name| match name {
            STACK_NAMESPACE => stack,
            IMAGE_LABEL => service.images.first().map(String::as_str),
            _ => service.labels.get(name).map(String::as_str),
        });
        has_labels && self.allows("runtime", |name| name == "container")
    }
}
