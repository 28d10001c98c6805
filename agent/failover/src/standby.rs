//! The failover rule for one standby.
//!
//! The standbys that can start form a queue, in the order of the record. If N copies are missing for
//! the delay, the first N start. Each later one waits a little longer, like a VRRP backup (RFC 5798),
//! so a standby that silently fails to start costs only that wait. A running standby stops once
//! enough copies before it have been ready for a while.
//!
//! If the service [avoids extra copies](Census::avoids_extra_copies), an isolated host starts no
//! standby, and a running one stops as soon as enough copies before it run.

use std::time::Duration;

use api::types::StandbyState;
use requests::failover::{Census, CountedStandby};
use types::Backoff;

use crate::action::Action;
use crate::container::Container;
use crate::timer::Timer;

/// A standby's place in its service.
pub(crate) struct Position<'a> {
    /// The service's copies, or `None` if it no longer fails over.
    pub(crate) census: Option<&'a Census<'a>>,
    /// The standby's index in the census, if the record lists it.
    pub(crate) rank: Option<usize>,
    /// Whether this host reaches none of at least two other members. The fault is then probably its
    /// own.
    pub(crate) is_isolated: bool,
}

/// The timers and the history of one standby.
#[derive(Debug, Default)]
pub(crate) struct StandbyTimers {
    /// Runs while the service lacks a copy, also if an update explains that.
    short: Timer,
    /// Runs while the service lacks a copy that a standby should replace.
    needed: Timer,
    /// Runs while this standby is among the first of the queue.
    first: Timer,
    surplus: Timer,
    /// Runs from a start until the run is stable.
    running: Timer,
    /// Runs from the last failure until the next start is allowed.
    backoff: Timer,
    /// Runs from the end of this agent's drain.
    drained: Timer,
    /// Runs from the last stop, for as long as another start would count as flapping.
    stopped: Timer,
    /// The number of failed starts and exits since it last kept running.
    failures: u32,
    /// Whether none of those failures suggests that it cannot run. They then expire once the service
    /// has all its copies, because no retry would follow.
    are_failures_excused: bool,
    /// Whether the last attempt has served during a stable run, or has failed for a lack of space.
    has_excuse: bool,
    /// Whether the last attempt has run for [`STABLE`].
    is_stable: bool,
    /// Whether the container ran at the last step.
    was_running: bool,
    /// The number of recent stops.
    flaps: u32,
    /// Whether this agent has begun a start, and has not seen the container run since.
    is_starting: bool,
    /// Whether the container has run, and the end of that run has not been counted.
    has_run: bool,
    /// Whether this agent had drained the container when it last ran.
    has_drained: bool,
}

impl StandbyTimers {
    /// Takes over from the previous agent, which may have seen the standby fail.
    pub(crate) fn resume(has_failed: bool) -> Self {
        Self { failures: has_failed.into(), ..Self::default() }
    }

    /// A standby that a command or Docker's shutdown has stopped has not failed.
    pub(crate) fn step(
        &mut self,
        container: &Container,
        has_exited_by_itself: bool,
        position: &Position<'_>,
        now: Duration,
    ) -> Option<Action> {
        // A command can start a standby too.
        if container.runs() && !self.was_running {
            self.forget_attempt();
        }
        self.was_running = container.runs();
        self.running.observe(container.runs() && !self.is_stable, now);
        if self.running.has_reached(STABLE, now) {
            self.failures = 0;
            self.is_stable = true;
        }
        if self.stopped.has_reached(FLAP_WINDOW, now) {
            (self.flaps, self.stopped) = Default::default();
        }
        if container.runs() {
            (self.short, self.needed, self.first, self.backoff) = Default::default();
            self.is_starting = false;
            self.has_run = !container.is_drained;
            self.has_drained = container.is_drained;
            self.has_excuse |= self.is_stable && position.is_ready();
            return self.step_running(container, position, now);
        }
        (self.surplus, self.drained) = Default::default();
        if std::mem::take(&mut self.has_drained) {
            (self.flaps, self.stopped) = (self.flaps + 1, Timer::default());
            self.stopped.observe(true, now);
        } else if self.is_starting || self.has_run && has_exited_by_itself {
            self.has_run = false;
            self.are_failures_excused =
                self.has_excuse && (self.are_failures_excused || !self.has_failed());
            self.forget_attempt();
            self.failures += 1;
            self.backoff.observe(true, now);
        }
        let is_due = self.is_due(position, now);
        let may_retry = self.backoff.has_reached(RETRY.delay(self.failures.saturating_sub(1)), now);
        self.backoff.observe(self.backoff.is_running() && !may_retry, now);
        // A standby that has just exited does not wait for the delay again.
        self.is_starting =
            may_retry && self.first.is_running() || is_due && !self.backoff.is_running();
        if self.is_starting {
            self.forget_attempt();
        } else if self.are_failures_excused
            && !self.short.is_running()
            && !self.backoff.is_running()
        {
            self.failures = 0;
        }
        self.is_starting.then_some(Action::Start)
    }

    /// Records that the host's disk is full, which excuses a start that is under way.
    pub(crate) fn excuse_start(&mut self) {
        self.has_excuse |= self.is_starting;
    }

