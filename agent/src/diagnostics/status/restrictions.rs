//! Notices for stored objects that a request could not create today. Each notice
//! names the command that makes its objects work.

use std::collections::BTreeSet;

use api::error::escape_untrusted;
use desired::replica_names::is_task_name;
use gossip::service::{HealthGate, Ineligibility, Service};
use gossip::{ClusterState, WorkerPermissions};
use requests::advice::Advice;
use requests::networks::check::is_reserved;

use crate::services::health::NO_EXECUTOR;

pub(super) fn notices(state: &ClusterState) -> Vec<String> {
    let reserved = state.networks.values().filter(|network| is_reserved(&network.settings.name));
    let reserved = reserved.map(|network| {
        let name = &network.settings.name;
        let id = network.id;
        format!("network {name} has a reserved name; use its id: overlayd run --network {id}")
    });
    let checks = state.services.values().filter_map(|service| unchecked_backends(state, service));
    reserved.chain(dotted_names(state)).chain(checks).collect()
}

/// Backends that get no traffic because the service's health check cannot run on them.
fn unchecked_backends(state: &ClusterState, service: &Service) -> Option<String> {
    let HealthGate::Check(_) = service.body.spec.health else { return None };
    let name = service.name();
    let advice = Advice::for_service(state, service);
    state.backends_of(service).iter().find_map(|backend| match backend.ineligible? {
        Ineligibility::NotChecked => {
            let worker = state.node_name(service.body.requested_by);
            Some(format!(
                "service {name} has a health check and was applied on worker {worker}, so backends on other hosts get no traffic; \
                 run on a manager: overlayd service rm {name}, then {}",
                advice.update_command()
            ))
        }
        Ineligibility::Unhealthy { output: NO_EXECUTOR } => Some(format!(
            "service {name} has backends that get no traffic because its health check command cannot run in them; \
             restart them with overlayd run, or set `x-overlayd: {{healthcheck: {{tcp: PORT}}}}` and run {}",
            advice.update_command()
        )),
        _ => None,
    })
}

fn dotted_names(state: &ClusterState) -> Option<String> {
    let mut hidden = BTreeSet::new();
    for endpoint in state.endpoints.values() {
        let names = endpoint.body.name.iter().chain(&endpoint.body.aliases);
        // A task's name needs no permission, only its deployment's record.
        let names = names.filter(|name| !is_task_name(&endpoint.body, name));
        hidden.extend(names.filter(|name| !state.may_name(endpoint.node, name)));
    }
    let first = hidden.first()?;
    let names = match hidden.len() - 1 {
        0 => escape_untrusted(first),
        more => format!("{} and {more} more", escape_untrusted(first)),
    };
    let wider = WorkerPermissions { names: true, ..state.settings.workers_may };
    Some(format!(
        "workers' endpoint names with a dot resolve only on their own host ({names}); \
         to resolve them on all hosts, run on a manager: overlayd cluster set workers-may={wider}"
    ))
}

#[cfg(test)]
mod tests {
    use desired::testing::{Cluster, health_check, health_record};
    use gossip::service::{EndpointHealth, Health, HealthCheck, Probe, Selector};

    use super::*;

    #[test]
    fn only_dotted_names_of_workers_are_reported() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        cluster.endpoint(0, app, "manager.example", "10.0.0.2");
        let web = cluster.endpoint(2, app, "web", "10.0.0.3");
        assert!(notices(&cluster.state).is_empty());
        cluster.body(web).aliases = vec!["a.example".into(), "b.example".into()];
        let [notice] = &notices(&cluster.state)[..] else { panic!("not one notice") };
        assert!(notice.contains("(a.example and 1 more)"), "{notice}");
        assert!(notice.ends_with("workers-may=networks=32,serve,names"), "{notice}");
        cluster.state.settings.workers_may.names = true;
        assert!(notices(&cluster.state).is_empty());
    }

    #[test]
    fn backends_that_a_health_check_cannot_reach_are_reported() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let endpoint = cluster.endpoint(0, app, "web1", "10.0.0.2");
        let id = cluster.service(2, app, "web", "10.0.0.100");
        let spec = &mut cluster.state.services.get_mut(&id).expect("created").body.spec;
        spec.select = vec![Selector::name("web1")];
        spec.health = HealthGate::Check(HealthCheck {
            retries: 1,
            ..health_check(Probe::Exec { command: vec!["true".into()] })
        });
        let mut failing_with = |output: &str| {
            let (health, output) = (Health::Unhealthy, output.into());
            let record =
                EndpointHealth { since_unix_ms: 0, output, ..health_record(endpoint, health) };
            cluster.state.health.insert(endpoint, record);
            notices(&cluster.state).concat()
        };
        assert!(failing_with(NO_EXECUTOR).contains("restart them with overlayd run"));
        assert_eq!(failing_with("status 1"), "");
        cluster.state.services.get_mut(&id).expect("created").by_manager = false;
        assert!(notices(&cluster.state).concat().contains("overlayd service rm web"));
    }
}
