//! Turns a seed into a first model and the steps that change it, and lists the pairs of features
//! that they cover.

use std::collections::{BTreeMap, BTreeSet};

use super::connections::hosts;
use super::model::{
    AllowedClient, Binding, CLIENTS, Container, DESTINATIONS, Destination, Model, Network,
    NetworkSettings, SERVICES, SOURCES, Service,
};
use crate::dice::Dice;

pub(super) struct Plan {
    pub(super) start: Model,
    pub(super) steps: Vec<Step>,
}

/// One command. An edit changes one key, because hosts may apply two changes in either order, and
/// the state between them can allow what both ends deny.
#[derive(Clone, Debug)]
pub(super) enum Step {
    EditService(usize, ServiceEdit),
    EditNetwork(Network, NetworkEdit),
    /// Leaves a service on this network only. Its containers stay where they are.
    Move(usize, Network),
    Start(Container),
    Drain {
        container: usize,
        is_drained: bool,
    },
    Remove {
        service: usize,
        by_pruning: bool,
    },
    /// Applies a removed service again.
    Restore(usize),
    RestartAgent {
        host: u8,
        is_killed: bool,
        has_fast_path: bool,
    },
    KillKeeper {
        host: u8,
    },
}

#[derive(Clone, Debug)]
pub(super) enum ServiceEdit {
    AllowFrom(Option<Vec<AllowedClient>>),
    AllowTo(Option<Vec<Destination>>),
    Sources(Option<Vec<&'static str>>),
    Port(Binding, bool),
}

#[derive(Clone, Debug)]
pub(super) enum NetworkEdit {
    Isolated(bool),
    AllowTo(Option<Vec<Destination>>),
}

/// A property of a service, or a kind of step that affects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Feature {
    Encrypted,
    Isolated,
    AllowFrom,
    AllowTo,
    NetworkAllowTo,
    Sources,
    Port(Binding),
    TwoNetworks,
    Ipv6,
    FastPath,
    NoFastPath,
    Step(Action),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Edit,
    Move,
    Drain,
    Remove,
    RestartAgent,
    KillKeeper,
}

const ACTIONS: [Action; 6] = [
    Action::Edit,
    Action::Move,
    Action::Drain,
    Action::Remove,
    Action::RestartAgent,
    Action::KillKeeper,
];
const ACTIONS_PER_SEED: usize = 4;

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let dice = &mut Dice(seed);
        let start = first_model(dice);
        let (mut model, mut steps) = (start.clone(), Vec::new());
        // Edits have the most variants, so they are drawn more often.
        let mut actions = [&ACTIONS[..], &[Action::Edit; 2]].concat();
        if model.networks.len() == 1 {
            actions.retain(|action| *action != Action::Move);
        }
        for _ in 0..ACTIONS_PER_SEED {
            let action = actions.swap_remove(dice.roll(actions.len()));
            for step in draw_steps(dice, &model, action) {
                model.apply(&step);
                steps.push(step);
            }
        }
        Self { start, steps }
    }

    /// The pairs that meet in one service: two of its properties, or one of them and a step.
    pub(super) fn pairs(&self) -> BTreeSet<(Feature, Feature)> {
        let (mut model, mut pairs) = (self.start.clone(), BTreeSet::new());
        for step in &self.steps {
            for service in (0..SERVICES.len()).filter(|n| !model.services[*n].is_removed) {
                let mut features = features(&model, service);
                features.extend(step.action_on(&model, service).map(Feature::Step));
                pairs.extend(pairs_of(&features));
            }
            model.apply(step);
        }
        pairs
    }
}

/// Every pair of two properties, or of a property and a step.
pub(super) fn all_pairs() -> BTreeSet<(Feature, Feature)> {
    use Feature::{
        AllowFrom, AllowTo, Encrypted, FastPath, Ipv6, Isolated, NetworkAllowTo, NoFastPath,
        Sources, TwoNetworks,
    };
    let lists = [Isolated, AllowFrom, AllowTo, NetworkAllowTo, Sources];
    let paths = [Encrypted, TwoNetworks, Ipv6, FastPath, NoFastPath];
    let properties = [lists, paths, Binding::ALL.map(Feature::Port)].concat();
    let with = |action| pairs_of(&[&properties[..], &[Feature::Step(action)]].concat());
    ACTIONS.into_iter().flat_map(with).collect()
}

fn pairs_of(features: &[Feature]) -> Vec<(Feature, Feature)> {
    let all = features.iter().flat_map(|a| features.iter().map(move |b| (*a, *b)));
    all.filter(|(a, b)| a < b).collect()
}

