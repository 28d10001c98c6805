//! Admits the addresses that restricted sandboxes resolve.
//!
//! One task owns the tables and changes them on a blocking thread, so that a slow kernel delays no
//! other DNS query.

mod addresses;
mod tables;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dns::SandboxView;
use dns::server::{Admission, Answer, ResolvedNames};
use futures_util::future::BoxFuture;
use imbl::OrdMap;
use overlay::kernel::netns::Netns;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use tables::Tables;

type Views = OrdMap<String, Arc<SandboxView>>;
type Job = Box<dyn FnOnce(&mut Tables) + Send>;

/// A handle to the task, which exits with the last handle.
#[derive(Clone, Debug)]
pub(super) struct Learner {
    jobs: mpsc::UnboundedSender<Job>,
    failure: watch::Receiver<Option<String>>,
}

#[derive(Debug)]
struct SandboxAdmission {
    learner: Learner,
    sandbox: Arc<str>,
    /// A sandbox has one job at a time, so it cannot fill the queue.
    turn: Mutex<()>,
}

impl Default for Learner {
    fn default() -> Self {
        let (jobs, queue) = mpsc::unbounded_channel();
        let (report, failure) = watch::channel(None);
        tokio::spawn(run(queue, report));
        Self { jobs, failure }
    }
}

impl Learner {
    pub(super) fn set_views(&self, views: Views) {
        self.send(move |tables| tables.set_views(&views));
    }

    /// Maintains a network's table while the caller keeps its namespace open.
    pub(super) fn add_network(&self, vni: u32, ns: Weak<Netns>) {
        self.send(move |tables| tables.add_network(vni, ns));
    }

    pub(super) fn add_sandbox(&self, sandbox: &str, resolved: ResolvedNames) -> Arc<dyn Admission> {
        let name = sandbox.to_owned();
        self.send(move |tables| tables.add_sandbox(name, resolved));
        let (learner, turn) = (self.clone(), Mutex::default());
        Arc::new(SandboxAdmission { learner, sandbox: sandbox.into(), turn })
    }

    /// The error of a table that cannot be written.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    fn send(&self, job: impl FnOnce(&mut Tables) + Send + 'static) {
        // Without the task, admissions time out.
        let _ = self.jobs.send(Box::new(job));
    }
}

impl Admission for SandboxAdmission {
    fn admit(&self, answer: Answer) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _turn = self.turn.lock().await;
            loop {
                let (sender, is_admitted) = oneshot::channel();
                let (sandbox, answer) = (self.sandbox.clone(), answer.clone());
                self.learner.send(move |tables| _ = sender.send(tables.admit(&sandbox, &answer)));
                if is_admitted.await == Ok(true) {
                    return;
                }
                // A restarted keeper may get a sandbox before its network.
                sleep(RETRY).await;
            }
        })
    }
}

async fn run(mut queue: mpsc::UnboundedReceiver<Job>, failure: watch::Sender<Option<String>>) {
    let (mut tables, mut check_at) = (Tables::default(), Instant::now() + CHECK_INTERVAL);
    loop {
        let mut jobs = Vec::new();
        if timeout_at(check_at, queue.recv_many(&mut jobs, usize::MAX)).await == Ok(0) {
            return;
        }
        if check_at <= Instant::now() {
            check_at = Instant::now() + CHECK_INTERVAL;
            jobs.push(Box::new(Tables::check));
        }
        jobs.push(Box::new(Tables::sync));
        let work = spawn_blocking(move || {
            for job in jobs {
                // One sandbox's answer must not end the admissions of the whole host.
                if catch_unwind(AssertUnwindSafe(|| job(&mut tables))).is_err() {
                    tables.invalidate();
                }
            }
            tables
        });
        let Ok(updated) = work.await else { return };
        tables = updated;
        failure.send_replace(tables.failure());
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn jobs_run_after_one_has_panicked() {
        let (learner, (sender, has_run)) = (Learner::default(), oneshot::channel());
        learner.send(|_| panic!("a fault"));
        learner.send(move |_| _ = sender.send(()));
        assert_eq!(has_run.await, Ok(()));
    }
}
