//! Examples of what undoes a step.

use serde_json::{Value, json};

use super::NewAction::{Leave, Park, Remove};
use super::*;
use crate::model::{Health, Mount, Snapshot, Source, State};

fn container(id: &str, state: State) -> Container {
    Container { id: id.into(), state, ..Container::default() }
}

fn database() -> Service {
    let source = Source::Volume("rows".into());
    let mount = Mount { target: "/data".into(), source, writable: true };
    Service { mounts: vec![mount], ..Service::default() }
}

/// A container of [`database`] with a health check. A higher version has started later.
fn version(number: u8, state: State, health: Health, mut reported: Value) -> Container {
    reported["StartedAt"] = json!(format!("2026-01-0{number}T00:00:00Z"));
    let image = format!("v{number}");
    Container {
        node: "h1".into(),
        snapshot: Snapshot::new(json!({"Image": image, "State": reported})),
        volumes: [("/data".into(), "rows".into())].into(),
        health: Some(health),
        ..container(&image, state)
    }
}

fn parked(number: u8) -> Container {
    let reported = checks(&[0]);
    Container { parked: true, ..version(number, State::Exited(0), Health::Unhealthy, reported) }
}

fn checks(codes: &[i32]) -> Value {
    let log = Vec::from_iter(codes.iter().map(|code| json!({"ExitCode": code})));
    json!({"FinishedAt": "2026-01-09T00:00:00Z", "Health": {"Log": log}})
}

#[test]
fn an_earlier_program_returns_only_if_its_successor_has_never_been_healthy() {
    let service = database();
    let returns = |successor: &Container, is_listed: bool| {
        let step = replacement(successor.clone());
        let garbage = vec![parked(1)];
        let mut plan = ServicePlan { steps: vec![step.clone()], garbage, ..Default::default() };
        if is_listed {
            plan.during.containers.insert("h1".into(), ["v2".to_owned()].into());
        }
        context(&service, &plan).earlier(&step).is_some()
    };
    let crashing = |codes| version(2, State::Restarting, Health::Unhealthy, checks(codes));
    let mut first_run = checks(&[1; 5]);
    first_run["FinishedAt"] = json!("0001-01-01T00:00:00Z");
    let starting = |reported| version(2, State::Running, Health::Starting, reported);
    for (case, successor, expected) in [
        ("never passed", crashing(&[1]), true),
        ("still starting", starting(first_run), true),
        ("working", version(2, State::Running, Health::Healthy, checks(&[0])), false),
        ("passed once", crashing(&[0, 1]), false),
        ("full log", crashing(&[1; 5]), false),
        ("starting again", starting(checks(&[1; 5])), false),
        ("unchecked", Container { health: None, ..crashing(&[]) }, false),
        ("copy", Container { original: Some("v0".into()), ..crashing(&[]) }, false),
    ] {
        assert_eq!(returns(&successor, false), expected, "{case}");
    }
    assert!(!returns(&crashing(&[1]), true));
}

#[test]
fn only_its_health_shows_whether_a_listed_successor_has_served_on_shared_data() {
    let mut service = database();
    service.deploy.shared.insert("/data".into());
    for (results, returns) in [(&[1][..], true), (&[0, 1], false)] {
        let step = replacement(version(2, State::Restarting, Health::Unhealthy, checks(results)));
        let garbage = vec![parked(1)];
        let mut plan = ServicePlan { steps: vec![step.clone()], garbage, ..Default::default() };
        plan.during.containers.insert("h1".into(), ["v2".to_owned()].into());
        assert_eq!(context(&service, &plan).earlier(&step).is_some(), returns, "{results:?}");
    }
}

#[test]
fn an_old_container_stays_parked_once_a_later_program_may_have_served() {
    let service = database();
    let failing = version(2, State::Restarting, Health::Unhealthy, checks(&[0, 1]));
    let resumed = Step { new: Some(New::Existing(Box::new(failing))), old: Some(parked(1)) };
    for (step, garbage, is_restored) in [
        (resumed, vec![], false),
        (replacement(parked(1)), vec![parked(2)], false),
        (replacement(parked(2)), vec![parked(1)], true),
    ] {
        let plan = ServicePlan { steps: vec![step.clone()], garbage, ..Default::default() };
        let state = StepState::OldDisplaced(Some(Lifecycle::Failed));
        let undo = context(&service, &plan).undo(&step, &state);
        assert_eq!(matches!(undo.old, OldAction::Restore(_)), is_restored, "{step:?}");
    }
}

#[test]
fn a_renamed_service_would_reopen_the_data_of_its_orphan() {
    let (service, plan) = (database(), ServicePlan::default());
    let old = version(1, State::Running, Health::Healthy, checks(&[0]));
    let elsewhere = Container { node: "h2".into(), ..old.clone() };
    let unrelated = Container { volumes: Default::default(), ..old.clone() };
    let containers = vec![old.clone(), elsewhere, unrelated];
    let orphans = &[Orphan { containers, early: true, ..Orphan::default() }];
    let step = Step { old: None, ..replacement(old.clone()) };
    let context = UndoContext { orphans, ..context(&service, &plan) };
    assert_eq!(context.undo(&step, &StepState::Created(Lifecycle::Pending)).reopening, [&old]);
}

fn replacement(old: Container) -> Step {
    let new = New::Create { node: "h1".into(), slot: None, inherit: Default::default() };
    Step { new: Some(new), old: Some(old) }
}

fn context<'a>(service: &'a Service, plan: &'a ServicePlan) -> UndoContext<'a> {
    UndoContext { service, plan, is_switch: false, serves_on_standby: false, orphans: &[] }
}

