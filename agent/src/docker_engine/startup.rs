//! Decides whether a container's last run ended before the host's boot or Docker's restart.
//!
//! Docker does not report why a container has stopped, and its events do not outlast a restart. Only
//! the times of the last run remain.

use std::time::{Duration, SystemTime};

use keeper::process::{Process, ProcessExt as _};
use rustix::time::{ClockId, clock_gettime};

/// When this host and its Docker daemon started. A step of the clock shifts both times, but not
/// those that Docker has recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Startup {
    /// The end of the last shutdown that is known to have stopped all containers: the daemon's
    /// start, or with `live-restore`, the host's boot.
    pub(crate) up_since: SystemTime,
    pub(crate) daemon_start: SystemTime,
    /// The daemon's process, if it was found.
    pub(crate) daemon: Option<Process>,
}

impl Startup {
    /// The boot stands in for the start of a `daemon` that was not found.
    pub(super) fn read(daemon: Option<Process>, has_live_restore: bool) -> Option<Self> {
        let daemon_start = start_time(daemon)?;
        let up_since = if has_live_restore { start_time(None)? } else { daemon_start };
        Some(Self { up_since, daemon_start, daemon })
    }

    /// Whether no other daemon has taken over. A new one responds before its start is read.
    pub(crate) fn is_current(&self) -> bool {
        self.daemon.is_none_or(|daemon| daemon.is_alive())
    }

    /// Whether a run with these times ended with a shutdown, or before one.
    pub(super) fn follows_run(&self, started: SystemTime, finished: SystemTime) -> bool {
        // After a crash, the new daemon records the end of the run.
        let is_before_shutdown = started < self.up_since && finished < self.up_since + MARGIN;
        // The restart that turns `live-restore` on still stops all containers.
        let is_before_restart =
            self.daemon_start.duration_since(finished).is_ok_and(|gap| gap < MARGIN);
        is_before_shutdown || is_before_restart
    }
}

/// When `process` started, or without one, when the host booted.
fn start_time(process: Option<Process>) -> Option<SystemTime> {
    let uptime = Duration::try_from(clock_gettime(ClockId::Boottime)).ok()?;
    let ticks = process.map_or(0, |process| process.start_ticks);
    let since_boot = Duration::from_millis(ticks.saturating_mul(TICK_MS));
    SystemTime::now().checked_sub(uptime.saturating_sub(since_boot))
}

/// How long Docker may take to shut down, or to restore its containers.
const MARGIN: Duration = Duration::from_secs(60);
/// The unit of the times in `/proc`: `USER_HZ` is 100.
const TICK_MS: u64 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(unix_s: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s)
    }

    #[test]
    fn a_process_starts_between_the_boot_and_now() {
        let own = Process::from_pid(std::process::id()).expect("Linux");
        let startup = Startup::read(Some(own), true).expect("the clocks work");
        assert!(startup.up_since < startup.daemon_start);
        assert!(startup.daemon_start <= SystemTime::now());
    }

    #[test]
    fn a_stop_after_a_forward_clock_step_is_no_shutdown() {
        let startup = Startup { up_since: at(1_000), daemon_start: at(1_000), daemon: None };
        assert!(startup.follows_run(at(100), at(500)));
        assert!(startup.follows_run(at(100), at(1_010)), "Docker had crashed");
        assert!(!startup.follows_run(at(100), at(5_000)));
        assert!(!startup.follows_run(at(1_005), at(1_010)));
    }

    #[test]
    fn with_live_restore_only_a_stop_just_before_dockers_restart_is_a_shutdown() {
        let startup = Startup { up_since: at(1_000), daemon_start: at(5_000), daemon: None };
        assert!(startup.follows_run(at(100), at(500)));
        assert!(startup.follows_run(at(1_100), at(4_990)));
        assert!(!startup.follows_run(at(1_100), at(3_000)));
        assert!(!startup.follows_run(at(1_100), at(5_010)));
    }
}
