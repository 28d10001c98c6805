//! Which saved containers return after a prune.

use api::compose::{RECREATED_FROM, STARTED_BY_UP};
use failover::{Container, Inventory, Status, Verdict};
use gossip::TaskState;

use crate::failed_starts::after_a_failed_start;
use crate::world::{REPLICA_LABELS, STANDBY_LABELS, World};

fn with_standby() -> World {
    World::new(2, &[1], &[0])
}

/// Applies `change`, prunes the first container of host 0, and returns whether that is recreated.
fn returns(mut world: World, change: fn(&mut World)) -> bool {
    change(&mut world);
    world.publish(0);
    let host = &mut world.hosts[0];
    let saved = host.workloads.remove(0).container;
    let others = Vec::from_iter(host.workloads.iter().map(|other| other.container.clone()));
    let inventory = Inventory { state: &host.state, node: host.id, containers: Some(&others) };
    inventory.judge(&saved) == Verdict::Recreate(saved.short_id())
}

fn first(world: &mut World) -> &mut Container {
    &mut world.hosts[0].workloads[0].container
}

fn add_copy(world: &mut World) -> &mut Container {
    let original = first(world);
    let lineage = original.lineage(original.short_id());
    let copy = &mut world.create(0, STANDBY_LABELS).container;
    copy.labels.insert(RECREATED_FROM.into(), lineage);
    copy
}

#[test]
fn standby_returns_once_and_only_while_it_is_listed() {
    assert!(returns(with_standby(), |_| {}));
    assert!(returns(with_standby(), |world| {
        let copy = add_copy(world);
        copy.name = copy.incomplete_name();
    }));
    assert!(!returns(with_standby(), |world| _ = add_copy(world)));
    assert!(!returns(with_standby(), |world| world.deployment.failover = None));
    assert!(!returns(with_standby(), |world| _ = first(world).labels.remove(STARTED_BY_UP)));
}

#[test]
fn replica_returns_only_after_a_failed_start_and_without_a_successor() {
    let returns = |change| returns(after_a_failed_start(), change);
    assert!(returns(|_| {}));
    assert!(!returns(|world| first(world).has_failed_start = false));
    assert!(!returns(|world| world.deployment.is_unfinished = true));
    assert!(!returns(|world| world.deployment.replaced = [world.hosts[0].id].into()));
    assert!(!returns(|world| _ = world.create(0, REPLICA_LABELS)));
    assert!(!returns(|world| {
        let task = gossip::JobTask { state: TaskState::Completed, ..Default::default() };
        let tasks = [(first(world).short_id().to_owned(), task)].into();
        let version = gossip::JobVersion { tasks, is_current: true, ..Default::default() };
        world.deployment.job_versions = vec![version];
    }));
}

#[test]
fn nightly_prunes_leave_one_entry_in_the_report() {
    let mut world = with_standby();
    world.hosts[0].state.recorded_deployments = world.hosts[0].state.deployments.clone();
    let recorded = first(&mut world).short_id().to_owned();
    for _ in 0..3 {
        let copy = add_copy(&mut world).short_id().to_owned();
        world.hosts[0].workloads.remove(0);
        world.run(2);
        assert_eq!(world.hosts[0].log.report.recreated, [(recorded.clone(), copy)].into());
    }
}

#[test]
fn copy_of_a_copy_is_found_under_an_id_that_the_report_lacks() {
    let mut world = with_standby();
    world.hosts[0].state.recorded_deployments = world.hosts[0].state.deployments.clone();
    let recorded = first(&mut world).short_id().to_owned();
    for _ in 0..2 {
        add_copy(&mut world);
        world.hosts[0].workloads.remove(0);
    }
    let copy = first(&mut world).clone();
    let host = &world.hosts[0];
    assert!(!Inventory { state: &host.state, node: host.id, containers: None }.is_leftover(&copy));
    world.run(2);
    assert_eq!(
        world.hosts[0].log.report.recreated,
        [(recorded, copy.short_id().to_owned())].into()
    );
}

#[test]
fn sidecar_that_awaits_a_start_follows_the_copy_of_its_owner() {
    let is_replaced = |change: fn(&mut Container)| {
        let mut world = after_a_failed_start();
        let mut sidecar = first(&mut world).clone();
        sidecar.namespace_owners = ["ab".repeat(32)].into();
        change(&mut sidecar);
        let labels = [(RECREATED_FROM.into(), "ab".repeat(6))].into();
        let owner = Container { id: "cd".repeat(32), labels, ..Container::default() };
        let all = [owner, sidecar.clone()];
        let host = &world.hosts[0];
        let inventory = Inventory { state: &host.state, node: host.id, containers: Some(&all) };
        inventory.judge(&sidecar) == Verdict::Recreate(sidecar.short_id())
    };
    assert!(is_replaced(|_| {}));
    assert!(!is_replaced(|sidecar| sidecar.has_failed_start = false));
    assert!(!is_replaced(|sidecar| sidecar.status = Status::Running));
    assert!(!is_replaced(|sidecar| sidecar.namespace_owners = ["cd".repeat(32)].into()));
}
