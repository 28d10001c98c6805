//! Membership, networks, endpoints and tokens in the view.

use crate::support::three::three;
use crate::support::{Writer, endpoint, network, store_of};
use gossip::view::derive;
use gossip::{
    AdmissionMethod, Body, ClusterState, Draft, EndpointBody, EndpointId, InsertOutcome, JoinToken,
    Kind, MacAddr, NameHolders, NodeId, Record, Rejection, Role, Settings, Size, Store,
    TokenRevocation, TrustSetting,
};

/// The reasons why records of `origin` were rejected.
fn refused_of(state: &ClusterState, origin: NodeId) -> Vec<(u16, &str)> {
    let of_origin = state.refused.iter().filter(|refused| refused.origin == origin);
    of_origin.map(|refused| (refused.kind, refused.reason.as_str())).collect()
}

/// The state without rejected records and size statistics.
fn substance(mut state: ClusterState) -> ClusterState {
    state.refused.clear();
    for id in state.nodes.clone().keys() {
        state.nodes[id].written = Size::default();
    }
    state
}

#[test]
fn members_facts_networks_and_endpoints_show() {
    let (mut founder, manager, mut worker) = three();
    worker.facts(20, "web1");
    let app = network(&founder, 1);
    founder.network(21, &app, "app");
    worker.endpoint(22, &endpoint(7, app.id(), "web"));
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.nodes.len(), 3);
    assert_eq!(state.nodes[&manager.id()].role, Role::Manager);
    assert_eq!(
        state.nodes[&worker.id()].admitted_by,
        Some((founder.id(), AdmissionMethod::Approval))
    );
    assert_eq!(state.node_name(worker.id()), "web1");
    assert_eq!(state.find_network("app").map(|n| n.id), Some(app.id()));
    assert_eq!(state.endpoints.on(app.id()).count(), 1);
    assert!(state.vnis.contains(&app.vni));
    assert_eq!(state.refused, []);
}

#[test]
fn a_workers_cluster_scope_records_change_nothing_and_are_named() {
    let (founder, manager, mut worker) = three();
    let before = derive(&store_of(&[&founder, &manager, &worker]));
    let non_member = Writer::new(9);
    worker.network(20, &network(&worker, 1), "app");
    worker.admit(21, &non_member, Role::Manager);
    worker.remove(22, &manager, 0);
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    let kinds: Vec<_> = refused_of(&state, worker.id()).iter().map(|(kind, _)| *kind).collect();
    let written = [Kind::Network, Kind::NetworkSettings, Kind::Admission, Kind::Removal];
    assert!(written.iter().all(|kind| kinds.contains(&(*kind as u16))), "{kinds:?}");
    assert!(state.refused.iter().all(|refused| refused.reason.contains("worker")));
    assert_eq!(substance(state), substance(before.clone()));
}

#[test]
fn records_of_a_non_member_are_rejected_and_reported() {
    let (founder, manager, worker) = three();
    let before = derive(&store_of(&[&founder, &manager, &worker]));
    let mut non_member = Writer::new(9);
    non_member.facts(20, "intruder");
    non_member.network(21, &network(&non_member, 1), "app");
    let state = derive(&store_of(&[&founder, &manager, &worker, &non_member]));
    let named = refused_of(&state, non_member.id());
    assert_eq!(named.len(), 3);
    assert!(named.iter().all(|(_, reason)| *reason == "its origin is not admitted"));
    assert_eq!(substance(state), substance(before.clone()));
}

#[test]
fn a_forged_record_changes_nothing_and_is_named() {
    let (founder, manager, mut worker) = three();
    worker.facts(20, "web1");
    let mut store = store_of(&[&founder, &manager, &worker]);
    let before = derive(&store);
    let mut impostor = Writer::new(9);
    let bytes = impostor.facts(30, "web2").bytes().to_vec();
    let forged = [&bytes[..1], worker.id().as_bytes(), &bytes[17..]].concat();
    let forged = Record::parse(forged.into()).expect("well formed");
    assert_eq!(store.insert(forged), InsertOutcome::Refused(Rejection::Forged));
    let state = derive(&store);
    assert!(refused_of(&state, worker.id())[0].1.contains("forged"));
    assert_eq!(substance(state), substance(before.clone()));
}

