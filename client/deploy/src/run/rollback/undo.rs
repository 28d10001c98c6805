//! Decides what undoes a step, from the step's state. This is pure, as [`crate::plan`] is for the
//! forward direction. The executor only adds whether a container works once it is tried.

use super::containers::used_to_run;
use crate::model::{Condition, Container, Kind, Mount, New, Service, ServicePlan, Source, Step};
use crate::plan::data;
use crate::run::replica::Lifecycle;
use crate::run::update::StepState;

/// What the undo of a step depends on, besides the step.
#[derive(Clone, Copy)]
pub(super) struct UndoContext<'a> {
    pub(super) service: &'a Service,
    pub(super) plan: &'a ServicePlan,
    /// Whether all replicas change at one moment, together with the definition.
    pub(super) is_switch: bool,
    /// Whether other services need the containers that an interrupted move has left running.
    pub(super) serves_on_standby: bool,
    /// Whether the plan stops orphans first. The rollback starts them again.
    pub(super) has_early_orphans: bool,
}

/// The actions that undo one step.
pub(super) struct Undo<'a> {
    pub(super) order: Order,
    pub(super) old: OldAction<'a>,
    /// The container that an interrupted run had replaced with the old one. It is restored if the
    /// old one does not work.
    pub(super) earlier: Option<&'a Container>,
    /// Whether the standbys that the step has parked start again.
    pub(super) restores_standbys: bool,
    pub(super) new: NewAction,
    /// Whether the new container, if it works, stays in place of a predecessor that does not.
    pub(super) may_keep_new: bool,
    /// Whether restoring the old container would start it on data that the new one can write.
    pub(super) reopens_data: bool,
}

/// When the new container stops, relative to the start of the old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Before, because both may use the same data or ports.
    StopFirst,
    /// After the old one is ready.
    StartFirst,
    /// At the same time, because the new one has failed and serves nothing.
    Concurrent,
}

/// What happens to the old container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldAction<'a> {
    /// The step has none.
    None,
    Leave(&'a Container),
    Restore(&'a Container),
}

/// What happens to the new container, unless it is kept as a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewAction {
    Leave,
    Park,
    Remove,
}

impl<'a> UndoContext<'a> {
    pub(super) fn undo(self, step: &'a Step, state: &StepState<Lifecycle>) -> Undo<'a> {
        let new = state.new_container();
        let has_failed = matches!(new, Some(Lifecycle::Failed));
        let order = if self.plan.stop_first.is_some() {
            Order::StopFirst
        } else if has_failed {
            Order::Concurrent
        } else {
            Order::StartFirst
        };
        let old = match &step.old {
            None => OldAction::None,
            Some(old) if state.has_displaced_old() => OldAction::Restore(old),
            Some(old) => OldAction::Leave(old),
        };
        let may_run = new.is_some() && !has_failed && self.service.kind != Kind::Job;
        let reopens_data = matches!(old, OldAction::Restore(old)
            if used_to_run(old) && !stays(step) && self.writes_data_of(old));
        Undo {
            order,
            old,
            earlier: self.earlier(step),
            restores_standbys: !stays(step) || self.is_switch,
            new: if new.is_some() { self.new_action(step, has_failed) } else { NewAction::Leave },
            may_keep_new: may_run && !stays(step),
            reopens_data,
        }
    }

    /// Whether the new version is a server that can write to data of `old`.
    fn writes_data_of(self, old: &Container) -> bool {
        let is_common = |mount: &Mount| match mount.source {
            Source::Anonymous => old.volumes.contains_key(&mount.target),
            _ => data::uses(old, mount),
        };
        let mut mounts = self.service.data_mounts().chain(self.service.shared_mounts());
        self.service.kind != Kind::Job && mounts.any(|mount| mount.writable && is_common(mount))
    }

    fn new_action(self, step: &Step, has_failed: bool) -> NewAction {
        let was_started = match &step.new {
            Some(New::Existing(new)) => new.has_run_as(self.service.awaited_kind()),
            Some(New::Create { .. }) | None => false,
        };
        if was_started && !has_failed && self.serves_on_standby {
            return NewAction::Leave;
        }
        // A standby that serves the old contract is a predecessor too.
        let yields_to_standby = self.is_switch && self.plan.standbys.removes_running();
        if !stays(step) || yields_to_standby {
            return NewAction::Remove;
        }
        // An orphan that is about to start again may use the same data.
        let yields_to_orphan =
            !was_started && !self.service.mounts.is_empty() && self.has_early_orphans;
        if yields_to_orphan { NewAction::Park } else { NewAction::Leave }
    }

    /// The parked container that had the place and the data of a step's old one.
    fn earlier(self, step: &Step) -> Option<&'a Container> {
        let old =
            step.old.as_ref().filter(|_| self.service.kind == Kind::Server && !stays(step))?;
        let has_same_data =
            |other: &&Container| other.node == old.node && other.volumes == old.volumes;
        let mut peers =
            self.plan.steps.iter().filter_map(|step| step.old.as_ref()).filter(has_same_data);
        let position = peers.position(|peer| peer.id == old.id)?;
        let parked = self.plan.garbage.iter().filter(has_same_data);
        let earlier =
            parked.filter(|earlier| earlier.condition() == Condition::Parked).nth(position)?;
        // A run lists the containers that it leaves in service. Those may have converted the data.
        let listed = self.plan.during.containers.get(&old.node);
        let has_served = old.condition() == Condition::Working
            || listed.is_some_and(|ids| ids.contains(&old.short_id()));
        let is_downgrade =
            has_served && self.writes_data_of(earlier) && !has_same_program(earlier, old);
        (!is_downgrade).then_some(earlier)
    }
}

