//! Only admitted nodes can write, only to their own logs, and only until they are removed.

use std::time::Duration;

use gossip::{Body, LiveSet, NodeKey, Role, Stamp};

use crate::case;
use crate::world::World;

#[test]
fn a_removal_reaches_all_nodes_and_the_removed_node_is_ignored() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 10, 2);
        let network = world.create_network(world.ids[0], "app");
        let (manager, removed) = (world.ids[1], world.ids[6]);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let drafts = world.replica(manager).removal(removed);
        world.write(manager, drafts);
        world.eventually(Duration::from_secs(10), "removed", |world| {
            let ids = world.running();
            let out = |id| !world.replica(id).members().0.contains_key(&removed);
            ids.into_iter().filter(|id| *id != removed).all(out)
        });
        // The removed node keeps writing, pushing and probing.
        let endpoint = world.endpoint(network, "ghost".to_owned());
        world.write(removed, vec![endpoint.draft()]);
        world.run(Duration::from_secs(20));
        world.kill(removed);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let id = world.ids[0];
        assert!(!world.replica(id).state().endpoints.contains_key(&endpoint.id));
        assert!(world.replica(id).state().removed.contains_key(&removed));
    });
}

#[test]
fn a_manager_that_is_demoted_while_it_is_cut_off_goes_on_as_a_worker() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 8, 3);
        let (manager, demoted, let_in) = (world.ids[1], world.ids[2], NodeKey::from_seed([97; 32]));
        let network = world.create_network(demoted, "before");
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        world.network.sides.insert(demoted, 1);
        let drafts = world.replica(manager).demotion(demoted);
        world.write(manager, drafts);
        let late = world.create_network(demoted, "meanwhile");
        let draft = world.replica(demoted).admission(
            let_in.public(),
            Role::Manager,
            gossip::AdmissionMethod::Approval,
        );
        world.write(demoted, vec![draft]);
        world.network.sides.clear();
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let endpoint = world.endpoint(network, "web".to_owned());
        world.write(demoted, vec![endpoint.draft()]);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        for id in world.ids.clone() {
            let state = world.replica(id).state();
            assert_eq!(state.nodes[&demoted].role, Role::Worker);
            assert!(state.networks.contains_key(&network) && !state.networks.contains_key(&late));
            assert!(!state.nodes.contains_key(&let_in.id()));
            assert_eq!(state.endpoints[&endpoint.id].node, demoted);
            assert_eq!(state.refused.len(), 3, "what it wrote meanwhile: {:?}", state.refused);
        }
        world.check_disks();
    });
}

#[test]
fn nothing_is_missing_for_a_moment_when_a_manager_that_has_written_much_is_demoted() {
    case::seeds(3, |seed| {
        let mut world = World::new(seed, 12, 2);
        let (manager, demoted) = (world.ids[0], world.ids[1]);
        for n in 0..12 {
            let network = world.create_network(demoted, &format!("n{n}"));
            let state = world.replica(demoted).state();
            let mut settings = state.networks[&network].settings.clone();
            settings.revision += 1;
            settings.labels.insert("long".to_owned(), "x".repeat(50_000));
            world.write(demoted, vec![settings.draft()]);
        }
        world.eventually(Duration::from_secs(20), "converged", World::is_converged);
        let drafts = world.replica(manager).demotion(demoted);
        world.write(manager, drafts);
        for _ in 0..10_000 {
            world.run(Duration::from_millis(1));
            for id in world.ids.clone() {
                assert_eq!(world.replica(id).state().networks.len(), 12);
            }
        }
        assert!(world.is_converged() && !world.replica(demoted).state().is_manager(demoted));
    });
}

#[test]
fn records_of_a_departed_manager_are_kept_by_another() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 6, 3);
        let left = world.ids[1];
        let network = world.create_network(left, "app");
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let drafts = world.replica(left).removal(left);
        world.write(left, drafts);
        world.run(Duration::from_secs(10));
        world.kill(left);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let state = world.replica(world.ids[3]).state();
        assert!(state.networks.contains_key(&network));
        let by = &state.removed[&left].by;
        assert!(by.contains(&left) && by.len() == 2, "one manager says so too: {by:?}");
    });
}

