//! Reads the settings of caddy-docker-proxy, and finds those that a socket cannot serve.
//!
//! On one network it gets that network's socket, which also has the containers outside Swarm stacks.
//! Otherwise it gets the Swarm socket.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};
use compose::Stack;
use ipnet::IpNet;
use types::proxy_labels;

use super::command_line::{flag, words};
use crate::model::Service;

/// What the stack's file or the cluster says about a network.
#[derive(Debug, Default)]
pub(crate) struct KnownNetwork {
    pub(crate) subnets: Vec<IpNet>,
    pub(crate) discovery_labels: BTreeSet<String>,
}

/// Whether the service has the program's command or variables, as with an image that adds plugins.
pub(super) fn has_settings(service: &Service) -> bool {
    let mut variables = service.settings().environment.into_keys();
    words(service).iter().any(|word| word == "docker-proxy")
        || variables.any(|name| name == INGRESS_NETWORKS || name.starts_with("CADDY_DOCKER_"))
}

/// Whether the program reads Docker's API from another container.
pub(super) fn uses_tcp(service: &Service) -> bool {
    let sockets = setting(service, "CADDY_DOCKER_SOCKETS", "docker-sockets");
    let sockets = sockets.or_else(|| variable(service, "DOCKER_HOST"));
    sockets.is_some_and(|list| list.split(',').all(|url| url.starts_with("tcp://")))
}

/// The one network that has all of the program's sites and servers, if there is one.
pub(super) fn only_network(service: &Service) -> Option<&str> {
    match Vec::from_iter(&service.overlay_networks)[..] {
        [network] if !controls_sites_outside(service, network) => Some(network),
        _ => None,
    }
}

/// Refuses the socket of `network` for a controller whose sites or servers are on another one.
pub(super) fn check_network(
    service: &Service,
    network: &str,
    known: &BTreeMap<String, KnownNetwork>,
) -> Result<(), Failure> {
    let servers = setting(service, "CADDY_CONTROLLER_NETWORK", "controller-network");
    let servers = servers.and_then(|range| range.parse::<IpNet>().ok());
    let has_servers = |name: &str| {
        let mut subnets = known.get(name).into_iter().flat_map(|network| &network.subnets);
        servers.is_some_and(|range| {
            subnets.any(|subnet| range.contains(subnet) || subnet.contains(&range))
        })
    };
    let has_other_servers = service.overlay_networks.iter().any(|name| has_servers(name));
    let missing = if controls_sites_outside(service, network) {
        "sites"
    } else if is_controller(service) && has_other_servers && !has_servers(network) {
        "servers"
    } else {
        return Ok(());
    };
    Err(Failure::new(format!("the socket of network {network} lacks the controller's {missing}"))
        .because_of("they are on another network")
        .hint("use `docker_socket: swarm`"))
}

/// Refuses a label prefix that the program's networks do not treat as a proxy's. A network's socket
/// would hide its labels. The Swarm socket would omit those with credentials, and leave a site open.
pub(super) fn check_prefix(
    service: &Service,
    known: &BTreeMap<String, KnownNetwork>,
) -> Result<(), Failure> {
    let Some(prefix) = custom_prefix(service) else {
        return Ok(());
    };
    let networks = service.overlay_networks.iter().filter_map(|name| known.get(name));
    let allowed = networks.flat_map(|network| network.discovery_labels.iter().cloned()).collect();
    if proxy_labels::matches(&prefix, &allowed) {
        return Ok(());
    }
    let prefix = escape_untrusted(&prefix);
    Err(Failure::new(format!("discovery does not know the label prefix {prefix}")).hint(format!(
        "add {prefix} to `x-overlayd.discovery_labels` of its sites' network, or use a prefix that \
         starts with `caddy`"
    )))
}

/// Refuses the Swarm socket of a 0.5.0 host for a program that finds its networks by inspecting its
/// own container. That socket does not know the container's full ID.
pub(super) fn check_old_hosts(service: &Service) -> Result<(), Failure> {
    let is_server = setting(service, "CADDY_DOCKER_MODE", "mode").as_deref() == Some("server");
    if is_server || setting(service, INGRESS_NETWORKS, "ingress-networks").is_some() {
        return Ok(());
    }
    Err(Failure::new("Caddy would find no upstreams")
        .because_of("below protocol level 7, the Swarm socket may not show Caddy its own networks")
        .hint(format!("set {INGRESS_NETWORKS} to its sites' networks, or upgrade all hosts first")))
}

/// A service of the stack and its container label, whose template reads what the Swarm socket's
/// containers lack. `proxy` is the program's service.
pub(crate) fn unserved_label(stack: &Stack, proxy: &Service) -> Option<(String, String)> {
    let prefix = custom_prefix(proxy).unwrap_or_else(|| "caddy".to_owned());
    let is_unserved = |word: &str| UNSERVED_WORDS.iter().any(|start| word.starts_with(start));
    stack.services.iter().find_map(|(name, service)| {
        let (_, labels) = service.swarm.as_ref()?.split_labels(&service.labels);
        let (key, _) = labels.into_iter().find(|(key, value)| {
            key.starts_with(&prefix) && proxy_labels::template_words(value).any(is_unserved)
        })?;
        Some((name.clone(), key))
    })
}

/// Whether it is a controller that routes to another network, which only its servers need to join.
fn controls_sites_outside(service: &Service, network: &str) -> bool {
    let ingress = setting(service, INGRESS_NETWORKS, "ingress-networks");
    is_controller(service)
        && ingress.is_some_and(|list| list.split(',').any(|name| name != network))
}

fn custom_prefix(service: &Service) -> Option<String> {
    setting(service, "CADDY_DOCKER_LABEL_PREFIX", "label-prefix")
}

fn is_controller(service: &Service) -> bool {
    setting(service, "CADDY_DOCKER_MODE", "mode").as_deref() == Some("controller")
}

/// A variable takes precedence over a flag.
fn setting(service: &Service, variable_name: &str, flag_name: &str) -> Option<String> {
    variable(service, variable_name).or_else(|| flag(service, flag_name))
}

fn variable(service: &Service, name: &str) -> Option<String> {
    let value = service.settings().environment.remove(name)??.0;
    Some(value).filter(|value| !value.is_empty())
}

const INGRESS_NETWORKS: &str = "CADDY_INGRESS_NETWORKS";
/// The fields and the function of a container's template that need its image or its ports.
const UNSERVED_WORDS: [&str; 3] = [".Image", ".Ports", "lowestExposedPort"];
