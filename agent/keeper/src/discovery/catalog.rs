//! One immutable state of a network, indexed for requests, with the events that led to it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use keeper_types::discovery::swarm::Swarm;
use keeper_types::discovery::{Container, Network, SHORT_ID};
use types::side_by_side;
use types::swarm_api::SWARM_SOCKET;

use super::followers::Followers;
use super::pollers::{Pollers, RoutesVersion};
use super::reloads::Reloads;

/// A network without its containers.
#[derive(PartialEq)]
pub(super) struct NetworkHeader {
    pub(super) name: String,
    pub(super) settings: Network,
}

/// One version of a container. Catalogs share it until the container changes, so each of its
/// documents is rendered at most once.
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) container: Arc<Container>,
    pub(super) network: Arc<NetworkHeader>,
    pub(super) list_item: OnceLock<Bytes>,
    pub(super) details: OnceLock<Bytes>,
    /// The same container as running, unless it runs anyway.
    running: Option<Arc<Entry>>,
    /// The same container with its `task_labels`, if it has any.
    task: Option<Arc<Entry>>,
}

impl Entry {
    fn new(id: String, container: Arc<Container>, network: Arc<NetworkHeader>) -> Arc<Self> {
        let running = (!container.running).then(|| {
            let running = Container { running: true, ..Container::clone(&container) };
            Self::new(id.clone(), Arc::new(running), network.clone())
        });
        let task = container.task_labels.clone().map(|labels| {
            let task = Container { labels, task_labels: None, ..Container::clone(&container) };
            Self::new(id.clone(), Arc::new(task), network.clone())
        });
        let list_item = OnceLock::new();
        let details = OnceLock::new();
        Arc::new(Self { id, container, network, list_item, details, running, task })
    }

    pub(super) fn running_version(self: &Arc<Self>) -> &Arc<Self> {
        self.running.as_ref().unwrap_or(self)
    }

    pub(super) fn task_version(self: &Arc<Self>) -> &Arc<Self> {
        self.task.as_ref().unwrap_or(self)
    }

    /// Whether Docker has given the container this ID. The Swarm socket knows only an ID's start.
    pub(super) fn has_id(&self, id: &str) -> bool {
        if self.network.name == SWARM_SOCKET {
            id.len() == self.id.len() && id.get(..SHORT_ID) == self.id.get(..SHORT_ID)
        } else {
            id == self.id
        }
    }
}

/// The clients that get an event.
#[derive(Clone, Copy)]
pub(super) enum Audience {
    All,
    /// Those that always see the container as running.
    Insiders,
    Others,
}

/// What an event is about.
#[derive(Clone)]
pub(super) enum Subject {
    Container(Arc<Entry>, Audience),
    Service { id: String, name: String },
}

/// A change to a container or a service.
#[derive(Clone)]
pub(super) struct Event {
    /// The time since the Unix epoch.
    pub(super) time: Duration,
    /// Docker's name for the change.
    pub(super) action: &'static str,
    pub(super) subject: Subject,
}

impl Event {
    /// Whether Traefik lists the containers again after this event.
    pub(super) fn reloads_traefik(&self) -> bool {
        matches!(self.subject, Subject::Container(..))
            && !matches!(self.action, "create" | "destroy")
    }
}

/// Everything that a socket shows at one moment.
pub(super) struct Catalog {
    pub(super) header: Arc<NetworkHeader>,
    /// The containers in the order of Docker's lists.
    pub(super) newest_first: Vec<Arc<Entry>>,
    by_id: BTreeMap<String, Arc<Entry>>,
    by_id_or_name: HashMap<String, Arc<Entry>>,
    /// The rendered network with its containers.
    pub(super) details: OnceLock<Bytes>,
    events: Vec<Event>,
    /// The number of the oldest event that is kept. Events are numbered consecutively.
    pub(super) first_event: usize,
    pub(super) swarm: Arc<Swarm>,
    pub(super) routes_version: RoutesVersion,
    // All catalogs of a socket share the following lists.
    pub(super) followers: Arc<Followers>,
    pub(super) pollers: Arc<Pollers>,
    pub(super) reloads: Arc<Reloads>,
}

impl Catalog {
    /// Indexes a network, and derives events from its differences to the `previous` catalog.
    pub(super) fn new(name: &str, mut network: Network, previous: Option<&Arc<Self>>) -> Self {
        let containers = std::mem::take(&mut network.containers);
        let swarm = std::mem::take(&mut network.swarm);
        let header = Arc::new(NetworkHeader { name: name.to_owned(), settings: network });
        let reusable = previous.filter(|previous| previous.header == header);
        let entries = containers.into_iter().map(|(id, container)| {
            let entry = match reusable.and_then(|previous| previous.by_id.get(&id)) {
                Some(entry) if entry.container == container => entry.clone(),
                _ => Entry::new(id.clone(), container, header.clone()),
            };
            (id, entry)
        });
        let by_id: BTreeMap<_, _> = entries.collect();
        let mut newest_first: Vec<_> = by_id.values().cloned().collect();
        newest_first.sort_by_key(|entry| Reverse(entry.container.started_ms));
        // The IDs are inserted last, so that no container's name hides another container's ID.
        let names = by_id.values().map(|entry| (entry.container.name.clone(), entry.clone()));
        let by_id_or_name = names.chain(by_id.clone()).collect();

        let mut events = Vec::new();
        let mut first_event = 0;
        if let Some(previous) = previous {
            let expired = previous.events.len().saturating_sub(HISTORY);
            first_event = previous.first_event + expired;
            events.extend_from_slice(&previous.events[expired..]);
            let time = UNIX_EPOCH.elapsed().unwrap_or_default();
            for (_, [old, new]) in side_by_side(&previous.by_id, &by_id) {
                let mut add = |audience, old, new| {
                    let event = |(action, entry)| Event {
                        time,
                        action,
                        subject: Subject::Container(Arc::clone(entry), audience),
                    };
                    events.extend(actions(old, new).into_iter().map(event));
                };
                let mut versions = old.into_iter().chain(new).map(|entry| &entry.container);
                if versions.clone().all(|container| container.running) {
                    add(Audience::All, old, new);
                    continue;
                }
                if !versions.any(|container| container.is_stand_in) {
                    add(Audience::Others, old, new);
                }
                add(
                    Audience::Insiders,
                    old.map(Entry::running_version),
                    new.map(Entry::running_version),
                );
            }
            events.extend(service_events(&previous.swarm, &swarm, time));
        }
        let details = OnceLock::new();
        let followers = previous.map(|previous| previous.followers.clone()).unwrap_or_default();
        Self {
            header,
            newest_first,
            by_id,
            by_id_or_name,
            details,
            events,
            first_event,
            followers,
            routes_version: RoutesVersion::for_state(
                &swarm,
                previous.map(|previous| (&*previous.swarm, previous.routes_version)),
            ),
            swarm,
            pollers: previous.map(|previous| previous.pollers.clone()).unwrap_or_default(),
            reloads: previous.map(|previous| previous.reloads.clone()).unwrap_or_default(),
        }
    }

