//! Derives an endpoint's name, aliases, labels and service from its container.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::compose;
use api::names::{check_service_name, resolvable};
use bollard::models::ContainerInspectResponse;
use desired::replica_names::is_task_name;
use gossip::service::Health;
use gossip::{
    Body as _, ClusterState, ContainerDetails, Draft, EndpointBody, EndpointId, Level, NodeId,
};

use keeper::docker as protocol;

use super::details;

/// The relevant fields of a running container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Container {
    /// The full container id.
    pub(super) id: String,
    /// The container name, without the leading slash.
    pub(super) name: String,
    /// All labels of the container.
    pub(super) labels: BTreeMap<String, String>,
    /// Whether it has Compose's labels only from its image.
    pub(super) inherits_service: bool,
    /// Its endpoints on overlayd networks, with their aliases.
    pub(super) endpoints: BTreeMap<EndpointId, BTreeSet<String>>,
    /// What inspecting it has shown, unless that timed out.
    pub(super) details: Option<Arc<ContainerDetails>>,
    /// Whether it passes its `HEALTHCHECK`, if it has one.
    pub(super) health: Option<Health>,
    /// Whether its processes are frozen.
    pub(super) is_paused: bool,
}

/// The aliases of each endpoint of a container. They exclude the container's name, which can
/// change.
pub(super) fn aliases(
    container: ContainerInspectResponse,
) -> BTreeMap<EndpointId, BTreeSet<String>> {
    let name = container.name.as_deref().unwrap_or_default().trim_start_matches('/');
    let networks = container.network_settings.and_then(|settings| settings.networks);
    let endpoints = networks.into_iter().flatten().filter_map(|(_, settings)| {
        let id = protocol::endpoint(settings.endpoint_id.as_deref()?)?;
        // Since Docker 25, the name, hostname and short id are in `dns_names` rather than in
        // `aliases`.
        let more = settings.dns_names.into_iter().flatten().filter(|more| more != name);
        Some((id, settings.aliases.into_iter().flatten().chain(more).collect()))
    });
    endpoints.collect()
}

/// The updated records of this node's endpoints whose names or labels differ from Docker's.
pub(super) fn drafts(state: &ClusterState, node: NodeId, containers: &[Container]) -> Vec<Draft> {
    // The oldest containers get the quota first, so that a new one cannot displace them.
    let mut containers: Vec<_> = containers.iter().collect();
    containers
        .sort_by_key(|container| container.details.as_ref().map(|details| details.created_unix_ms));
    let mut drafts = Vec::new();
    let mut quota = ContainerDetails::HOST_QUOTA;
    for container in containers {
        for (id, aliases) in &container.endpoints {
            let Some(endpoint) = state.endpoints.get(id).filter(|e| e.node == node) else {
                continue;
            };
            let mut named = named(&endpoint.body, container, aliases);
            if container.inherits_service && !named.is_one_off() {
                named = without_inherited_traffic(state, named, container, aliases);
            }
            let recorded = &endpoint.body;
            let is_new = recorded.name.is_none() && recorded.aliases.is_empty();
            // A write for the task's name alone would pass a contested name to another replica.
            if is_new || recorded.aliases.iter().any(|alias| is_task_name(recorded, alias)) {
                add_task_name(state, node, container, &mut named);
            }
            named.container = discovered(state, &endpoint.body, container);
            details::enforce_limits(&mut named, &mut quota);
            // Labels make a new endpoint a backend, which is eligible without a health record.
            let awaits_health =
                is_new && container.health.is_some() && !state.health.contains_key(id);
            if named != *endpoint.body && !awaits_health {
                drafts.push((endpoint.claimed, named.draft()));
            }
        }
    }
    // A write renews an endpoint's claim. The claims keep their order, which decides the active
    // replica of a pinned service.
    drafts.sort_by_key(|(claimed, _)| *claimed);
    drafts.into_iter().map(|(_, draft)| draft).collect()
}

/// The details for an endpoint's record, if its network has discovery. The recorded ones stay until
/// the container has been inspected.
fn discovered(
    state: &ClusterState,
    body: &EndpointBody,
    container: &Container,
) -> Option<Box<ContainerDetails>> {
    let network = state.networks.get(&body.network).filter(|network| network.settings.discovery)?;
    let Some(inspected) = &container.details else { return body.container.clone() };
    let labels =
        container.labels.iter().filter(|(key, _)| network.settings.is_discovery_label(key));
    Some(Box::new(ContainerDetails {
        id: container.id.clone(),
        name: container.name.clone(),
        labels: labels.map(|(key, value)| (key.clone(), value.clone())).collect(),
        ..ContainerDetails::clone(inspected)
    }))
}

