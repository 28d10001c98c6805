//! Protocol levels, and records written by a simulated future version.

use std::time::Instant;

use gossip::service::ServiceRemoval;
use gossip::{
    AdmissionChain, Body, ClusterLevel, Draft, EndpointBody, Fields, JoinToken, Level, LevelError,
    NetworkEncryption, NetworkId, NetworkSettings, NodeFacts, Party, PolicyBody, PrepareError,
    Record, Removal, Replica, ReplicaConfig, Role, Settings, SyncReply, SyncRequest,
};

use crate::support::three::{Three, id};
use crate::support::{Writer, network};

const OPTIONAL: u32 = 1000;
const MUST_UNDERSTAND: u32 = 1001;

/// A field that only a future version knows.
fn future(tag: u32) -> Fields {
    Fields::one(tag, &"from the future")
}

/// The founder's replica at the current version, with the records of all three nodes.
fn today(three: &Three) -> Replica {
    let writers = [&three.founder, &three.manager, &three.worker];
    let records: Vec<_> = writers.iter().flat_map(|writer| &writer.records).cloned().collect();
    let admission_chain = AdmissionChain(vec![records[0].clone()]);
    let config = ReplicaConfig { key: three.founder.key.clone(), admission_chain, booted: false };
    Replica::new(config, records, Instant::now(), 1_000, 1).expect("a cluster")
}

fn write(three: &Three, draft: Draft) -> Result<Record, PrepareError> {
    today(three).prepare(1_000, vec![draft]).map(|mut records| records.remove(0))
}

fn settings(three: &Three, revision: u64) -> NetworkSettings {
    NetworkSettings { revision, ..NetworkSettings::new(three.app(), "app", three.founder.id()) }
}

fn policy(network: NetworkId) -> PolicyBody {
    let (from, to) = (Party::Everyone, Party::Named("db".into()));
    PolicyBody::new(network, from, to, Default::default())
}

/// Publishes the facts of a node that supports `level`.
fn announce(writer: &mut Writer, name: &str, level: Level) {
    let facts = NodeFacts::decode(&writer.facts(20, name)).expect("facts");
    writer.write(21, &NodeFacts { level: Some(level), ..facts }.draft());
}

#[test]
fn an_unknown_optional_field_survives_a_rewrite_by_todays_manager() {
    let mut three = Three::new();
    let drafts = [
        settings(&three, 2).draft_with(future(OPTIONAL)),
        three.service(1, "web").draft_with(future(OPTIONAL)),
        Settings::default().draft_with(future(OPTIONAL)),
    ];
    for draft in &drafts {
        three.manager.write(30, draft);
    }
    let state = three.state();
    assert_eq!((state.networks[&three.app()].settings.revision, state.services.len()), (2, 1));
    assert!(state.refused.is_empty() && !state.is_suspended(three.app()));

    let isolated = NetworkSettings { isolated: true, ..settings(&three, 3) };
    let rewritten = write(&three, isolated.draft()).expect("a rewrite");
    assert_eq!(NetworkSettings::decode(&rewritten).expect("settings"), isolated);
    assert_eq!(NetworkSettings::unknown_fields(&rewritten), Some(&future(OPTIONAL)));

    let mut service = three.service(1, "web");
    service.revision = 2;
    let rewritten = write(&three, service.draft()).expect("a rewrite");
    assert_eq!(Some(rewritten.value().to_vec()), service.draft_with(future(OPTIONAL)).value);

    let rewritten = write(&three, Settings { revision: 1, ..Settings::default() }.draft());
    assert_eq!(Settings::unknown_fields(&rewritten.expect("a rewrite")), Some(&future(OPTIONAL)));

    let other = write(&three, three.service(2, "db").draft()).expect("another service");
    assert_eq!(Some(other.value().to_vec()), three.service(2, "db").draft().value);
}

#[test]
fn a_field_that_a_later_revision_dropped_does_not_come_back() {
    let mut three = Three::new();
    three.manager.write(30, &settings(&three, 2).draft_with(future(MUST_UNDERSTAND)));
    three.founder.write(31, &settings(&three, 3).draft());
    assert!(!three.state().is_suspended(three.app()));
    let rewritten = write(&three, settings(&three, 4).draft()).expect("a rewrite");
    assert_eq!(NetworkSettings::unknown_fields(&rewritten), None);
}

#[test]
fn a_nodes_own_record_keeps_its_unknown_fields_after_a_rollback() {
    let mut three = Three::new();
    let (web, db) = (three.endpoint(1, "web", None), three.endpoint(2, "db", None));
    three.founder.write(30, &web.draft_with(future(OPTIONAL)));
    three.founder.write(31, &db.draft_with(future(MUST_UNDERSTAND)));
    let rewritten = write(&three, web.draft()).expect("a rewrite");
    assert_eq!(EndpointBody::unknown_fields(&rewritten), Some(&future(OPTIONAL)));
    assert!(matches!(write(&three, db.draft()), Err(PrepareError::Unsupported)));
    assert!(write(&three, db.tombstone()).is_ok());
}