    fn forget_attempt(&mut self) {
        self.has_excuse = false;
        self.is_stable = false;
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    pub(crate) fn is_waiting(&self) -> bool {
        [self.short, self.surplus, self.running, self.backoff, self.drained, self.stopped]
            .into_iter()
            .any(Timer::is_running)
    }

    /// Whether it is the turn of a stopped standby.
    fn is_due(&mut self, position: &Position<'_>, now: Duration) -> bool {
        let Some((census, ahead)) = position.census.zip(position.standbys_ahead()) else {
            (self.short, self.needed, self.first) = Default::default();
            return false;
        };
        self.short.observe(census.missing() > 0, now);
        let needed = if census.settings.updating && !self.short.has_reached(UPDATE, now) {
            census.missing_with_hosts()
        } else {
            census.missing()
        };
        self.needed.observe(needed > 0, now);
        self.first.observe(ahead < needed, now);
        let factor = if position.is_isolated { ISOLATED_FACTOR } else { 1 };
        let delay = Duration::from_millis(census.settings.delay_ms).saturating_mul(factor);
        let skew = SKEW * (ahead.saturating_sub(needed) + 1);
        ahead < census.missing_by_drain().min(needed)
            || self.first.has_reached(delay, now)
            || self.needed.has_reached(delay.saturating_add(skew), now)
    }

    fn step_running(
        &mut self,
        container: &Container,
        position: &Position<'_>,
        now: Duration,
    ) -> Option<Action> {
        if position.is_extra_copy() {
            return Some(Action::Stop);
        }
        let wait = match position.census {
            Some(census) if census.settings.updating => UPDATE,
            Some(_) if position.rank.is_some() => SURPLUS.delay(self.flaps),
            _ => Duration::ZERO,
        };
        self.surplus.observe(wait.is_zero() || position.is_surplus(), now);
        self.drained.observe(self.has_drained, now);
        if !self.surplus.is_running() {
            return self.has_drained.then_some(Action::Undrain);
        }
        if !self.surplus.has_reached(wait, now) {
            return None;
        }
        if !self.has_drained {
            return Some(Action::Drain);
        }
        let drain_time = container.drain_time().saturating_add(SLOW_PROXY_MARGIN);
        self.drained.has_reached(drain_time, now).then_some(Action::Stop)
    }
}

impl Position<'_> {
    /// The number of standbys that start before this one, or `None` if it must not start. Those
    /// that are likely to fail come last.
    fn standbys_ahead(&self) -> Option<u32> {
        let order = |(rank, counted): (usize, &CountedStandby<'_>)| match counted.state {
            StandbyState::Idle | StandbyState::Pending => Some((0, rank)),
            StandbyState::NoAddress => Some((1, rank)),
            StandbyState::Failed => Some((2, rank)),
            _ => None,
        };
        let census = self.census?;
        if self.is_isolated && census.avoids_extra_copies {
            return None;
        }
        let standbys = &census.standbys;
        let rank = self.rank?;
        let own = order((rank, &standbys[rank]))?;
        let ahead = standbys.iter().enumerate().filter_map(order).filter(|other| *other < own);
        ahead.count().try_into().ok()
    }

    fn is_ready(&self) -> bool {
        self.census.zip(self.rank).is_some_and(|(census, rank)| census.standbys[rank].is_ready)
    }

    /// Whether a running standby must stop at once. It has no connections to drain. Unless it has
    /// failed, it yields only to replicas and to the standbys of earlier ranks. During an update,
    /// the deployer decides when it stops.
    fn is_extra_copy(&self) -> bool {
        let Some(census) = self.census else { return false };
        if !census.avoids_extra_copies || census.settings.updating {
            return false;
        }
        let Some(rank) = self.rank else { return true };
        let has_failed = census.standbys[rank].state == StandbyState::Failed;
        let others = if has_failed { &census.standbys } else { &census.standbys[..rank] };
        let running = others.iter().filter(|other| other.state == StandbyState::Running).count();
        running >= census.replicas.saturating_sub(census.running_replicas()) as usize
    }

    /// Whether enough other copies are ready. A ready standby yields only to those of earlier
    /// ranks, so that two never yield to each other.
    fn is_surplus(&self) -> bool {
        self.census.is_some_and(|Census { standbys, ready_replicas, replicas, .. }| {
            let end = self.rank.filter(|rank| standbys[*rank].is_ready).unwrap_or(standbys.len());
            let ready = standbys[..end].iter().filter(|other| other.is_ready).count();
            ready >= replicas.saturating_sub(*ready_replicas) as usize
        })
    }
}

/// How much longer each further standby in the queue waits.
const SKEW: Duration = Duration::from_secs(15);
/// An isolated host waits this many delays. A majority rule would rule out two-host clusters.
const ISOLATED_FACTOR: u32 = 4;
/// How long an update explains a missing or surplus copy. `overlayd up` may have been killed.
const UPDATE: Duration = Duration::from_secs(600);
/// How long a standby must be surplus, by the number of recent stops.
const SURPLUS: Backoff = Backoff { first: Duration::from_secs(30), max: Duration::from_secs(900) };
/// Traefik generates an RSA key each time it applies a change, which takes seconds on a busy host.
/// Nothing waits for a standby to stop, so the margin can be wide.
const SLOW_PROXY_MARGIN: Duration = Duration::from_secs(10);
const FLAP_WINDOW: Duration = Duration::from_secs(3600);
/// The pause after a failed start or an exit.
const RETRY: Backoff = Backoff { first: Duration::from_secs(5), max: Duration::from_secs(300) };
/// A failed standby has recovered once it has run for this long, as under Docker's restart policies.
const STABLE: Duration = Duration::from_secs(10);
