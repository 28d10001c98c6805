//! Runs a command together with its background work, and reports its long waits.
//!
//! Everything stays on the command's task. Dropping the command therefore also stops the renewal of
//! its locks, as killing the process does.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, timeout};

use crate::output::Output;

const FIRST_REPORT: Duration = Duration::from_secs(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

tokio::task_local! {
    static SUPERVISOR: Supervisor;
}

struct Supervisor {
    lines: UnboundedSender<String>,
    tasks: UnboundedSender<LocalBoxFuture<'static, ()>>,
}

/// Runs a command, and the tasks that it spawns.
pub(crate) async fn supervise<T>(output: Output<'_>, command: impl Future<Output = T>) -> T {
    let (lines, mut new_lines) = unbounded_channel::<String>();
    let (tasks, mut new_tasks) = unbounded_channel();
    let mut command = Box::pin(command);
    let work = async {
        let mut running = FuturesUnordered::new();
        loop {
            // cancel-safe: the command and the tasks live outside of the loop
            tokio::select! {
                biased;
                Some(line) = new_lines.recv() => output.explain(&line),
                Some(task) = new_tasks.recv() => running.push(task),
                Some(()) = running.next() => {}
                result = &mut command => return result,
            }
        }
    };
    SUPERVISOR.scope(Supervisor { lines, tasks }, work).await
}

/// Runs `task` until it returns or the command does.
pub(crate) fn spawn(task: impl Future<Output = ()> + 'static) {
    SUPERVISOR.with(|supervisor| _ = supervisor.tasks.send(Box::pin(task)));
}

/// Prints a line of progress.
pub(crate) fn explain(line: String) {
    // The tests of single scripts have no supervisor.
    let _ = SUPERVISOR.try_with(|supervisor| _ = supervisor.lines.send(line));
}

/// Runs `work`, and prints "waiting for WHAT" while it takes long.
pub(crate) fn waiting_for<T>(
    what: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    with_progress(move || format!("waiting for {}", what()), work)
}

/// Runs `work`, and prints its `activity`, such as "creating db on h3", while it takes long.
pub(crate) async fn with_progress<T>(
    activity: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let began = Instant::now();
    let mut work = pin!(work);
    let mut interval = FIRST_REPORT;
    loop {
        if let Ok(result) = timeout(interval, &mut work).await {
            return result;
        }
        explain(format!("{} ({} s)", activity(), began.elapsed().as_secs()));
        interval = REPORT_INTERVAL;
    }
}
