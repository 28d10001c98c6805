//! The definitions of a project's services, and the versions that they pass through in an update.
//!
//! | Term | Meaning |
//! |---|---|
//! | definition | A service as the agent stores it: a [`ServiceRequest`] |
//! | saved, wanted, live | The definition before the run, in the files, and in the cluster now |
//! | contract | What a definition and its containers must agree on; see [`contract`] |
//! | switch | Moves all traffic to the containers of a new contract at once, with weight rules |
//! | hold | A weight of 0 for one container, until it is ready; see [`holds`] |
//! | move | A switch in which the service changes its networks; see [`moves`] |
//! | standby network | A network that hosts keep programmed, but that ports and DNS do not prefer |
//! | rolling across networks | A change of networks without a switch; see [`rolling`] |
//! | switchover | The change of the networks' own settings in a run; see [`switchover`] |
//! | lists | The restrictions `allow_to`, `allow_from` and `sources` |

mod access;
mod comparison;
mod contracts;
mod holds;
mod moves;
mod networks;
mod openings;
mod rolling;
mod sizes;
mod switchover;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use api::compose::HOSTNAME;
use api::error::Failure;
use api::types::{
    ApplyRequest, Deployment, HealthCheck, HealthGate, NetworkRequest, PortRequest, Probe,
    RemoveRequest, Selector, ServiceRequest, Weight,
};
use compose::CLOSED_PORTS_LABEL;
use tokio::sync::Mutex;
use types::spec::AllowList;

pub(super) use self::access::clients_of;
pub(super) use self::comparison::Comparison;
pub(super) use self::holds::is_held;
use self::moves::InterruptedMoves;
pub(super) use self::openings::Targets;
pub use self::openings::check_openings;
pub(super) use self::switchover::Names;
use self::switchover::Switchover;
use super::cluster::{Cluster, STILL_IN_USE};
use crate::model::{
    ByService, CONTRACT_LABEL, Container, RUN_LABEL, ServiceName, ServicePlan, digest,
};
use crate::output::combine;
use crate::project::contract;

/// Definitions by service.
type ByName = ByService<ServiceRequest>;

/// Leaves Compose's `healthcheck` to Docker. Each container then keeps the check of its own
/// version, and a password in the command stays out of gossip.
pub(super) fn use_engine_checks(request: &mut ApplyRequest) {
    for service in &mut request.services {
        if let HealthGate::Check(HealthCheck { probe: Probe::Exec { .. }, .. }) = service.health {
            service.health = HealthGate::Engine;
        }
    }
}

/// What a request does besides applying definitions.
#[derive(Clone, Copy)]
pub(super) enum Extra<'a> {
    None,
    Prune,
    Record(&'a Deployment),
}

/// Writes definitions. Each request has all of them, because they refer to each other.
pub(super) struct Definitions<'a> {
    cluster: &'a Cluster<'a>,
    request: &'a ApplyRequest,
    /// What the cluster had before the run, without the holds and the standby networks that an
    /// interrupted run has left.
    pub(super) saved: ByName,
    /// What the files define.
    pub(super) wanted: ByName,
    live: Mutex<ByName>,
    /// The services for which `live` may be outdated, because a failed request may have taken effect.
    unconfirmed: RefCell<Names>,
    pub(super) has_changed: Cell<bool>,
    /// The value of [`RUN_LABEL`] on the containers that this run creates.
    pub(super) run_id: String,
    /// Whether a rollback has begun. The containers of this run then keep their restrictions.
    pub(super) is_rolling_back: Cell<bool>,
    /// Whether a request may have changed something. The answer to a repeated one does not tell.
    has_written: Cell<bool>,
    /// The service whose deployment record was in the last request.
    pub(super) last_recorded: RefCell<Option<String>>,
    moves: InterruptedMoves,
    switchover: Switchover,
}

/// An ID that distinguishes the containers and the saved logs of one run from those of others.
pub(super) fn new_run_id() -> String {
    digest(&[format!("{:?}", SystemTime::now()).as_bytes()])[..16].to_owned()
}

