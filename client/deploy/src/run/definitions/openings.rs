//! Refuses a change of networks that would lift a service's restrictions.
//!
//! Policies, `isolated` and a network's `allow_to` stay with their network. Both versions of a
//! service are therefore compared under the networks' settings after the run, so that a restriction
//! which the files lift in place does not count.

mod remedy;
mod targets;

use api::client::Client;
use api::compose::SERVICE;
use api::error::Failure;
use api::text::some_of;
use api::types::{ApplyRequest, NetworkRequest, Policy, PortRequest, Published, ServiceRequest};
use types::spec::Party;

use self::remedy::Remedy;
use self::targets::Planned;
pub(in crate::run) use self::targets::Targets;
use super::comparison::has_same_networks;
use super::{ByName, Comparison};
use crate::model::network_names;
use crate::output::Output;
use crate::run::cluster::Cluster;

/// The three kinds of restriction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Clients,
    Destinations,
    Sources,
}

impl Kind {
    fn for_policy(policy: &Policy) -> Self {
        match (&policy.allow_to, &policy.sources) {
            (Some(_), _) => Self::Destinations,
            (None, Some(_)) => Self::Sources,
            (None, None) => Self::Clients,
        }
    }
}

/// The party that a policy restricts.
fn target(policy: &Policy) -> &str {
    if policy.allow_to.is_some() { &policy.from } else { &policy.to }
}

/// A restriction that a service would lose.
struct Opening<'a> {
    kind: Kind,
    /// The network on which the restriction would have to be repeated.
    network: &'a NetworkRequest,
    /// The old networks that have the restriction as a setting.
    settings: Vec<&'a NetworkRequest>,
    /// The policies that have it.
    policies: Vec<&'a Policy>,
}

/// A service whose networks change.
struct Move<'a> {
    project: &'a str,
    key: &'a str,
    /// Its new containers.
    planned: &'a Planned,
    old: &'a ServiceRequest,
    new: &'a ServiceRequest,
    /// All definitions. Unlike those of `comparison`, they refer to networks only by name.
    saved: &'a ByName,
    wanted: &'a ByName,
    comparison: &'a Comparison,
    targets: &'a Targets,
    /// The policies that commands have created.
    policies: &'a [Policy],
}

/// Makes a deployment's check of a change of networks for `overlayd apply`.
///
/// # Errors
/// A service of `request` would be less restricted on its new networks, or the agent fails.
pub async fn check_openings(
    client: &Client,
    stack: &compose::Stack,
    request: &ApplyRequest,
) -> Result<(), Failure> {
    let cluster = Cluster::new(client, &stack.project, Output(&|_, _| ()));
    let live = client.project(&stack.project).await?.services;
    // `apply` does not know the images of the live services, so it cannot rule out a rename.
    let defined = &stack.startup.defined;
    let comparison = Comparison::read(&cluster, &live, request, defined, |_, _| true).await?;
    if comparison.moves.is_empty() {
        return Ok(());
    }
    let targets = Targets::for_stack(stack, client.endpoints(false).await?);
    comparison.check_openings(&cluster, &targets, Some(stack)).await
}

impl Comparison {
    /// Fails if a planned service would be less restricted on its new networks. `files` is `None` for
    /// a saved release, which the user cannot edit.
    pub(in crate::run) async fn check_openings(
        &self,
        cluster: &Cluster<'_>,
        targets: &Targets,
        files: Option<&compose::Stack>,
    ) -> Result<(), Failure> {
        if self.moves.is_empty() {
            return Ok(());
        }
        let mut policies = cluster.retry(|| cluster.agent.policies()).await?;
        policies.retain(|policy| policy.set_by.is_none() && policy.retained_from.is_none());

        let mut failure =
            Failure::new("the change of networks would lift restrictions, so nothing was changed");
        let mut remedy = Remedy::new(files, &self.networks.created);
        let saved = self.networks.with_names(&self.saved);
        let wanted = self.networks.with_names(&self.wanted);
        for (key, planned) in &targets.planned {
            for (old, new) in self.moves.iter().filter(|(_, new)| key.eq_ignore_ascii_case(new)) {
                if has_same_networks(&saved[old], &wanted[new]) {
                    continue;
                }
                let moved = Move {
                    project: cluster.project,
                    key,
                    planned,
                    old: &saved[old],
                    new: &wanted[new],
                    saved: &saved,
                    wanted: &wanted,
                    comparison: self,
                    targets,
                    policies: &policies,
                };
                for opening in moved.openings() {
                    failure = failure.because_of(opening.describe(&moved.subject()));
                    remedy.add(&moved, &opening);
                }
            }
        }
        if failure.causes.is_empty() { Ok(()) } else { Err(failure.hint(remedy.text())) }
    }
}