/// Keeps the traffic of a service from a container that only runs its image. The container becomes
/// a one-off, unless its user has made it a backend.
fn without_inherited_traffic(
    state: &ClusterState,
    body: EndpointBody,
    container: &Container,
    aliases: &BTreeSet<String>,
) -> EndpointBody {
    let mut is_chosen = container.labels.contains_key(SERVICE_LABEL);
    let mut joins_by_image = false;
    for service in state.services.values() {
        if !service.body.networks.contains_key(&body.network) {
            continue;
        }
        let mut by_user = false;
        let mut by_image = false;
        for selector in &service.body.spec.select {
            let matches = (selector.name.is_none() || selector.name == body.name)
                && (selector.service.is_none() || selector.service == body.service)
                && selector.labels.iter().all(|(key, value)| body.label(key) == Some(value));
            let is_explicit = selector.name.is_some()
                || selector.service.is_some() && container.labels.contains_key(SERVICE_LABEL)
                || selector.labels.keys().any(|key| !key.starts_with(compose::PREFIX));
            by_user |= matches && is_explicit;
            by_image |= matches && !is_explicit;
        }
        is_chosen |= by_user;
        joins_by_image |= by_image && !by_user;
    }
    // Published images have such labels too, and proxies ignore one-off containers.
    let is_discoverable =
        state.networks.get(&body.network).is_some_and(|network| network.settings.discovery);
    if !joins_by_image && (is_chosen || is_discoverable) {
        return body;
    }
    let mut relabelled = container.clone();
    if is_chosen {
        relabelled.labels.remove(compose::SERVICE);
    } else {
        relabelled.labels.insert(EndpointBody::ONE_OFF.into(), "True".into());
    }
    named(&body, &relabelled, aliases)
}

fn named(body: &EndpointBody, container: &Container, aliases: &BTreeSet<String>) -> EndpointBody {
    let label = |name: &str| container.labels.get(name).map(|value| value.to_lowercase());
    let project = label(compose::PROJECT);
    let service = label(compose::SERVICE);
    let name = resolvable(&container.name);
    let short = requests::containers::short_id(&container.id).map(str::to_owned);
    let uses_aliases = aliases.iter().any(|alias| Some(alias.to_lowercase()) == service);
    let aliases: BTreeSet<_> =
        aliases.iter().cloned().chain(short).chain(service.clone()).collect();
    let aliases = aliases.iter().filter_map(|alias| resolvable(alias));
    let compose = project.zip(service).map(|(project, service)| format!("{project}_{service}"));
    let body = EndpointBody {
        aliases: aliases.filter(|alias| Some(alias) != name.as_ref()).take(ALIASES).collect(),
        labels: compose::endpoint_labels(&container.labels),
        service: label(SERVICE_LABEL).or(compose).filter(|name| check_service_name(name).is_ok()),
        name,
        ..body.clone()
    };
    match label(EndpointBody::ONE_OFF).as_deref() {
        Some("true") => body.into_one_off(uses_aliases),
        _ => body,
    }
}

/// Adds the name of a replica's task to its aliases. A worker without the `names` permission waits
/// for level 7, because a 0.5.0 host would reject the alias and advise granting that permission.
fn add_task_name(
    state: &ClusterState,
    node: NodeId,
    container: &Container,
    body: &mut EndpointBody,
) {
    // An image that was committed from a task has that task's label.
    if container.inherits_service || body.is_one_off() {
        return;
    }
    let label = container.labels.get(compose::TASK_NAME);
    if let Some(task) = label.and_then(|task| resolvable(&task.to_lowercase()))
        && is_task_name(body, &task)
        && (state.may_name(node, &task) || state.level() >= Level::PATHS)
        && !body.aliases.contains(&task)
    {
        body.aliases.push(task);
    }
}

/// The label that makes a container a backend of a service.
const SERVICE_LABEL: &str = "overlayd.service";
/// The most aliases in a record, apart from a task's name. That many of the longest names fit beside
/// the labels.
const ALIASES: usize = 200;

#[cfg(test)]
mod tests {
    use bollard::models::{EndpointSettings, NetworkSettings};

    use super::*;
    use desired::testing::Cluster;

    fn container(id: EndpointId, name: &str, labels: &[(&str, &str)]) -> Container {
        let labels = labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let aliases = BTreeSet::from(["db".to_owned(), "No Name".to_owned()]);
        let endpoints = BTreeMap::from([(id, aliases)]);
        Container {
            id: "0123456789abcdef".repeat(4),
            name: name.into(),
            labels,
            endpoints,
            ..Container::default()
        }
    }