fn features(model: &Model, index: usize) -> Vec<Feature> {
    let service = &model.services[index];
    let networks = || service.networks.iter().map(|network| &model.networks[network]);
    let containers = model.containers.iter().filter(|container| container.service == index);
    let paths: Vec<_> = containers.map(|container| model.fast_path_of(container.host)).collect();
    let ports = service.ports.iter().map(|(binding, is_set)| (Feature::Port(*binding), *is_set));
    let features = [
        (Feature::Encrypted, networks().any(|network| network.is_encrypted)),
        (Feature::Isolated, networks().any(|network| network.is_isolated)),
        (Feature::AllowFrom, service.allow_from.is_some()),
        (Feature::AllowTo, service.allow_to.is_some()),
        (Feature::NetworkAllowTo, networks().any(|network| network.allow_to.is_some())),
        (Feature::Sources, service.sources.is_some() && service.ports.values().any(|set| *set)),
        (Feature::TwoNetworks, service.networks.len() == 2),
        (Feature::Ipv6, model.has_ipv6),
        (Feature::FastPath, paths.contains(&true)),
        (Feature::NoFastPath, paths.contains(&false)),
    ];
    features.into_iter().chain(ports).filter_map(|(feature, has)| has.then_some(feature)).collect()
}

impl Step {
    /// What this step does to a service, if anything.
    fn action_on(&self, model: &Model, index: usize) -> Option<Action> {
        let runs_on = |host| model.containers.iter().any(|c| (c.service, c.host) == (index, host));
        let (action, is_affected) = match *self {
            Self::EditService(service, _) => (Action::Edit, service == index),
            Self::EditNetwork(network, _) => {
                (Action::Edit, model.services[index].networks.contains(&network))
            }
            Self::Move(service, _) => (Action::Move, service == index),
            Self::Drain { container, .. } => {
                (Action::Drain, model.containers[container].service == index)
            }
            Self::Remove { service, .. } => (Action::Remove, service == index),
            Self::RestartAgent { host, .. } => (Action::RestartAgent, runs_on(host)),
            Self::KillKeeper { host } => (Action::KillKeeper, runs_on(host)),
            Self::Start(_) | Self::Restore(_) => return None,
        };
        is_affected.then_some(action)
    }
}

impl Model {
    pub(super) fn apply(&mut self, step: &Step) {
        match step.clone() {
            Step::EditService(service, edit) => {
                let service = &mut self.services[service];
                match edit {
                    ServiceEdit::AllowFrom(list) => service.allow_from = list,
                    ServiceEdit::AllowTo(list) => service.allow_to = list,
                    ServiceEdit::Sources(list) => service.sources = list,
                    ServiceEdit::Port(binding, is_set) => service.ports.extend([(binding, is_set)]),
                }
            }
            Step::EditNetwork(network, edit) => {
                let network = self.networks.get_mut(&network).expect("a network of the model");
                match edit {
                    NetworkEdit::Isolated(is_isolated) => network.is_isolated = is_isolated,
                    NetworkEdit::AllowTo(list) => network.allow_to = list,
                }
            }
            Step::Move(service, network) => self.services[service].networks = [network].into(),
            Step::Start(container) => self.containers.push(container),
            Step::Drain { container, is_drained } => {
                self.containers[container].is_drained = is_drained;
            }
            Step::Remove { service, .. } => self.services[service].is_removed = true,
            Step::Restore(service) => self.services[service].is_removed = false,
            Step::RestartAgent { host, has_fast_path, .. } => {
                self.has_fast_path[usize::from(host) - 1] = has_fast_path;
            }
            Step::KillKeeper { .. } => {}
        }
    }

    pub(super) fn fast_path_of(&self, host: u8) -> bool {
        self.has_fast_path[usize::from(host) - 1]
    }
}

fn first_model(dice: &mut Dice) -> Model {
    let mut networks = BTreeMap::new();
    for network in [Network::Front].into_iter().chain((dice.roll(4) > 0).then_some(Network::Back)) {
        let (is_encrypted, is_isolated) = (toss(dice), toss(dice));
        let allow_to = (dice.roll(3) == 0).then(|| subset(dice, &DESTINATIONS));
        networks.insert(network, NetworkSettings { is_encrypted, is_isolated, allow_to });
    }
    let all: Vec<_> = networks.keys().copied().collect();
    let mut services = Vec::new();
    for index in 0..SERVICES.len() {
        // The first service keeps every network in use.
        let has_all = index == 0 || dice.roll(4) == 0;
        let networks = if has_all { all.clone() } else { vec![dice.pick(&all)] };
        services.push(Service {
            is_removed: false,
            networks: networks.into_iter().collect(),
            allow_from: toss(dice).then(|| subset(dice, &CLIENTS)),
            allow_to: toss(dice).then(|| subset(dice, &DESTINATIONS)),
            sources: toss(dice).then(|| subset(dice, &SOURCES)),
            ports: (0..2).map(|_| (dice.pick(&Binding::ALL), dice.roll(4) > 0)).collect(),
        });
    }
    // The first service runs on both hosts, so that every network has a tunnel.
    let mut places: Vec<_> = hosts().map(|host| (0, host)).collect();
    places.extend((1..SERVICES.len()).map(|service| (service, any_host(dice))));
    let container = |(service, host): (usize, u8)| {
        let networks = services[service].networks.clone();
        Container { service, host, networks, is_drained: false }
    };
    let containers = places.into_iter().map(container).collect();
    let (has_ipv6, has_fast_path) = (dice.roll(3) > 0, [toss(dice), toss(dice)]);
    Model { has_ipv6, has_fast_path, networks, services, containers }
}