#[test]
fn a_removed_node_is_out_and_what_it_writes_afterwards_is_named() {
    let (mut founder, mut manager, mut worker) = three();
    worker.facts(20, "web1");
    let app = network(&manager, 1);
    manager.network(21, &app, "app");
    worker.endpoint(22, &endpoint(7, app.id(), "web"));
    founder.remove(30, &worker, 2);
    founder.remove(31, &manager, 2);
    let before = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(before.nodes.keys().copied().collect::<Vec<_>>(), [founder.id()]);
    assert_eq!(before.removed[&worker.id()].name.as_deref(), Some("web1"));
    assert!(before.removed[&worker.id()].by.contains(&founder.id()));
    assert!(before.networks.contains_key(&app.id()), "written before the removal");
    assert!(before.endpoints.is_empty());
    assert_eq!(before.refused, []);

    let accomplice = Writer::new(9);
    worker.endpoint(40, &endpoint(8, app.id(), "evil"));
    manager.network(41, &network(&manager, 2), "late");
    manager.admit(42, &accomplice, Role::Worker);
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(refused_of(&state, worker.id()).len(), 1);
    assert_eq!(refused_of(&state, manager.id()).len(), 3);
    assert_eq!(substance(state), substance(before.clone()));
}

#[test]
fn a_removed_key_is_never_admitted_again() {
    let (mut founder, mut manager, worker) = three();
    founder.remove(30, &worker, 0);
    manager.admit(40, &worker, Role::Manager);
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(!state.nodes.contains_key(&worker.id()));
    assert!(state.removed.contains_key(&worker.id()));
}

#[test]
fn of_two_managers_that_remove_each_other_the_one_of_higher_rank_stays() {
    let (mut founder, mut second, mut third) =
        (Writer::founder(1).0, Writer::new(2), Writer::new(3));
    founder.admit(10, &second, Role::Manager);
    founder.admit(11, &third, Role::Manager);
    // The junior manager removes the senior one first. The senior one sees that and removes the
    // junior one.
    third.remove(20, &second, 0);
    second.remove(30, &third, 1);
    let state = derive(&store_of(&[&founder, &second, &third]));
    assert!(state.nodes.contains_key(&second.id()));
    assert!(!state.nodes.contains_key(&third.id()));
    assert!(refused_of(&state, third.id())[0].1.contains("outranks"));
}

#[test]
fn a_manager_may_remove_one_that_outranks_it_and_did_not_remove_it() {
    let (mut founder, mut manager, worker) = three();
    manager.remove(20, &founder, 3);
    founder.network(21, &network(&founder, 1), "late");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(!state.nodes.contains_key(&founder.id()));
    assert!(state.nodes.contains_key(&worker.id()), "its admission was known to the remover");
    assert!(state.networks.is_empty());
    assert_eq!(refused_of(&state, founder.id()).len(), 2);
}

#[test]
fn a_manager_fenced_before_it_admitted_an_accomplice_gains_nothing_by_it() {
    let (mut founder, mut manager, worker) = three();
    let mut accomplice = Writer::new(9);
    founder.remove(20, &manager, 0);
    manager.admit(30, &accomplice, Role::Manager);
    accomplice.remove(31, &founder, 1);
    accomplice.network(32, &network(&accomplice, 1), "app");
    let state = derive(&store_of(&[&founder, &manager, &worker, &accomplice]));
    assert!(state.nodes.contains_key(&founder.id()));
    assert!(!state.nodes.contains_key(&accomplice.id()));
    assert!(state.networks.is_empty());
    assert_eq!(refused_of(&state, accomplice.id()).len(), 3);
}