impl<'a> Move<'a> {
    fn is_renamed(&self) -> bool {
        !self.old.name.eq_ignore_ascii_case(&self.new.name)
    }

    /// The service, as a refusal names it.
    fn subject(&self) -> String {
        if self.is_renamed() {
            format!("{} (in place of {})", self.key, self.old.name)
        } else {
            self.key.to_owned()
        }
    }

    fn openings(&self) -> Vec<Opening<'a>> {
        let mut openings = self.lost_isolations();
        openings.extend(self.lost_destinations());
        openings.extend(self.lost_sources());
        openings
    }

    /// Isolation applies per network, so each network that the service joins needs its own. A service
    /// that keeps its closed networks and has an open one may join further open overlay networks of
    /// its project.
    fn lost_isolations(&self) -> Vec<Opening<'a>> {
        let old = self.attached(self.old);
        let settings = Vec::from_iter(old.iter().copied().filter(|network| network.isolated));
        let policies = self.policies_on(&old, Kind::Clients);
        if settings.is_empty() && policies.is_empty() {
            return Vec::new();
        }
        let stays_closed = |network: &NetworkRequest| {
            network.isolated
                || self.new.allow_from.is_some() && !network.is_physical()
                || !self.kept_on(&[network], Kind::Clients).is_empty()
        };
        let (closed, open): (Vec<&NetworkRequest>, Vec<&NetworkRequest>) =
            old.iter().copied().partition(|network| {
                network.isolated || !self.policies_on(&[*network], Kind::Clients).is_empty()
            });
        let leaves_closed = self.left().iter().any(|network| closed.contains(network));
        let mut openings = Vec::new();
        for network in self.attached(self.new) {
            let needs_isolation = if old.contains(&network) {
                self.is_renamed() && closed.contains(&network)
            } else if leaves_closed {
                true
            } else {
                let gains_clients = open.is_empty()
                    || network.is_physical()
                    || !self.comparison.networks.is_own(network)
                    || self.admits_peer(network, &closed, &open);
                let interrupted = &self.comparison.interrupted;
                gains_clients && !interrupted.is_open_on_standby(&self.old.name, &network.name)
            };
            if needs_isolation && !stays_closed(network) {
                let (settings, policies) = (settings.clone(), policies.clone());
                openings.push(Opening { kind: Kind::Clients, network, settings, policies });
            }
        }
        openings
    }

    /// Whether `network` connects a service of the project that so far reaches this one only on
    /// `closed` networks.
    fn admits_peer(
        &self,
        network: &NetworkRequest,
        closed: &[&NetworkRequest],
        open: &[&NetworkRequest],
    ) -> bool {
        self.saved.values().any(|peer| {
            is_on_any(peer, closed)
                && !is_on_any(peer, open)
                && self.wanted.get(&peer.name).is_some_and(|next| is_on_any(next, &[network]))
        })
    }

    /// An outbound list on any network restricts the whole container.
    fn lost_destinations(&self) -> Option<Opening<'a>> {
        let [old, new] = [self.old, self.new].map(|version| self.attached(version));
        if self.new.allow_to.is_some()
            || new.iter().any(|network| network.allow_to.is_some())
            || !self.kept_on(&new, Kind::Destinations).is_empty()
        {
            return None;
        }
        let policies = self.policies_on(&self.left(), Kind::Destinations);
        let settings = old.into_iter().filter(|network| network.allow_to.is_some()).collect();
        self.opening(Kind::Destinations, settings, policies)
    }

    /// A source list on any network restricts the ports that it names.
    fn lost_sources(&self) -> Option<Opening<'a>> {
        let kept = self.kept_on(&self.attached(self.new), Kind::Sources);
        let loses_list = |port: &PortRequest, lost: &Policy| {
            let has_own = port.sources.is_some() || self.new.sources.is_some();
            covers(lost, port) && !has_own && !kept.iter().any(|policy| covers(policy, port))
        };
        let mut policies = self.policies_on(&self.left(), Kind::Sources);
        policies.retain(|lost| self.new.ports.iter().any(|port| loses_list(port, lost)));
        self.opening(Kind::Sources, Vec::new(), policies)
    }

    /// The loss of a list that any overlay network of the new version can have.
    fn opening(
        &self,
        kind: Kind,
        settings: Vec<&'a NetworkRequest>,
        policies: Vec<&'a Policy>,
    ) -> Option<Opening<'a>> {
        // One physical network rules out an outbound list, so the remedy must name that one.
        let is_preferred =
            |own: &&NetworkRequest| own.is_physical() == (kind == Kind::Destinations);
        let network = self.attached(self.new).into_iter().max_by_key(is_preferred)?;
        let is_lost = !settings.is_empty() || !policies.is_empty();
        is_lost.then_some(Opening { kind, network, settings, policies })
    }

    fn attached(&self, version: &ServiceRequest) -> Vec<&'a NetworkRequest> {
        let networks = &self.comparison.networks.after;
        network_names(version).iter().filter_map(|name| networks.get(name)).collect()
    }

    /// The old networks whose policies may no longer apply: those that the new version lacks, or all
    /// after a rename.
    fn left(&self) -> Vec<&'a NetworkRequest> {
        let mut old = self.attached(self.old);
        old.retain(|network| self.is_renamed() || !is_on_any(self.new, &[*network]));
        old
    }

    /// The policies of these networks that restrict any container of the service.
    fn policies_on(&self, networks: &[&NetworkRequest], kind: Kind) -> Vec<&'a Policy> {
        let applies = |policy: &&Policy| {
            Kind::for_policy(policy) == kind
                && networks.iter().any(|network| network.name.eq_ignore_ascii_case(&policy.network))
                && (self.is_whole_target(policy, self.old)
                    || self.is_whole_target(policy, self.new)
                    || self.has_target(policy))
        };
        self.policies.iter().filter(applies).collect()
    }

    /// The policies of these networks that restrict every container of the new version.
    fn kept_on(&self, networks: &[&NetworkRequest], kind: Kind) -> Vec<&'a Policy> {
        let mut policies = self.policies_on(networks, kind);
        policies.retain(|policy| self.is_whole_target(policy, self.new));
        policies
    }

    /// Whether a policy restricts every container of a `version` on its network.
    fn is_whole_target(&self, policy: &Policy, version: &ServiceRequest) -> bool {
        match target(policy).parse() {
            Ok(Party::Everyone) => true,
            Ok(Party::Named(name)) => {
                let attachments = version.networks.iter();
                let attachments = attachments
                    .filter(|(network, _)| network.eq_ignore_ascii_case(&policy.network));
                let aliases = attachments.flat_map(|(_, attachment)| &attachment.aliases);
                let full_name = format!("{}_{}", self.project, version.name);
                let mut names = aliases.chain([&version.name, &full_name]);
                names.any(|own| own.eq_ignore_ascii_case(&name))
            }
            // The version before a rename had its own name in this label.
            Ok(Party::Labelled(key, value))
                if key == SERVICE && !version.name.eq_ignore_ascii_case(&self.new.name) =>
            {
                value.eq_ignore_ascii_case(&version.name)
            }
            Ok(Party::Labelled(key, value)) => self.planned.labels.get(&key) == Some(&value),
            Err(_) => false,
        }
    }

    /// Whether a policy names one of the service's containers, which need not exist now.
    fn has_target(&self, policy: &Policy) -> bool {
        let Ok(party) = target(policy).parse() else { return false };
        if let Party::Named(name) = &party
            && self.planned.may_have_name(self.project, &self.old.name, name)
        {
            return true;
        }
        self.targets.present.iter().any(|container| {
            container.service.eq_ignore_ascii_case(&self.old.name) && container.matches(&party)
        })
    }
}

