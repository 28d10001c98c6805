//! The rows of `overlayd stack ps`: containers, described as Swarm's tasks.

use api::client::Client;
use api::error::Failure;
use deploy::{ContainerRole, ContainerState, ContainerStatus, ReplicaName, ServiceStatus};
use serde::Serialize;

use super::filter::{Filters, parse_filter};
use super::{FormatArgs, cells};
use crate::node_lookup::find_or_self;
use crate::terminal::output::{ListFormat, optional};
use crate::terminal::template::Field;

const FILTERS: &[&str] = &["desired-state", "id", "label", "name", "node", "runtime", "service"];

pub(super) const COLUMNS: &[&str] = &[
    "ID",
    "Name",
    "Image",
    "Node",
    "DesiredState",
    "CurrentState",
    "Error",
    "Ports",
    "Version",
    "Restarts",
    "LastCrash",
];

/// The states of Swarm's tasks. A filter may name those that do not occur here.
const TASK_STATES: &str = "new pending assigned accepted preparing ready starting running complete \
                           shutdown failed rejected remove orphaned";
const MAX_ERROR_CHARS: usize = 30;

/// The flags of `stack ps` and `service ps`.
#[derive(Debug, clap::Args)]
pub(super) struct TaskArgs {
    /// Filter by `desired-state`, `id`, `label`, `name`, `node` or `service`; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    filter: Vec<(String, String)>,
    /// Do not shorten IDs, images, versions and errors
    #[arg(long)]
    pub(super) no_trunc: bool,
    /// Show the IDs of services and nodes instead of their names
    #[arg(long)]
    no_resolve: bool,
    #[command(flatten)]
    pub(super) output: FormatArgs,
}

impl TaskArgs {
    /// The format for backends, unless a flag asks for tasks. A service outside a project has none,
    /// so `--no-trunc` applies to its backends.
    pub(super) fn own_format(&self, has_project: bool) -> Option<ListFormat> {
        let asks_for_tasks =
            !self.filter.is_empty() || self.no_resolve || self.no_trunc && has_project;
        self.output.own_format().filter(|_| !asks_for_tasks)
    }

    pub(super) async fn filters(&self, client: &Client) -> Result<Filters, Failure> {
        let mut pairs = self.filter.clone();
        for (_, node) in pairs.iter_mut().filter(|(key, value)| key == "node" && value == "self") {
            node.clone_from(&find_or_self(&client.nodes().await?, "self")?.name);
        }
        let filters = Filters::new(pairs, FILTERS)?;
        check_states(&filters).map(|()| filters)
    }

    pub(super) fn select<'a>(
        &self,
        service: &'a ServiceStatus,
        stack: &str,
        filters: &Filters,
    ) -> Vec<Task<'a>> {
        let Self { no_trunc, no_resolve, .. } = *self;
        let format = self.output.format("ID");
        let style = Style { no_trunc, no_resolve, is_table: format.starts_with("table") };
        // Swarm has no standbys, so a script that counts or awaits tasks does not expect them.
        let shows_standbys = format == "table" || filters.values("desired-state").next().is_some();
        let all = service.containers.iter().map(|container| Task { service, container, style });
        let shown = all.filter(|task| shows_standbys || !task.is_idle_standby());
        shown.filter(|task| task.matches(stack, filters)).collect()
    }
}

/// The flags that change the values of fields.
#[derive(Clone, Copy)]
pub(super) struct Style {
    pub(super) no_trunc: bool,
    pub(super) no_resolve: bool,
    pub(super) is_table: bool,
}

#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct Task<'a> {
    pub(super) container: &'a ContainerStatus,
    #[serde(skip)]
    pub(super) service: &'a ServiceStatus,
    #[serde(skip)]
    pub(super) style: Style,
}

