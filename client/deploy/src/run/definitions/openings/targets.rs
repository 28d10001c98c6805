//! The names and labels by which a policy can select a project's containers.

use std::collections::BTreeMap;

use api::compose::{PROJECT, SERVICE, endpoint_labels};
use api::types::Endpoint;
use types::spec::Party;

use crate::model::{Container, Plan, Project, World};
use crate::templates::swarm::may_give_hostname;

type Labels = BTreeMap<String, String>;

/// The containers before and after a command.
pub(in crate::run) struct Targets {
    /// The new containers, by the key of each applied service.
    pub(super) planned: BTreeMap<String, Planned>,
    pub(super) present: Vec<Identity>,
}

/// What the files say about the new containers of a service.
pub(super) struct Planned {
    /// The labels that policies see.
    pub(super) labels: Labels,
    /// It may be a template. It is empty if the files state none.
    hostname: String,
}

/// What selects one existing container.
pub(super) struct Identity {
    pub(super) service: String,
    names: Vec<String>,
    labels: Labels,
}

impl Targets {
    /// The targets of a deployment, which has inspected the containers.
    pub(in crate::run) fn for_plan(project: &Project, world: &World, plan: &Plan) -> Self {
        let mut planned = BTreeMap::new();
        for service in plan.waves.iter().flatten() {
            let settings = project.services[&service.key].settings();
            let labels = settings.labels.iter();
            let labels = labels.filter_map(|(&key, &value)| Some((key, value?)));
            let containers = Planned {
                labels: visible_labels(&project.name, &service.key, labels),
                hostname: settings.hostname.to_owned(),
            };
            planned.insert(service.key.clone(), containers);
        }
        Self { planned, present: world.all_containers().map(Identity::for_container).collect() }
    }

    /// The targets of `apply`, which knows the containers only by their endpoints.
    pub(super) fn for_stack(stack: &compose::Stack, endpoints: Vec<Endpoint>) -> Self {
        let document = &stack.startup.document;
        let planned = stack.services.keys().map(|key| {
            let containers = Planned {
                labels: visible_labels(&stack.project, key, document.container_labels(key)),
                hostname: document.service_text(key, "hostname").unwrap_or_default().to_owned(),
            };
            (key.clone(), containers)
        });
        let own = endpoints
            .into_iter()
            .filter(|endpoint| endpoint.labels.get(PROJECT) == Some(&stack.project));
        Self {
            planned: planned.collect(),
            present: own.filter_map(Identity::for_endpoint).collect(),
        }
    }
}

impl Planned {
    /// Whether `name` can be that of one container of the service, such as `shop-web-2` or
    /// `shop_web.2`. A policy for it applies whenever that container runs.
    pub(super) fn may_have_name(&self, project: &str, service: &str, name: &str) -> bool {
        let name = name.to_lowercase();
        let full_name = format!("{project}_{service}").to_lowercase();
        let is_numbered = |prefix: String| {
            let number = name.strip_prefix(&prefix.to_lowercase());
            number.is_some_and(|number| number.parse::<u32>().is_ok())
        };
        is_numbered(format!("{project}-{service}-"))
            || is_numbered(format!("{full_name}_"))
            || name.starts_with(&format!("{full_name}."))
            || may_give_hostname(&self.hostname, &full_name, &name)
    }
}

impl Identity {
    fn for_container(container: &Container) -> Self {
        let config = &container.snapshot.config;
        let mut names = vec![container.name.clone(), config.hostname.clone(), container.replica()];
        for endpoint in container.snapshot.network_settings.networks.values().flatten() {
            names.extend(endpoint.aliases.iter().cloned());
        }
        Self { service: container.service.clone(), names, labels: endpoint_labels(&config.labels) }
    }

    fn for_endpoint(endpoint: Endpoint) -> Option<Self> {
        let service = endpoint.labels.get(SERVICE)?.clone();
        let mut names = endpoint.aliases;
        names.push(endpoint.name);
        Some(Self { service, names, labels: endpoint.labels })
    }

    pub(super) fn matches(&self, party: &Party) -> bool {
        match party {
            Party::Everyone => true,
            Party::Labelled(key, value) => self.labels.get(key) == Some(value),
            Party::Named(name) => self.names.iter().any(|own| own.eq_ignore_ascii_case(name)),
        }
    }
}

/// The labels that policies see on the containers of a service whose files have the `stated` ones.
fn visible_labels<'a>(
    project: &'a str,
    service: &'a str,
    stated: impl Iterator<Item = (&'a str, &'a str)>,
) -> Labels {
    let all = stated.chain([(PROJECT, project), (SERVICE, service)]);
    endpoint_labels(&all.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_the_names_of_its_replicas_and_of_its_hostname() {
        let generated = ["shop-db-2", "shop_db_2", "Shop_db.2", "shop_db.standby"];
        let of_others = ["shop-db-backup-1", "shop_db2.1", "cache", "etcd-proxy", "h1-pgadmin"];
        for (hostname, stated) in [
            ("", None),
            ("Primary", Some("primary")),
            ("etcd-{{.Task.Slot}}", Some("etcd-12")),
            ("{{.Service.Name}}-{{ .Task.Slot }}", Some("shop_db-3")),
            ("pg-{{.Node.Hostname}}", Some("pg-h1")),
            ("{{.Node.Hostname}}-pg", Some("h1-pg")),
            ("{{.Node.Hostname}}-db-{{.Task.Slot}}", Some("h1-db-2")),
            ("{{.Node.Hostname}}-{{.Task.Slot}}", None),
        ] {
            let planned = Planned { labels: Labels::new(), hostname: hostname.into() };
            for name in generated.into_iter().chain(stated) {
                assert!(planned.may_have_name("shop", "db", name), "{hostname}: {name}");
            }
            for name in of_others {
                assert!(!planned.may_have_name("shop", "db", name), "{hostname}: {name}");
            }
        }
    }
}