    /// Whether the socket belongs to no single network.
    pub(super) fn is_swarm_socket(&self) -> bool {
        self.header.name == SWARM_SOCKET
    }

    /// Whether the socket reports an active Swarm, which makes caddy-docker-proxy read the services.
    pub(super) fn has_swarm(&self) -> bool {
        self.is_swarm_socket() || !self.swarm.services.is_empty()
    }

    /// The events since the last list of the proxy that is furthest behind.
    pub(super) fn unread_events(&self) -> &[Event] {
        let Some(position) = self.followers.slowest() else { return &[] };
        // Events of services can push the position out of the history, because they cause no list.
        self.events_from(position.max(self.first_event)).unwrap_or_default()
    }

    /// The state that this catalog was made from.
    pub(super) fn network(&self) -> Network {
        let containers = self.by_id.iter().map(|(id, entry)| (id.clone(), entry.container.clone()));
        Network {
            containers: containers.collect(),
            swarm: self.swarm.clone(),
            ..self.header.settings.clone()
        }
    }

    /// Finds a container by its ID, its name, or a prefix that only its ID has.
    pub(super) fn find(&self, key: &str) -> Option<&Arc<Entry>> {
        self.by_id_or_name.get(key).or_else(|| {
            let start = key.get(..SHORT_ID).unwrap_or(key);
            let following = self.by_id.range::<str, _>((Bound::Included(start), Bound::Unbounded));
            let similar = following.take_while(|(id, _)| !key.is_empty() && id.starts_with(start));
            let mut found = similar.filter(|(id, entry)| id.starts_with(key) || entry.has_id(key));
            let (_, entry) = found.next()?;
            found.next().is_none().then_some(entry)
        })
    }

    /// The number that the next event will have.
    pub(super) fn next_event(&self) -> usize {
        self.first_event + self.events.len()
    }

    /// The events from this number on, or `None` if some of them have expired.
    pub(super) fn events_from(&self, number: usize) -> Option<&[Event]> {
        self.events.get(number.checked_sub(self.first_event)?..)
    }
}

/// The events between two versions of a container. A running container that changes appears to
/// restart, because labels and addresses change in no other way in Docker.
fn actions<'a>(
    old: Option<&'a Arc<Entry>>,
    new: Option<&'a Arc<Entry>>,
) -> Vec<(&'static str, &'a Arc<Entry>)> {
    if old.map(|old| &old.container) == new.map(|new| &new.container) {
        return Vec::new();
    }
    let health = |healthy| {
        let was = old.is_some_and(|old| old.container.healthy == Some(healthy));
        new.filter(|new| !was && new.container.healthy == Some(healthy))
    };
    let is_health_only = old.zip(new).is_some_and(|(old, new)| {
        let healthy = new.container.healthy;
        let expected = Container { healthy, ..Container::clone(&old.container) };
        healthy.is_some() && expected == *new.container
    });
    let restarts = |entry: &&Arc<Entry>| entry.container.running && !is_health_only;
    let candidates = [
        ("create", new.filter(|_| old.is_none())),
        ("health_status: unhealthy", health(false).filter(|_| old.is_some())),
        ("die", old.filter(restarts)),
        ("start", new.filter(restarts)),
        ("health_status: healthy", health(true)),
        ("destroy", old.filter(|_| new.is_none())),
    ];
    candidates.into_iter().filter_map(|(action, entry)| Some((action, entry?))).collect()
}

/// The events between two states of the services. Swarm has none for a change of the tasks alone,
/// but without one, caddy-docker-proxy would send requests to another host's old task for 30 s.
fn service_events(old: &Swarm, new: &Swarm, time: Duration) -> Vec<Event> {
    let events = side_by_side(&old.services, &new.services).filter_map(|(id, versions)| {
        let (action, service) = match versions {
            [None, Some(new)] => ("create", new),
            [Some(old), Some(new)] if old != new => ("update", new),
            [Some(old), None] => ("remove", old),
            _ => return None,
        };
        let subject = Subject::Service { id: id.clone(), name: service.name.clone() };
        Some(Event { time, action, subject })
    });
    events.collect()
}

/// How many events are kept in addition to those of the last change.
const HISTORY: usize = 1024;
