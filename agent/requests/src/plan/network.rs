//! Plans a project's networks by comparing them with the existing ones.

use std::collections::{BTreeMap, BTreeSet};

use api::compose;
use api::error::Failure;
use api::types::{ApplyRequest, FieldChange, NetworkRequest};
use codes::ErrorCode;
use gossip::{Network, NetworkSettings};
use ipnet::IpNet;
use keeper_types::CREATED_IN_LABEL;

use super::{Planner, facts};
use crate::advice::Advice;
use crate::networks::{self, check, discovery};
use crate::{allowed, dns_family, isolation, lists, names};

impl Planner<'_> {
    /// Plans one network of the request.
    pub(super) fn network(&mut self, wanted: &NetworkRequest) {
        let mut wanted = wanted.clone();
        wanted.labels.insert(compose::PROJECT.into(), self.project.into());
        wanted.labels.remove(isolation::ISOLATED_BY);
        if let Err(refusal) = check(&wanted) {
            return self.problem(refusal.within(format!("network {:?}", wanted.name)));
        }
        match self.state.network_named(&wanted.name) {
            None => self.create_network(wanted),
            Some(network) => self.update_network(network, wanted),
        }
    }

    /// Warns about existing networks whose names differ from the request's only in letter case.
    /// They are not renamed: Docker cannot rename a network, and containers, scripts and other
    /// projects may use the present name.
    pub(super) fn notice_spellings(&mut self, request: &ApplyRequest) {
        let own: BTreeMap<_, _> = request.networks.iter().map(|n| (&n.name, n)).collect();
        let used = request.services.iter().flat_map(|service| service.networks.keys());
        for wanted in used.chain(own.keys().copied()).collect::<BTreeSet<_>>() {
            let Some(network) = self.state.network_named(wanted) else { continue };
            let name = &network.settings.name;
            // Accept the name that Compose derives too. A stored name may have the network's key in
            // lower case, while Compose keeps its case.
            let derived = own.get(wanted).and_then(|own| compose::network_name(self.project, own));
            if name == wanted || derived.as_ref() == Some(name) {
                continue;
            }
            let mut notice = format!(
                "network {wanted} exists as {name}, so Docker Compose will not find it; set `name: {name}` on the network"
            );
            if own.contains_key(wanted) {
                let remove = Advice::new(self.state, self.project).remove_command();
                notice += &format!(", or remove the stack with `{remove}` and repeat this command");
            }
            self.plan.notices.push(notice);
        }
    }

    /// Plans the removal of a network, unless it remains in use.
    pub(super) fn end_network(&mut self, network: &Network) {
        let name = &network.settings.name;
        if !self.may_change("network", name, network.settings.requested_by) {
            return;
        }
        let mut on_it: Vec<_> =
            self.state.endpoints.on(network.id).map(|e| names::place(e, self.state)).collect();
        let services = self.state.services_on(network.id);
        let services = services.filter(|s| !self.plan.end_services.contains(&s.id));
        on_it.extend(services.map(|service| format!("service {}", service.name())));
        if on_it.is_empty() {
            self.plan.end_networks.insert(network.id);
            self.change(
                "remove",
                "network",
                (name.clone(), Some(network.id.to_string())),
                Vec::new(),
            );
        } else {
            self.problem(in_use(name, &on_it));
        }
    }

    fn create_network(&mut self, mut wanted: NetworkRequest) {
        for subnet in &wanted.subnets {
            if let Err(refusal) = networks::check_free_in(*subnet, self.state) {
                self.problem(refusal.within(format!("network {}", wanted.name)));
            }
            let mut others = self.plan.create_networks.iter();
            let other = others.find(|n| n.subnets.iter().any(|other| overlaps(subnet, other)));
            if let Some(other) = other.map(|other| other.name.clone()) {
                self.problem(Failure::conflict(
                    ErrorCode::SubnetTaken,
                    format!("{subnet} of network {} overlaps that of network {other}", wanted.name),
                ));
            }
        }
        if let Err(refusal) = discovery::check_new(self.state, self.requester.node, &wanted) {
            self.problem(refusal);
        }
        if let Err(refusal) = lists::of_network(self.state, self.requester.node, &wanted, None) {
            self.problem(refusal);
        }
        wanted.ipv4_only_dns = Some(dns_family::is_ipv4_only(&wanted, None));
        let fields = facts::created(&facts::of_network(&wanted));
        self.change("create", "network", (wanted.name.clone(), None), fields);
        self.plan.create_networks.push(wanted);
    }

    fn update_network(&mut self, network: &Network, mut wanted: NetworkRequest) {
        let name = &network.settings.name;
        if network.removing {
            return self.problem(removing(name));
        }
        if project_of(network) != Some(self.project) {
            if self.use_other_projects_network(network, &wanted) {
                return;
            }
            let whose = match project_of(network) {
                Some(other) => format!("belongs to project {other}"),
                None => "belongs to no project".into(),
            };
            return self.problem(
                Failure::conflict(
                    ErrorCode::NotOfProject,
                    format!("network {name} already exists and {whose}, not to project {}", self.project),
                )
                .hint("set `external: true` to use the existing network, or `name:` to create one with another name"),
            );
        }
        let differences = immutable_differences(network, &wanted);
        if !differences.is_empty() {
            let advice = Advice::new(self.state, self.project);
            // A physical network has its LAN's subnet, which no second network can have.
            let mut hint = if network.body.is_physical() && keeps_subnet(network, &wanted) {
                let remove = advice.remove_command();
                format!(
                    "make the file match the network; or take the whole project down with \
                     `{remove}`, and then repeat this command"
                )
            } else {
                advice.replace_network(name)
            };
            if wanted.ipv6 == Some(false) && network.body.subnet6.is_some() {
                hint += "; or, to keep the network and resolve its names to IPv4 only, replace `enable_ipv6: false` with `x-overlayd: {ipv4_only_dns: true}`";
            }
            let refusal = Failure::conflict(
                ErrorCode::NetworkDiffers,
                format!(
                    "network {name} already exists with different settings that cannot be changed"
                ),
            )
            .hint(hint);
            return self.problem(
                differences.into_iter().fold(refusal, |r, difference| r.because_of(difference)),
            );
        }
        let settings = &network.settings;
        self.plan.notices.extend(isolation::carry_over(settings, &mut wanted));
        // Keep the labels of a network that was created through Compose or Docker.
        let theirs = settings.labels.iter().filter(|(key, _)| facts::is_engines(key));
        let mut labels: BTreeMap<_, _> = theirs.map(|(k, v)| (k.clone(), v.clone())).collect();
        labels.extend(wanted.labels.clone());
        let egress = allowed::egress(self.state, self.requester.node, &wanted.egress);
        let egress = match egress {
            Ok(egress) => egress,
            Err(refusal) => return self.problem(refusal.within(format!("network {name}"))),
        };
        let current = settings.allow_to.as_ref();
        let allow_to = match lists::of_network(self.state, self.requester.node, &wanted, current) {
            Ok(list) => list,
            Err(refusal) => return self.problem(refusal),
        };
        if current.is_some() && allow_to.is_none() {
            self.plan
                .notices
                .push(format!("network {name}: this file removes the restriction allow_to"));
        }
        let next = NetworkSettings {
            labels,
            allow_to,
            mtu: wanted.mtu,
            isolated: wanted.isolated,
            multicast: wanted.multicast,
            hosts: wanted.hosts,
            ipv4_only_dns: dns_family::is_ipv4_only(&wanted, Some(network)),
            discovery: wanted.discovery.unwrap_or(settings.discovery),
            discovery_labels: wanted
                .discovery_labels
                .as_ref()
                .unwrap_or(&settings.discovery_labels)
                .clone(),
            parents: networks::parents::requested(&wanted, &settings.parents, self.state),
            routes: wanted.routes.clone(),
            egress,
            ..settings.clone()
        };
        self.notice_kept_discovery(&next, &wanted);
        let encrypts = self.encrypts(network, &wanted);
        if next == *settings && !encrypts {
            return;
        }
        if let Err(refusal) =
            discovery::check_change(self.state, self.requester.node, settings, &next)
        {
            return self.problem(refusal);
        }
        let new = next.routes.keys().filter(|range| !settings.routes.contains_key(*range));
        let routes = networks::routes::check(self.state, new).and_then(|()| {
            let has_routes = !next.routes.is_empty() && next.routes != settings.routes;
            networks::routes::check_policy_conflict(self.state, network, has_routes, next.isolated)
        });
        if let Err(refusal) = routes {
            return self.problem(refusal.within(format!("network {name}")));
        }
        let for_hosts = next.hosts && !settings.hosts;
        if let Err(refusal) = allowed::check_reach(self.state, self.requester.node, name, for_hosts)
        {
            return self.problem(refusal);
        }
        // A manager that restricts a worker's network takes it over, so that the worker cannot lift
        // the restriction.
        let is_bound = compose::host_binding(&next.labels)
            .is_some_and(|ip| Some(ip) != compose::host_binding(&settings.labels));
        let has_new_list = next.allow_to.is_some() && current.is_none();
        let is_closed = self.requester.may_all
            && (next.isolated && !settings.isolated || is_bound || has_new_list);
        let requested_by = if is_closed { self.requester.node } else { settings.requested_by };
        let next = NetworkSettings { requested_by, ..next };
        if self.may_change("network", name, settings.requested_by) {
            let next = NetworkSettings { revision: settings.revision + 1, ..next };
            let mut fields = facts::changed(
                &facts::of_settings(settings, self.state),
                &facts::of_settings(&next, self.state),
            );
            if encrypts {
                let [before, after] = [false, true].map(|value| Some(value.to_string()));
                fields.push(FieldChange { field: "encrypted".into(), before, after });
                self.plan.encrypt_networks.push(network.id);
            }
            self.change("update", "network", (name.clone(), Some(network.id.to_string())), fields);
            self.plan.settings.push(next);
        }
    }

    /// Whether `wanted` turns a network's encryption on. An earlier release of the project may turn it
    /// off, which must not prevent a rollback.
    fn encrypts(&mut self, network: &Network, wanted: &NetworkRequest) -> bool {
        let name = &network.settings.name;
        match (network.is_encrypted(), wanted.encrypted) {
            (false, Some(true)) => {
                if let Err(refusal) = networks::require_encryption_level(self.state) {
                    self.problem(refusal.within(format!("network {name}")));
                }
                return true;
            }
            (true, Some(false)) => self.plan.notices.push(format!(
                "network {name} stays encrypted, because encryption cannot be undone"
            )),
            _ => {}
        }
        false
    }
}

