//! Discovery sockets that are not served, and the containers and labels that they leave out.

use api::error::escape_untrusted;
use api::types::Problem;
use codes::ProblemCode;
use desired::discovery::{
    Clash, Finding, has_swarm_socket, is_in_swarm_stack, is_trusted_service, networks, view,
};
use gossip::service::Service;
use gossip::{
    ClusterState, ContainerDetails, DetailsLimit, Endpoint, Network, NodeId, WorkerPermissions,
};
use requests::advice::Advice;
use requests::names::{full_display_name, full_name};

use super::problem::problem;
use crate::state::Agent;

/// The problems of all discovery sockets on node `this`.
pub(super) fn problems(agent: &Agent, state: &ClusterState, this: NodeId) -> Vec<Problem> {
    let mut problems = Vec::new();
    let keeper = agent.keeper.status.borrow().clone();
    for (network, reason) in &keeper.discovery_failures {
        let message = format!("the discovery socket of network {network} does not work: {reason}");
        let hint = format!("check the directory {}/discovery", agent.run_dir().display());
        let failed = problem(ProblemCode::DiscoveryFailed, message, &hint);
        problems.push(failed.subject(format!("network/{network}")));
    }
    let unreachable = agent.backends.unreachable.borrow().clone();
    for network in networks(state) {
        for (id, finding) in view(state, &unreachable, this, network).1 {
            problems.push(of_container(state, &state.endpoints[&id], finding));
        }
        problems.extend(
            state.services.values().filter_map(|service| of_service(state, network, service)),
        );
    }
    if has_swarm_socket(state, this) {
        problems.extend(state.services.values().filter_map(|service| unlisted(state, service)));
    }
    problems
}

/// Reports a service that the Swarm socket leaves out, because its record does not say which labels
/// are those of `deploy`.
fn unlisted(state: &ClusterState, service: &Service) -> Option<Problem> {
    if service.body.spec.swarm.is_some() || !is_in_swarm_stack(state, service) {
        return None;
    }
    let name = service.name();
    let message = format!(
        "the Swarm socket does not list service {name}, because an older version has deployed it"
    );
    let update = Advice::for_service(state, service).update_command();
    let hint = format!("run {update} with this version, which restarts no container");
    let found = problem(ProblemCode::DiscoveryLabelsIgnored, message, &hint);
    Some(found.subject(format!("service/{name}")))
}

fn of_container(state: &ClusterState, endpoint: &Endpoint, finding: Finding) -> Problem {
    let name = full_display_name(endpoint, state);
    let node = state.node_name(endpoint.node);
    let withheld = |reason: String| {
        let message = format!("container {name} on {node} is withheld from discovery: {reason}");
        let hint = "shorten the labels, or move long settings into the proxy's own configuration";
        problem(ProblemCode::DiscoveryWithheld, message, hint)
    };
    let container = format!("container {name} on {node}");
    let project = endpoint.body.labels.get(api::compose::PROJECT).map_or("", String::as_str);
    let update = Advice::new(state, project).update_command();
    let found = match finding {
        Finding::Withheld(DetailsLimit::Container) => withheld(format!(
            "its proxy labels and variables exceed {} KiB, or do not fit beside its aliases",
            ContainerDetails::MAX_BYTES >> 10
        )),
        Finding::Withheld(DetailsLimit::Host) => withheld(format!(
            "the proxy labels of that host's containers exceed {} MiB",
            ContainerDetails::HOST_QUOTA >> 20
        )),
        Finding::Clash(clash) => of_clash(state, &container, clash),
        Finding::Untrusted(keys) => {
            untrusted(state, &container, &keys, &format!("run {update} with these labels"))
        }
        Finding::Overridden(keys) => ignored(
            &container,
            "all containers of a service show one version of them",
            &keys,
            &format!("run {update} with the current file, or recreate the container from it"),
        ),
    };
    found.subject(format!("endpoint/{}", full_name(endpoint, state)))
}

fn of_clash(state: &ClusterState, container: &str, clash: Clash) -> Problem {
    let describe = |id| {
        let other = &state.endpoints[&id];
        format!(
            "the unrelated container {} on {}",
            full_display_name(other, state),
            state.node_name(other.node)
        )
    };
    let rename_project = "start one of the projects under another name";
    let (message, hint) = match clash {
        Clash::Renamed(other, names) => (
            format!(
                "{container} has the same Traefik names as {}, so discovery shows them as {}",
                describe(other),
                escape_untrusted(&names.join(", "))
            ),
            "give its routers, services and middlewares names of their own; the default names come from the project's",
        ),
        Clash::Disabled(other) => (
            format!(
                "{container} would get the same default Traefik router as {}, so discovery hides it from Traefik",
                describe(other)
            ),
            rename_project,
        ),
        Clash::Selected(service) => (
            format!(
                "{container} is a backend of service {service}, but has other sites than its replicas, so discovery keeps it apart"
            ),
            "if it is a replica, apply its file; otherwise start its project under another name",
        ),
    };
    problem(ProblemCode::DiscoveryClash, message, hint)
}

/// Reports the proxy labels of a service that a worker applied.
fn of_service(state: &ClusterState, network: &Network, service: &Service) -> Option<Problem> {
    if is_trusted_service(state, service) || !service.body.networks.contains_key(&network.id) {
        return None;
    }
    let spec = &service.body.spec;
    let settings = &network.settings;
    let keys = spec.labels.keys().filter(|key| settings.is_discovery_label(key));
    let keys: Vec<_> = keys.cloned().collect();
    let name = spec.full_name();
    let owner = format!("service {name} on network {}", settings.name);
    let update = Advice::for_service(state, service).update_command();
    let remedy = format!("run overlayd service rm {name}, then {update}");
    (!keys.is_empty())
        .then(|| untrusted(state, &owner, &keys, &remedy).subject(format!("service/{name}")))
}

fn untrusted(state: &ClusterState, owner: &str, keys: &[String], remedy: &str) -> Problem {
    let more = WorkerPermissions { discovery: true, ..state.settings.workers_may };
    let hint = format!(
        "on a manager, {remedy}; or, to let all workers define routes: overlayd cluster set workers-may={more}"
    );
    ignored(owner, "workers may not define routes", keys, &hint)
}

fn ignored(owner: &str, reason: &str, keys: &[String], hint: &str) -> Problem {
    let keys = escape_untrusted(&keys.join(", "));
    let message = format!("discovery ignores labels of {owner}, because {reason}: {keys}");
    problem(ProblemCode::DiscoveryLabelsIgnored, message, hint)
}
