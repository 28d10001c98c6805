//! Counts the crashes of this host's containers, and detects crash loops. Docker forgets a
//! container's exit code and OOM kill when it restarts the container.

use std::collections::{BTreeMap, VecDeque};

use gossip::Crash;

/// What has happened to a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// It has started.
    Start,
    /// The kernel has killed one of its processes for lack of memory.
    OutOfMemory,
    /// It has exited by itself with this code.
    Exit(i32),
    /// A command has stopped it.
    Stop,
    /// It was removed.
    Removal,
}

/// The container of an [`Incident`].
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// Its full ID.
    pub id: &'a str,
    /// Its name.
    pub name: &'a str,
    /// The full name of its service.
    pub service: &'a str,
}

/// The incidents of one container, or of all containers of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashCounts {
    /// The starts that followed an exit.
    pub restarts: u64,
    /// The exits with another code than 0.
    pub crashes: u64,
    /// The OOM kills, also of child processes.
    pub oom_kills: u64,
    /// The latest crash.
    pub last: Option<Crash>,
}

/// The incidents of one container.
#[derive(Clone, Debug, Default)]
pub struct CrashHistory {
    /// The container's name.
    pub name: String,
    /// The full name of its service.
    pub service: String,
    /// Its totals.
    pub counts: CrashCounts,
    recent_crashes_unix_s: VecDeque<i64>,
    oom_unix_s: Option<i64>,
    has_exited: bool,
}

/// The incidents of this host's containers.
#[derive(Debug, Default)]
pub struct CrashLog {
    containers: BTreeMap<String, CrashHistory>,
    services: BTreeMap<String, CrashCounts>,
}

impl CrashLog {
    /// Adds an incident. Returns whether it deserves an entry in the event log.
    pub fn handle(&mut self, subject: Subject<'_>, incident: Incident, unix_s: i64) -> bool {
        if incident == Incident::Removal {
            self.containers.remove(subject.id);
            return false;
        }
        let history = self.containers.entry(subject.id.to_owned()).or_default();
        subject.name.clone_into(&mut history.name);
        subject.service.clone_into(&mut history.service);
        let before = history.counts;
        let is_notable = history.add(incident, unix_s);
        let totals = self.services.entry(subject.service.to_owned()).or_default();
        totals.add_difference(before, history.counts);
        is_notable
    }

    /// Forgets the services that `is_deployed` rejects, with their containers.
    pub fn retain(&mut self, is_deployed: impl Fn(&str) -> bool) {
        self.services.retain(|service, _| is_deployed(service));
        self.containers.retain(|_, history| is_deployed(&history.service));
    }

    /// The counts of the container with this full ID.
    pub fn container(&self, id: &str) -> CrashCounts {
        self.containers.get(id).map(|history| history.counts).unwrap_or_default()
    }

    /// The counts of a service, including its removed containers.
    pub fn service(&self, name: &str) -> CrashCounts {
        self.services.get(name).copied().unwrap_or_default()
    }

    /// The containers that crash repeatedly.
    pub fn crash_loops(&self, now_unix_s: i64) -> impl Iterator<Item = &CrashHistory> {
        self.containers.values().filter(move |history| history.is_looping(now_unix_s))
    }
}

impl CrashCounts {
    fn add_difference(&mut self, before: Self, after: Self) {
        self.restarts += after.restarts - before.restarts;
        self.crashes += after.crashes - before.crashes;
        self.oom_kills += after.oom_kills - before.oom_kills;
        if (after.crashes, after.last) != (before.crashes, before.last) {
            self.last = after.last;
        }
    }
}

impl CrashHistory {
    fn add(&mut self, incident: Incident, unix_s: i64) -> bool {
        match incident {
            Incident::Start => {
                self.counts.restarts += u64::from(self.has_exited);
                self.has_exited = false;
                self.oom_unix_s = None;
            }
            Incident::OutOfMemory => return self.add_oom_kill(unix_s),
            Incident::Exit(0) => {
                self.has_exited = true;
                self.recent_crashes_unix_s.clear();
            }
            Incident::Exit(exit_code) => {
                self.add_crash(exit_code, unix_s);
                return true;
            }
            Incident::Stop | Incident::Removal => {
                self.has_exited = false;
                self.recent_crashes_unix_s.clear();
            }
        }
        false
    }