/// The project that a network belongs to.
pub(super) fn project_of(network: &Network) -> Option<&str> {
    names::project_in(&network.settings.labels)
}

pub(super) fn removing(name: &str) -> Failure {
    Failure::conflict(ErrorCode::NetworkRemoving, format!("network {name} is being removed"))
}

fn in_use(name: &str, on_it: &[String]) -> Failure {
    let message = format!("network {name} is in use: {}", on_it.join(", "));
    Failure::conflict(ErrorCode::NetworkInUse, message).hint("stop or detach them first")
}

/// The immutable settings in which `wanted` differs from an existing network.
pub(super) fn immutable_differences(network: &Network, wanted: &NetworkRequest) -> Vec<String> {
    let body = &network.body;
    let driver = check::driver(wanted);
    let mode = check::mode(wanted);
    if (&body.driver, &body.mode) != (&driver.to_owned(), &mode) {
        let is = format!("its driver is {} {}", body.driver, body.mode);
        return vec![format!("{}, not {}", is.trim_end(), format!("{driver} {mode}").trim_end())];
    }
    let is_dockers = network.settings.labels.contains_key(CREATED_IN_LABEL);
    let mut differences = Vec::new();
    let given: BTreeSet<_> = wanted.subnets.iter().copied().collect();
    let families = [
        ("IPv4", body.subnet4.map(IpNet::from), wanted.ipv4),
        ("IPv6", body.subnet6.map(IpNet::from), wanted.ipv6),
    ];
    for (family, has, enabled) in families {
        let is_of = |net: &&IpNet| matches!(net, IpNet::V4(_)) == (family == "IPv4");
        let given = given.iter().find(is_of);
        match (has, given) {
            // A physical network has only the families of its given subnets. A network that Docker
            // created has only the families that were requested.
            (None, None) if body.is_physical() => {}
            // A file that does not mention IPv6 does not need it.
            (None, None) if family == "IPv6" && enabled.is_none() => {}
            (None, None) if enabled == Some(true) || enabled.is_none() && !is_dockers => {
                differences.push(format!("it has no {family}"));
            }
            (None, Some(given)) => differences.push(format!("it has no {family}, not {given}")),
            (Some(has), None) if enabled == Some(false) => {
                differences.push(format!("it has {family}, {has}"));
            }
            (Some(has), Some(given)) if has != *given => {
                differences.push(format!("its subnet is {has}, not {given}"));
            }
            _ => {}
        }
    }
    if !wanted.subnets.is_empty() && check::plan(wanted) != body.plan {
        differences.push("its gateways, ranges or reserved addresses differ".into());
    }
    if body.encrypted && wanted.encrypted == Some(false) {
        differences.push("it is encrypted".into());
    }
    match (body.internal, wanted.internal) {
        (true, false) => differences.push("it is internal".into()),
        (false, true) => differences.push("it is not internal".into()),
        _ => {}
    }
    differences
}

/// Whether a wanted subnet overlaps one that the network has.
fn keeps_subnet(network: &Network, wanted: &NetworkRequest) -> bool {
    let existing = [network.body.subnet4.map(IpNet::from), network.body.subnet6.map(IpNet::from)];
    existing
        .iter()
        .flatten()
        .any(|subnet| wanted.subnets.iter().any(|given| overlaps(subnet, given)))
}

fn overlaps(first: &IpNet, second: &IpNet) -> bool {
    first.contains(second) || second.contains(first)
}
