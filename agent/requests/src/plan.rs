//! Plans `apply` and removal requests as a pure function of the cluster state and the request. A
//! request that changes nothing gives an empty plan.

mod addresses;
mod deleted_ports;
mod discovery;
mod facts;
mod limits;
mod lists;
mod network;
mod normalise;
mod notices;
mod planned_service;
mod ports;
mod quota;
mod retention;
mod service;
mod shared_network;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::error::Failure;
use api::types::{ApplyAnswer, ApplyRequest, Change, FieldChange, NetworkRequest, RemoveRequest};
use codes::ErrorCode;
use desired::addresses::{ClaimState, Rings, vips_on};
use gossip::service::{Protocol, Service, ServiceBody};
use gossip::{ClusterState, NetworkId, NetworkSettings, NodeId, ServiceId};

use crate::advice::Advice;
use crate::policies;

pub use facts::overruled;
pub use limits::check_service;
pub use planned_service::{NetworkRef, PlannedAttachment, PlannedService};
pub use ports::cluster_udp_ports;
pub use quota::{WORKER_PORT_QUOTA, workers_at_quota};

/// The node that made a request.
#[derive(Clone, Copy, Debug)]
pub struct Requester {
    /// The node.
    pub node: NodeId,
    /// Whether it may change objects that other nodes created.
    pub may_all: bool,
}

/// The changes that a request needs.
#[derive(Debug, Default)]
pub struct Plan {
    /// Services and retained restrictions to remove.
    pub end_services: BTreeSet<ServiceId>,
    /// Networks to remove.
    pub end_networks: BTreeSet<NetworkId>,
    /// Networks to create.
    pub create_networks: Vec<NetworkRequest>,
    /// Network settings to update.
    pub settings: Vec<NetworkSettings>,
    /// Existing networks to encrypt.
    pub encrypt_networks: Vec<NetworkId>,
    /// Services to create or to update.
    pub services: Vec<PlannedService>,
    /// Records that are not shown as changes: updates of retained restrictions, and of services
    /// that differ only in `host_data`, `static_addresses` or `swarm`.
    pub refreshed: Vec<ServiceBody>,
    /// Restrictions to retain. The writer gives each an id of its own.
    pub retained: Vec<ServiceBody>,
    /// The deployment that accompanies the changes.
    pub deployment: Option<gossip::Deployment>,
    /// The static addresses of containers, which no new VIP may take.
    pub static_addresses: BTreeSet<IpAddr>,
    /// The planned changes in their API form.
    pub changes: Vec<Change>,
    /// Warnings to show with the plan.
    pub notices: Vec<String>,
    /// Notices to show only after the plan is applied.
    pub outcomes: Vec<String>,
}

impl Plan {
    /// Converts the plan to an API response.
    pub fn answer(self, applied: bool) -> ApplyAnswer {
        let mut notices = self.notices;
        if applied {
            notices.extend(self.outcomes);
        }
        ApplyAnswer { applied, changes: self.changes, notices, unretained: Vec::new() }
    }
}

/// Plans the changes that make a project match `request`.
///
/// # Errors
/// Every error that was found, combined into one.
pub fn of_apply(
    state: &ClusterState,
    request: &ApplyRequest,
    requester: Requester,
) -> Result<Plan, Failure> {
    of_apply_avoiding(state, request, requester, &BTreeSet::new())
}

/// As [`of_apply`], but automatic port assignment skips the ports in `avoid`.
///
/// # Errors
/// As [`of_apply`].
pub fn of_apply_avoiding(
    state: &ClusterState,
    request: &ApplyRequest,
    requester: Requester,
    avoid: &BTreeSet<(Protocol, u16)>,
) -> Result<Plan, Failure> {
    let (request, notices) = normalise::request(state, request);
    let request = &request;
    let mut planner = Planner::new(state, &request.project, requester);
    planner.notices = notices;
    planner.retain_for = request.retain_for.clone();
    planner.plan.static_addresses = addresses::reserved(state, request);
    let mut names = BTreeSet::new();
    for network in &request.networks {
        if names.insert(network.name.to_ascii_lowercase()) {
            planner.network(network);
        } else {
            planner.problem(twice("network", &network.name));
        }
    }
    let mut ports = planner.ports(request, avoid);
    let mut names = BTreeSet::new();
    for service in &request.services {
        if names.insert(&service.name) {
            let ports = ports.remove(&service.name).unwrap_or_default();
            planner.service(service, ports, &request.networks);
        } else {
            planner.problem(twice("service", &service.name));
        }
    }
    planner.notice_spellings(request);
    planner.leftovers(request);
    planner.check_addresses(request);
    planner.check_quota();
    planner.done()
}

