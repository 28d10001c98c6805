//! The TCP ports that a container without a health check must listen on to be ready.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use crate::model::Container;
use crate::output::Output;

pub(super) type Ports = BTreeSet<u16>;

/// The ports of one service.
#[derive(Default)]
pub(super) struct ExpectedPorts {
    /// The ports of the previous version, which a rollback waits for.
    pub(super) old: Ports,
    /// The ports of the version in the files.
    pub(super) new: RefCell<Ports>,
    /// The [`Service::version`](crate::model::Service::version) in the files.
    pub(super) version: String,
    /// Why no ports are known, although the service may have clients.
    pub(super) obstacle: Option<&'static str>,
    /// Whether each new container has a running predecessor until it is ready.
    pub(super) starts_first: bool,
    pub(super) has_advised: Cell<bool>,
}

impl ExpectedPorts {
    pub(super) fn is_new(&self, container: &Container) -> bool {
        container.version.as_ref() == Some(&self.version)
    }

    pub(super) fn for_container(&self, container: &Container) -> Ports {
        if self.is_new(container) { self.new.borrow().clone() } else { self.old.clone() }
    }

    /// Gives up the ports that a new container has not opened in time, so that the other replicas
    /// do not wait for them. One that has opened none may only be slow.
    pub(super) fn narrow(&self, container: &Container, listening: Option<Ports>) {
        let opened = &self.for_container(container) & &listening.unwrap_or_default();
        if self.is_new(container) && !opened.is_empty() {
            self.new.replace(opened);
        }
    }

    /// Advises a health check, once for the service.
    pub(super) fn advise(&self, output: Output<'_>, service: &str, reason: &str) {
        if !self.has_advised.replace(true) {
            output.notice(&format!(
                "{service}: requests may reach a container before it is ready, because {reason}; \
                 add a health check with `healthcheck`"
            ));
        }
    }
}
