//! Parses a request's parameters, and evaluates its filters as Docker does: every filter must match
//! with one of its values, and `label` with all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::syntax;
use serde::Deserialize;

use super::catalog::{Entry, Event, NetworkHeader, Subject};
use super::documents::{self, DRIVER, SCOPE};

/// The filters of `GET /containers/json`.
pub(super) const CONTAINER_FILTERS: &[&str] =
    &["health", "id", "label", "name", "network", "status"];
/// The filters of `GET /networks`.
pub(super) const NETWORK_FILTERS: &[&str] = &["driver", "id", "label", "name", "scope", "type"];
/// The filters of `GET /events`.
pub(super) const EVENT_FILTERS: &[&str] =
    &["container", "event", "id", "label", "name", "network", "scope", "type"];

/// What is wrong with a request's parameters.
#[derive(Debug)]
pub(super) struct BadQuery(pub(super) String);

/// The parameters of a request.
pub(super) struct Query {
    /// Whether a list includes exited containers.
    pub(super) all: bool,
    /// The most containers to list.
    pub(super) limit: Option<usize>,
    /// The time of the first event to send, since the Unix epoch.
    pub(super) since: Option<Duration>,
    /// The time at which an event stream ends, since the Unix epoch.
    pub(super) until: Option<Duration>,
    filters: BTreeMap<String, Vec<String>>,
    /// The regular expressions of the `name` filter.
    names: Option<PikeVM>,
}

impl Query {
    /// Parses a query string that may have the `supported` filters. Unknown parameters are ignored.
    pub(super) fn parse(query: &str, supported: &[&str]) -> Result<Self, BadQuery> {
        let parameters: BTreeMap<String, String> = serde_urlencoded::from_str(query)
            .map_err(|error| BadQuery(format!("invalid query string: {error}")))?;
        let get =
            |name: &str| parameters.get(name).map(String::as_str).filter(|value| !value.is_empty());
        let time = |name: &str| {
            let invalid = || BadQuery(format!("invalid {name}: use a Unix timestamp"));
            get(name).map(|text| timestamp(text).ok_or_else(invalid)).transpose()
        };
        let since = time("since")?;
        let until = time("until")?;
        if until.is_some() && since > until {
            return Err(BadQuery("since must not be later than until".into()));
        }
        let limit = get("limit").map_or(Ok(0), str::parse::<i64>);
        let limit = limit.map_err(|_| BadQuery("invalid limit: use an integer".into()))?;
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let filters = filters(get("filters").unwrap_or("{}"), supported)?;
        let all = get("all").unwrap_or("0").to_ascii_lowercase();
        let all = !["0", "no", "false", "none"].contains(&all.as_str())
            || limit.is_some()
            || filters.contains_key("status");
        let names = filters.get("name").map(Vec::as_slice).map(compile).transpose()?;
        Ok(Self { all, limit, since, until, filters, names })
    }

    pub(super) fn matches_container(&self, entry: &Entry) -> bool {
        let container = &entry.container;
        let network = &entry.network;
        self.any("id", |id| entry.id.starts_with(id))
            && self
                .any("container", |wanted| entry.id.starts_with(wanted) || container.name == wanted)
            && self.any("status", |status| status == documents::state(container))
            && self.any("health", |health| health == documents::health(container))
            && self.any("network", |wanted| {
                container.attachments.iter().any(|attachment| attachment.network == wanted)
                    || network.name == wanted
                    || network.settings.id.starts_with(wanted)
            })
            && self.matches_labels("label", &container.labels)
            && (self.matches_name(&container.name)
                || self.matches_name(&format!("/{}", container.name)))
    }

    pub(super) fn matches_network(&self, network: &NetworkHeader) -> bool {
        self.any("id", |id| network.settings.id.starts_with(id))
            && self.any("driver", |driver| driver == DRIVER)
            && self.any("scope", |scope| scope == SCOPE || scope == "swarm")
            && self.any("type", |kind| kind == "custom")
            && self.matches_labels("label", &BTreeMap::new())
            && self.matches_name(&network.name)
    }

