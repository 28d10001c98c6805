//! The YAML for the deployed stacks that have a service on the network.
//!
//! `allow_from` applies on all networks of a service, so all networks of these stacks are recorded.
//! It lists every recorded client, also those outside the stack.

use std::collections::{BTreeMap, BTreeSet};

use api::compose;
use api::text::some_of;
use api::types::{Network, Service};
use gossip::Party;
use gossip::service::AllowedClient;

use super::commands::policy_id;
use super::connections::{Pair, Ports, Traffic};
use super::outbound::Lists;

/// The stacks, with what is needed to interpret their flows.
pub(super) struct Stacks {
    projects: BTreeSet<String>,
    /// The networks to record.
    networks: Vec<Network>,
    /// All services of the cluster.
    services: Vec<Service>,
}

/// The lists in one service's `x-overlayd`, by key.
type ServiceKeys = BTreeMap<&'static str, BTreeSet<String>>;

impl Stacks {
    /// Finds the deployed stacks on `network`, among all services and networks.
    pub(super) fn on(
        network: &Network,
        services: Vec<Service>,
        mut networks: Vec<Network>,
    ) -> Self {
        let is_deployed =
            |service: &&Service| service.replicas.is_some() || service.completed.is_some();
        let deployed = services.iter().filter(is_deployed);
        let here = deployed.filter(|service| is_on(service, &network.name));
        let projects: BTreeSet<_> = here.filter_map(|service| service.project.clone()).collect();
        let is_used = |other: &Network| {
            let mut users = services.iter().filter(|service| is_on(service, &other.name));
            users.any(|service| service.project.as_ref().is_some_and(|own| projects.contains(own)))
        };
        // Only these networks can have policies.
        networks.retain(|other| other.driver == "overlay" && other.routes.is_empty());
        networks.retain(|other| other.name != network.name && is_used(other));
        networks.insert(0, network.clone());
        Self { projects, networks, services }
    }

    pub(super) fn networks(&self) -> &[Network] {
        &self.networks
    }

    /// Takes the current definitions, which may have changed during the recording.
    pub(super) fn replace_services(&mut self, services: Vec<Service>) {
        self.services = services;
    }

