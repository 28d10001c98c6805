//! The read-only part of Swarm's API: `/services`, `/tasks` and `/nodes`.

mod documents;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use keeper_types::discovery::swarm::{Attachment, Node, Service, Swarm, Task};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::catalog::Catalog;
use super::documents::encode;
use super::peers::Peer;
use super::pollers::MAX_HOLD;
use super::query::{BadQuery, Query};
use super::routes::{error, ok};
use super::viewer::Viewer;

/// How long a released poll waits for related changes, each of which could cost an interval.
const BATCH_DELAY: Duration = Duration::from_millis(250);

const SERVICE_FILTERS: &[&str] = &["id", "label", "mode", "name"];
const TASK_FILTERS: &[&str] =
    &["desired-state", "id", "label", "name", "node", "runtime", "service"];
const NODE_FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];
/// How many objects are filtered and rendered before other clients get a turn.
const OBJECTS_PER_TURN: usize = 16;

/// The first segment of a request's path.
#[derive(Clone, Copy)]
pub(super) enum Collection {
    Services,
    Tasks,
    Nodes,
}

impl Collection {
    pub(super) fn from_segment(segment: &str) -> Option<Self> {
        match segment {
            "services" => Some(Self::Services),
            "tasks" => Some(Self::Tasks),
            "nodes" => Some(Self::Nodes),
            _ => None,
        }
    }
}

/// One client's view of one state.
pub(super) struct SwarmApi<'a> {
    pub(super) swarm: &'a Swarm,
    pub(super) viewer: &'a Viewer,
    pub(super) peer: &'a Peer,
}

impl SwarmApi<'_> {
    pub(super) async fn list(&self, kind: Collection, query: &str) -> Result<Response, BadQuery> {
        let mut list = JsonList { peer: self.peer, items: Vec::new(), considered: 0 };
        match kind {
            Collection::Services => {
                let query = Query::parse(query, SERVICE_FILTERS)?;
                for (id, service) in &self.swarm.services {
                    let matches = matches_service(&query, id, service);
                    list.add(matches.then(|| self.service(id, service))).await;
                }
            }
            Collection::Tasks => {
                self.list_tasks(&Query::parse(query, TASK_FILTERS)?, &mut list).await
            }
            Collection::Nodes => {
                let query = Query::parse(query, NODE_FILTERS)?;
                let leader = documents::leader(&self.swarm.nodes);
                for (id, node) in &self.swarm.nodes {
                    let matches = matches_node(&query, id, node);
                    list.add(matches.then(|| documents::node(id, node, leader))).await;
                }
            }
        }
        Ok(ok(format!("[{}]\n", list.items.join(","))))
    }

    /// Finds an object by its ID or its name.
    pub(super) fn inspect(&self, kind: Collection, key: &str) -> Response {
        let Swarm { services, nodes, .. } = self.swarm;
        let (noun, found) = match kind {
            Collection::Services => {
                let named = || services.iter().find(|(_, service)| service.name == key);
                let found = services.get_key_value(key).or_else(named);
                ("service", found.map(|(id, service)| self.service(id, service)))
            }
            Collection::Tasks => {
                let found = services.iter().find_map(|(id, service)| {
                    let task = service.tasks.iter().find(|task| task.id == key)?;
                    Some(self.task(id, service, task))
                });
                ("task", found)
            }
            Collection::Nodes => {
                let named = || nodes.iter().find(|(_, node)| node.name == key);
                let found = nodes.get_key_value(key).or_else(named);
                let leader = documents::leader(nodes);
                ("node", found.map(|(id, node)| documents::node(id, node, leader)))
            }
        };
        match found {
            Some(document) => ok(encode(&document)),
            None => error(StatusCode::NOT_FOUND, &format!("{noun} {key} not found")),
        }
    }

    async fn list_tasks(&self, query: &Query, list: &mut JsonList<'_>) {
        for (id, service) in &self.swarm.services {
            if !query.any("service", |wanted| wanted == id || wanted == service.name)
                || !query.matches_labels("label", &service.labels)
            {
                continue;
            }
            let stand_in = self.stand_in_task(id, service);
            for task in service.tasks.iter().chain(&stand_in) {
                let matches = self.matches_task(query, service, task);
                list.add(matches.then(|| self.task(id, service, task))).await;
            }
        }
    }

    fn matches_task(&self, query: &Query, service: &Service, task: &Task) -> bool {
        let node = self.swarm.nodes.get(&task.node).map(|node| node.name.as_str());
        query.any("id", |start| task.id.starts_with(start))
            && query.any("name", |start| service.task_name(task).starts_with(start))
            && query.any("node", |wanted| wanted == task.node || Some(wanted) == node)
            && query.any("desired-state", |state| {
                state.eq_ignore_ascii_case(documents::desired_state(task))
            })
            && query.any("runtime", |runtime| ["container", ""].contains(&runtime))
    }

    fn service(&self, id: &str, service: &Service) -> Value {
        let stand_in = service.stand_in.as_ref().filter(|_| matches!(self.viewer, Viewer::Traefik));
        documents::service(id, service, stand_in.unwrap_or(&service.labels))
    }

    fn task(&self, service_id: &str, service: &Service, task: &Task) -> Value {
        let is_caddy = self.peer.reads_services.load(Ordering::Relaxed);
        documents::task(service_id, service, task, is_caddy)
    }

    /// Traefik ignores the labels of a service unless a running task has an address.
    fn stand_in_task(&self, id: &str, service: &Service) -> Option<Task> {
        if service.stand_in.is_none() || !matches!(self.viewer, Viewer::Traefik) {
            return None;
        }
        let attachments = self.swarm.networks.iter().map(|(name, network)| Attachment {
            network: name.clone(),
            network_id: network.id.clone(),
            // A relayed poll may pair this task with the real port, so no server may have this address.
            address: IpAddr::from(Ipv4Addr::BROADCAST).into(),
        });
        let attachments = attachments.collect();
        Some(Task { id: id.to_owned(), is_running: true, attachments, ..Task::default() })
    }
}

