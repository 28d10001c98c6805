//! The state machine of one health check, following Compose's rules. Pure: time is an argument.
//!
//! ```text
//!              a pass                  `retries` failures in a row
//!   Starting ----------> Healthy ------------------------------------> Unhealthy
//!      |                    ^                                            ^   |
//!      |                    +-------------------- a pass ----------------|---+
//!      +---------- `retries` failures in a row after `start_period` -----+
//! ```
//!
//! The next probe starts `interval` after the last one ended. While the endpoint is starting and
//! within its `start_period`, the delay is `start_interval` instead. The start period defaults to
//! one `interval`. Docker would not probe at all in that time, but probing gives a new backend
//! traffic soon after it is ready. The first probe runs shortly after the endpoint starts.

use std::time::{Duration, Instant};

use gossip::service::{EndpointHealth, Health, HealthCheck};

/// The output of a probe that passed or failed.
pub(super) type Outcome = Result<String, String>;

/// The result of a check for its endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Whether it passes.
    pub(super) health: Health,
    /// The output of the last probe.
    pub(super) output: String,
}

impl Verdict {
    /// The verdict for an endpoint that has lost its interface.
    pub(super) fn lost_interface() -> Self {
        Self { health: Health::Unhealthy, output: EndpointHealth::LOST_INTERFACE.into() }
    }
}

/// One endpoint under one check.
#[derive(Debug)]
pub(super) struct HealthState {
    interval: Duration,
    start_interval: Duration,
    retries: u32,
    start_ends: Instant,
    due: Instant,
    failures: u32,
    verdict: Verdict,
}

impl HealthState {
    /// The state of an endpoint that started `age` ago. It begins with the `known` health, so a new
    /// check or a restart of the agent does not interrupt traffic.
    pub(super) fn new(check: &HealthCheck, now: Instant, age: Duration, known: Health) -> Self {
        let interval = duration(check.interval_ms).max(LEAST);
        let start_interval = duration(check.start_interval_ms).max(LEAST).min(interval);
        let start_period = match check.start_period_ms {
            0 => interval,
            given => duration(given),
        };
        Self {
            interval,
            start_interval,
            retries: check.retries.max(1),
            start_ends: now + start_period.saturating_sub(age),
            due: now + FIRST.min(start_interval).saturating_sub(age),
            failures: 0,
            verdict: Verdict { health: known, output: String::new() },
        }
    }

    /// When the next probe is to begin.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// The current verdict.
    pub(super) fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    /// Takes the outcome of a probe that began at `begun` and ended `now`.
    pub(super) fn handle_outcome(&mut self, begun: Instant, now: Instant, outcome: Outcome) {
        let starting = self.verdict.health == Health::Starting;
        match outcome {
            Ok(output) => {
                self.failures = 0;
                self.verdict = Verdict { health: Health::Healthy, output };
            }
            // A failure during the start period is not counted, but its output is shown.
            Err(output) if starting && begun < self.start_ends => self.verdict.output = output,
            Err(output) => {
                self.failures = self.failures.saturating_add(1);
                if self.failures >= self.retries {
                    self.verdict.health = Health::Unhealthy;
                }
                self.verdict.output = output;
            }
        }
        let starting = self.verdict.health == Health::Starting && now < self.start_ends;
        self.due = now + if starting { self.start_interval } else { self.interval };
    }
}

/// Converts a duration from a record, capped at the limit for a specification.
pub(super) fn duration(ms: u64) -> Duration {
    Duration::from_millis(ms).min(DAY)
}

/// The delay between an endpoint's start and its first probe.
const FIRST: Duration = Duration::from_millis(500);
/// The shortest time between two probes, whatever a record says.
const LEAST: Duration = Duration::from_millis(100);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[cfg(test)]
mod tests {
    use gossip::service::Probe;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn check(start_period_ms: u64) -> HealthCheck {
        HealthCheck {
            probe: Probe::Tcp { port: 80 },
            interval_ms: 30_000,
            timeout_ms: 1_000,
            retries: 3,
            start_period_ms,
            start_interval_ms: 2_000,
        }
    }

    /// Simulates a probe that starts when it is due and takes one second.
    fn probe(state: &mut HealthState, passes: bool) -> Health {
        let begun = state.due();
        let outcome = if passes { Ok("fine".into()) } else { Err("bad".into()) };
        state.handle_outcome(begun, begun + SECOND, outcome);
        state.verdict().health
    }

