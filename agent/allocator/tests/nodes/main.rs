//! Tests of allocation and range grants between nodes that gossip over loopback.

mod batches;
mod node;
mod owners;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::Ordering;

use allocator::{AddressError, SubnetRequest};
use desired::addresses::{Rings, claim_states};
use futures_util::future::{join, join_all};
use gossip::net::rpc::{SpaceRefusal, SpaceRequest};
use gossip::service::ServiceSpec;
use gossip::{
    AdmissionMethod, Body as _, Draft, Fork, Hlc, LiveSet, Member, MemberState, NetworkId, NodeId,
    OwnLog, RingId, Role, Stamp,
};
use tokio::time::{Instant, timeout};

use node::{Node, TIMEOUT, cluster, endpoint, identity};

#[tokio::test]
async fn unsolicited_grant_is_used_immediately() {
    let nodes = cluster().await;
    // Simulates a node whose background task is delayed.
    nodes[1].keeps_up.abort();
    let app = nodes[0].network("app", "10.0.0.0/24").await;
    nodes[1].sees("its share", |_| nodes[1].owned(RingId::Addresses4(app)) > 0).await;
    nodes[1].attach(app, &[]).await.expect("it has half of all");
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn later_manager_allocates_on_an_existing_network_without_its_creator() {
    let first = Node::first().await;
    let app = first.network("app", "10.0.0.0/24").await;
    let small = first.network("small", "10.0.1.0/27").await;
    let second = first.admit(1, Role::Manager).await;
    second.sees("its share", |_| second.owned(RingId::Addresses4(app)) > 0).await;
    first.sees("its grant", |_| first.free(app) < 200).await;
    assert_eq!(first.free(small), 29, "it keeps its last addresses");

    first.stop().await;

    second.attach(app, &[]).await.expect("it has half of all");
    second.stop().await;
}

#[tokio::test]
async fn a_slash_29_is_filled_to_the_last_address_by_nodes_that_ask_each_other() {
    let nodes = cluster().await;
    let app = nodes[0].network("app", "10.0.0.0/29").await;
    for node in &nodes {
        node.sees("the network", |state| state.networks.contains_key(&app)).await;
    }
    nodes[1].sees("its share", |_| nodes[1].owned(RingId::Addresses4(app)) > 0).await;

    let mut got = BTreeSet::new();
    for taker in [2, 3, 2, 1, 3] {
        let address = nodes[taker].attach(app, &[]).await.expect("one is left");
        assert!(got.insert(address), "{address} twice");
    }

    assert_eq!(got, (2..=6).map(|n| Ipv4Addr::new(10, 0, 0, n)).collect());
    nodes[0].sees("all endpoints", |state| state.endpoints.len() == 5).await;
    let error = nodes[0].attach(app, &[]).await.expect_err("none is left");
    assert_eq!(error.code(), "no_space");
    let text = error.to_string();
    assert!(text.starts_with("network app (10.0.0.0/29) is full: 5 in all, "), "{text}");
    assert!(text.contains("host2 uses 2") && text.contains("host3 uses 2"), "{text}");
    for node in &nodes {
        node.sees("every node owns the addresses that it uses", |state| {
            let claims = claim_states(state);
            claims.len() == 5 && claims.values().all(|claim_state| claim_state.is_valid())
        })
        .await;
    }
}

#[tokio::test]
async fn concurrent_allocations_get_different_addresses() {
    let nodes = cluster().await;
    let app = nodes[0].network("app", "10.0.0.0/24").await;
    nodes[2].sees("the network", |state| state.networks.contains_key(&app)).await;

    let takers: Vec<_> =
        (0..20).map(|n| nodes[if n % 2 == 0 { 0 } else { 2 }].take(app, &[])).collect();
    let taken: Vec<_> = join_all(takers).await;

    let addresses: BTreeSet<_> = taken.iter().map(|t| t.as_ref().expect("plenty").ipv4).collect();
    assert_eq!(addresses.len(), 20);
}

#[tokio::test]
async fn one_owner_serves_a_large_cluster_in_few_writes() {
    let owner = Node::first().await;
    let app = owner.network("app", "10.0.0.0/24").await;
    let mut requesters = Vec::new();
    for _ in 0..40 {
        let key = identity().key.public();
        owner.gossip.admit(key, Role::Worker, AdmissionMethod::Approval).await.expect("admitted");
        requesters.push(key.id());
    }
    let ring = RingId::Addresses4(app);
    let request = &SpaceRequest { ring, want: None, known: vec![] };
    let ask = |id: &NodeId| {
        let answer = owner.addresses.answer(*id, request);
        async { (answer.await.expect("a range"), owner.state().range_grants.len()) }
    };

    // Each requester asks twice, as it would after a timeout.
    let answers = join_all(requesters.iter().chain(&requesters).map(ask)).await;

    let (first, second) = answers.split_at(requesters.len());
    assert!(first.iter().zip(second).all(|(first, second)| first.0 == second.0));
    let writes: BTreeSet<_> = answers.iter().map(|(_, grants)| grants).collect();
    assert!(writes.len() < 10, "{writes:?}");
    let space = Rings::new(&owner.state()).space(ring).expect("a ring");
    for (id, (grants, _)) in requesters.iter().zip(first) {
        let [grant] = grants.as_slice() else { panic!("{grants:?}") };
        assert!(
            (grant.grant.first..=grant.grant.last).all(|index| space.owner(index) == Some(*id))
        );
    }
}

#[tokio::test]
async fn a_burst_that_outgrows_its_first_range_gets_another() {
    let owner = Node::first().await;
    let worker = owner.admit(1, Role::Worker).await;
    let app = owner.network("app", "10.0.0.0/25").await;
    worker.sees("the network", |state| state.networks.contains_key(&app)).await;
    // Half of the network is reserved, and no record shows it yet.
    let mut reserved = vec![worker.take(app, &[]).await.expect("its first")];
    while (reserved.len() as u128) < worker.free(app) {
        reserved.push(worker.take(app, &[]).await.expect("free"));
    }
    let mut refusals = owner.refusals.subscribe();
    let record = async {
        refusals.wait_for(|count| *count > 0).await.expect("it serves");
        let drafts = reserved.iter().map(|taken| endpoint(app, taken).draft());
        worker.gossip.write(drafts.collect()).await.expect("the records are written");
    };
    let both = timeout(TIMEOUT * 2, join(worker.take(app, &[]), record)).await;
    both.expect("the owner refuses once").0.expect("the owner has more");
}

#[tokio::test]
async fn a_request_is_repeated_while_its_owner_is_up() {
    let owner = Node::first().await;
    let worker = owner.admit(1, Role::Worker).await;
    let app = owner.network("app", "10.0.0.0/24").await;
    worker.sees("the network", |state| state.networks.contains_key(&app)).await;
    let mut members = worker.gossip.members();
    let is_alive = |member: &Member| member.state == MemberState::Alive;
    let alive = members.wait_for(|members| members.0.get(&owner.id()).is_some_and(is_alive));
    assert!(timeout(TIMEOUT, alive).await.is_ok());
    owner.calls_to_drop.store(2, Ordering::Relaxed);
    worker.attach(app, &[]).await.expect("the third attempt is answered");
}

#[tokio::test]
async fn retried_request_gets_the_same_grants() {
    let [owner, _, requester, _] = cluster().await;
    let app = owner.network("app", "10.0.0.0/24").await;
    let ring = RingId::Addresses4(app);
    let ask = |known| SpaceRequest { ring, want: None, known };
    let before = owner.owned(ring);

    let first = owner.addresses.answer(requester.id(), &ask(vec![])).await.expect("free");
    let left = owner.owned(ring);
    let second = owner.addresses.answer(requester.id(), &ask(vec![])).await.expect("the same");

    assert!(left < before);
    assert_eq!((owner.owned(ring), &second), (left, &first));
    let known: Vec<_> = first.iter().map(|grant| grant.id()).collect();
    // If the owner has not synchronised with the requester within a second, the requester is told
    // to ask again.
    let (request, deadline) = (ask(known), Instant::now() + TIMEOUT);
    let mut third = Err(SpaceRefusal::UnknownRing);
    while third == Err(SpaceRefusal::UnknownRing) && Instant::now() < deadline {
        third = owner.addresses.answer(requester.id(), &request).await;
    }
    assert_eq!(third, Err(SpaceRefusal::NothingFree), "it uses nothing of what it knows to have");
    assert_eq!(owner.owned(ring), left);
}

#[tokio::test]
async fn vni_request_from_a_worker_and_unknown_ring_are_refused() {
    let [owner, _, worker, _] = cluster().await;
    let ask = |ring| SpaceRequest { ring, want: None, known: vec![] };
    let answer = owner.addresses.answer(worker.id(), &ask(RingId::Vnis)).await;
    assert_eq!(answer, Err(SpaceRefusal::NotAManager));
    let unknown = RingId::Addresses4(NetworkId::from_bytes([7; 16]));
    let answer = owner.addresses.answer(worker.id(), &ask(unknown)).await;
    assert_eq!(answer, Err(SpaceRefusal::UnknownRing));
    let non_member = NodeId::from_bytes([7; 16]);
    let answer = owner.addresses.answer(non_member, &ask(RingId::Subnets4)).await;
    assert_eq!(answer, Err(SpaceRefusal::NotAManager));
}

#[tokio::test]
async fn a_wanted_address_comes_from_its_owner_and_a_used_one_does_not() {
    let nodes = cluster().await;
    let app = nodes[0].network("app", "10.0.0.0/24").await;
    nodes[2].sees("the network", |state| state.networks.contains_key(&app)).await;
    let wanted = [IpAddr::from([10, 0, 0, 2])];

    assert_eq!(nodes[2].attach(app, &wanted).await.expect("free"), Ipv4Addr::new(10, 0, 0, 2));

    let error = nodes[2].attach(app, &wanted).await.expect_err("taken");
    assert_eq!(error.code(), "address_in_use");
    nodes[0].sees("the endpoint", |state| state.endpoints.len() == 1).await;
    let error = nodes[0].attach(app, &wanted).await.expect_err("taken");
    assert!(error.to_string().ends_with("on host2"), "{error}");
    let copied =
        nodes[2].state().range_grants.values().all(|grant| {
            grant.signed.grant.to != nodes[2].id() || grant.logs.contains(&nodes[2].id())
        });
    assert!(copied, "grants to a node are in its own log");
}

#[tokio::test]
async fn request_follows_a_range_to_its_new_owner() {
    let [owner, _, other, requester] = cluster().await;
    let app = owner.network("app", "10.0.0.0/24").await;
    requester.sees("the network", |state| state.networks.contains_key(&app)).await;
    // The range grant is still in transit when the requester chooses a donor.
    for index in 2..10 {
        let ring = RingId::Addresses4(app);
        let request = SpaceRequest { ring, want: Some((index, index)), known: vec![] };
        owner.addresses.answer(other.id(), &request).await.expect("free");
        let wanted = Ipv4Addr::new(10, 0, 0, index as u8);
        assert_eq!(requester.attach(app, &[wanted.into()]).await.expect("it is unused"), wanted);
    }
}

#[tokio::test]
async fn range_of_a_removed_node_can_be_requested_immediately() {
    let [first, second, _third, _fourth] = cluster().await;
    let app = second.network("app", "10.0.0.0/24").await;
    first.sees("its share", |_| first.owned(RingId::Addresses4(app)) > 0).await;
    let gone = second.id();
    second.stop().await;

    first.gossip.remove(gone).await.expect("the record is written");

    let wanted = Ipv4Addr::new(10, 0, 0, 2);
    assert_eq!(first.attach(app, &[wanted.into()]).await.expect("taken back"), wanted);
}

#[tokio::test]
async fn ranges_that_passed_through_many_removed_hosts_keep_their_owners_and_lose_their_history() {
    let manager = Node::first().await;
    let app = manager.network("app", "10.0.0.0/16").await;
    let ring = RingId::Addresses4(app);
    let worker = manager.admit(1, Role::Worker).await;
    worker.sees("the network", |state| state.networks.contains_key(&app)).await;
    let mut addresses = BTreeSet::from([worker.attach(app, &[]).await.expect("free")]);
    let owned = [&manager, &worker].map(|node| node.owned(ring));

    for _ in 0..14 {
        let hosts = [(); 10].map(|()| identity().key.public());
        for host in hosts {
            let admitted = manager.gossip.admit(host, Role::Worker, AdmissionMethod::Approval);
            admitted.await.expect("a manager admits");
            let request = SpaceRequest { ring, want: None, known: Vec::new() };
            manager.addresses.answer(host.id(), &request).await.expect("a range");
        }
        for host in hosts {
            manager.gossip.remove(host.id()).await.expect("the record is written");
        }
        manager.sees("the ranges reclaimed", |_| manager.owned(ring) == owned[0]).await;
        assert!(addresses.insert(manager.attach(app, &[]).await.expect("free")));
    }

    for node in [&manager, &worker] {
        node.sees("the old grants dropped", |state| {
            let mut recipients = state.range_grants.values().map(|grant| grant.signed.grant.to);
            !state.retired.nodes.is_empty()
                && !recipients.any(|to| state.retired.nodes.contains(&to))
        })
        .await;
    }
    worker.sees("its range", |_| [manager.owned(ring), worker.owned(ring)] == owned).await;
    let newcomer = manager.admit(2, Role::Worker).await;
    newcomer.sees("the bases", |state| !state.retired.bases.is_empty()).await;
    for node in [&newcomer, &worker] {
        assert!(addresses.insert(node.attach(app, &[]).await.expect("free")));
    }
    worker
        .sees("every address held", |state| {
            claim_states(state).values().filter(|claim| claim.is_valid()).count() == addresses.len()
        })
        .await;
}

#[tokio::test]
async fn services_and_endpoints_never_get_the_same_address() {
    let nodes = cluster().await;
    let app = nodes[0].network("app", "10.0.0.0/29").await;
    for node in &nodes {
        node.sees("the network", |state| state.networks.contains_key(&app)).await;
    }
    nodes[1].sees("its share", |_| nodes[1].owned(RingId::Addresses4(app)) > 0).await;

    let (web, first) = nodes[0].serve(app, "web", &[]).await.expect("free");
    let wanted = IpAddr::from([10, 0, 0, 3]);
    let (_, second) = nodes[1].serve(app, "db", &[wanted]).await.expect("asked from its owner");
    assert_eq!(IpAddr::from(second), wanted);
    let mut got = BTreeSet::from([first, second]);
    for taker in [2, 3, 0] {
        let address = nodes[taker].attach(app, &[]).await.expect("one is left");
        assert!(got.insert(address), "{address} twice");
    }
    assert_eq!(got, (2..=6).map(|n| Ipv4Addr::new(10, 0, 0, n)).collect());
    for node in &nodes {
        node.sees("two services and three endpoints, all of them held", |state| {
            let endpoints = claim_states(state);
            let held = endpoints.values().filter(|claim_state| claim_state.is_valid()).count();
            state.services.len() == 2 && held == 3 && node.vips(app) == (2, 0)
        })
        .await;
    }
    let error = nodes[1].serve(app, "more", &[]).await.expect_err("none is left");
    assert_eq!(error.code(), "no_space");
    let error = nodes[2].attach(app, &[first.into()]).await.expect_err("taken");
    assert_eq!(error.to_string(), format!("{first} is in use on network app by service web"));

    // An update by the other manager does not change the owner of the address.
    let state = nodes[1].state();
    let service = &state.services[&web];
    let spec = ServiceSpec { local_first: true, ..service.body.spec.clone() };
    let update = service.next(spec, service.body.networks.clone());
    nodes[1].gossip.write(vec![update.draft()]).await.expect("the record is written");
    nodes[0].sees("the update", |state| state.services[&web].body.revision == 2).await;
    assert_eq!(nodes[0].vips(app), (2, 0));
}

#[tokio::test]
async fn a_manager_that_leaves_leaves_its_services_their_addresses() {
    let [first, second, ..] = cluster().await;
    let app = first.network("app", "10.0.0.0/24").await;
    second.sees("the network", |state| state.networks.contains_key(&app)).await;
    let (_, vip) = first.serve(app, "web", &[]).await.expect("free");

    first.addresses.give_everything_back().await.expect("a manager is there");
    first.gossip.remove(first.id()).await.expect("the record is written");

    second.sees("that it has left", |state| !state.nodes.contains_key(&first.id())).await;
    second.sees("all of it but one", |_| second.owned(RingId::Addresses4(app)) == 255).await;
    assert_eq!(second.vips(app), (1, 0));
    let error = second.attach(app, &[vip.into()]).await.expect_err("taken");
    assert_eq!(error.code(), "address_in_use");
}

#[tokio::test]
async fn a_new_manager_gets_numbers_and_uses_them_while_the_first_is_away() {
    let [first, second, ..] = cluster().await;
    for ring in [RingId::Vnis, RingId::Subnets4, RingId::Subnets6] {
        second.sees("its share", |_| second.owned(ring) > 0).await;
    }
    let wanted = SubnetRequest { subnet4: true, subnet6: true, ..SubnetRequest::default() };
    let here = first.addresses.take_numbers(&wanted).await.expect("free");
    first.stop().await;

    let there = second.addresses.take_numbers(&wanted).await.expect("free, without asking");

    assert_ne!(here.vni, there.vni);
    assert_ne!((here.subnet4, here.subnet6), (there.subnet4, there.subnet6));
    assert!(there.subnet4.is_some() && there.subnet6.is_some());
}

#[tokio::test]
async fn only_a_node_with_a_range_allocates_while_owners_are_unreachable() {
    let [first, second, with_share, without] = cluster().await;
    let app = first.network("app", "10.0.0.0/24").await;
    for node in [&with_share, &without] {
        node.sees("the network", |state| state.networks.contains_key(&app)).await;
    }
    with_share.attach(app, &[]).await.expect("its first");
    without
        .sees("who owns what", |state| {
            let space = Rings::new(state).space(RingId::Addresses4(app)).expect("a ring");
            space.owners(state).len() == 3
        })
        .await;
    first.stop().await;
    second.stop().await;
    with_share.attach(app, &[]).await.expect("one of its own share");
    with_share.stop().await;

    let attempt = timeout(TIMEOUT * 2, without.attach(app, &[])).await;
    let error = attempt.expect("it gives up").expect_err("no owner is reachable");

    assert_eq!(error.code(), "owner_unreachable");
    let text = error.to_string();
    for owner in ["host0, which has", "host1, which has", "host2, which has", "(last contact"] {
        assert!(text.contains(owner), "{owner}: {text}");
    }
}

#[tokio::test]
async fn while_an_owner_is_down_own_quarantine_is_cut_short_and_anothers_is_reported() {
    let [first, second, worker, _] = cluster().await;
    let app = first.network("app", "10.0.0.0/29").await;
    worker
        .sees("both owners", |state| {
            let space = Rings::new(state).space(RingId::Addresses4(app));
            space.is_some_and(|space| space.owners(state).len() == 2)
        })
        .await;
    second.stop().await;
    let own = first.free(app);
    first.run_jobs(app, own).await;

    let error = worker.attach(app, &[]).await.expect_err("the live owner has none to grant");
    let note = format!("; {own} being attached or in quarantine on host0, for up to 30 s");
    assert!(error.to_string().contains(&note), "{error}");
    assert!(!error.to_string().contains("replicas"), "{error}");
    assert_eq!(error.code(), "owner_unreachable");
    assert!(error.hint().is_some_and(|hint| hint.contains("restart the owner")));
    first.run_jobs(app, own * 2).await;
}

#[tokio::test]
async fn dropped_reservations_are_reported_as_quarantined() {
    let node = Node::first().await;
    let app = node.network("app", "10.0.0.0/29").await;
    for _ in 0..5 {
        drop(node.take(app, &[]).await.expect("free"));
    }
    let error = node.take(app, &[]).await.expect_err("all are quarantined");
    assert!(error.to_string().contains("; 5 in quarantine on this node"), "{error}");
}

#[tokio::test]
async fn a_node_that_leaves_gives_everything_to_a_manager() {
    let [first, second, worker, _] = cluster().await;
    let app = first.network("app", "10.0.0.0/24").await;
    worker.sees("the network", |state| state.networks.contains_key(&app)).await;
    drop(worker.take(app, &[]).await.expect("free"));
    let ring = RingId::Addresses4(app);
    assert!(worker.owned(ring) > 0);

    worker.addresses.give_everything_back().await.expect("a manager is there");

    assert_eq!(worker.owned(ring), 0);
    first.sees("that two own all of it", |_| first.owned(ring) + second.owned(ring) == 256).await;
    let taken = first.take(app, &[]).await.expect("free");
    assert!(taken.ipv4.is_some());
}

#[tokio::test]
async fn forked_node_neither_allocates_nor_grants() {
    let first = Node::first().await;
    let identity = identity();
    let key = identity.key.clone();
    let admitted = first.gossip.admit(key.public(), Role::Manager, AdmissionMethod::Approval).await;
    let admitted = admitted.expect("a manager admits");
    let contacts = vec![first.advertise];
    let twin = Node::start(1, identity, admitted.admission_chain, admitted.records, contacts).await;
    twin.sees("its share of numbers", |_| twin.owned(RingId::Vnis) > 0).await;
    let app = twin.network("app", "10.0.0.0/24").await;
    let ring = RingId::Addresses4(app);
    first.sees("its share", |_| first.owned(ring) > 0).await;
    let own = twin.attach(app, &[]).await.expect("free");
    let report_fork = async |epoch: u64| {
        let [one, other] = [1, 2].map(|value| {
            let draft = Draft { kind: 900, key: vec![], value: Some(vec![value]) };
            let stamp = Stamp { epoch, version: 1_000, hlc: Hlc(u64::MAX) };
            LiveSet::default().sign(&key, stamp, &draft).expect("short")
        });
        let proof = Fork::from_conflict(&one, &other).expect("two records for one place");
        first.gossip.write(vec![proof.draft()]).await.expect("the record is written");
    };
    // The node supersedes the first fork. The second one shows that another machine runs.
    report_fork(10).await;
    first.sees("a higher epoch", |state| state.nodes[&twin.id()].epoch > 10).await;
    report_fork(1_000).await;
    let mut own_log = twin.gossip.own_log();
    let fenced = own_log.wait_for(|own| *own == OwnLog::Contested);
    assert!(timeout(TIMEOUT, fenced).await.is_ok(), "it hears of it");

    let taken = twin.take(app, &[]).await;
    assert!(matches!(taken, Err(AddressError::Forked)), "{taken:?}");
    let request = SpaceRequest { ring, want: None, known: Vec::new() };
    for (giver, requester) in [(&twin, &first), (&first, &twin)] {
        let refused = giver.addresses.answer(requester.id(), &request).await;
        assert_eq!(refused, Err(SpaceRefusal::Fenced));
    }
    let wanted = IpAddr::from(Ipv4Addr::from(u32::from(own) + 1));
    let refused = first.take(app, &[wanted]).await.expect_err("the twin has it").to_string();
    assert!(refused.contains("two machines"), "{refused}");
    // Its existing endpoint stays valid.
    first.sees("its endpoint", |state| state.endpoints.len() == 1).await;
}
