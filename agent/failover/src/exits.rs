//! Why each container last exited. Docker's state has the same exit code for a finished job and for
//! a server that has shut down cleanly, so only its events tell them apart.

use std::collections::BTreeMap;

use gossip::TaskState;

/// One of Docker's events about a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// It has started.
    Start,
    /// Docker has sent it this signal, for a command or for its own shutdown.
    Kill(u32),
    /// It has exited with this code.
    Die(i32),
    /// A stop has finished.
    Stop,
}

/// The outcome of the recent containers' last runs.
#[derive(Clone, Debug, Default)]
pub struct ExitLog {
    /// Whether the log has had every event since Docker started. A container that has exited
    /// without an event was then stopped by a shutdown.
    pub is_gapless: bool,
    runs: BTreeMap<String, Run>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Run {
    state: TaskState,
    /// The time until which a signal explains an exit.
    signalled_until_unix_s: Option<i64>,
    has_exited_by_itself: bool,
    changed_unix_s: i64,
}

impl ExitLog {
    /// Adds an event of the container with this full or short ID.
    pub fn handle(&mut self, container: &str, event: Event, unix_s: i64) {
        let run = self.runs.entry(format!("{container:.12}")).or_default();
        match event {
            Event::Start => *run = Run::default(),
            Event::Kill(signal) => {
                let until = if RELOAD_SIGNALS.contains(&signal) {
                    unix_s.saturating_add(RELOAD_WINDOW_S)
                } else {
                    i64::MAX
                };
                run.signalled_until_unix_s = run.signalled_until_unix_s.max(Some(until));
            }
            Event::Die(0) if run.state != TaskState::Stopped && !run.is_signalled(unix_s) => {
                run.state = TaskState::Completed;
            }
            Event::Die(_) | Event::Stop => run.state = TaskState::Stopped,
        }
        run.has_exited_by_itself |= matches!(event, Event::Die(_)) && !run.is_signalled(unix_s);
        run.changed_unix_s = unix_s;
        if self.runs.len() > MAX_CONTAINERS {
            self.forget_oldest();
        }
    }

    /// Whether a command explains an exit of the container at this time.
    pub fn was_signalled(&self, container: &str, unix_s: i64) -> bool {
        self.runs.get(&format!("{container:.12}")).is_some_and(|run| run.is_signalled(unix_s))
    }

    pub(crate) fn has_exited_by_itself(&self, short_id: &str) -> bool {
        self.runs.get(short_id).is_some_and(|run| run.has_exited_by_itself)
    }

    pub(crate) fn state(&self, short_id: &str) -> Option<TaskState> {
        self.runs.get(short_id).map(|run| run.state)
    }

    fn forget_oldest(&mut self) {
        let oldest = self.runs.iter().min_by_key(|(_, run)| run.changed_unix_s);
        if let Some(id) = oldest.map(|(id, _)| id.clone()) {
            self.runs.remove(&id);
        }
    }
}

impl Run {
    fn is_signalled(&self, unix_s: i64) -> bool {
        self.signalled_until_unix_s.is_some_and(|until| unix_s <= until)
    }
}

/// SIGHUP, SIGUSR1 and SIGUSR2 usually reload a program, but can be its `stop_signal`.
const RELOAD_SIGNALS: [u32; 3] = [1, 10, 12];
/// How long one of them explains an exit.
const RELOAD_WINDOW_S: i64 = 60;
const MAX_CONTAINERS: usize = 2_000;
