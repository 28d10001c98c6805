//! Events, and queries of the event history.

use serde::{Deserialize, Serialize};

/// A change of the cluster, or something that one node observed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// When it happened or was observed, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The kind of object: `agent`, `backend`, `cluster`, `container`, `endpoint`, `network`,
    /// `node`, `policy`, `port`, `problem`, `service`, `standby` or `token`.
    pub subject: String,
    /// The object's name or ID.
    pub name: String,
    /// The name that `stack ps` shows, such as `shop_db.2`, if the object is a deployed container or
    /// its endpoint. `name` has the container's name, which can repeat across hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<String>,
    /// What happened, such as `created`, `updated`, `removed`, `attached` or `down`.
    /// `docs/reference/events.md` lists the actions.
    pub action: String,
    /// Further information, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The node on which the change was requested, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_by: Option<String>,
    /// In the history, the node that observed it. It is absent for a cluster change that this node
    /// or a manager logged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Whether it happened at an unknown earlier time, while the agent that logged it was down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delayed: bool,
    /// The ID-based name of a node or endpoint that has no name yet. It is set on the event that
    /// creates the object, and on the one that names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_name: Option<String>,
}

impl Event {
    /// The name to show: `name`, with the replica's name in place of the container's.
    pub fn display_name(&self) -> String {
        match (&self.replica, self.name.split_once('/')) {
            (None, _) => self.name.clone(),
            (Some(replica), None) => replica.clone(),
            (Some(replica), Some((network, _))) => format!("{network}/{replica}"),
        }
    }
}

/// Selects events. An event must meet all given conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventQuery {
    /// The earliest time, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_unix_ms: Option<u64>,
    /// The latest time, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_unix_ms: Option<u64>,
    /// The kind of object, such as `service`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Text that the event's name, replica or detail contains, in any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

impl EventQuery {
    /// The longest `subject` or `name`, in bytes.
    pub const MAX_TEXT: usize = 256;

    /// Whether the query selects `event`.
    pub fn matches(&self, event: &Event) -> bool {
        let mentions = |name: &String| {
            let name = name.to_lowercase();
            let shown = event.display_name();
            let mut texts = [&event.name, &shown].into_iter().chain(&event.detail);
            texts.any(|text| text.to_lowercase().contains(&name))
        };
        self.since_unix_ms.is_none_or(|since| since <= event.at_unix_ms)
            && self.until_unix_ms.is_none_or(|until| event.at_unix_ms <= until)
            && self.subject.as_ref().is_none_or(|subject| *subject == event.subject)
            && self.name.as_ref().is_none_or(mentions)
    }
}

/// The merged event logs of all members that responded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventHistory {
    /// The events, oldest first.
    pub events: Vec<Event>,
    /// The members that are down or did not respond in time.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The members that were not asked before the query's deadline. They may be healthy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_asked: Vec<String>,
    /// Always empty.
    #[serde(default)]
    pub unsupported: Vec<String>,
    /// The members that had more matching events than one response holds.
    #[serde(default)]
    pub truncated: Vec<String>,
}
