//! Property tests of scoping: a plan computed within a scope has the same effect as one computed
//! from the full states.

use proptest::strategy::ValueTree;

use super::*;
use crate::scope::Scope;

/// `intent`, with the parts that `takes` selects copied from `other`.
fn mixed(mut intent: Intent, other: &Intent, takes: &mut impl FnMut() -> bool) -> Intent {
    fn mix<M: Clone + IntoIterator + FromIterator<M::Item>>(
        ours: &mut M,
        theirs: &M,
        takes: &mut impl FnMut() -> bool,
    ) {
        let kept: Vec<_> = ours.clone().into_iter().filter(|_| !takes()).collect();
        *ours = kept.into_iter().chain(theirs.clone().into_iter().filter(|_| takes())).collect();
    }
    for (vni, network) in &mut intent.networks {
        let Some(theirs) = other.networks.get(vni) else { continue };
        mix(&mut network.endpoints, &theirs.endpoints, takes);
        mix(&mut network.remotes, &theirs.remotes, takes);
        mix(&mut network.routers, &theirs.routers, takes);
        if let Some((ours, theirs)) = network.policies.as_mut().zip(theirs.policies.as_ref()) {
            mix(&mut ours.isolated, &theirs.isolated, takes);
            ours.allowed.retain(|_| !takes());
            ours.allowed.extend(theirs.allowed.iter().filter(|_| takes()));
        }
    }
    for (network, theirs) in intent.physical.values_mut().zip(other.physical.values()) {
        mix(&mut network.endpoints, &theirs.endpoints, takes);
    }
    mix(&mut intent.rules, &other.rules, takes);
    // Change set elements, as when backends are added and removed.
    for ns in intent.rules.clone().keys() {
        for rules in Arc::make_mut(&mut intent.rules[ns]).values_mut() {
            rules.elements.values_mut().for_each(|slots| slots.retain(|_| !takes()));
            for slot in (0..6_u32).filter(|_| takes()) {
                rules.element("slots", nft::element![slot => IpAddr::from([10, 0, 0, 9])]);
            }
        }
    }
    if takes() || takes() {
        intent.members.clone_from(&other.members);
    }
    let mut seldom = || takes() && takes();
    mix(&mut intent.networks, &other.networks, &mut seldom);
    mix(&mut intent.physical, &other.physical, &mut seldom);
    if seldom() {
        intent.tunnels.clone_from(&other.tunnels);
    }
    if seldom() {
        intent.underlay.clone_from(&other.underlay);
    }
    intent
}

/// Restores the agent's invariants: a sandbox with rules gets DNS, and no address is assigned
/// twice.
fn sound(mut intent: Intent) -> Intent {
    intent.sandboxes.insert("s0".into());
    for network in intent.networks.values_mut() {
        let mut given = BTreeSet::new();
        let remotes = network.remotes.clone().into_iter();
        network.remotes =
            remotes.filter(|(_, remote)| given.insert(remote.addresses.clone())).collect();
    }
    intent
}

proptest! {
    #[test]
    fn scoped_plan_reaches_the_full_desired_state(
        before in intent(),
        other in intent(),
        takes in prop::collection::vec(prop::bool::weighted(0.15), 101),
    ) {
        let mut takes = takes.into_iter().cycle();
        let after = sound(mixed(before.clone(), &other, &mut || takes.next() == Some(true)));
        let before = sound(before);
        let parts = Scope::between(&before, &after).narrow([&before, &after]);
        let [stood, wanted] = parts.each_ref().map(NodeState::from_intent);
        let reached = run(&NodeState::from_intent(&before), &diff(&wanted, &stood).steps);
        prop_assert_eq!(diff(&NodeState::from_intent(&after), &reached).to_string(), "");
    }

    #[test]
    fn a_namespace_that_is_to_be_read_is_built_whole(intent in intent(), n in any::<usize>()) {
        let whole = NodeState::from_intent(&intent);
        let all = &whole.namespaces;
        let (key, namespace) = all.iter().nth(n % all.len()).expect("one of them");
        let mut scope = Scope::default();
        scope.add(key.clone());
        let [part, _] = scope.narrow([&intent; 2]).each_ref().map(NodeState::from_intent);
        prop_assert_eq!(&part.namespaces[key], namespace);
        for (far, name) in namespace.links.values().filter_map(|link| link.far_end()) {
            prop_assert_eq!(part.link(far, name), whole.link(far, name));
        }
    }
}