#[test]
fn a_node_that_leaves_is_removed_and_its_networks_stay() {
    let (founder, mut manager, mut worker) = three();
    let app = network(&manager, 1);
    manager.network(20, &app, "app");
    let seen = manager.records.len();
    let this = Writer { records: manager.records.clone(), ..Writer::new(2) };
    manager.remove(30, &this, seen);
    let this = Writer::new(3);
    worker.remove(31, &this, 0);
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.nodes.len(), 1);
    assert!(state.removed[&manager.id()].by.contains(&manager.id()));
    assert!(state.networks.contains_key(&app.id()));
    assert_eq!(state.refused, []);
}

#[test]
fn a_concurrent_leave_and_removal_reject_no_records() {
    let (mut founder, mut manager, mut worker) = three();
    founder.remove(30, &manager, 0);
    founder.remove(31, &worker, 0);
    manager.remove(30, &Writer::new(2), 0);
    worker.remove(31, &Writer::new(3), 0);
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!((state.nodes.len(), state.refused.len()), (1, 0));
}

#[test]
fn a_manager_that_left_has_no_say_afterwards() {
    let (founder, mut manager, worker) = three();
    manager.remove(20, &Writer::new(2), 0);
    manager.remove(30, &worker, 0);
    manager.network(31, &network(&manager, 1), "late");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(state.nodes.contains_key(&worker.id()));
    assert!(state.networks.is_empty());
    assert_eq!(refused_of(&state, manager.id()).len(), 3);
}

#[test]
fn the_first_to_claim_a_name_holds_it_and_the_other_works_by_id() {
    let (mut founder, mut manager, mut worker) = three();
    let (first, second) = (network(&founder, 1), network(&manager, 2));
    founder.network(30, &first, "app");
    manager.network(20, &second, "app");
    worker.endpoint(40, &endpoint(7, second.id(), "web"));
    founder.endpoint(39, &endpoint(8, second.id(), "web"));
    worker.endpoint(41, &endpoint(9, first.id(), "web"));
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.networks[&first.id()].conflict, Some(second.id()));
    assert_eq!(state.networks[&second.id()].conflict, None);
    assert_eq!(state.find_network("app").map(|n| n.id), Some(second.id()));
    assert_eq!(state.find_network(&first.id().to_string()).map(|n| n.id), Some(first.id()));
    let conflict = |id: u8| state.endpoints[&endpoint(id, first.id(), "").id].conflict;
    assert_eq!(conflict(7), Some(endpoint(8, first.id(), "").id));
    assert_eq!((conflict(8), conflict(9)), (None, None));
}

#[test]
fn the_older_network_keeps_a_shared_vni_when_its_settings_change() {
    let (mut founder, mut manager, worker) = three();
    let (older, newer) = (network(&founder, 1), network(&manager, 1));
    founder.network(20, &older, "prod");
    manager.network(30, &newer, "test");
    founder.settings(40, older.id(), 2, "prod");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!([older.id(), newer.id()].map(|id| state.is_suspended(id)), [false, true]);
}

#[test]
fn the_older_network_keeps_a_shared_name_when_its_settings_change() {
    let (mut founder, mut manager, worker) = three();
    let (older, newer) = (network(&founder, 1), network(&manager, 2));
    founder.network(20, &older, "proxy");
    manager.network(30, &newer, "proxy");
    let before = derive(&store_of(&[&founder, &manager, &worker]));
    let mut settings = before.networks[&older.id()].settings.clone();
    (settings.revision, settings.discovery) = (2, true);
    founder.write(40, &before.network_update(&settings));
    let after = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(after.networks[&older.id()].settings.discovery);
    assert_eq!(after.networks[&newer.id()].conflict, Some(older.id()));
}