/// Plans the removal of the project's services and networks that `request` names.
///
/// # Errors
/// Every error that was found, combined into one.
pub fn of_removal(
    state: &ClusterState,
    request: &RemoveRequest,
    requester: Requester,
) -> Result<Plan, Failure> {
    let mut planner = Planner::new(state, &request.project, requester);
    for service in planner.services_of_project() {
        if request.services.contains(&service.body.spec.name) {
            planner.end_service(service);
        }
    }
    for network in planner.networks_of_project() {
        if request.networks.iter().any(|name| name.eq_ignore_ascii_case(&network.settings.name)) {
            planner.end_network(network);
        }
    }
    planner.done()
}

/// Plans the removal of one service.
///
/// # Errors
/// The requester may not remove it, or a policy depends on it.
pub fn of_end(
    service: &Service,
    state: &ClusterState,
    requester: Requester,
) -> Result<Plan, Failure> {
    let mut planner = Planner::new(state, "", requester);
    planner.end_service(service);
    planner.done()
}

struct Planner<'a> {
    state: &'a ClusterState,
    project: &'a str,
    requester: Requester,
    plan: Plan,
    problems: Vec<Failure>,
    notices: notices::ServiceNotices,
    /// See [`ApplyRequest::retain_for`].
    retain_for: BTreeMap<String, String>,
    /// Built lazily, because that reads all range grants.
    rings: Option<Rings<'a>>,
    vips: BTreeMap<NetworkId, BTreeMap<(ServiceId, IpAddr), ClaimState>>,
    /// The service that holds each full name.
    named: BTreeMap<String, &'a Service>,
    /// The services that hold each name on a network.
    on_networks: BTreeMap<(NetworkId, &'a str), Vec<&'a Service>>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a ClusterState, project: &'a str, requester: Requester) -> Self {
        let mut named = BTreeMap::new();
        let mut on_networks = BTreeMap::<_, Vec<_>>::new();
        for service in state.services.values() {
            let spec = &service.body.spec;
            if service.conflict.is_none() {
                let holder = named.entry(spec.full_name()).or_insert(service);
                if service.claimed < holder.claimed {
                    *holder = service;
                }
            }
            for (network, _) in service.names.iter().filter(|(_, at)| at.conflict.is_none()) {
                on_networks.entry((*network, spec.name.as_str())).or_default().push(service);
            }
        }
        Self {
            state,
            project,
            requester,
            plan: Plan::default(),
            problems: Vec::new(),
            notices: notices::ServiceNotices::default(),
            retain_for: BTreeMap::new(),
            rings: None,
            vips: BTreeMap::new(),
            named,
            on_networks,
        }
    }

    /// Whether a service's claim to a VIP is valid.
    fn holds_vip(&mut self, service: ServiceId, network: &gossip::Network, vip: IpAddr) -> bool {
        let rings = self.rings.get_or_insert_with(|| Rings::new(self.state));
        let claims = self.vips.entry(network.id);
        let claims = claims.or_insert_with(|| vips_on(self.state, rings, network));
        claims.get(&(service, vip)).is_some_and(ClaimState::is_valid)
    }

    fn done(mut self) -> Result<Plan, Failure> {
        self.plan.notices.extend(self.notices.lines());
        match Failure::several(self.problems) {
            Some(refusal) => Err(refusal),
            None => Ok(self.plan),
        }
    }

    fn problem(&mut self, refusal: Failure) {
        self.problems.push(refusal);
    }

    fn change(
        &mut self,
        action: &str,
        subject: &str,
        what: (String, Option<String>),
        fields: Vec<FieldChange>,
    ) {
        let (name, id) = what;
        let action = action.into();
        let subject = subject.into();
        self.plan.changes.push(Change { action, subject, name, id, fields });
    }

    /// Whether the requester may change an object that `by` created. Records an error if not.
    fn may_change(&mut self, subject: &str, name: &str, by: NodeId) -> bool {
        let may = self.requester.may_all || by == self.requester.node;
        if !may {
            self.problem(not_owner_error(subject, name, by, self.state));
        }
        may
    }

    /// The service that holds a full name.
    fn named(&self, name: &str) -> Option<&'a Service> {
        self.named.get(name).copied()
    }

    /// This project's service with a full name. The name alone is ambiguous: `a_b_c` can belong to
    /// project `a_b` or `a`.
    fn existing(&self, name: &str) -> Option<&'a Service> {
        self.named(name).filter(|s| s.body.spec.project.as_deref() == Some(self.project))
    }

    fn services_of_project(&self) -> Vec<&'a Service> {
        let of_project = |s: &&Service| s.body.spec.project.as_deref() == Some(self.project);
        self.state.services.values().filter(of_project).collect()
    }

    fn networks_of_project(&self) -> Vec<&'a gossip::Network> {
        let label =
            |n: &&gossip::Network| network::project_of(n) == Some(self.project) && !n.removing;
        self.state.networks.values().filter(label).collect()
    }

    /// Handles the project's services and networks that the request omits: removes them with
    /// `prune`, and otherwise lists them in a notice.
    fn leftovers(&mut self, request: &ApplyRequest) {
        let kept: BTreeSet<_> = request.services.iter().map(|service| &service.name).collect();
        let mut services = Vec::new();
        let mut networks = Vec::new();
        for service in self.services_of_project() {
            if kept.contains(&service.body.spec.name) {
                continue;
            }
            if request.prune {
                self.end_service(service);
            } else {
                services.push(service.name());
            }
        }
        let kept: BTreeSet<_> =
            request.networks.iter().map(|network| network.name.to_ascii_lowercase()).collect();
        let used: BTreeSet<_> =
            self.plan.services.iter().flat_map(|s| s.networks.keys()).cloned().collect();
        for network in self.networks_of_project() {
            let name = &network.settings.name;
            if kept.contains(&name.to_ascii_lowercase())
                || used.contains(&NetworkRef::Known(network.id))
            {
                continue;
            }
            if request.prune {
                self.end_network(network);
            } else {
                networks.push(name.clone());
            }
        }
        self.report_undefined("service", services);
        self.report_undefined("network", networks);
    }

    fn report_undefined(&mut self, noun: &str, mut names: Vec<String>) {
        let (is, pronoun) = match names.len() {
            0 => return,
            1 => ("is", "it"),
            _ => ("are", "them"),
        };
        names.sort();
        let subject = notices::subject(noun, &names);
        let project = self.project;
        let advice = Advice::new(self.state, project);
        // Most commands that act on a deployed project lack the flag.
        let prune = if advice.is_deployed() {
            format!("`{} --prune`", advice.update_command())
        } else {
            "--prune".to_owned()
        };
        self.plan.notices.push(format!(
            "{subject} {is} no longer defined in project {project}; {prune} removes {pronoun}"
        ));
    }

    fn end_service(&mut self, service: &Service) {
        let name = service.name();
        if let Some(policy) = policies::dependent_policy(service, self.state) {
            let verb = if policy.is_list() { "restricts" } else { "isolates" };
            let message = format!(
                "service {name}: a policy ({policy}) {verb} its backends by the service's name, so removing the service would expose them"
            );
            let hint = "stop its backends first, or remove the policy: overlayd policy ls, then overlayd policy rm";
            return self.problem(Failure::conflict(ErrorCode::PolicyNeedsIt, message).hint(hint));
        }
        if self.may_change("service", &name, service.body.requested_by) {
            self.check_lifted_lists(service, None);
            self.retain_restrictions(service, None);
            self.plan.end_services.insert(service.id);
            self.change("remove", "service", (name, Some(service.id.to_string())), Vec::new());
        }
    }
}

/// The permissions of a node as a requester.
pub fn requester(state: &ClusterState, node: NodeId) -> Requester {
    Requester { node, may_all: state.is_manager(node) }
}

/// The error for a worker that tries to change another node's object.
pub fn not_owner_error(subject: &str, name: &str, by: NodeId, state: &ClusterState) -> Failure {
    let by = state.node_name(by);
    Failure::forbidden(
        ErrorCode::NotYours,
        format!(
            "{subject} {name} was created by {by}, and a worker may change only what it created"
        ),
    )
    .hint("run it on a manager")
}

fn twice(subject: &str, name: &str) -> Failure {
    Failure::bad_request(ErrorCode::BadRequest, format!("{subject} {name} is given twice"))
}

#[cfg(test)]
mod tests;
