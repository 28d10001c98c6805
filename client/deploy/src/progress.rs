//! Reports what a long operation waits for, and ends it when it makes no progress.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

const TICK: Duration = Duration::from_secs(1);
const FIRST_REPORT: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The last step of an operation, and the time that the next one may take.
pub(crate) struct Progress {
    step: RefCell<String>,
    since: Cell<Instant>,
    limit: Cell<Duration>,
}

impl Progress {
    pub(crate) fn new(step: &str, limit: Duration) -> Self {
        Self { step: step.to_owned().into(), since: Instant::now().into(), limit: limit.into() }
    }

    pub(crate) fn advance(&self, step: String, limit: Duration) {
        self.step.replace(step);
        self.since.set(Instant::now());
        self.limit.set(limit);
    }

    /// Runs `work`, which is described by `action`. When a step exceeds its limit, `work` is
    /// dropped, and the error is [`io::ErrorKind::TimedOut`].
    pub(crate) async fn watch<T>(
        &self,
        action: &str,
        report: &dyn Fn(&str),
        work: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let mut work = pin!(work);
        let start = Instant::now();
        let mut next_report = FIRST_REPORT;
        loop {
            if let Ok(result) = timeout(TICK, &mut work).await {
                return result;
            }
            let (step, limit, elapsed) = (self.step.borrow(), self.limit.get(), start.elapsed());
            if self.since.get().elapsed() >= limit {
                let message = format!("no progress in {} s ({step})", limit.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            if elapsed >= next_report {
                report(&format!("{action} ({} s): {step}", elapsed.as_secs()));
                next_report = elapsed + REPORT_INTERVAL;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_work_continues_and_stalled_work_ends() {
        let (limit, start, lines) = (Duration::from_secs(10), Instant::now(), RefCell::new(vec![]));
        let progress = Progress::new("connecting", limit);
        let work = async {
            for layer in 1..=5 {
                tokio::time::sleep(Duration::from_secs(8)).await;
                progress.advance(format!("layer {layer}"), limit);
            }
            std::future::pending::<io::Result<()>>().await
        };
        let report = |line: &str| lines.borrow_mut().push(line.to_owned());
        let error = progress.watch("pulling web", &report, work).await.expect_err("it stalls");
        assert_eq!(error.to_string(), "no progress in 10 s (layer 5)");
        assert_eq!(start.elapsed().as_secs(), 50);
        assert_eq!(
            lines.borrow()[..2],
            ["pulling web (3 s): connecting", "pulling web (18 s): layer 2"]
        );
    }
}