    #[test]
    fn proxy_labels_are_recorded_whole_and_only_with_discovery() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        let mut body = EndpointBody::clone(&cluster.state.endpoints[&id].body);
        let labels = [
            ("caddy", "shop.example"),
            ("private", "x"),
            ("io.overlayd.version", "x"),
            (compose::CONFIG_HASH, "x"),
        ];
        let uninspected = container(id, "Web", &labels);
        let web = Container { details: Some(Arc::default()), ..uninspected.clone() };
        assert_eq!(discovered(&cluster.state, &body, &web), None);

        let settings = &mut cluster.state.networks.get_mut(&app).expect("made").settings;
        settings.discovery = true;
        settings.discovery_labels = ["io.".into(), "com.".into()].into();
        body.container = discovered(&cluster.state, &body, &web);
        let recorded = body.container.clone().expect("details");
        assert_eq!((recorded.name.as_str(), recorded.labels.len()), ("Web", 1));
        assert_eq!(discovered(&cluster.state, &body, &uninspected), body.container);

        let mut quota = recorded.size().expect("it is small");
        for expected in [(None, 1), (Some(gossip::DetailsLimit::Host), 0)] {
            details::enforce_limits(&mut body, &mut quota);
            let left = body.container.as_ref().expect("details");
            assert_eq!((left.exceeded, left.labels.len()), expected);
        }
    }

    #[test]
    fn a_checked_container_gets_no_labels_before_its_health_is_recorded() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        cluster.body(id).name = None;
        for (health, writes) in [(None, 1), (Some(Health::Starting), 0)] {
            let web = Container { health, ..container(id, "web", &[]) };
            assert_eq!(drafts(&cluster.state, cluster.node(0), &[web]).len(), writes);
        }
    }

    #[test]
    fn an_endpoint_is_named_after_its_container_with_one_write() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        let foreign = cluster.endpoint(1, app, "y", "10.0.0.3");
        let node = cluster.node(0);
        let shop = [
            ("com.docker.compose.project", "shop"),
            ("com.docker.compose.service", "web"),
            ("maintainer", "ops"),
        ];
        let web = container(id, "Shop_web_1", &shop);
        let body = named(&cluster.state.endpoints[&id].body, &web, &web.endpoints[&id]);
        assert_eq!(body.name.as_deref(), Some("shop_web_1"));
        assert_eq!(body.aliases, ["0123456789ab", "db", "web"]);
        assert_eq!(body.service.as_deref(), Some("shop_web"));
        assert_eq!(body.labels.len(), 2);
        assert_eq!(body.ipv4, cluster.state.endpoints[&id].body.ipv4);

        let all = [web, container(foreign, "other", &[])];
        assert_eq!(drafts(&cluster.state, node, &all).len(), 1);
        cluster.edit(id).body = body.into();
        assert!(drafts(&cluster.state, node, &all).is_empty());
    }

    #[test]
    fn a_tasks_name_is_an_alias_of_its_own_container_only() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        for (task, inherits_service, is_alias) in [
            ("shop_Web.2.0123456789abcdef", false, true),
            ("shop_web.2.0123456789abcdef", true, false),
            ("shop_db.2.0123456789abcdef", false, false),
        ] {
            let labels =
                [(compose::PROJECT, "shop"), (compose::SERVICE, "Web"), (compose::TASK_NAME, task)];
            let web = Container { inherits_service, ..container(id, "web", &labels) };
            let mut body = named(&cluster.state.endpoints[&id].body, &web, &web.endpoints[&id]);
            add_task_name(&cluster.state, cluster.node(0), &web, &mut body);
            assert_eq!(body.aliases.contains(&task.to_lowercase()), is_alias, "{task}");
        }
    }

    #[test]
    fn a_workers_task_gets_its_name_only_when_it_starts_at_level_7() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(2, app, "x", "10.0.0.2");
        let task = "shop_web.2.0123456789abcdef";
        let labels =
            [(compose::PROJECT, "shop"), (compose::SERVICE, "web"), (compose::TASK_NAME, task)];
        let web = container(id, "web", &labels);
        let plain = named(&cluster.state.endpoints[&id].body, &web, &web.endpoints[&id]);
        let unnamed = EndpointBody { name: None, aliases: Vec::new(), ..plain.clone() };
        let mut with_task = plain.clone();
        with_task.aliases.push(task.to_owned());
        let running = [web];
        for (level, recorded, expected) in [
            (Level::HISTORY, &unnamed, Some(&plain)),
            (Level::PATHS, &unnamed, Some(&with_task)),
            (Level::PATHS, &plain, None),
            (Level::PATHS, &with_task, None),
        ] {
            cluster.state.compatibility.level = level;
            cluster.edit(id).body = recorded.clone().into();
            let written = drafts(&cluster.state, cluster.node(2), &running);
            assert_eq!(written, Vec::from_iter(expected.map(|body| body.draft())), "{level}");
        }
    }

    #[test]
    fn only_a_container_of_compose_run_is_a_one_off() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        for (value, service) in [("False", Some("shop_web")), ("True", None)] {
            let labels = [
                (compose::PROJECT, "shop"),
                (compose::SERVICE, "web"),
                ("com.docker.compose.oneoff", value),
            ];
            let web = container(id, "web", &labels);
            let body = named(&cluster.state.endpoints[&id].body, &web, &web.endpoints[&id]);
            assert_eq!((body.is_one_off(), body.service.as_deref()), (service.is_none(), service));
            cluster.edit(id).body = body.into();
            assert!(drafts(&cluster.state, cluster.node(0), &[web]).is_empty());
        }
    }

    #[test]
    fn one_off_resolves_by_its_services_name_only_if_docker_has_that_alias() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        for (service, resolves) in [("web", false), ("db", true)] {
            let labels = [(compose::SERVICE, service), (EndpointBody::ONE_OFF, "True")];
            let run = container(id, "run", &labels);
            let body = named(&cluster.state.endpoints[&id].body, &run, &run.endpoints[&id]);
            assert_eq!(body.dns_aliases().any(|alias| alias == service), resolves);
        }
    }

    #[test]
    fn a_container_that_is_renamed_does_not_keep_its_old_name_as_an_alias() {
        let id = "0123456789abcdef".repeat(4);
        let list = |names: &[&str]| Some(names.iter().map(|name| (*name).to_owned()).collect());
        let settings = EndpointSettings {
            endpoint_id: Some(id.clone()),
            aliases: list(&["db"]),
            // The format of Docker 25 and later.
            dns_names: list(&["web", "db", "0123456789ab", "host"]),
            ..EndpointSettings::default()
        };
        let found = aliases(ContainerInspectResponse {
            name: Some("/web".into()),
            network_settings: Some(NetworkSettings {
                networks: Some([("app".to_owned(), settings)].into()),
                ..NetworkSettings::default()
            }),
            ..ContainerInspectResponse::default()
        });
        let expected = ["0123456789ab", "db", "host"].map(str::to_owned);
        let id = protocol::endpoint(&id).expect("an id");
        assert_eq!(found, BTreeMap::from([(id, expected.into())]));
    }

    #[test]
    fn two_hundred_long_aliases_fit_into_a_record() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        let mut proxy = container(id, "proxy", &[]);
        let value = "v".repeat(compose::MAX_ENDPOINT_LABEL_BYTES);
        proxy.labels = (0..50).map(|n| (format!("overlayd.{n:0246}"), value.clone())).collect();
        let aliases = (0..300).map(|n| format!("a{n:049}.a{n:048}.a{n:048}.a{n:048}")).collect();
        let body = named(&cluster.state.endpoints[&id].body, &proxy, &aliases);
        assert_eq!((body.aliases.len(), body.labels.len()), (200, compose::MAX_ENDPOINT_LABELS));
        assert!(body.draft().value.expect("no tombstone").len() < 60 << 10);
    }

    #[test]
    fn oversized_labels_are_dropped_without_affecting_the_name() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        let (long, name) = ("v".repeat(1 << 16), format!("overlayd.{}", "n".repeat(1 << 16)));
        let labels = [("overlayd.a", long.as_str()), (&name, "v"), ("overlayd.tier", "front")];
        let web = container(id, "web", &labels);
        let drafts = drafts(&cluster.state, cluster.node(0), &[web]);
        let value = drafts[0].value.as_ref().expect("no tombstone");
        assert!(value.len() < 1024, "it fits into a record: {}", value.len());
        assert!(value.windows(5).any(|bytes| bytes == b"front"));
    }

    #[test]
    fn a_service_may_be_named_by_a_label_of_ours_and_a_bad_name_is_none() {
        let mut cluster = Cluster::new(1);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let id = cluster.endpoint(0, app, "x", "10.0.0.2");
        let odd = container(id, "web-", &[("overlayd.service", "Front-")]);
        let body = named(&cluster.state.endpoints[&id].body, &odd, &odd.endpoints[&id]);
        assert_eq!((body.name, body.service.as_deref()), (None, Some("front-")));
    }
}
