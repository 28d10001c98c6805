//! An entry of the event log: an event, and what merging and eviction need to know about it.

use std::fmt::Display;

use api::types::Event;
use gossip::net::unix_ms;
use gossip::{Hash, NodeId};
use serde::{Deserialize, Serialize};

/// One line of the log file, and one item of a peer's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) event: Event,
    /// The cluster change that this entry reports. `None` for something that one host observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) change: Option<ChangeId>,
    pub(crate) origin: Origin,
    pub(crate) witness: Witness,
}

/// Identifies a cluster change. Every host computes the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeId {
    /// A change that happens once, such as a revision of a service.
    Unique(u64),
    /// A change that can repeat with the same id, such as the drain of one backend.
    Recurring(u64),
}

/// The party that can cause an event. Eviction divides the log fairly between origins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    /// Events that only a manager can cause.
    Managers,
    /// This host.
    Local,
    /// The node with this id: its endpoints, its reachability, or its requests as a worker.
    Node(String),
}

impl Origin {
    pub(crate) fn node(id: NodeId) -> Self {
        Self::Node(id.to_string())
    }
}

/// How the host learned of a change, ordered from the most direct source to the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Witness {
    /// The host handled the request.
    Writer,
    /// The host's agent was running when the change happened.
    Live,
    /// The host fetched the records after a restart.
    CatchUp,
}

impl Entry {
    /// Creates an entry for something that this host has just observed.
    pub(crate) fn new(subject: &str, name: impl Into<String>, action: &str) -> Self {
        let event = Event {
            at_unix_ms: unix_ms(),
            subject: subject.into(),
            name: name.into(),
            action: action.into(),
            ..Event::default()
        };
        Self { event, change: None, origin: Origin::Local, witness: Witness::Live }
    }

    /// Sets the detail, unless it is empty.
    pub(crate) fn detail(mut self, detail: impl Into<String>) -> Self {
        self.event.detail = Some(detail.into()).filter(|detail| !detail.is_empty());
        self
    }

    pub(crate) fn replica(mut self, name: Option<String>) -> Self {
        self.event.replica = name;
        self
    }

    pub(crate) fn provisional_name(mut self, name: Option<String>) -> Self {
        self.event.provisional_name = name;
        self
    }

    pub(crate) fn origin(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    /// Marks the entry as a cluster change that happens once for this subject, action and `key`.
    pub(crate) fn unique(self, key: impl Display) -> Self {
        Self { change: Some(ChangeId::Unique(self.digest(key))), ..self }
    }

    /// Marks the entry as a cluster change that can repeat for this subject, action and `key`.
    pub(crate) fn recurring(self, key: impl Display) -> Self {
        Self { change: Some(ChangeId::Recurring(self.digest(key))), ..self }
    }

    fn digest(&self, key: impl Display) -> u64 {
        let text = format!("{} {} {key}", self.event.subject, self.event.action);
        let hash = Hash::of(&[text.as_bytes()]);
        hash.as_bytes().iter().take(8).fold(0, |digest, byte| (digest << 8) | u64::from(*byte))
    }

    /// Truncates all text and replaces its control characters, because it comes from other nodes.
    pub(crate) fn bounded(mut self) -> Self {
        let Event { subject, name, action, detail, requested_by, node, .. } = &mut self.event;
        *node = None;
        bound(name, MAX_NAME);
        if let Some(detail) = detail {
            // A problem in a stored log can end with a health check's output.
            *detail = api::mask::reason(detail).to_owned();
            bound(detail, MAX_DETAIL);
        }
        [subject, action].into_iter().chain(requested_by).for_each(|word| bound(word, MAX_WORD));
        let other_names = self.event.provisional_name.iter_mut().chain(&mut self.event.replica);
        other_names.for_each(|name| bound(name, MAX_NAME));
        if let Origin::Node(id) = &mut self.origin {
            bound(id, MAX_WORD);
        }
        self
    }
}

fn bound(text: &mut String, max_bytes: usize) {
    let mut bounded = String::with_capacity(text.len().min(max_bytes));
    for c in text.chars().map(|c| if c.is_control() { ' ' } else { c }) {
        if bounded.len() + c.len_utf8() > max_bytes {
            break;
        }
        bounded.push(c);
    }
    *text = bounded;
}

const MAX_WORD: usize = 70;
const MAX_NAME: usize = 200;
const MAX_DETAIL: usize = 300;