#[test]
fn network_names_that_differ_only_in_case_conflict() {
    let (mut founder, mut manager, worker) = three();
    let (later, earlier) = (network(&founder, 1), network(&manager, 2));
    founder.network(30, &later, "proxy");
    manager.network(20, &earlier, "Proxy");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.networks[&later.id()].conflict, Some(earlier.id()));
    assert_eq!(state.find_network("proxy").map(|n| &*n.settings.name), Some("Proxy"));
}

#[test]
fn no_node_is_shown_by_the_name_of_a_manager_or_of_one_that_was_there_before() {
    for seed in 10..20 {
        let (mut founder, mut manager, mut worker) = three();
        let mut newcomer = Writer::new(seed);
        founder.admit(12, &newcomer, Role::Worker);
        manager.facts(20, "host1");
        worker.facts(21, "host2");
        for (hlc, name) in [(13, "host1"), (14, "host2")] {
            newcomer.facts(hlc, name);
            let state = derive(&store_of(&[&founder, &manager, &worker, &newcomer]));
            assert_eq!(state.node_name(manager.id()), "host1");
            assert_eq!(state.node_name(worker.id()), "host2");
            assert!(state.node_name(newcomer.id()).starts_with(&format!("{name}~")));
        }
    }
}

#[test]
fn an_endpoint_keeps_its_id_and_its_name_whatever_date_another_nodes_record_has() {
    let (mut founder, manager, mut victim) = three();
    let mut thief = Writer::new(4);
    founder.admit(12, &thief, Role::Worker);
    let app = network(&founder, 1);
    founder.network(20, &app, "app");
    let id = EndpointId::bound_to(victim.id(), [7; 8]);
    let db = EndpointBody { id, ..endpoint(7, app.id(), "db") };
    victim.endpoint(30, &db);
    let derived = |founder: &Writer, victim: &Writer, thief: &Writer| {
        derive(&store_of(&[founder, &manager, victim, thief]))
    };
    let before = derived(&founder, &victim, &thief);

    // The thief claims the victim's endpoint ID. The claim is backdated to before the genesis, and
    // then to just after the thief's admission.
    for hlc in [1, 13] {
        thief.endpoint(hlc, &EndpointBody { mac: MacAddr([9; 6]), ..db.clone() });
        let state = derived(&founder, &victim, &thief);
        assert_eq!(
            refused_of(&state, thief.id()),
            [(18, "its id belongs to an endpoint of another node")]
        );
        assert_eq!(substance(state), substance(before.clone()));
    }
    thief.write(14, &db.tombstone());

    // The thief claims the victim's endpoint name, in lower and upper case. The claims are
    // backdated to before the thief's admission.
    let own = |name: &str| EndpointBody {
        id: EndpointId::bound_to(thief.key.id(), [8; 8]),
        ..endpoint(8, app.id(), name)
    };
    let claims = [own("db"), own("DB")];
    for claim in &claims {
        thief.endpoint(1, claim);
        let state = derived(&founder, &victim, &thief);
        assert_eq!(state.endpoints[&id].conflict, None);
        assert_eq!(state.endpoints[&claim.id].conflict, Some(id));
    }

    // A claim dated after the admission wins until a manager records the first holder. A worker
    // cannot record that.
    thief.endpoint(15, &claims[0]);
    let state = derived(&founder, &victim, &thief);
    assert_eq!(state.endpoints[&id].conflict, Some(claims[0].id));
    let holders = |body: &EndpointBody| NameHolders {
        claims: body.name_claim().into_iter().collect(),
        ..NameHolders::default()
    };
    thief.write(40, &holders(&claims[0]).draft());
    founder.write(41, &holders(&db).draft());
    let state = derived(&founder, &victim, &thief);
    assert_eq!(state.endpoints[&id].conflict, None);
    assert_eq!(state.endpoints[&id].first_for, [founder.id()].into());
    assert_eq!(state.endpoints[&claims[0].id].conflict, Some(id));

    // Another manager's older record does not restore an earlier holder of the name.
    let mut store = store_of(&[&founder, &manager, &victim, &thief]);
    let _ = store.insert(manager.slip_in((1, 50), 39, &holders(&claims[0]).draft()));
    assert_eq!(derive(&store).endpoints[&id].conflict, None);

    // The manager's record covers only this name, not others that the endpoint gets later.
    victim.endpoint(42, &EndpointBody { name: Some("web".to_owned()), ..db });
    let state = derived(&founder, &victim, &thief);
    assert!(state.endpoints[&id].first_for.is_empty());
    assert_eq!(state.endpoints[&claims[0].id].conflict, None);
}

