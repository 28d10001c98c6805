//! One step of an update, and how far it has come.

use std::cell::RefCell;
use std::rc::Rc;

use crate::model::{Container, New, Service, State, Step};
use crate::run::context::Run;
use crate::run::replica::Replica;

/// How far a step has come. `N` describes its new container.
///
/// Stop-first and start-first steps pass through the same states. They differ in whether the new
/// container starts before or after the old one is displaced.
#[derive(Clone, Debug)]
pub(in crate::run) enum StepState<N> {
    /// Nothing has changed.
    Pending,
    /// The new container exists, and the old one is as the plan found it.
    Created(N),
    /// The old container, if there is one, may be drained, stopped or gone.
    OldDisplaced(Option<N>),
    /// The step has failed, and is undone alone while the update continues.
    Abandoned {
        new: Option<N>,
        /// The ID of the plan's garbage that serves again, in place of a failing old container.
        revived: Option<String>,
    },
}

impl<N> StepState<N> {
    pub(in crate::run) fn new_container(&self) -> Option<&N> {
        match self {
            Self::Pending => None,
            Self::Created(new) => Some(new),
            Self::OldDisplaced(new) | Self::Abandoned { new, .. } => new.as_ref(),
        }
    }

    pub(in crate::run) fn has_displaced_old(&self) -> bool {
        matches!(self, Self::OldDisplaced(_))
    }

    /// The same state, with another description of the new container.
    pub(in crate::run) fn map<M>(&self, describe: impl Fn(&N) -> M) -> StepState<M> {
        let new = self.new_container().map(describe);
        match self {
            Self::Pending | Self::Created(_) => new.map_or(StepState::Pending, StepState::Created),
            Self::OldDisplaced(_) => StepState::OldDisplaced(new),
            Self::Abandoned { revived, .. } => {
                StepState::Abandoned { new, revived: revived.clone() }
            }
        }
    }

    /// Notes that the old container may no longer be as the plan found it.
    pub(in crate::run) fn displace_old(&mut self)
    where
        N: Clone,
    {
        if matches!(self, Self::Pending | Self::Created(_)) {
            *self = Self::OldDisplaced(self.new_container().cloned());
        }
    }

    fn set_new(&mut self, container: N) {
        match self {
            Self::Pending | Self::Created(_) => *self = Self::Created(container),
            Self::OldDisplaced(new) | Self::Abandoned { new, .. } => *new = Some(container),
        }
    }
}

/// The state of a step that is being carried out.
pub(in crate::run) type TaskProgress<'a> = StepState<Rc<Replica<'a>>>;

/// A step and its state.
pub(in crate::run) struct Task<'a> {
    pub(in crate::run) step: &'a Step,
    /// The running standbys that must stop before the new container starts.
    pub(super) standbys: Vec<&'a Container>,
    state: RefCell<TaskProgress<'a>>,
}

impl<'a> Task<'a> {
    pub(super) fn for_step(run: &'a Run<'a>, service: &Service, step: &'a Step) -> Self {
        // An interrupted run may have drained or parked the old container.
        let state = match &step.new {
            Some(New::Existing(container)) => {
                let new = Replica::new(run, service.awaited_kind(), (**container).clone());
                StepState::OldDisplaced(Some(Rc::new(new)))
            }
            _ if step.old.as_ref().is_some_and(|old| old.parked) => StepState::OldDisplaced(None),
            _ => StepState::Pending,
        };
        Self { step, standbys: Vec::new(), state: RefCell::new(state) }
    }

    pub(in crate::run) fn state(&self) -> TaskProgress<'a> {
        self.state.borrow().clone()
    }

    pub(in crate::run) fn set_state(&self, state: TaskProgress<'a>) {
        self.state.replace(state);
    }

    /// The new container, once it exists.
    pub(in crate::run) fn replica(&self) -> Option<Rc<Replica<'a>>> {
        self.state.borrow().new_container().cloned()
    }

    /// Sets the new container, or the copy that replaces it after a prune.
    pub(super) fn set_replica(&self, new: Rc<Replica<'a>>) {
        self.state.borrow_mut().set_new(new);
    }

    /// Call it before the old container is drained or stopped.
    pub(in crate::run) fn displace_old(&self) {
        self.state.borrow_mut().displace_old();
    }

    pub(in crate::run) fn is_abandoned(&self) -> bool {
        matches!(*self.state.borrow(), StepState::Abandoned { .. })
    }

    /// Whether `garbage` serves in place of this step's old container.
    pub(super) fn has_revived(&self, garbage: &Container) -> bool {
        let state = self.state.borrow();
        matches!(&*state, StepState::Abandoned { revived: Some(id), .. } if *id == garbage.id)
    }

    /// Whether the new container ran or had completed before this run.
    pub(super) fn was_started(&self) -> bool {
        self.replica().is_some_and(|new| new.was_started())
    }

    /// The old container, unless it is parked already and has not been started manually since.
    pub(super) fn unparked_old(&self) -> Option<&'a Container> {
        self.step.old.as_ref().filter(|old| !old.parked || old.state == State::Running)
    }
}
