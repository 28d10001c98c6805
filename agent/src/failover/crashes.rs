//! Feeds Docker's events about deployed containers into the crash log and the event log.

use api::compose::{PROJECT, SERVICE};
use bollard::models::{EventMessage, EventMessageTypeEnum};
use failover::{ExitLog, Incident, Subject};
use requests::crashes::{describe, services_on};

use crate::cluster::joined::Joined;
use crate::state::Agent;

/// Records each of Docker's events once, although a new connection repeats the recent ones.
pub(super) struct CrashRecorder<'a> {
    agent: &'a Agent,
    joined: &'a Joined,
    /// An earlier agent has announced the events before this time.
    began_unix_ns: i64,
    /// The time of the last recorded event.
    last_unix_ns: Option<i64>,
}

impl<'a> CrashRecorder<'a> {
    pub(super) fn new(agent: &'a Agent, joined: &'a Joined) -> Self {
        let began_unix_ns = gossip::net::unix_ms().cast_signed().saturating_mul(1_000_000);
        Self { agent, joined, began_unix_ns, last_unix_ns: None }
    }

    /// How many of the `past` events have been recorded.
    pub(super) fn count_recorded(&self, past: &[EventMessage]) -> usize {
        let last = past.iter().rposition(|message| message.time_nano == self.last_unix_ns);
        last.map_or(0, |index| index + 1)
    }

    /// Records an event. `exits` must have the earlier ones.
    pub(super) fn record(&mut self, message: &EventMessage, exits: &ExitLog) {
        self.last_unix_ns = message.time_nano;
        let Some((id, incident)) = parse(message, exits) else { return };
        let text = |key| attribute(message, key).unwrap_or_default();
        let service = format!("{}_{}", text(PROJECT), text(SERVICE)).to_lowercase();
        let deployed = services_on(&self.joined.state(), self.joined.id);
        let mut log = self.agent.docker.crashes.lock();
        log.retain(|name| deployed.contains(name));
        let subject = Subject { id, name: text("name"), service: &service };
        let is_notable = deployed.contains(&service)
            && text(gossip::EndpointBody::ONE_OFF) != "True"
            && log.handle(subject, incident, message.time.unwrap_or_default());
        if !is_notable || message.time_nano < Some(self.began_unix_ns) {
            return;
        }
        let counts = log.container(id);
        let (action, cause) = match (incident, counts.last) {
            (Incident::Exit(_), Some(crash)) => ("crashed", describe(crash).to_string()),
            _ => ("oom", "a process was killed for lack of memory".to_owned()),
        };
        let restarts = api::text::count(counts.restarts, "restart");
        let detail = format!("{cause}, after {restarts}, service {service}");
        let label = |key: &str| message.actor.as_ref()?.attributes.as_ref()?.get(key);
        super::events::announce(self.joined, subject.name, label, action, detail);
    }
}

fn parse<'m>(message: &'m EventMessage, exits: &ExitLog) -> Option<(&'m str, Incident)> {
    let id = container_id(message)?;
    let incident = match message.action.as_deref()? {
        "start" => Incident::Start,
        "oom" => Incident::OutOfMemory,
        "die" if exits.was_signalled(id, message.time?) => Incident::Stop,
        "die" => Incident::Exit(attribute(message, "exitCode")?.parse().ok()?),
        "stop" => Incident::Stop,
        "destroy" => Incident::Removal,
        _ => return None,
    };
    Some((id, incident))
}

/// The container that an event is about.
pub(super) fn container_id(message: &EventMessage) -> Option<&str> {
    let id = message.actor.as_ref()?.id.as_deref();
    id.filter(|_| message.typ == Some(EventMessageTypeEnum::CONTAINER))
}

pub(super) fn attribute<'m>(message: &'m EventMessage, key: &str) -> Option<&'m str> {
    message.actor.as_ref()?.attributes.as_ref()?.get(key).map(String::as_str)
}