fn draw_steps(dice: &mut Dice, model: &Model, action: Action) -> Vec<Step> {
    let live: Vec<_> = (0..SERVICES.len()).filter(|n| !model.services[*n].is_removed).collect();
    let (index, host) = (dice.pick(&live), any_host(dice));
    let service = &model.services[index];
    match action {
        Action::Edit => vec![draw_edit(dice, model, index)],
        Action::Move => {
            let is_a_change = |network: &Network| service.networks != [*network].into();
            let networks: Vec<_> = model.networks.keys().copied().filter(is_a_change).collect();
            let network = dice.pick(&networks);
            let container =
                Container { service: index, host, networks: [network].into(), is_drained: false };
            let start = (!service.networks.contains(&network)).then_some(Step::Start(container));
            [Step::Move(index, network)].into_iter().chain(start).collect()
        }
        Action::Drain => {
            let is_backend = |container: &usize| {
                let container = &model.containers[*container];
                container.service == index && !container.networks.is_disjoint(&service.networks)
            };
            let backends: Vec<_> = (0..model.containers.len()).filter(is_backend).collect();
            let container = dice.pick(&backends);
            let undo = (dice.roll(3) == 0).then_some(Step::Drain { container, is_drained: false });
            [Step::Drain { container, is_drained: true }].into_iter().chain(undo).collect()
        }
        Action::Remove => {
            let remove = Step::Remove { service: index, by_pruning: toss(dice) };
            [remove].into_iter().chain(toss(dice).then_some(Step::Restore(index))).collect()
        }
        Action::RestartAgent => {
            vec![Step::RestartAgent { host, is_killed: toss(dice), has_fast_path: toss(dice) }]
        }
        Action::KillKeeper => vec![Step::KillKeeper { host }],
    }
}

fn draw_edit(dice: &mut Dice, model: &Model, index: usize) -> Step {
    let service = &model.services[index];
    let network = dice.pick(&Vec::from_iter(service.networks.iter().copied()));
    let (binding, is_set) = dice.pick(&Vec::from_iter(service.ports.clone()));
    let settings = &model.networks[&network];
    let of_service = |edit| Step::EditService(index, edit);
    let of_network = |edit| Step::EditNetwork(network, edit);
    match dice.roll(6) {
        0 => {
            of_service(ServiceEdit::AllowFrom(edited(dice, service.allow_from.as_ref(), &CLIENTS)))
        }
        1 => {
            of_service(ServiceEdit::AllowTo(edited(dice, service.allow_to.as_ref(), &DESTINATIONS)))
        }
        2 => of_service(ServiceEdit::Sources(edited(dice, service.sources.as_ref(), &SOURCES))),
        3 => of_service(ServiceEdit::Port(binding, !is_set)),
        4 => of_network(NetworkEdit::Isolated(!settings.is_isolated)),
        _ => of_network(NetworkEdit::AllowTo(edited(
            dice,
            settings.allow_to.as_ref(),
            &DESTINATIONS,
        ))),
    }
}

/// Adds, replaces or removes a list.
fn edited<T: Copy>(dice: &mut Dice, list: Option<&Vec<T>>, entries: &[T]) -> Option<Vec<T>> {
    (list.is_none() || dice.roll(3) > 0).then(|| subset(dice, entries))
}

/// About half of the entries, or sometimes none.
fn subset<T: Copy>(dice: &mut Dice, entries: &[T]) -> Vec<T> {
    let is_empty = dice.roll(8) == 0;
    entries.iter().copied().filter(|_| !is_empty && toss(dice)).collect()
}

fn any_host(dice: &mut Dice) -> u8 {
    dice.pick(&Vec::from_iter(hosts()))
}

fn toss(dice: &mut Dice) -> bool {
    dice.roll(2) == 0
}