#[test]
fn sandboxes_with_the_same_table_share_one_change_of_it() {
    let ports = Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 };
    let with = |slots: std::ops::Range<u32>| {
        let mut rules = Rules::default();
        rules.ruleset.sets.insert("slots".into(), Set::from_spec("type mark"));
        slots.for_each(|slot| rules.element("slots", nft::element![slot]));
        let tables = Arc::new(BTreeMap::from([(Family::Inet, rules)]));
        let sandboxes = (0..9).map(|n| format!("s{n}"));
        Intent {
            rules: sandboxes
                .clone()
                .map(|name| (NetnsKey::Sandbox(name), tables.clone()))
                .collect(),
            sandboxes: sandboxes.collect(),
            forwarding: Default::default(),
            routing: Default::default(),
            underlay: Underlay {
                address: underlay(1),
                vpn_peers: Default::default(),
                trusted_routes: Default::default(),
                privileged_ports: None,
                trusted: None,
                gossip_port: 7947,
                ports,
            },
            members: Members::default(),
            tunnels: None,
            hub: None,
            networks: BTreeMap::new(),
            physical: BTreeMap::new(),
            vlans: BTreeMap::new(),
        }
    };
    let (before, after) = (with(0..3), with(1..4));
    let parts = Scope::between(&before, &after).narrow([&before, &after]);
    let [stood, wanted] = parts.each_ref().map(NodeState::from_intent);
    let steps = diff(&wanted, &stood).steps;
    assert_eq!(steps.len(), 9, "what goes goes with what comes");
    assert_eq!(
        steps[0].to_string(),
        "sb-s0: change table inet overlayd: +slots { 3 } -slots { 0 }"
    );
    let change = |step: &Step| match step {
        Step::ChangeElements { change, .. } => Arc::as_ptr(change),
        other => panic!("{other}"),
    };
    assert!(steps.iter().all(|step| change(step) == change(&steps[0])));
}

#[test]
fn a_change_among_a_thousand_hosts_builds_only_its_own_objects() {
    let vtep = |n: u16| IpAddr::from([198, 18, (n / 256) as u8, n as u8]);
    let mac = |kind: u8, n: u16| MacAddr([2, kind, 0, 0, (n / 256) as u8, n as u8]);
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut sample = || intent().new_tree(&mut runner).expect("an intent").current();
    let (mut before, mut network) = loop {
        let intent = sample();
        if let Some(network) = intent.networks.values().next().cloned() {
            break (intent, network);
        }
    };
    (network.multicast, network.encrypted) = (false, false);
    let remote = |n: u16| (mac(2, n), RemoteEndpoint { vtep: vtep(n), addresses: Vec::new() });
    network.remotes = (0..1000).map(remote).collect();
    network.routers = (0..1000).map(|n| (mac(1, n), RemoteRouter { vtep: vtep(n) })).collect();
    before.networks = [(7, network)].into();
    before.members = (0..1000).map(|n| vec![vtep(n)]).collect();

    let mut after = before.clone();
    after.members = (0..=1000).map(|n| vec![vtep(n)]).collect();
    let network = after.networks.get_mut(&7).expect("the network");
    network.routers.insert(mac(1, 1000), RemoteRouter { vtep: vtep(1000) });
    network.remotes.remove(&mac(2, 5));
    let sizes = |part: Intent| {
        let network = &part.networks[&7];
        (part.members.hosts.len(), network.routers.len(), network.remotes.len())
    };
    let parts = Scope::between(&before, &after).narrow([&before, &after]);
    assert_eq!(parts.map(sizes), [(1, 0, 1), (2, 1, 0)]);
}