    /// Returns whether it is the first of a series. A container can cause any number of them.
    fn add_oom_kill(&mut self, unix_s: i64) -> bool {
        self.counts.oom_kills += 1;
        // Docker reports the exit and its cause in either order.
        if self.has_exited
            && !self.recent_crashes_unix_s.is_empty()
            && let Some(crash) = &mut self.counts.last
        {
            crash.is_out_of_memory = true;
        }
        self.oom_unix_s.replace(unix_s).is_none_or(|last| unix_s - last > OOM_SERIES_GAP_S)
    }

    fn add_crash(&mut self, exit_code: i32, unix_s: i64) {
        let is_out_of_memory = self.oom_unix_s.is_some_and(|oom| unix_s - oom <= OOM_DELAY_S);
        self.has_exited = true;
        self.counts.crashes += 1;
        self.counts.last = Some(Crash { exit_code, is_out_of_memory });
        self.recent_crashes_unix_s.push_front(unix_s);
        self.recent_crashes_unix_s.truncate(LOOP_CRASHES);
    }

    /// A loop has ended once its next crash is overdue. Docker's backoff doubles each gap.
    fn is_looping(&self, now_unix_s: i64) -> bool {
        let crashes = &self.recent_crashes_unix_s;
        let (Some(last), Some(first)) = (crashes.front(), crashes.get(LOOP_CRASHES - 1)) else {
            return false;
        };
        let span = last - first;
        span <= LOOP_WINDOW_S && now_unix_s - last <= (2 * span).max(MIN_RECOVERY_S)
    }
}

const LOOP_CRASHES: usize = 3;
const LOOP_WINDOW_S: i64 = 900;
const MIN_RECOVERY_S: i64 = 30;
/// How long an OOM kill explains an exit.
const OOM_DELAY_S: i64 = 10;
const OOM_SERIES_GAP_S: i64 = 60;

#[cfg(test)]
mod tests {
    use super::Incident::*;
    use super::*;

    const WEB: Subject<'_> = Subject { id: "1", name: "shop-web-1", service: "shop_web" };

    fn after_crashes(times: &[i64]) -> CrashLog {
        let mut log = CrashLog::default();
        for time in times {
            log.handle(WEB, Exit(1), *time);
            log.handle(WEB, Start, *time);
        }
        log
    }

    #[test]
    fn loop_needs_three_close_crashes_and_ends_when_the_next_is_overdue() {
        let loops = |times: &[i64], now| after_crashes(times).crash_loops(now).count() == 1;
        assert!(!loops(&[0, 1], 2));
        assert!(loops(&[0, 1, 2], 32) && !loops(&[0, 1, 2], 33));
        assert!(loops(&[0, 60, 120], 360) && !loops(&[0, 60, 120], 361));
        assert!(!loops(&[0, 500, 1000], 1000));
    }

    #[test]
    fn stop_removal_and_success_end_a_loop_but_keep_the_totals() {
        for end in [Stop, Removal, Exit(0)] {
            let mut log = after_crashes(&[0, 1, 2]);
            log.handle(WEB, end, 3);
            assert_eq!(log.crash_loops(3).count(), 0, "{end:?}");
            let totals = log.service("shop_web");
            assert_eq!((totals.crashes, totals.restarts), (3, 3));
        }
    }

    #[test]
    fn oom_kill_explains_only_the_exit_beside_it() {
        let is_out_of_memory = |incidents: &[(Incident, i64)]| {
            let mut log = CrashLog::default();
            for (incident, time) in incidents {
                log.handle(WEB, *incident, *time);
            }
            assert_eq!(log.container("1"), log.service("shop_web"));
            log.container("1").last.expect("a crash").is_out_of_memory
        };
        assert!(is_out_of_memory(&[(OutOfMemory, 0), (Exit(137), 0)]));
        assert!(is_out_of_memory(&[(Exit(137), 0), (OutOfMemory, 0)]));
        assert!(!is_out_of_memory(&[(OutOfMemory, 0), (Exit(1), 60)]));
        assert!(!is_out_of_memory(&[(Exit(1), 0), (Start, 1), (OutOfMemory, 2)]));
    }
}