#[test]
fn the_id_of_a_network_covers_its_unknown_fields() {
    let mut three = Three::new();
    let body = network(&three.manager, 2);
    let draft = body.draft_with(future(OPTIONAL));
    let id = NetworkId::from_bytes(draft.key.clone().try_into().expect("an id"));
    three.manager.write(30, &draft);
    three.manager.settings(31, id, 1, "new");
    assert_ne!(id, body.id());
    assert_eq!(three.state().networks[&id].body, body);
}

#[test]
fn a_must_understand_field_suspends_its_network_and_cannot_be_overwritten() {
    let restrictions: [fn(&Three) -> Draft; 4] = [
        |three| settings(three, 2).draft_with(future(MUST_UNDERSTAND)),
        |three| three.service(1, "web").draft_with(future(MUST_UNDERSTAND)),
        |three| policy(three.app()).draft_with(future(MUST_UNDERSTAND)),
        // The new field is part of the policy's id.
        |three| Draft {
            key: vec![7; 16],
            ..policy(three.app()).draft_with(future(MUST_UNDERSTAND))
        },
    ];
    for restriction in restrictions {
        let mut three = Three::new();
        let other = network(&three.founder, 2);
        three.founder.network(13, &other, "other");
        three.worker.write(29, &restriction(&three));
        assert!(!three.state().is_suspended(three.app()), "a worker cannot suspend a network");
        three.manager.write(30, &restriction(&three));
        let state = three.state();
        assert!(state.is_suspended(three.app()) && !state.is_suspended(other.id()));
        assert!(matches!(write(&three, restriction(&three)), Err(PrepareError::Unsupported)));
        assert!(write(&three, three.service(2, "db").draft()).is_ok());
    }
}

#[test]
fn removing_a_service_lifts_its_suspension() {
    let mut three = Three::new();
    three.manager.write(30, &three.service(1, "web").draft_with(future(MUST_UNDERSTAND)));
    three.founder.write(31, &ServiceRemoval { service: id(1) }.draft());
    assert!(!three.state().is_suspended(three.app()));
}

#[test]
fn a_cluster_wide_restriction_suspends_everything_even_after_its_writer_is_removed() {
    let kind = |kind| Draft { kind, key: Vec::new(), value: Some(vec![1]) };
    let settings = Settings::default().draft_with(future(MUST_UNDERSTAND));
    for (draft, suspends) in [(kind(0x7fff), false), (kind(0x8000), true), (settings, true)] {
        let mut three = Three::new();
        three.worker.write(29, &draft);
        assert!(!three.state().is_suspended(three.app()));
        three.manager.write(30, &draft);
        assert_eq!(three.state().is_suspended(three.app()), suspends);
        three.founder.remove(31, &three.manager, 1);
        assert_eq!(three.state().is_suspended(three.app()), suspends);
        assert_eq!(write(&three, three.service(1, "web").draft()).is_err(), suspends);
    }
}

#[test]
fn a_removed_managers_log_keeps_unknown_kinds_of_cluster_scope() {
    for (kind, is_kept) in [(31, false), (0x7fff, true), (0x8000, true)] {
        let mut three = Three::new();
        let draft = Draft { kind, key: Vec::new(), value: Some(vec![1]) };
        let records = [three.manager.write(30, &draft), three.worker.write(30, &draft)];
        three.founder.remove(31, &three.manager, 1);
        three.founder.remove(32, &three.worker, 1);
        let replica = today(&three);
        let is_held = |record: Record| {
            replica.store().log(record.origin).is_some_and(|log| log.holds(&record))
        };
        assert_eq!(records.map(is_held), [is_kept, false], "kind {kind}");
    }
}

#[test]
fn a_must_understand_field_voids_a_grant_but_not_a_removal() {
    let mut three = Three::new();
    let token = JoinToken::new(three.state().id, [5; 32]).body(Role::Worker, u64::MAX, None);
    three.manager.write(30, &token.draft_with(future(MUST_UNDERSTAND)));
    three.worker.write(31, &three.endpoint(1, "web", None).draft_with(future(MUST_UNDERSTAND)));
    let state = three.state();
    assert!(state.tokens.is_empty() && state.endpoints.is_empty());
    assert_eq!(state.refused.len(), 2);
    assert!(!state.is_suspended(three.app()));

    let (node, previous) = (three.worker.id(), three.founder.tip);
    let removal = Removal { node, head: None, previous, tips: Some(Vec::new()) };
    three.founder.write(32, &removal.draft_with(future(MUST_UNDERSTAND)));
    assert!(three.state().removed.contains_key(&node));
}