/// The items of a response, which are rendered in turns with other clients.
struct JsonList<'a> {
    peer: &'a Peer,
    items: Vec<String>,
    considered: usize,
}

impl JsonList<'_> {
    async fn add(&mut self, item: Option<Value>) {
        if let Some(item) = item {
            self.items.push(item.to_string());
        }
        self.considered += 1;
        if self.considered.is_multiple_of(OBJECTS_PER_TURN) {
            self.peer.turn().await;
        }
    }
}

fn matches_service(query: &Query, id: &str, service: &Service) -> bool {
    let mode = if service.is_global { "global" } else { "replicated" };
    query.any("id", |start| id.starts_with(start))
        && query.any("name", |start| service.name.starts_with(start))
        && query.any("mode", |wanted| wanted == mode)
        && query.matches_labels("label", &service.labels)
}

fn matches_node(query: &Query, id: &str, node: &Node) -> bool {
    query.any("id", |start| id.starts_with(start))
        && query.any("name", |start| node.name.starts_with(start))
        && query.any("role", |role| role.eq_ignore_ascii_case(documents::role(node)))
        && query.any("membership", |membership| membership.eq_ignore_ascii_case("accepted"))
        && query.matches_labels("node.label", &node.labels)
        // This filter is for the labels of Docker's daemon, which no record has.
        && query.any("label", |_| false)
}

/// Waits until the routes differ from those that the process has read.
pub(super) async fn hold_poll(catalog: &mut watch::Receiver<Arc<Catalog>>, pid: i32) {
    let pollers = catalog.borrow().pollers.clone();
    let known = catalog.borrow().routes_version;
    if pollers.begin_hold(pid, known) {
        let _ = timeout(MAX_HOLD, catalog.wait_for(|next| next.routes_version != known)).await;
        sleep(BATCH_DELAY).await;
        pollers.end_hold(pid);
    }
}
