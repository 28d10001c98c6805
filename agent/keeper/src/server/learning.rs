//! Admits the addresses that restricted sandboxes resolve.
//!
//! One task owns the tables and changes them on a blocking thread, so that a slow kernel delays no
//! other DNS query.

mod addresses;
mod files;
mod tables;

use std::any::Any;
use std::collections::BTreeSet;
use std::future::pending;
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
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

pub use files::remove_learned_addresses;
use tables::Tables;

type Views = OrdMap<String, Arc<SandboxView>>;
type Job = Box<dyn FnOnce(&mut Tables) + Send>;

/// A handle to the task, which exits with the last handle.
#[derive(Clone, Debug)]
pub(super) struct Learner {
    jobs: mpsc::UnboundedSender<Job>,
    health: watch::Receiver<LearnerHealth>,
}

/// What keeps addresses from being admitted.
#[derive(Clone, Debug, Default)]
pub(super) struct LearnerHealth {
    /// The error of a table that cannot be written, or a recent panic.
    pub(super) failure: Option<String>,
    /// The sandboxes in which another address would evict one that is in use.
    pub(super) full_sandboxes: Vec<String>,
}

#[derive(Debug)]
struct SandboxAdmission {
    learner: Learner,
    sandbox: Arc<str>,
    /// A sandbox has one job at a time, so it cannot fill the queue.
    turn: Mutex<()>,
}

impl Learner {
    pub(super) fn new(run_dir: &Path) -> Self {
        let (jobs, queue) = mpsc::unbounded_channel();
        let (report, health) = watch::channel(LearnerHealth::default());
        tokio::spawn(run(Tables::new(run_dir), queue, report));
        Self { jobs, health }
    }

    pub(super) fn set_views(&self, views: Views) {
        self.send(move |tables| tables.set_views(views));
    }

    /// Maintains a network's table while the caller keeps its namespace open.
    pub(super) fn add_network(&self, vni: u32, ns: Weak<Netns>) {
        self.send(move |tables| tables.add_network(vni, ns));
    }

    pub(super) fn add_sandbox(&self, sandbox: &str, resolved: ResolvedNames) -> Arc<dyn Admission> {
        let name = sandbox.to_owned();
        self.send(move |tables| tables.add_sandbox(name, resolved));
        let learner = self.clone();
        let turn = Mutex::default();
        Arc::new(SandboxAdmission { learner, sandbox: sandbox.into(), turn })
    }

    pub(super) fn health(&self) -> LearnerHealth {
        self.health.borrow().clone()
    }

    fn send(&self, job: impl FnOnce(&mut Tables) + Send + 'static) {
        // Without the task, admissions time out.
        let _ = self.jobs.send(Box::new(job));
    }
}

impl Admission for SandboxAdmission {
    fn admit(&self, answer: Answer) -> BoxFuture<'_, BTreeSet<IpAddr>> {
        Box::pin(async move {
            let _turn = self.turn.lock().await;
            loop {
                let (sender, result) = oneshot::channel();
                let sandbox = self.sandbox.clone();
                let answer = answer.clone();
                self.learner.send(move |tables| _ = sender.send(tables.admit(&sandbox, &answer)));
                match result.await {
                    Ok(Some(excess)) => return excess,
                    // A restarted keeper may get a sandbox before its network.
                    Ok(None) => sleep(RETRY).await,
                    // The job has panicked, and would panic again.
                    Err(_) => pending().await,
                }
            }
        })
    }
}

async fn run(
    mut tables: Tables,
    mut queue: mpsc::UnboundedReceiver<Job>,
    health: watch::Sender<LearnerHealth>,
) {
    let mut check_at = Instant::now() + CHECK_INTERVAL;
    let mut last_panic = None;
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
            let mut panic = None;
            for job in jobs {
                // One sandbox's answer must not end the admissions of the whole host.
                if let Err(payload) = catch_unwind(AssertUnwindSafe(|| job(&mut tables))) {
                    panic = Some(describe_panic(&*payload));
                    tables.invalidate();
                }
            }
            (tables, panic)
        });
        let Ok((updated, panic)) = work.await else { return };
        tables = updated;
        let now = Instant::now();
        last_panic = panic.map(|message| (now, message)).or(last_panic);
        last_panic.take_if(|(at, _)| *at + PANIC_REPORTED <= now);
        let failure = tables.failure().or_else(|| Some(last_panic.clone()?.1));
        health.send_replace(LearnerHealth { failure, full_sandboxes: tables.full_sandboxes() });
    }
}

fn describe_panic(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
    format!("the keeper panicked: {}", text.unwrap_or("no message"))
}

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(50);
/// How long a panic is reported. A job that panics for one name runs only when that name is resolved.
const PANIC_REPORTED: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_is_still_reported_after_later_jobs_have_run() {
        let run_dir = tempfile::tempdir().expect("a directory");
        let mut learner = Learner::new(run_dir.path());
        let jobs: [fn(&mut Tables); 2] = [|_| panic!("a fault"), |_| {}];
        for job in jobs {
            learner.send(job);
            learner.health.changed().await.expect("the task runs");
            assert_eq!(learner.health().failure.as_deref(), Some("the keeper panicked: a fault"));
        }
    }
}