    /// The services that get YAML.
    pub(super) fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(|service| self.project_of(service).is_some())
    }

    /// Whether the YAML isolates a network: it belongs to a stack, and so do all its connections.
    pub(super) fn isolates(&self, network: &Network, traffic: &Traffic) -> bool {
        let Some(owner) = network.labels.get(compose::PROJECT) else { return false };
        let is_inside = |name: &String| {
            let service = self.service_named(&network.name, name);
            service.and_then(|service| self.project_of(service)) == Some(owner)
        };
        let connections = traffic.on(&network.name);
        network.labels.contains_key(compose::NETWORK)
            && !connections.is_empty()
            && connections.keys().all(|pair| is_inside(&pair.client) && is_inside(&pair.server))
    }

    /// One document for each stack. It takes the lists of the stacks' services out of `outbound`.
    /// `with_policies` is the network on which commands allow the same connections.
    pub(super) fn yaml(
        &self,
        traffic: &Traffic,
        outbound: &mut Lists,
        with_policies: Option<&Network>,
    ) -> anyhow::Result<String> {
        let mut documents = Vec::new();
        for project in &self.projects {
            let mut text = String::new();
            let mut replaced_ids = Vec::new();
            for service in self.services().filter(|own| own.project.as_ref() == Some(project)) {
                text += &service_yaml(service, &self.keys(service, traffic, outbound));
                let Some(network) = with_policies else { continue };
                for (pair, ports) in self.connections_to(service, &network.name, traffic) {
                    replaced_ids.push(policy_id(network, &pair.client, &pair.server, ports)?);
                }
            }
            if text.is_empty() {
                continue;
            }
            text = format!(
                "# Add this to the file of stack {project}, and deploy it.\nservices:\n{text}"
            );
            text += &self.networks_yaml(project, traffic);
            if !replaced_ids.is_empty() {
                text += "# After the deployment, remove the policies that the file replaces:\n";
                text += &format!("#   overlayd policy rm {}\n", replaced_ids.join(" "));
            }
            documents.push(text);
        }
        Ok(documents.join("---\n"))
    }

    /// Warns of the services that the YAML isolates on a network that stays open.
    pub(super) fn warnings(&self, locked_down: &str, traffic: &Traffic) -> String {
        let gets_first_list = |service: &&Service| {
            let mut networks = self.networks.iter();
            service.allow_from.is_none()
                && self.project_of(service).is_some()
                && networks
                    .any(|on| self.connections_to(service, &on.name, traffic).next().is_some())
        };
        let mut text = String::new();
        for network in &self.networks {
            let name = &network.name;
            if name == locked_down || network.isolated || self.isolates(network, traffic) {
                continue;
            }
            let pairs = traffic.on(name).keys();
            let clients = pairs.filter_map(|pair| self.service_named(name, &pair.client));
            let clients: BTreeSet<_> =
                clients.filter(gets_first_list).map(|service| &service.name).collect();
            if !clients.is_empty() {
                text += &format!(
                    "warning: the deployment can reset the open connections of {} on {name} once; to avoid that, first lock it down with `overlayd policy learn {name}`\n",
                    some_of(&Vec::from_iter(clients))
                );
            }
        }
        text
    }

    /// The recorded lists of a service, together with the entries that it has now.
    fn keys(&self, service: &Service, traffic: &Traffic, outbound: &mut Lists) -> ServiceKeys {
        let mut clients = BTreeSet::new();
        for network in &self.networks {
            for (pair, ports) in self.connections_to(service, &network.name, traffic) {
                // A service of another stack can lose its short name.
                let name = match self.service_named(&network.name, &pair.client) {
                    Some(client) if client.project != service.project => &client.name,
                    _ => &pair.client,
                };
                clients.extend(entries(name, ports));
            }
        }
        let destinations = outbound.remove(&service.name).unwrap_or_default().texts();
        let mut keys = ServiceKeys::new();
        for (key, mut list, current) in [
            ("allow_from", clients, &service.allow_from),
            ("allow_to", destinations, &service.allow_to),
        ] {
            if !list.is_empty() {
                list.extend(current.iter().flatten().cloned());
                keys.insert(key, list);
            }
        }
        keys
    }

    fn networks_yaml(&self, project: &String, traffic: &Traffic) -> String {
        let mut text = String::new();
        for network in self.networks.iter().filter(|network| self.isolates(network, traffic)) {
            if network.labels.get(compose::PROJECT) == Some(project) {
                let key = yaml_key(&network.labels[compose::NETWORK]);
                text += &format!("  {key}:\n    x-overlayd:\n      isolated: true\n");
            }
        }
        if text.is_empty() { text } else { format!("networks:\n{text}") }
    }

    fn connections_to<'a>(
        &'a self,
        service: &'a Service,
        network: &'a str,
        traffic: &'a Traffic,
    ) -> impl Iterator<Item = (&'a Pair, &'a Ports)> {
        traffic.on(network).iter().filter(move |(pair, _)| has_name(service, network, &pair.server))
    }

    fn service_named(&self, network: &str, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| has_name(service, network, name))
    }

    /// A service's stack, if it is one of these and all networks of the service are recorded.
    fn project_of<'a>(&self, service: &'a Service) -> Option<&'a String> {
        let is_recorded = |name: &str| self.networks.iter().any(|network| network.name == name);
        let project = service.project.as_ref().filter(|project| self.projects.contains(*project));
        project.filter(|_| service.networks.iter().all(|on| is_recorded(&on.network)))
    }
}

fn is_on(service: &Service, network: &str) -> bool {
    service.networks.iter().any(|on| on.network == network)
}

/// Whether a name in the flows of a network stands for this service.
fn has_name(service: &Service, network: &str, name: &str) -> bool {
    let Some(on) = service.networks.iter().find(|on| on.network == network) else { return false };
    service.name == name || (on.name_held_by.is_none() && short_name(service) == name)
}

/// A service's name without its project.
fn short_name(service: &Service) -> &str {
    let project = service.project.as_ref();
    let short = project.and_then(|project| service.name.strip_prefix(project)?.strip_prefix('_'));
    short.unwrap_or(&service.name)
}

/// The entries of `allow_from` for one client.
fn entries(client: &str, ports: &Ports) -> Vec<String> {
    let entry = |ports| AllowedClient { party: Party::Named(client.into()), ports }.to_string();
    if ports.is_empty() {
        return vec![entry(None)];
    }
    ports.iter().map(|port| entry(Some(*port))).collect()
}

fn service_yaml(service: &Service, keys: &ServiceKeys) -> String {
    if keys.is_empty() {
        return String::new();
    }
    // The default selector has the key in the file's letter case.
    let name = short_name(service);
    let mut selected = service.select.iter().filter_map(|by| by.labels.get(compose::SERVICE));
    let key = selected.find(|key| key.eq_ignore_ascii_case(name)).map_or(name, String::as_str);
    let mut text = format!("  {}:\n    x-overlayd:\n", yaml_key(key));
    for (key, list) in keys {
        // A single `$` would start a variable.
        let quoted: Vec<_> = list.iter().map(|entry| quoted(&entry.replace('$', "$$"))).collect();
        text += &format!("      {key}: [{}]\n", quoted.join(", "));
    }
    text
}