#[test]
fn an_id_from_before_ids_were_bound_is_not_taken_by_a_date_before_admission() {
    let (mut founder, manager, mut victim) = three();
    let mut thief = Writer::new(4);
    founder.admit(12, &thief, Role::Worker);
    let app = network(&founder, 1);
    founder.network(20, &app, "app");
    victim.endpoint(30, &endpoint(7, app.id(), "db"));
    thief.endpoint(1, &endpoint(7, app.id(), "db"));
    let state = derive(&store_of(&[&founder, &manager, &victim, &thief]));
    assert_eq!(state.endpoints[&endpoint(7, app.id(), "").id].node, victim.id());
}

#[test]
fn no_claim_of_a_manager_counts_from_before_its_admission() {
    let (mut founder, _, worker) = three();
    let (first, second) = (network(&founder, 1), network(&founder, 2));
    founder.network(30, &first, "app");
    let mut late = Writer::new(5);
    founder.admit(40, &late, Role::Manager);
    late.network(1, &second, "app");
    let state = derive(&store_of(&[&founder, &worker, &late]));
    assert_eq!(state.networks[&first.id()].conflict, None);
    assert_eq!(state.networks[&second.id()].claimed, (gossip::Hlc(40), late.id()));
}

#[test]
fn a_concurrent_setting_does_not_undo_the_trusted_ranges() {
    let (mut founder, mut manager, mut worker) = three();
    let trust = |revision, ranges: &str| {
        TrustSetting { revision, ranges: ranges.parse().expect("a list") }.draft()
    };
    founder.write(20, &trust(1, "none"));
    manager.write(50, &Settings { revision: 2, encrypted: true, ..Settings::default() }.draft());
    worker.write(60, &trust(9, "0.0.0.0/0"));
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.trust.ranges.to_string(), "none");
    assert!(state.settings.encrypted);
}

#[test]
fn managers_set_what_workers_may_and_the_highest_revision_prevails() {
    let (mut founder, mut manager, mut worker) = three();
    let settings = |revision, may: &str| {
        let workers_may = may.parse().expect("words");
        Settings { revision, workers_may, encrypted: revision == 2, ..Settings::default() }.draft()
    };
    founder.write(50, &settings(1, "nothing"));
    manager.write(20, &settings(2, "services"));
    worker.write(60, &settings(9, "services,ports,names"));
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.settings.workers_may.to_string(), "services");
    assert!(state.settings.encrypted);
    assert!(!state.may_name(worker.id(), "github.com") && state.may_name(worker.id(), "web"));
    assert!(state.may_name(manager.id(), "github.com"));
}