    #[test]
    fn health_changes_after_retries_failures_or_one_pass() {
        use Health::{Healthy, Starting, Unhealthy};
        let start = Instant::now();
        let mut state = HealthState::new(&check(0), start, 30 * SECOND, Starting);
        assert_eq!(state.due(), start);
        let results = [false, false, true, false, false, true, false, false, false, false, true];
        let health: Vec<_> = results.iter().map(|passes| probe(&mut state, *passes)).collect();
        let expected = [
            Starting, Starting, Healthy, Healthy, Healthy, Healthy, Healthy, Healthy, Unhealthy,
            Unhealthy, Healthy,
        ];
        assert_eq!(health, expected);
    }

    #[test]
    fn an_endpoint_that_never_passed_becomes_unhealthy_too() {
        let mut state = HealthState::new(&check(0), Instant::now(), 30 * SECOND, Health::Starting);
        let health: Vec<_> = (0..3).map(|_| probe(&mut state, false)).collect();
        assert_eq!(health, [Health::Starting, Health::Starting, Health::Unhealthy]);
        assert_eq!(state.verdict().output, "bad");
    }

    #[test]
    fn failures_within_the_start_period_do_not_count_and_are_soon_tried_again() {
        let start = Instant::now();
        let mut state = HealthState::new(&check(10_000), start, Duration::ZERO, Health::Starting);
        // During the start period, each probe takes 1 s and the next starts 2 s later.
        for second in [0, 3, 6, 9] {
            assert_eq!(state.due(), start + FIRST + second * SECOND);
            assert_eq!(probe(&mut state, false), Health::Starting);
        }
        // Afterwards the normal interval applies.
        assert_eq!(state.due(), start + FIRST + 40 * SECOND);
        for expected in [Health::Starting, Health::Starting, Health::Unhealthy] {
            assert_eq!(probe(&mut state, false), expected);
        }
    }

    #[test]
    fn a_new_endpoint_is_soon_asked_also_without_a_start_period() {
        let start = Instant::now();
        let mut state = HealthState::new(&check(0), start, Duration::ZERO, Health::Starting);
        assert_eq!(state.due(), start + FIRST);
        assert_eq!(probe(&mut state, false), Health::Starting);
        assert_eq!(state.due(), start + FIRST + 3 * SECOND);
        assert_eq!(probe(&mut state, true), Health::Healthy);
    }

    #[test]
    fn a_pass_ends_the_start_period() {
        let start = Instant::now();
        let mut state = HealthState::new(&check(600_000), start, Duration::ZERO, Health::Starting);
        assert_eq!(probe(&mut state, true), Health::Healthy);
        assert_eq!(state.due(), start + FIRST + 31 * SECOND);
        for expected in [Health::Healthy, Health::Healthy, Health::Unhealthy] {
            assert_eq!(probe(&mut state, false), expected);
        }
    }

    #[test]
    fn an_endpoint_that_is_old_is_probed_at_once_and_keeps_its_health_until_it_fails() {
        let now = Instant::now();
        let hour = 3600 * SECOND;
        let mut state = HealthState::new(&check(10_000), now, hour, Health::Healthy);
        assert_eq!(state.due(), now);
        assert_eq!(probe(&mut state, false), Health::Healthy);
        assert_eq!(probe(&mut state, false), Health::Healthy);
        assert_eq!(probe(&mut state, false), Health::Unhealthy);
        let mut state = HealthState::new(&check(10_000), now, hour, Health::Starting);
        for expected in [Health::Starting, Health::Starting, Health::Unhealthy] {
            assert_eq!(probe(&mut state, false), expected);
        }
    }

    #[test]
    fn out_of_range_durations_are_clamped() {
        let absurd = HealthCheck {
            interval_ms: u64::MAX,
            start_period_ms: u64::MAX,
            start_interval_ms: 0,
            retries: 0,
            ..check(0)
        };
        let now = Instant::now();
        let mut state = HealthState::new(&absurd, now, Duration::ZERO, Health::Starting);
        assert_eq!(state.due(), now + LEAST);
        assert_eq!(probe(&mut state, true), Health::Healthy);
        assert_eq!(probe(&mut state, false), Health::Unhealthy);
    }
}