impl<'a> Definitions<'a> {
    pub(super) fn new(
        cluster: &'a Cluster<'a>,
        request: &'a ApplyRequest,
        saved: &[ServiceRequest],
    ) -> Self {
        let live = by_name(saved);
        let saved = without_leftovers(saved);
        let wanted = by_name(&request.services);
        let moves = InterruptedMoves::new(&live);
        Self {
            cluster,
            request,
            saved,
            wanted,
            live: Mutex::new(live),
            unconfirmed: RefCell::default(),
            has_changed: Cell::new(false),
            run_id: new_run_id(),
            is_rolling_back: Cell::new(false),
            has_written: Cell::new(false),
            last_recorded: RefCell::default(),
            moves,
            switchover: Switchover::default(),
        }
    }

    /// Whether the files restrict the traffic of a service, or of one of its `networks`.
    pub(super) fn restricts(&self, key: &str, networks: &BTreeSet<String>) -> bool {
        let mut networks =
            self.request.networks.iter().filter(|network| networks.contains(&network.name));
        networks.any(|network| network.allow_to.is_some() || network.isolated)
            || self.wanted.get(key).is_some_and(is_restricted)
    }

    /// The saved and the wanted definition of a planned service, if it has both.
    pub(super) fn transition(&self, plan: &ServicePlan) -> Option<Transition<'_>> {
        let (old, new) = self.saved.get(&plan.key).zip(self.wanted.get(&plan.key))?;
        Some(Transition { old, new, rolls_across_networks: plan.rolls_across_networks() })
    }

    /// The definition of a service that the cluster has now.
    pub(super) async fn live(&self, key: &str) -> Option<ServiceRequest> {
        self.live.lock().await.get(key).cloned()
    }

    /// Whether the live definition of a service has the contract of the files.
    pub(super) async fn has_wanted_contract(&self, key: &str) -> bool {
        let Some(mut live) = self.live(key).await else { return false };
        moves::remove_standby(&mut live);
        self.wanted.get(key).map(contract) == Some(contract(&live))
    }

    /// Applies one definition, unless it is live already. Containers that are held stay so, and a
    /// definition of a switch between networks gets its standby networks.
    pub(super) async fn define(&self, definition: &ServiceRequest) -> Result<(), Failure> {
        self.define_with(definition, Extra::None).await
    }

    /// As [`Self::define`]. If the definition is live already, `extra` is skipped too.
    pub(super) async fn define_with(
        &self,
        definition: &ServiceRequest,
        extra: Extra<'_>,
    ) -> Result<(), Failure> {
        let mut definition = self.with_standby(definition);
        // Compares what `apply` would send: a rollback adds the standby networks again.
        self.keep_standby(&mut definition);
        if let Some(live) = self.live.lock().await.get(&definition.name) {
            holds::copy(live, &mut definition);
            let name = ServiceName::new(&definition.name);
            if *live == definition && !self.unconfirmed.borrow().contains(&name) {
                return Ok(());
            }
        }
        self.define_all([&definition], extra).await
    }

    /// Applies these definitions.
    pub(super) async fn define_all(
        &self,
        definitions: impl IntoIterator<Item = &ServiceRequest>,
        extra: Extra<'_>,
    ) -> Result<(), Failure> {
        let mut live = self.live.lock().await;
        let mut next = live.clone();
        for definition in definitions {
            self.release_ports(&mut next, definition);
            next.insert(&definition.name, definition.clone());
        }
        self.apply(&mut live, next, extra).await
    }

    /// Removes the definition of a service, if it has one.
    pub(super) async fn remove(&self, key: &str) -> Result<(), Failure> {
        let mut live = self.live.lock().await;
        let Some(definition) = live.get(key) else { return Ok(()) };
        let project = self.request.project.clone();
        let services = [definition.name.clone()].into();
        let request = RemoveRequest { project, services, ..RemoveRequest::default() };
        self.has_written.set(true);
        self.cluster.remove(&request).await?;
        live.remove(key);
        self.has_changed.set(true);
        Ok(())
    }

    /// Removes the project's networks that neither the files nor a remaining service use.
    pub(super) async fn prune_networks(&self) -> Result<(), Failure> {
        let mut live = self.live.lock().await;
        let next = live.clone();
        self.apply(&mut live, next, Extra::Prune).await
    }

    /// Returns to the saved definitions, except for the `kept` ones.
    pub(super) async fn restore(&self, kept: ByName) -> Result<(), Failure> {
        if !self.has_written.get() {
            return Ok(());
        }
        let mut failures = Vec::new();
        let is_undone = |name: &&ServiceName| !kept.contains_key(name);
        for name in self.wanted.keys().filter(is_undone) {
            if !self.saved.contains_key(name) {
                failures.extend(self.remove(name).await.err());
            }
        }
        // The agent would retain the lists of a service that leaves a network in the same request.
        let undone = self.saved.keys().filter(is_undone).cloned().collect();
        failures.extend(self.finish_lists(&undone).await.err());
        let mut live = self.live.lock().await;
        let mut next = live.clone();
        for name in undone {
            let saved = without_switch(&self.saved[&name]);
            next.insert(&name, saved);
        }
        for (name, definition) in &kept {
            self.release_ports(&mut next, definition);
            next.insert(name, definition.clone());
        }
        failures.extend(self.apply(&mut live, next, Extra::None).await.err());
        combine(failures)
    }

    /// The services whose live definition is not the saved one.
    pub(super) async fn unrestored(&self) -> Vec<ServiceName> {
        let live = self.live.lock().await;
        let mut names = BTreeSet::from_iter(live.keys().chain(self.saved.keys()));
        names.retain(|name| live.get(name) != self.saved.get(name));
        names.into_iter().cloned().collect()
    }

    /// Takes the ports that move to `taker` from the services that have not been updated yet.
    fn release_ports(&self, all: &mut ByName, taker: &ServiceRequest) {
        for (name, other) in all.iter_mut() {
            if let Some(wanted) = self.wanted.get(name) {
                other.ports.retain(|port| publishes(wanted, port) || !publishes(taker, port));
            }
        }
    }

    /// Sends `next`, together with what the containers of other versions still need.
    async fn apply(
        &self,
        live: &mut ByName,
        mut next: ByName,
        extra: Extra<'_>,
    ) -> Result<(), Failure> {
        next.values_mut().for_each(|definition| self.keep_standby(definition));
        self.keep_restrictions(live, &mut next);
        self.send(live, next, self.current_networks(), extra).await
    }

    /// Replaces `live` with `next`. A container may start right afterwards, so a changed
    /// restriction or network is followed by [`Cluster::settle`].
    async fn send(
        &self,
        live: &mut ByName,
        next: ByName,
        networks: &[NetworkRequest],
        extra: Extra<'_>,
    ) -> Result<(), Failure> {
        let services = next.values().cloned().collect();
        // In a rollback, and while the networks' settings change, this run's containers keep the
        // restrictions that the request would lift.
        let retain_for = if self.is_rolling_back.get() || self.switchover.is_in_progress() {
            [(RUN_LABEL.to_owned(), self.run_id.clone())].into()
        } else {
            BTreeMap::new()
        };
        let request = ApplyRequest {
            project: self.request.project.clone(),
            networks: networks.to_vec(),
            services,
            prune: matches!(extra, Extra::Prune),
            deployment: match extra {
                Extra::Record(deployment) => Some(deployment.clone().into()),
                Extra::None | Extra::Prune => None,
            },
            ports_later: self.request.ports_later,
            retain_for,
            dry_run: false,
        };
        self.has_written.set(true);
        self.last_recorded
            .replace(request.deployment.as_ref().map(|record| record.service.clone()));
        let codes = if request.prune { STILL_IN_USE } else { &[] };
        let answer = self.cluster.retry_on(codes, || self.cluster.agent.apply(&request)).await;
        let answer = answer.inspect_err(|_| {
            let changed = next.iter().filter(|(name, own)| live.get(name) != Some(own));
            self.unconfirmed.borrow_mut().extend(changed.map(|(name, _)| name.clone()));
        })?;
        let was_unconfirmed = !self.unconfirmed.take().is_empty();
        if !answer.changes.is_empty() {
            self.has_changed.set(true);
        }
        let must_settle = was_unconfirmed
            || restrictions(live).ne(restrictions(&next))
            || answer.changes.iter().any(|change| change.subject == "network");
        *live = next;
        if must_settle { self.cluster.settle().await } else { Ok(()) }
    }
}