#[test]
fn only_a_manager_is_the_hub_and_every_member_has_its_own_relay_address() {
    let (mut founder, manager, worker) = three();
    let settings = |revision, node| {
        let hub = Some(gossip::HubSetting { node, port: 7951 });
        Settings { revision, hub, ..Settings::default() }.draft()
    };
    founder.write(50, &settings(1, worker.id()));
    assert!(derive(&store_of(&[&founder, &manager, &worker])).hub.is_none());

    founder.write(60, &settings(2, manager.id()));
    let mut state = derive(&store_of(&[&founder, &manager, &worker]));
    let before = state.hub.as_ref().expect("a hub").addresses.clone();
    // Among this many members, hundreds share a hash.
    let mut newcomer = state.nodes[&worker.id()].clone();
    newcomer.admitted = gossip::Hlc(u64::MAX);
    for number in 0..4_000_u128 {
        newcomer.id = NodeId::from_bytes(number.to_be_bytes());
        state.nodes.insert(newcomer.id, newcomer.clone());
    }
    let after = gossip::Hub::derive(&state).expect("a hub").addresses;
    let distinct: std::collections::BTreeSet<_> = after.values().collect();
    assert_eq!(distinct.len(), 4_003);
    assert!(distinct.iter().all(|address| state.relay_subnet().contains(*address)));
    assert!(before.iter().all(|(node, address)| after[node] == *address));
}

#[test]
fn settings_that_saw_a_value_override_it_whatever_the_clocks_say() {
    let (mut founder, mut manager, worker) = three();
    let app = network(&founder, 1);
    founder.network(50, &app, "app");
    manager.settings(20, app.id(), 2, "renamed");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.networks[&app.id()].settings.name, "renamed");
    assert_eq!(state.networks[&app.id()].claimed, (gossip::Hlc(20), manager.id()));
}

#[test]
fn another_managers_update_keeps_the_claim_while_the_name_stays() {
    let (mut founder, mut manager, worker) = three();
    let app = network(&founder, 1);
    founder.network(20, &app, "app");
    manager.settings(50, app.id(), 2, "app");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    let shown = &state.networks[&app.id()];
    assert_eq!((shown.settings.revision, shown.claimed), (2, (gossip::Hlc(20), founder.id())));
}

#[test]
fn a_removed_network_is_gone_or_removing_while_endpoints_are_on_it() {
    let (mut founder, mut manager, mut worker) = three();
    let app = network(&founder, 1);
    founder.network(20, &app, "app");
    let body = endpoint(7, app.id(), "web");
    worker.endpoint(30, &body);
    manager.remove_network(40, app.id());
    manager.settings(50, app.id(), 9, "again");
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(state.networks[&app.id()].removing);
    assert_eq!(state.endpoints.len(), 1);

    worker.write(60, &body.tombstone());
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(state.networks.is_empty(), "deletion beats the update");
    assert!(state.vnis.contains(&app.vni), "and its VNI is spent");
}

#[test]
fn tokens_count_their_uses_and_end_when_revoked() {
    let (mut founder, mut manager, mut worker) = three();
    let token = JoinToken::new(store_of(&[&founder]).cluster(), [7; 32]);
    founder.write(20, &token.body(Role::Worker, 1_000, Some(1)).draft());
    let joined = [Writer::new(10), Writer::new(11)];
    for (hlc, node) in (30..).zip(&joined) {
        manager.admit_via(hlc, node, Role::Worker, AdmissionMethod::Token(token.public()));
    }
    worker.write(40, &TokenRevocation { key: token.public() }.draft());
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.tokens[&token.public()].used, 2, "the limit is soft");
    assert!(joined.iter().all(|node| state.nodes.contains_key(&node.id())));

    manager.write(41, &TokenRevocation { key: token.public() }.draft());
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert!(state.tokens.is_empty());
}

#[test]
fn range_grants_are_valid_by_donor_signature_in_any_log() {
    let (mut founder, manager, mut worker) = three();
    let given = founder.grant(worker.id(), 1);
    founder.write(20, &given.draft());
    worker.write(21, &given.draft());
    let mut forged = manager.grant(worker.id(), 1);
    forged.grant.last += 1;
    worker.write(22, &forged.draft());
    worker.write(23, &Writer::new(9).grant(worker.id(), 1).draft());
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.range_grants.len(), 1);
    assert_eq!(state.range_grants[&given.id()].logs, [founder.id(), worker.id()].into());
    assert_eq!(refused_of(&state, worker.id()).len(), 2);
}