/// A key, quoted unless YAML reads it as a string.
fn yaml_key(key: &str) -> String {
    const KEYWORDS: [&str; 9] = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    let is_string = key.starts_with(|first: char| first.is_ascii_alphabetic())
        && super::connections::is_plain(key)
        && !KEYWORDS.contains(&key.to_ascii_lowercase().as_str());
    if is_string { key.into() } else { quoted(key) }
}

/// A YAML string in which a shell finds no command substitution. YAML decodes the escapes before
/// Compose interpolates.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace('`', r"\u0060").replace("$(", r"$\u0028")
}

#[cfg(test)]
mod tests {
    use api::types::ServiceNetwork;
    use gossip::service::AllowList;

    use super::super::commands::tests::network;
    use super::super::connections::tests::traffic;
    use super::*;

    fn service(project: &str, key: &str, networks: &[&str]) -> Service {
        let name = key.to_lowercase();
        let on = |network: &&str| ServiceNetwork {
            network: (*network).into(),
            vips: Vec::new(),
            aliases: Vec::new(),
            name_held_by: None,
        };
        Service {
            name: format!("{project}_{name}"),
            project: Some(project.into()),
            select: compose::default_select(project, key, &name).iter().map(Into::into).collect(),
            networks: networks.iter().map(on).collect(),
            replicas: Some(1),
            ..Service::default()
        }
    }

    fn of_shop(key: &str) -> Network {
        let labels = [(compose::PROJECT, "shop"), (compose::NETWORK, key)];
        let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned())).into();
        Network { labels, isolated: false, ..network(&format!("shop_{key}")) }
    }

    fn stacks(services: Vec<Service>) -> Stacks {
        let lan = Network { driver: "macvlan".into(), ..network("lan") };
        let edge = Network { isolated: false, ..network("edge") };
        Stacks::on(&of_shop("back"), services, vec![edge, lan, of_shop("back"), network("unused")])
    }

    #[test]
    fn a_service_lists_its_clients_on_all_its_networks() {
        let mut db = service("shop", "No", &["shop_back"]);
        db.allow_from = Some(vec!["cost=$1`a`$(b)".into(), "api:5432".into()]);
        let api = service("shop", "Api", &["shop_back", "edge"]);
        let stacks = stacks(vec![api, db, service("ingress", "proxy", &["edge"])]);
        let recorded: Vec<_> = stacks.networks().iter().map(|network| &network.name).collect();
        assert_eq!(recorded, ["shop_back", "edge"]);
        let traffic = traffic(&[
            "shop_back api no 5432/tcp",
            "shop_back api no 53/udp",
            "edge proxy api 80/tcp",
            "edge api proxy 80/tcp",
        ]);
        let list = AllowList::parse(["a.test:443"]).expect("valid");
        let mut outbound = Lists::from([("shop_api".into(), list.clone()), ("job".into(), list)]);
        let expected = r#"# Add this to the file of stack shop, and deploy it.
services:
  Api:
    x-overlayd:
      allow_from: ["ingress_proxy:80"]
      allow_to: ["a.test:443"]
  "No":
    x-overlayd:
      allow_from: ["api:53/udp", "api:5432", "cost=$$1\u0060a\u0060$$\u0028b)"]
networks:
  back:
    x-overlayd:
      isolated: true
"#;
        assert_eq!(stacks.yaml(&traffic, &mut outbound, None).expect("valid"), expected);
        assert_eq!(Vec::from_iter(outbound.keys()), ["job"]);
        assert!(stacks.warnings("shop_back", &traffic).contains("of shop_api on edge once"));
    }

    #[test]
    fn other_endpoints_leave_the_isolation_to_commands() {
        let stacks = stacks(vec![service("shop", "db", &["shop_back"])]);
        let traffic = traffic(&["shop_back job db 5432/tcp"]);
        let back = of_shop("back");
        assert!(!stacks.isolates(&back, &traffic));
        let yaml = stacks.yaml(&traffic, &mut Lists::new(), Some(&back)).expect("valid");
        assert!(yaml.contains(r#"allow_from: ["job:5432"]"#), "{yaml}");
        assert!(yaml.contains("#   overlayd policy rm ") && !yaml.contains("isolated"), "{yaml}");
    }

    #[test]
    fn only_deployed_services_on_recorded_networks_get_yaml() {
        let applied = Service { replicas: None, ..service("blog", "web", &["shop_back"]) };
        let stacks = stacks(vec![applied, service("shop", "db", &["shop_back", "lan"])]);
        assert_eq!(stacks.services().count(), 0);
    }
}