fn by_name(all: &[ServiceRequest]) -> ByName {
    all.iter().map(|service| (ServiceName::new(&service.name), service.clone())).collect()
}

/// The `live` definitions, without the holds and the standby networks of an interrupted run.
fn without_leftovers(live: &[ServiceRequest]) -> ByName {
    let mut all = by_name(live);
    for definition in all.values_mut() {
        holds::remove_all(definition);
        moves::remove_standby(definition);
    }
    all
}

/// Whether a service publishes the same host port as `port`.
fn publishes(service: &ServiceRequest, port: &PortRequest) -> bool {
    service.ports.iter().any(|own| own.published == port.published && own.protocol == port.protocol)
}

/// The lists that restrict the services' containers, with the networks on which they apply.
fn restrictions(all: &ByName) -> impl Iterator<Item = impl PartialEq> {
    all.iter().filter(|(_, service)| is_restricted(service)).map(|(name, service)| {
        let set = lists(service).enumerate().filter(|(_, list)| list.is_some());
        (name, Vec::from_iter(set), Vec::from_iter(service.networks.keys()))
    })
}

fn is_restricted(service: &ServiceRequest) -> bool {
    lists(service).any(Option::is_some)
}

fn lists(service: &ServiceRequest) -> impl Iterator<Item = &Option<BTreeSet<String>>> {
    let of_ports = service.ports.iter().map(|port| &port.sources);
    [&service.allow_to, &service.allow_from, &service.sources].into_iter().chain(of_ports)
}