#[test]
fn unknown_kinds_are_kept_unread_and_malformed_ones_named() {
    let (mut founder, manager, mut worker) = three();
    let before = derive(&store_of(&[&founder, &manager, &worker]));
    for kind in [9, 25, 900] {
        worker.write(20, &Draft { kind, key: vec![1], value: Some(vec![0xff; 9]) });
    }
    let store = store_of(&[&founder, &manager, &worker]);
    assert_eq!(store.log(worker.id()).map(|log| log.live().count()), Some(3));
    assert_eq!(substance(derive(&store)), substance(before.clone()));

    let malformed = Draft { kind: Kind::Network as u16, key: vec![1], value: Some(vec![0xff]) };
    founder.write(30, &malformed);
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(refused_of(&state, founder.id()), [(Kind::Network as u16, "malformed")]);
    assert_eq!(substance(state), substance(before.clone()));
}

#[test]
fn records_wait_for_their_admission_and_come_with_it() {
    let (mut founder, mut manager, mut worker) = three();
    manager.admit(20, &Writer::new(4), Role::Worker);
    worker.facts(21, "web1");
    let mut late = Writer::new(4);
    late.facts(22, "web4");
    let promoted = founder.admit(23, &worker, Role::Manager);
    worker.admit(24, &Writer::new(5), Role::Worker);
    let mut store = Store::new(founder.records[0].clone()).expect("a genesis");
    for record in [&late, &manager, &worker].into_iter().flat_map(|writer| &writer.records) {
        assert_eq!(store.insert(record.clone()), InsertOutcome::Waiting);
    }
    let InsertOutcome::New { released, .. } = store.insert(founder.records[1].clone()) else {
        panic!("the admission of the manager is new");
    };
    assert_eq!(released, [manager.records[0].clone(), late.records[0].clone()]);
    assert_eq!(store.waiting().count(), 2);
    let _ = store.insert(founder.records[2].clone());
    assert_eq!(store.waiting().count(), 0);
    assert_eq!(store.key_of(Writer::new(5).id()), None, "a worker cannot admit nodes");
    let _ = store.insert(promoted);
    assert_eq!(store.key_of(Writer::new(5).id()), Some(Writer::new(5).key.public()));
}

#[test]
fn a_store_loads_its_records_in_any_order_and_proves_their_logs() {
    let (mut founder, mut manager, mut worker) = three();
    worker.facts(20, "web1");
    let mut last = Writer::new(4);
    manager.admit(21, &last, Role::Worker);
    last.facts(22, "web4");
    founder.network(23, &network(&founder, 1), "app");
    let whole = store_of(&[&founder, &manager, &worker, &last]);
    let mut records: Vec<_> =
        [&founder, &manager, &worker, &last].iter().flat_map(|w| w.records.clone()).collect();
    records.reverse();
    let loaded = Store::load(founder.records[0].clone(), records).expect("a genesis");
    assert_eq!(derive(&loaded), derive(&whole));
    assert!(loaded.logs().all(|(_, log)| log.is_complete()));
    assert_eq!(loaded.authority_tip(founder.id()), founder.tip);
}

#[test]
fn of_a_nodes_endpoints_no_more_count_than_fit_into_memory() {
    let (mut founder, manager, mut worker) = three();
    let app = network(&founder, 1);
    founder.network(21, &app, "app");
    // Together these records exceed `MAX_PARTS`, but stay far below the worker's quota of records
    // and bytes.
    for number in 1..=60 {
        let aliases = vec!["a".to_owned(); gossip::MAX_PARTS / 50];
        let many = EndpointBody { aliases, ..endpoint(number, app.id(), "many") };
        worker.endpoint(30, &many);
    }
    let state = derive(&store_of(&[&founder, &manager, &worker]));
    assert_eq!(state.endpoints.len(), 49);
    assert_eq!(refused_of(&state, worker.id()).len(), 1);
}