    pub(super) fn matches_event(&self, event: &Event) -> bool {
        let without_detail = event.action.split(':').next();
        self.since.is_none_or(|since| since <= event.time)
            && self.until.is_none_or(|until| event.time <= until)
            && self.any("event", |wanted| wanted == event.action || Some(wanted) == without_detail)
            && self.matches_subject(&event.subject)
    }

    /// Only a client that asks for services by their type gets their events.
    fn matches_subject(&self, subject: &Subject) -> bool {
        match subject {
            Subject::Container(entry, _) => {
                self.any("type", |kind| kind == "container")
                    && self.any("scope", |scope| scope == SCOPE)
                    && self.matches_container(entry)
            }
            Subject::Service { .. } => {
                self.filters.keys().all(|name| ["event", "scope", "type"].contains(&name.as_str()))
                    && self.filters.contains_key("type")
                    && self.any("type", |kind| kind == "service")
                    && self.any("scope", |scope| scope == "swarm")
            }
        }
    }

    /// Whether a filter is absent, or one of its values matches.
    pub(super) fn any(&self, filter: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.filters.get(filter).is_none_or(|values| values.iter().any(|value| matches(value)))
    }

    pub(super) fn matches_labels(&self, filter: &str, labels: &BTreeMap<String, String>) -> bool {
        self.filters.get(filter).into_iter().flatten().all(|label| match label.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|found| found == value),
            None => labels.contains_key(label),
        })
    }

    fn matches_name(&self, name: &str) -> bool {
        self.names.as_ref().is_none_or(|names| names.is_match(&mut names.create_cache(), name))
    }
}

/// The two encodings of a filter's values.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

fn filters(json: &str, supported: &[&str]) -> Result<BTreeMap<String, Vec<String>>, BadQuery> {
    let parsed: Option<BTreeMap<String, Values>> = serde_json::from_str(json)
        .map_err(|_| BadQuery(r#"invalid filters: use JSON such as {"label":["a=b"]}"#.into()))?;
    let mut filters = BTreeMap::new();
    for (name, values) in parsed.unwrap_or_default() {
        let invalid = |hint: String| Err(BadQuery(format!("invalid filter '{name}': {hint}")));
        let values = match values {
            Values::List(values) => values,
            Values::Set(values) => values.into_keys().collect(),
        };
        let valid: &[&str] = match name.as_str() {
            name if !supported.contains(&name) => {
                return invalid(format!("the discovery socket supports {}", supported.join(", ")));
            }
            "status" => {
                &["created", "restarting", "running", "removing", "paused", "exited", "dead"]
            }
            "health" => &["starting", "healthy", "unhealthy", "none"],
            _ => &[],
        };
        if !valid.is_empty() && values.iter().any(|value| !valid.contains(&value.as_str())) {
            return invalid(format!("use one of {}", valid.join(", ")));
        }
        if values.len() > MAX_VALUES {
            return invalid(format!("use at most {MAX_VALUES} values"));
        }
        if !values.is_empty() {
            filters.insert(name, values);
        }
    }
    Ok(filters)
}

/// Compiles regular expressions for an engine whose time is linear in the name and in their size.
fn compile(patterns: &[String]) -> Result<PikeVM, BadQuery> {
    let limits = thompson::Config::new()
        .utf8(false)
        .which_captures(WhichCaptures::Implicit)
        .nfa_size_limit(Some(MAX_PATTERN_BYTES));
    PikeVM::builder()
        .syntax(syntax::Config::new().unicode(false).utf8(false).nest_limit(16))
        .thompson(limits)
        .build_many(patterns)
        .map_err(|_| BadQuery("invalid filter 'name': use a short regular expression".into()))
}

/// Parses `SECONDS` or `SECONDS.FRACTION`. A time before the epoch counts as the epoch.
fn timestamp(text: &str) -> Option<Duration> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds = u64::try_from(seconds.parse::<i64>().ok()?).unwrap_or(0);
    Some(Duration::new(seconds, format!("{fraction:0<9.9}").parse().ok()?))
}

/// The most values that one filter may have.
const MAX_VALUES: usize = 64;
/// The limit on the compiled size of a request's regular expressions.
const MAX_PATTERN_BYTES: usize = 16 << 10;