/// The definitions of one service before and after an update.
#[derive(Clone, Copy)]
pub(super) struct Transition<'a> {
    pub(super) old: &'a ServiceRequest,
    pub(super) new: &'a ServiceRequest,
    /// Whether only the networks differ, and both versions serve on the shared ones.
    pub(super) rolls_across_networks: bool,
}

impl<'a> Transition<'a> {
    /// The transition of a service that does not roll across networks.
    fn new(old: &'a ServiceRequest, new: &'a ServiceRequest) -> Self {
        Self { old, new, rolls_across_networks: false }
    }

    /// Whether no definition suits both the old and the new containers.
    pub(super) fn changes_contract(self) -> bool {
        !self.rolls_across_networks && contract(self.old) != contract(self.new)
    }

    /// Whether an interrupted run has switched the definition away from a container's contract.
    pub(super) fn has_left_behind(self, container: &Container) -> bool {
        let is_foreign = |own: &str| own != contract(self.old) && own != contract(self.new);
        !self.changes_contract() && container.label(CONTRACT_LABEL).is_some_and(is_foreign)
    }

    /// The definition under which old and new containers serve together. It has the old labels.
    pub(super) fn both(self) -> ServiceRequest {
        let only_new = self.only_new();
        // An interrupted run may have switched already.
        if self.old.weights == only_new.weights {
            return only_new;
        }
        let mut both = ServiceRequest {
            labels: self.old.labels.clone(),
            swarm: self.old.swarm.clone(),
            ..self.new.clone()
        };
        // These labels describe ports and aliases, and those are the new ones.
        for key in [CLOSED_PORTS_LABEL, HOSTNAME] {
            both.labels.remove(key);
            if let Some(value) = self.new.labels.get(key) {
                both.labels.insert(key.to_owned(), value.clone());
            }
        }
        // An interrupted switch to a third version has left containers that must get no traffic.
        if let Some(rule) = switch_rule(self.old)
            && rule.weight == 0
            && *rule != self.weight_of_new(0)
        {
            both.weights.insert(0, rule.clone());
        }
        self.on_shared_networks(self.widen(both))
    }

    /// The old definition, without traffic for the containers of the new contract.
    pub(super) fn only_old(self) -> ServiceRequest {
        let mut old = without_switch(self.old);
        old.weights.insert(0, self.weight_of_new(0));
        // The old probe would mark the new containers as unhealthy.
        if matches!(old.health, HealthGate::Check(_)) && old.health != self.new.health {
            old.health = HealthGate::Engine;
        }
        self.on_both_networks(self.widen(old))
    }

    /// Extends a definition with restrictions to the networks of both versions, so that containers
    /// of either can start under it.
    pub(super) fn on_both_networks(self, mut definition: ServiceRequest) -> ServiceRequest {
        if definition.allow_to.is_some() || definition.allow_from.is_some() {
            moves::add_networks(&mut definition, self.old);
            moves::add_networks(&mut definition, self.new);
        }
        definition
    }