fn is_on_any(service: &ServiceRequest, networks: &[&NetworkRequest]) -> bool {
    let names = network_names(service);
    networks.iter().any(|network| names.contains(&network.name.to_lowercase()))
}

/// Whether a source policy may apply to a port. The number of a dynamic one is not known here.
fn covers(policy: &Policy, port: &PortRequest) -> bool {
    let Published::Fixed(first) = port.published else { return true };
    let last = first.saturating_add(port.count.saturating_sub(1));
    let mut ranges = policy.ports.iter().filter(|range| range.protocol == port.protocol);
    policy.ports.is_empty() || ranges.any(|range| range.first <= last && first <= range.last)
}

impl Opening<'_> {
    fn describe(&self, key: &str) -> String {
        let of_settings = self.settings.iter().map(|network| &network.name);
        let mut old =
            Vec::from_iter(of_settings.chain(self.policies.iter().map(|policy| &policy.network)));
        old.sort();
        old.dedup();
        let old = some_of(&old);
        match self.kind {
            Kind::Clients => format!(
                "{key} is isolated on {old}, but would be open to every client on {}",
                self.network.name
            ),
            Kind::Destinations => {
                format!("{key} would lose the outbound list that it has on {old}")
            }
            Kind::Sources => {
                format!("the ports of {key} would lose the source list that they have on {old}")
            }
        }
    }
}