pub(super) fn fields<'a>() -> [Field<Task<'a>>; 14] {
    [
        ("ID", |task| task.shorten(&task.container.id, 12)),
        ("Name", |task| {
            let is_former = task.style.is_table && task.container.role == ContainerRole::Replaced;
            format!("{}{}", if is_former { r" \_ " } else { "" }, task.name(task.style.no_resolve))
        }),
        ("Image", |Task { container, style, .. }| {
            optional(container.image.as_ref().map(|name| cells::image(name, style.no_trunc)))
        }),
        ("Node", |task| task.node(task.style.no_resolve).to_owned()),
        ("DesiredState", |task| task.desired_state().to_owned()),
        ("CurrentState", |task| match cells::seconds_since(task.container.since.as_deref()) {
            Some(seconds) => format!("{} {} ago", task.current_state(), cells::duration(seconds)),
            None => task.current_state().to_owned(),
        }),
        ("Error", |task| match task.error() {
            None => String::new(),
            Some(error) if task.shorten(&error, MAX_ERROR_CHARS) == error => format!("\"{error}\""),
            Some(error) => format!("\"{}…\"", task.shorten(&error, MAX_ERROR_CHARS - 1)),
        }),
        ("Ports", |task| match task.container.state {
            ContainerState::Running => cells::host_ports(&task.service.ports),
            _ => String::new(),
        }),
        ("Version", |task| task.shorten(task.container.version.as_deref().unwrap_or_default(), 8)),
        ("Restarts", |task| optional(task.container.restarts)),
        ("LastCrash", |task| {
            task.container.last_crash.map(|crash| crash.to_string()).unwrap_or_default()
        }),
        ("Age", |task| cells::age(task.container.created.as_deref())),
        ("Slot", |task| optional(task.container.slot)),
        ("Container", |task| optional(task.container.name.as_ref())),
    ]
}

fn check_states(filters: &Filters) -> Result<(), Failure> {
    let is_known =
        |text: &str| TASK_STATES.split(' ').any(|state| state.eq_ignore_ascii_case(text));
    match filters.values("desired-state").find(|state| !is_known(state)) {
        None => Ok(()),
        Some(state) => Err(Failure::new(format!("invalid desired-state filter '{state}'"))
            .hint("use running, ready, complete or shutdown")),
    }
}

impl Task<'_> {
    fn matches(&self, stack: &str, filters: &Filters) -> bool {
        let Self { service, container, .. } = self;
        // A node named `a` must not match the ID of another.
        let abbreviates = |text: &str, id: &str| text.len() >= 8 && id.starts_with(text);
        filters.allows_service(service, Some(stack))
            && filters.allows("id", |id| container.id.starts_with(id))
            && filters.allows("name", |name| self.name(false).starts_with(&name.to_lowercase()))
            && filters
                .allows("desired-state", |state| self.desired_state().eq_ignore_ascii_case(state))
            && filters.allows("node", |node| {
                container.node.eq_ignore_ascii_case(node) || abbreviates(node, &container.node_id)
            })
            && filters.allows("service", |text| {
                service.name.eq_ignore_ascii_case(text)
                    || service.id.as_ref().is_some_and(|id| abbreviates(text, id))
            })
    }

    fn is_idle_standby(&self) -> bool {
        self.container.role == ContainerRole::Standby && !self.container.is_active()
    }

    fn name(&self, with_ids: bool) -> String {
        let service = self.service.id.as_ref().filter(|_| with_ids).unwrap_or(&self.service.name);
        let is_standby = self.container.role == ContainerRole::Standby;
        let node = self.node(with_ids);
        ReplicaName { service, slot: self.container.slot, is_standby, node }.to_string()
    }

    fn node(&self, as_id: bool) -> &str {
        if as_id { &self.container.node_id } else { &self.container.node }
    }

    fn desired_state(&self) -> &'static str {
        match self.container.role {
            ContainerRole::Replaced => "Shutdown",
            _ if self.is_idle_standby() => "Ready",
            _ if self.service.is_job() => "Complete",
            _ if self.container.state == ContainerState::Exited => "Shutdown",
            _ => "Running",
        }
    }

    fn current_state(&self) -> &'static str {
        use ContainerState::*;
        match (self.container.state, self.container.role) {
            (Unknown, _) => "Unknown",
            (Starting, _) => "Starting",
            (Running, _) => "Running",
            (Exited, ContainerRole::Replaced) => "Shutdown",
            _ if self.error().is_some() => "Failed",
            (Exited, ContainerRole::Replica) => "Complete",
            _ => "Ready",
        }
    }

    fn error(&self) -> Option<String> {
        let ContainerStatus { state, role, exit_code, error, node_down, .. } = self.container;
        let text = match (state, exit_code) {
            _ if error.is_some() => return error.clone(),
            (ContainerState::Unhealthy, _) => "unhealthy container",
            (ContainerState::Paused, _) => "the container is paused",
            (ContainerState::Restarting, _) => "the container is restarting",
            (ContainerState::Missing, _) => "the container was removed",
            (ContainerState::Unknown, _) if *node_down => "the host is unreachable",
            (ContainerState::Unknown, _) => "cannot query the host",
            (_, Some(code)) if *code != 0 && *role == ContainerRole::Replica => {
                return Some(format!("task: non-zero exit ({code})"));
            }
            _ => return None,
        };
        Some(text.to_owned())
    }

    fn shorten(&self, text: &str, length: usize) -> String {
        if self.style.no_trunc { text.to_owned() } else { format!("{text:.length$}") }
    }
}