#[test]
fn a_range_grant_is_valid_whatever_follows_it_as_in_the_released_builds() {
    for extension in [&[1, 0, 0, 0, 0xff][..], &[2, 0, 0, 0, 1, 0]] {
        let mut three = Three::new();
        let mut draft = three.worker.grant(three.founder.id(), 1).draft();
        draft.value.as_mut().expect("a value").extend(extension);
        three.worker.write(30, &draft);
        assert_eq!(three.state().range_grants.len(), 1);
    }
}

#[test]
fn the_level_only_rises_and_outlives_the_manager_that_raised_it() {
    let mut three = Three::new();
    let level = |level| ClusterLevel { level }.draft();
    three.worker.write(30, &level(Level::PATHS));
    assert_eq!(three.state().level(), Level::LOWEST);

    three.manager.write(31, &level(Level::PATHS));
    three.founder.write(32, &level(Level::LOWEST));
    assert_eq!(three.state().level(), Level::PATHS);

    three.founder.write(33, &today(&three).level_due().expect("the founder repeats it"));
    assert_eq!(today(&three).level_due(), None);
    three.founder.remove(34, &three.manager, 0);
    assert_eq!(three.state().level(), Level::PATHS);
}

#[test]
fn a_lower_stored_level_is_treated_as_the_lowest() {
    let mut three = Three::new();
    assert_eq!(three.state().level(), Level::LOWEST, "no record");
    three.founder.write(30, &ClusterLevel { level: Level(3) }.draft());
    assert_eq!(three.state().level(), Level::LOWEST);

    let mut service = three.service(1, "web");
    service.spec.prefer_same = Some("zone".into());
    write(&three, service.draft()).expect("level 6 has this field");
}

/// Hosts that support level 5 would refuse the member once they had the record.
#[test]
fn the_lowest_level_is_recorded_only_once_every_member_announces_it() {
    let mut three = Three::new();
    three.founder.write(15, &ClusterLevel { level: Level(5) }.draft());
    announce(&mut three.manager, "h2", Level::LOWEST);
    assert_eq!(today(&three).level_due(), None, "the worker has no facts");
    announce(&mut three.worker, "h3", Level(5));
    assert_eq!(today(&three).level_due(), None, "the worker is at level 5");

    announce(&mut three.worker, "h3", Level::CURRENT);
    let due = today(&three).level_due().expect("every member supports it");
    assert_eq!(due, ClusterLevel { level: Level::LOWEST }.draft());
    three.founder.write(30, &due);
    assert_eq!(today(&three).level_due(), None);
}

#[test]
fn a_record_above_the_clusters_level_is_refused_with_the_hosts_to_upgrade() {
    let drafts: [fn(&Three) -> Draft; 2] = [
        |three| NetworkEncryption { network: three.app() }.draft(),
        |three| Settings { second_hub: Some(three.manager.id()), ..Settings::default() }.draft(),
    ];
    for draft in drafts {
        let hosts_to_upgrade = |three: &Three| match write(three, draft(three)) {
            Err(PrepareError::Level(LevelError { needed: Level::PATHS, hosts, .. })) => hosts,
            other => panic!("not refused for its level: {other:?}"),
        };
        let mut three = Three::new();
        announce(&mut three.founder, "h1", Level::PATHS);
        announce(&mut three.manager, "h2", Level::LOWEST);
        announce(&mut three.worker, "h3", Level::LOWEST);
        assert_eq!(hosts_to_upgrade(&three), ["h2", "h3"]);

        announce(&mut three.manager, "h2", Level::PATHS);
        announce(&mut three.worker, "h3", Level::PATHS);
        assert_eq!(hosts_to_upgrade(&three), [""; 0], "the level has not been raised yet");

        three.founder.write(30, &ClusterLevel { level: Level::PATHS }.draft());
        write(&three, draft(&three)).expect("the level is raised");
    }
}

#[test]
fn a_build_below_the_clusters_level_makes_no_cluster_wide_changes() {
    let mut three = Three::new();
    three.manager.write(30, &ClusterLevel { level: Level(Level::CURRENT.0 + 1) }.draft());
    assert!(matches!(write(&three, settings(&three, 2).draft()), Err(PrepareError::Unsupported)));
    assert!(write(&three, three.endpoint(1, "web", None).tombstone()).is_ok());
}

fn is_served(replica: &mut Replica, peer: &Writer) -> bool {
    let request = SyncRequest::Compare { digest: [0; 16] };
    replica.handle_request(Instant::now(), peer.id(), request) != SyncReply::Unavailable
}

#[test]
fn a_refused_member_gets_no_records_and_no_traffic_until_it_is_upgraded() {
    let three = Three::new();
    let (mut replica, worker) = (today(&three), three.worker.id());
    let address = [192, 0, 2, 3].into();
    replica.verified_address(worker, address, Vec::new());
    replica.refused_at(worker, Level::LOWEST);
    assert_eq!(replica.members().0[&worker].address, None);
    assert!(!is_served(&mut replica, &three.worker));
    replica.accepted(worker);
    assert_eq!(replica.members().0[&worker].address, Some(address));
    assert!(is_served(&mut replica, &three.worker));
}