#[test]
fn forged_and_unadmitted_records_change_nothing_and_are_not_passed_on() {
    case::seeds(2, |seed| {
        let mut world = World::new(seed, 6, 1);
        let network = world.create_network(world.ids[0], "app");
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        let (bad, target) = (world.ids[2], world.ids[4]);
        let endpoint = world.endpoint(network, "forged".to_owned());
        let non_member = NodeKey::from_seed([99; 32]);
        let stamp = Stamp { epoch: 1, version: 1, hlc: gossip::Hlc(1) };
        let signed = LiveSet::default().sign(&non_member, stamp, &endpoint.draft());
        let unadmitted = signed.expect("short");
        let (now, unix_ms) = (world.now, world.unix_ms());
        let mut forged = world.write(bad, vec![endpoint.draft()])[0].bytes().to_vec();
        *forged.last_mut().expect("a signature") ^= 1;
        let forged = gossip::Record::parse(forged.into()).expect("well formed");
        world.eventually(Duration::from_secs(10), "the real one everywhere", World::is_converged);
        // A non-member presents the same records to another node, which stores none of them.
        let shown = gossip::AdmissionChain(vec![unadmitted.clone(), forged.clone()]);
        let (other, before) = (world.ids[3], world.replica(world.ids[3]).state());
        world.replica(other).learn(now, unix_ms, shown);
        assert_eq!(world.replica(other).state(), before);
        // Records after the forged one are ignored.
        let mut late = unadmitted.bytes().to_vec();
        *late.last_mut().expect("a signature") ^= 1;
        let late = gossip::Record::parse(late.into()).expect("well formed");
        let pushed = vec![unadmitted, forged, late];
        world.replica(target).handle_push(now, unix_ms, bad, pushed);
        assert_eq!(world.replica(target).faults().keys().collect::<Vec<_>>(), [&bad]);
        world.run(Duration::from_secs(5));
        assert!(world.is_converged());
        for id in world.ids.clone() {
            let store = world.replica(id).store();
            assert!(store.log(non_member.id()).is_none());
            assert_eq!(store.waiting().count(), usize::from(id == target), "kept aside there only");
        }
        let refused = world.replica(target).state().refused.clone();
        assert_eq!(refused.len(), 2, "both are named, and no third: {refused:?}");
    });
}

#[test]
fn a_new_member_catches_up_within_seconds_and_reaches_all() {
    // With seed 11, some nodes receive the new node's record before its admission.
    case::seeds(12, |seed| {
        let mut world = World::new(seed, 15, 1);
        world.network.push_loss = 0.5;
        world.network.loss = 0.05;
        let network = world.create_network(world.ids[0], "app");
        let newcomer = world.join(Role::Worker);
        let endpoint = world.endpoint(network, "new".to_owned());
        world.write(newcomer, vec![endpoint.draft()]);
        world.eventually(Duration::from_secs(15), "converged", World::is_converged);
        world.eventually(Duration::from_secs(10), "all alive", World::all_alive);
    });
}

#[test]
fn records_waiting_for_a_local_admission_are_applied_and_stored() {
    case::seeds(1, |seed| {
        let mut world = World::new(seed, 4, 1);
        let network = world.create_network(world.ids[0], "app");
        let (manager, other) = (world.ids[0], world.ids[2]);
        let early = NodeKey::from_seed([98; 32]);
        let endpoint = world.endpoint(network, "early".to_owned());
        let stamp = Stamp { epoch: 1, version: 1, hlc: gossip::Hlc(1) };
        let record = LiveSet::default().sign(&early, stamp, &endpoint.draft()).expect("short");
        let (now, unix_ms) = (world.now, world.unix_ms());
        world.replica(manager).handle_push(now, unix_ms, other, vec![record]);
        assert!(world.replica(manager).store().log(early.id()).is_none());
        let draft = world.replica(manager).admission(
            early.public(),
            Role::Worker,
            gossip::AdmissionMethod::Approval,
        );
        world.write(manager, vec![draft]);
        world.eventually(Duration::from_secs(10), "converged", World::is_converged);
        assert!(world.replica(other).state().endpoints.contains_key(&endpoint.id));
        world.check_disks();
    });
}
