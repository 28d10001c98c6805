//! The objects whose state Docker may have failed to save.

use bollard::models::{EventMessage, EventMessageTypeEnum as EventType};

/// An object, by its ID or name. Containers sort last, so that an interrupted repair deletes its
/// endpoint before the container gets its name back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspect {
    Network(String),
    /// An endpoint without a sandbox. It may belong to a container that is starting or stopping.
    Endpoint {
        network: String,
        id: String,
        name: String,
    },
    Container(String),
}

impl Suspect {
    /// The object that Docker has tried to save for this event.
    pub(crate) fn for_event(event: &EventMessage) -> Option<Self> {
        let id = event.actor.as_ref()?.id.as_ref()?;
        match (event.typ?, event.action.as_deref()?) {
            (EventType::NETWORK, "disconnect") => Some(Self::Network(id.clone())),
            (EventType::CONTAINER, "start" | "die" | "pause" | "unpause" | "rename") => {
                Some(Self::Container(id.clone()))
            }
            _ => None,
        }
    }
}
