//! Decides which containers a client sees as running, although they get no requests.
//!
//! Traefik sees the stand-ins, which hold the definitions of such containers. Any other client sees
//! its own container, because nginx-proxy looks there for its networks and otherwise uses none.

use std::sync::Arc;

use axum::http::header::USER_AGENT;
use axum::http::request::Parts;

use super::catalog::{Audience, Catalog, Entry, Event, Subject};
use super::peers::Peer;

/// The client of a request.
pub(super) enum Viewer {
    Traefik,
    /// Another program, with the ID of its container if it runs in one.
    Other(Option<Arc<str>>),
}

impl Viewer {
    pub(super) fn new(request: &Parts, peer: &Peer) -> Self {
        match request.headers.get(USER_AGENT) {
            Some(program) if program.as_bytes().starts_with(b"Traefik") => Self::Traefik,
            _ => Self::Other(peer.container_id.clone()),
        }
    }

    /// The version of a container that this client sees, if any.
    pub(super) fn view<'a>(&self, entry: &'a Arc<Entry>) -> Option<&'a Arc<Entry>> {
        if self.is_insider(entry) {
            Some(entry.running_version())
        } else {
            Some(entry).filter(|entry| !entry.container.is_stand_in)
        }
    }

    pub(super) fn gets(&self, event: &Event) -> bool {
        match &event.subject {
            Subject::Container(_, Audience::All) | Subject::Service { .. } => true,
            Subject::Container(entry, Audience::Insiders) => self.is_insider(entry),
            Subject::Container(entry, Audience::Others) => !self.is_insider(entry),
        }
    }

    /// Whether this client always sees the container as running.
    fn is_insider(&self, entry: &Entry) -> bool {
        let container = &entry.container;
        match self {
            Self::Traefik => container.is_stand_in,
            Self::Other(own) => {
                let is_nginx = container.labels.contains_key(NGINX) && container.env.is_empty();
                let is_own = own.as_deref().is_some_and(|id| entry.has_id(id));
                !container.is_stand_in && (is_nginx || is_own)
            }
        }
    }
}

impl Catalog {
    /// Whether a proxy has yet to read a change that affects its routes, or is still loading it.
    pub(super) fn has_stale_proxy(&self) -> bool {
        let mut unread = self.unread_events().iter();
        unread.any(|event| event.reloads_traefik() && Viewer::Traefik.gets(event))
            || self.pollers.has_stale(self.routes_version)
            || self.reloads.has_pending()
    }
}

/// The label by which a separate docker-gen finds the container of nginx.
const NGINX: &str = "com.github.nginx-proxy.nginx-proxy.nginx";
