//! A timeout that restarts whenever the awaited work makes progress, so that overload delays a
//! request instead of failing it. The total wait is still limited.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// Why a wait was given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimedOut {
    /// There was no progress for this long. A wait for the kernel may have counted as progress
    /// before that.
    Stalled(Duration),
    /// There was progress, but [`MAX_WAIT`] has passed.
    TooSlow,
}

/// Waits for `done`. It gives up when `has_progressed` has returned `false` for `max_stall`, or
/// [`MAX_WAIT`] after `begun`.
///
/// A stall is measured in polls, so time in which this process does not run is not counted.
pub(crate) async fn while_progressing<T>(
    begun: Instant,
    max_stall: Duration,
    mut has_progressed: impl FnMut() -> bool,
    done: impl Future<Output = T>,
) -> Result<T, TimedOut> {
    let mut done = pin!(done);
    let mut stalled = Duration::ZERO;
    loop {
        if let Ok(done) = timeout(POLL_INTERVAL, &mut done).await {
            return Ok(done);
        }
        stalled = if has_progressed() { Duration::ZERO } else { stalled + POLL_INTERVAL };
        if stalled >= max_stall {
            return Err(TimedOut::Stalled(max_stall));
        }
        if begun.elapsed() >= MAX_WAIT {
            return Err(TimedOut::TooSlow);
        }
    }
}

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stalled(stall) => write!(f, "{} s or more without progress", stall.as_secs()),
            Self::TooSlow => write!(f, "{} s on an overloaded host", MAX_WAIT.as_secs()),
        }
    }
}

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_WAIT: Duration = Duration::from_secs(300);

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn progress_restarts_the_timeout() {
        let (max_stall, mut polls) = (POLL_INTERVAL * 2, 0);
        let has_progressed = || {
            polls += 1;
            polls == 2
        };
        let waited = while_progressing(Instant::now(), max_stall, has_progressed, pending::<()>());
        assert_eq!((waited.await, polls), (Err(TimedOut::Stalled(max_stall)), 4));
    }
}