    /// The new definition, with traffic only for the containers of the new contract.
    pub(super) fn only_new(self) -> ServiceRequest {
        let weights =
            vec![self.weight_of_new(1), Weight { backends: Selector::default(), weight: 0 }];
        self.widen(ServiceRequest { weights, ..self.new.clone() })
    }

    /// Allows the placements and the outbound destinations of both versions, and the new clients
    /// on the ports of both.
    fn widen(self, definition: ServiceRequest) -> ServiceRequest {
        let Self { old, new, .. } = self;
        let is_anywhere = old.nodes.is_empty() || new.nodes.is_empty();
        let nodes = if is_anywhere { BTreeSet::new() } else { &old.nodes | &new.nodes };
        let both = old.allow_to.as_ref().zip(new.allow_to.as_ref()).map(|(old, new)| old | new);
        let both = both.filter(|both| AllowList::parse(both).is_ok());
        // A first list applies at once, because the new containers need it from their first packet.
        let allow_to = both.or_else(|| new.allow_to.clone());
        let one_replica = old.one_replica && new.one_replica;
        let allow_from = clients_of(new, old);
        ServiceRequest { nodes, one_replica, allow_to, allow_from, ..definition }
    }

    fn weight_of_new(self, weight: u16) -> Weight {
        let labels = [(CONTRACT_LABEL.to_owned(), contract(self.new))].into();
        Weight { backends: Selector { labels, ..Selector::default() }, weight }
    }
}

/// A definition without the weights that an interrupted switch has left in it.
pub(super) fn without_switch(definition: &ServiceRequest) -> ServiceRequest {
    let weights = match switch_rule(definition) {
        None => definition.weights.clone(),
        Some(Weight { weight: 0, .. }) => definition.weights[1..].to_vec(),
        Some(_) => Vec::new(),
    };
    ServiceRequest { weights, ..definition.clone() }
}

/// The weight of the new contract's containers, if the definition belongs to a switch.
fn switch_rule(definition: &ServiceRequest) -> Option<&Weight> {
    definition.weights.first().filter(|rule| rule.backends.labels.contains_key(CONTRACT_LABEL))
}