/// Whether a step's new container existed before the run, and no predecessor can take its place.
pub(super) fn stays(step: &Step) -> bool {
    let Some(New::Existing(new)) = &step.new else { return false };
    step.old.as_ref().is_none_or(|old| used_to_run(new) && !used_to_run(old))
}

/// Whether two containers of one host have the same image, entrypoint and command.
pub(super) fn has_same_program(old: &Container, new: &Container) -> bool {
    let [old, new] = [&old.snapshot, &new.snapshot];
    old.image == new.image
        && old.config.entrypoint == new.config.entrypoint
        && old.config.cmd == new.config.cmd
}

#[cfg(test)]
mod tests {
    use super::NewAction::{Leave, Park, Remove};
    use super::*;
    use crate::model::{Snapshot, State};

    fn container(id: &str, state: State) -> Container {
        Container { id: id.into(), state, ..Container::default() }
    }

    #[test]
    fn an_earlier_program_returns_only_if_its_successor_has_not_served() {
        let mount = Mount { target: "/data".into(), source: Source::Anonymous, writable: true };
        let service = Service { mounts: vec![mount], ..Service::default() };
        let version = |image: &str, state| {
            let snapshot = Snapshot::new(serde_json::json!({"Image": image}));
            let volumes = [("/data".to_owned(), "volume".to_owned())].into();
            Container { snapshot, volumes, ..container(image, state) }
        };
        let parked = Container { parked: true, ..version("v1", State::Exited(0)) };
        let step = replacement(version("v2", State::Restarting));
        let mut plan =
            ServicePlan { steps: vec![step.clone()], garbage: vec![parked], ..Default::default() };
        assert!(context(&service, &plan).earlier(&step).is_some());
        plan.during.containers.insert(String::new(), ["v2".to_owned()].into());
        assert!(context(&service, &plan).earlier(&step).is_none());
    }

    fn replacement(old: Container) -> Step {
        let new = New::Create { node: "h1".into(), slot: None, inherit: Default::default() };
        Step { new: Some(new), old: Some(old) }
    }

    fn context<'a>(service: &'a Service, plan: &'a ServicePlan) -> UndoContext<'a> {
        UndoContext {
            service,
            plan,
            is_switch: false,
            serves_on_standby: false,
            has_early_orphans: false,
        }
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
            context(&service, &plan).undo(&step, &state).reopens_data
        };
        let replaced = || StepState::OldDisplaced(Some(Lifecycle::Pending));
        assert!(reopens(true, Kind::Server, replaced()));
        assert!(!reopens(false, Kind::Server, replaced()));
        assert!(!reopens(true, Kind::Job, replaced()));
        assert!(!reopens(true, Kind::Server, StepState::Created(Lifecycle::Pending)));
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
        let with_orphans = UndoContext { has_early_orphans: true, ..plain };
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
}
