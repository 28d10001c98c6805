//! In a large cluster a node exchanges records with a few partners, so its costs do not grow with
//! the number of members.

use std::time::Duration;

use gossip::{Body, Loaded, MemberState, NetworkId, Payload, Replica, ReplicaConfig};

use crate::case;
use crate::world::World;

const HOSTS: usize = 28;
const SECOND: Duration = Duration::from_secs(1);

/// A converged cluster in which every host has announced the current level.
fn large(seed: u64) -> (World, NetworkId) {
    let mut world = World::new(seed, HOSTS, 1);
    let network = world.create_network(world.ids[0], "app");
    world.eventually(20 * SECOND, "all alive", World::all_alive);
    for id in world.ids.clone() {
        let facts = world.host(id).facts();
        world.write(id, vec![facts]);
    }
    world.run(3 * SECOND);
    world.eventually(20 * SECOND, "converged", World::is_converged);
    (world, network)
}

fn write(world: &mut World, network: NetworkId, host: usize, name: String) {
    let endpoint = world.endpoint(network, name);
    world.write(world.ids[host], vec![endpoint.draft()]);
}

fn holders(world: &mut World) -> usize {
    let ids = world.running();
    ids.into_iter().filter(|id| !world.replica(*id).state().endpoints.is_empty()).count()
}

/// The steps share one test, because starting the cluster takes longer than all of them together.
#[test]
fn a_large_cluster_replicates_through_partners() {
    case::seeds(1, |seed| {
        let (mut world, network) = large(seed);
        fetched_records_are_pushed_on(&mut world, network);
        all_members_are_compared_but_only_partners_are_dialled(&mut world, network);
        writes_do_not_let_the_connections_to_partners_expire(&mut world, network);
        a_hurried_sweep_compares_all_members_at_once(&mut world, network);
        comparisons_under_steady_writes_return_few_summaries(&mut world, network);
        partners_that_cannot_be_dialled_are_replaced(&mut world, network);
    });
}

fn fetched_records_are_pushed_on(world: &mut World, network: NetworkId) {
    world.network.push_loss = 1.0;
    write(world, network, 5, "fetched".to_owned());
    world.network.push_loss = 0.0;
    world.eventually(20 * SECOND, "fetched", |world| holders(world) > 1);
    world.run(SECOND / 10);
    assert_eq!(holders(world), HOSTS);
}

fn all_members_are_compared_but_only_partners_are_dialled(world: &mut World, network: NetworkId) {
    world.run(2 * SECOND);
    world.network.asked.clear();
    world.seen.clear();
    write(world, network, 5, "compared".to_owned());
    let writer = world.ids[5];
    assert!(world.replica(writer).members().0.values().all(|member| member.equal != Some(true)));
    world.run(30 * SECOND);
    for id in world.ids.clone() {
        assert!(world.replica(id).members().all_equal());
        // The limit allows for 14 partners, one partner rotation, and one peer whose records
        // differed during the push.
        assert!(world.network.asked.iter().filter(|(from, _)| *from == id).count() <= 16);
    }
    assert_eq!(world.seen, [], "comparisons are no news for the data plane");
}

fn writes_do_not_let_the_connections_to_partners_expire(world: &mut World, network: NetworkId) {
    let before = std::mem::take(&mut world.network.asked);
    for n in 0..5 {
        write(world, network, n, format!("slow{n}"));
        world.run(5 * SECOND);
    }
    // Connections expire only for a partner that was rotated out, or a non-partner whose records
    // differed.
    let expired = before.difference(&world.network.asked).count();
    assert!(expired < HOSTS, "{expired} of {} connections", before.len());
}

fn a_hurried_sweep_compares_all_members_at_once(world: &mut World, network: NetworkId) {
    write(world, network, 5, "hurried".to_owned());
    world.run(SECOND / 5);
    let waiter = world.ids[7];
    world.replica(waiter).expedite_sweep();
    world.run(SECOND / 5);
    assert!(world.replica(waiter).members().all_equal());
}

fn comparisons_under_steady_writes_return_few_summaries(world: &mut World, network: NetworkId) {
    world.network.push_loss = 0.5;
    for n in 0..20 {
        if n == 8 {
            world.network.summaries.clear();
        }
        write(world, network, n, format!("steady{n}"));
        world.run(SECOND / 4);
    }
    let replies = &world.network.summaries;
    assert!(replies.len() > 10 && replies.iter().all(|len| *len < HOSTS / 2), "{replies:?}");
    world.network.push_loss = 0.0;
    world.eventually(20 * SECOND, "converged", World::is_converged);
}

fn partners_that_cannot_be_dialled_are_replaced(world: &mut World, network: NetworkId) {
    world.network.behind_nat.extend(&world.ids[1..]);
    world.run(50 * SECOND);
    // The public host is the only partner that is left, so it gets every push.
    let public = world.ids[0];
    let before = world.replica(public).state().endpoints.len();
    for host in 1..9 {
        write(world, network, host, format!("nat{host}"));
    }
    world.run(SECOND / 10);
    assert_eq!(world.replica(public).state().endpoints.len(), before + 8);
    world.eventually(20 * SECOND, "converged", World::is_converged);
}

#[test]
fn a_replica_starts_from_a_shared_store_without_contacting_all_members() {
    let mut world = World::new(1, 6, 1);
    let (id, now, unix_ms) = (world.ids[2], world.now, world.unix_ms());
    let loaded = Loaded::new(world.replica(id).store().clone()).running(now, unix_ms);
    let (key, admission_chain) =
        (world.host(id).key.clone(), world.host(id).admission_chain.clone());
    let config = ReplicaConfig { key, admission_chain, booted: false };
    let mut replica = Replica::from_loaded(config, loaded, now, unix_ms, 1);
    let before = replica.members();
    assert!(
        before.0.len() == 5 && before.0.values().all(|member| member.state == MemberState::Alive)
    );
    replica.handle_timeout(now);
    let mut sent = std::iter::from_fn(|| replica.poll_transmit());
    assert!(sent.all(|message| matches!(message.what, Payload::Request(_))));
    assert!(replica.members().0.ptr_eq(&before.0), "an idle event copies nothing");
}