#[cfg(test)]
mod tests {
    use api::client::Client;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy, sink};
    use tokio::net::UnixListener;

    use super::*;
    use crate::output::Output;

    /// The API paths that are called to define `new`, if the agent reports a change of `subject`.
    async fn calls(old: &ServiceRequest, new: &ServiceRequest, subject: &str) -> Vec<String> {
        let directory = tempfile::tempdir().expect("a directory");
        let client = Client::new(directory.path().join("api.sock"));
        let (listener, mut paths) = (UnixListener::bind(client.socket()).expect("free"), vec![]);
        let change = serde_json::json!({"action": "update", "subject": subject, "name": "a"});
        let applied = serde_json::json!({"applied": true, "changes": [change]}).to_string();
        let agent = async {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut stream, mut line) = (BufReader::new(stream), String::new());
                stream.read_line(&mut line).await.expect("a request");
                paths.extend(line.split(' ').nth(1).map(String::from));
                let body = if line.contains("apply") { &applied } else { "[]" };
                let reply =
                    format!("HTTP/1.0 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                stream.write_all(reply.as_bytes()).await.expect("an open connection");
                copy(&mut stream, &mut sink()).await.expect("the rest of the request");
            }
        };
        let cluster = Cluster::new(&client, "shop", Output(&|_, _| ()));
        let request = ApplyRequest::default();
        let definitions = Definitions::new(&cluster, &request, std::slice::from_ref(old));
        tokio::select! {
            () = agent => {}
            result = definitions.define(new) => result.expect("applied"),
        }
        paths
    }

    #[tokio::test]
    async fn only_a_changed_restriction_waits_for_all_hosts() {
        let (open, moved) = (web("a", "b", "h1"), web("a", "b", "h2"));
        let outbound = ServiceRequest { allow_to: Some([].into()), ..open.clone() };
        let inbound = ServiceRequest { sources: Some([].into()), ..open.clone() };
        let settled = ["/v1/apply", "/v1/settle"];
        for (old, new) in [(&open, &outbound), (&outbound, &inbound), (&inbound, &open)] {
            assert_eq!(calls(old, new, "service").await, settled);
        }
        assert_eq!(calls(&open, &moved, "network").await, settled);
        assert_eq!(calls(&open, &moved, "service").await, ["/v1/apply"]);
    }

    #[test]
    fn a_service_is_restricted_by_its_own_lists_and_by_its_own_networks() {
        let service = |name: &str| ServiceRequest { name: name.into(), ..Default::default() };
        let network = |name: &str| NetworkRequest { name: name.into(), ..Default::default() };
        let port = PortRequest { sources: Some([].into()), ..PortRequest::to(80) };
        let services = vec![
            service("open"),
            ServiceRequest { allow_to: Some([].into()), ..service("Worker") },
            ServiceRequest { ports: vec![port], ..service("admin") },
        ];
        let networks = vec![
            network("plain"),
            NetworkRequest { allow_to: Some([].into()), ..network("listed") },
            NetworkRequest { isolated: true, ..network("isolated") },
        ];
        let request = ApplyRequest { services, networks, ..ApplyRequest::default() };
        let client = Client::new("unused.sock");
        let cluster = Cluster::new(&client, "shop", Output(&|_, _| ()));
        let definitions = Definitions::new(&cluster, &request, &request.services);
        let restricts = |key, network: &str| definitions.restricts(key, &[network.into()].into());
        assert!(!restricts("open", "plain"));
        assert!(restricts("Worker", "plain") && restricts("admin", "plain"));
        assert!(restricts("open", "listed") && restricts("open", "isolated"));
    }

    fn web(label: &str, value: &str, node: &str) -> ServiceRequest {
        let labels = [(label.to_owned(), value.to_owned())].into();
        ServiceRequest { labels, nodes: [node.to_owned()].into(), ..ServiceRequest::default() }
    }

    #[test]
    fn new_containers_start_under_the_new_lists_on_their_own_network() {
        let on = |network: &str| [(network.to_owned(), Default::default())].into();
        let old = ServiceRequest { networks: on("old"), ..web("traefik.port", "80", "h1") };
        let (allow_to, allow_from) = (Some([].into()), Some([].into()));
        let new = ServiceRequest { networks: on("new"), allow_to, allow_from, ..old.clone() };
        let transition = Transition::new(&old, &new);
        for step in [transition.both(), transition.only_old(), transition.only_new()] {
            assert_eq!((&step.allow_to, &step.allow_from), (&new.allow_to, &new.allow_from));
            assert!(step.networks.contains_key("new"));
        }
    }

    #[test]
    fn a_client_reaches_the_ports_of_both_versions_during_an_update() {
        let list = |texts: &str| Some(texts.split(' ').map(String::from).collect());
        let old = ServiceRequest { allow_from: list("api:80 gone:80"), ..web("a", "b", "h1") };
        let new = ServiceRequest { allow_from: list("api:81"), ..old.clone() };
        let transition = Transition::new(&old, &new);
        for step in [transition.both(), transition.only_old(), transition.only_new()] {
            assert_eq!(step.allow_from, list("api:80 api:81"));
        }
    }

    #[test]
    fn both_versions_serve_under_the_old_labels_on_the_nodes_of_either() {
        let old = web("traefik.rule", "a", "h1");
        let new = ServiceRequest { one_replica: true, ..web("traefik.rule", "b", "h2") };
        let transition = Transition::new(&old, &new);
        assert!(!transition.changes_contract());
        let both = transition.both();
        assert_eq!((both.labels, both.nodes.len(), both.one_replica), (old.labels, 2, false));
    }

    #[test]
    fn a_new_hostname_applies_before_its_containers_start() {
        let (old, new) = (web(HOSTNAME, "old", "h1"), web(HOSTNAME, "new", "h1"));
        assert_eq!(Transition::new(&old, &new).both().labels, new.labels);
    }

    #[test]
    fn an_interrupted_switch_resumes_on_the_same_side() {
        let (old, new) = (web("traefik.port", "80", "h1"), web("traefik.port", "81", "h1"));
        let transition = Transition::new(&old, &new);
        assert!(transition.changes_contract());
        let (before, after) = (transition.only_old(), transition.only_new());
        assert_eq!(Transition::new(&before, &new).only_old(), before);
        assert_eq!(Transition::new(&after, &new).both(), after);
        assert_eq!([without_switch(&before), without_switch(&after)], [old, new]);
    }
}