#[test]
fn an_undo_reverses_only_what_the_step_has_done() {
    use StepState::{Created, OldDisplaced, Pending};
    let service = Service::default();
    let plan = ServicePlan::default();
    let old = container("old", State::Running);
    let step = replacement(old.clone());
    let leave = OldAction::Leave(&old);
    let restore = OldAction::Restore(&old);
    for (state, expected) in [
        (Pending, (Order::StartFirst, leave, Leave, false)),
        (Created(Lifecycle::Pending), (Order::StartFirst, leave, Remove, true)),
        (Created(Lifecycle::Failed), (Order::Concurrent, leave, Remove, false)),
        (OldDisplaced(None), (Order::StartFirst, restore, Leave, false)),
        (OldDisplaced(Some(Lifecycle::Completed)), (Order::StartFirst, restore, Remove, true)),
        (OldDisplaced(Some(Lifecycle::Failed)), (Order::Concurrent, restore, Remove, false)),
    ] {
        let undo = context(&service, &plan).undo(&step, &state);
        assert_eq!((undo.order, undo.old, undo.new, undo.may_keep_new), expected, "{state:?}");
    }
}

#[test]
fn only_the_restart_of_a_server_with_writable_data_reopens_it() {
    let plan = ServicePlan::default();
    let volumes = [("/data".to_owned(), "data".to_owned())].into();
    let step = replacement(Container { volumes, ..container("old", State::Running) });
    let reopens = |writable, kind, state| {
        let mounts = vec![Mount { target: "/data".into(), writable, ..Mount::default() }];
        let service = Service { mounts, kind, ..Service::default() };
        !context(&service, &plan).undo(&step, &state).reopening.is_empty()
    };
    let replaced = || StepState::OldDisplaced(Some(Lifecycle::Pending));
    assert!(reopens(true, Kind::Server, replaced()));
    assert!(!reopens(false, Kind::Server, replaced()));
    assert!(!reopens(true, Kind::Job, replaced()));
    assert!(!reopens(true, Kind::Server, StepState::Created(Lifecycle::Pending)));
}

#[test]
fn a_renewed_volume_is_not_reopened() {
    let plan = ServicePlan::default();
    let volumes = [("/www".to_owned(), "old".to_owned())].into();
    let step = replacement(Container { volumes, ..container("old", State::Running) });
    let mounts = vec![Mount { target: "/www".into(), writable: true, ..Mount::default() }];
    let service = Service { mounts, renewed_volumes: ["old".into()].into(), ..Service::default() };
    let state = StepState::OldDisplaced(Some(Lifecycle::Pending));
    assert!(context(&service, &plan).undo(&step, &state).reopening.is_empty());
}

#[test]
fn a_failed_container_stops_first_if_it_may_share_data() {
    let service = Service::default();
    let plan = ServicePlan { stop_first: Some("it has data".into()), ..ServicePlan::default() };
    let step = replacement(container("old", State::Running));
    let state = StepState::OldDisplaced(Some(Lifecycle::Failed));
    assert_eq!(context(&service, &plan).undo(&step, &state).order, Order::StopFirst);
}

#[test]
fn a_resumed_container_stays_unless_another_one_needs_its_place() {
    let service = Service { mounts: vec![Default::default()], ..Service::default() };
    let mut plan = ServicePlan::default();
    plan.standbys.removed.push((container("standby", State::Running), "is outdated"));
    let plain = context(&service, &plan);
    let orphans = &[Orphan { early: true, ..Orphan::default() }];
    let with_orphans = UndoContext { orphans, ..plain };
    let switch = UndoContext { is_switch: true, ..plain };
    let needed = UndoContext { serves_on_standby: true, ..switch };
    let cases = [
        (plain, State::Running),
        (with_orphans, State::Running),
        (with_orphans, State::Created),
        (switch, State::Running),
        (needed, State::Running),
        (needed, State::Created),
    ];
    let actions = cases.map(|(context, state)| {
        let new = New::Existing(Box::new(container("new", state)));
        let step = Step { new: Some(new), old: None };
        let undo = context.undo(&step, &StepState::OldDisplaced(Some(Lifecycle::Pending)));
        assert_eq!(undo.restores_standbys, context.is_switch);
        undo.new
    });
    assert_eq!(actions, [Leave, Leave, Park, Remove, Leave, Remove]);
}

#[test]
fn each_parked_container_backs_up_one_step() {
    let service = Service::default();
    let plan = ServicePlan {
        steps: ["a", "b"].map(|id| replacement(container(id, State::Restarting))).into(),
        garbage: vec![Container { parked: true, ..container("earlier", State::Exited(0)) }],
        ..ServicePlan::default()
    };
    let earlier = |step| context(&service, &plan).undo(step, &StepState::Pending).earlier;
    assert_eq!(Vec::from_iter(plan.steps.iter().map(earlier)), [Some(&plan.garbage[0]), None]);
}

#[test]
fn a_running_container_is_given_up_only_for_one_that_used_to_run() {
    let service = Service::default();
    let plan = ServicePlan::default();
    for (state, parked, expected) in [
        (State::Created, false, Leave),
        (State::Created, true, Leave),
        (State::Exited(0), false, Leave),
        (State::Exited(0), true, Remove),
        (State::Running, false, Remove),
    ] {
        let new = New::Existing(Box::new(container("new", State::Running)));
        let old = Container { parked, ..container("old", state) };
        let step = Step { new: Some(new), old: Some(old) };
        let resumed = StepState::OldDisplaced(Some(Lifecycle::Pending));
        assert_eq!(context(&service, &plan).undo(&step, &resumed).new, expected, "{step:?}");
    }
}
