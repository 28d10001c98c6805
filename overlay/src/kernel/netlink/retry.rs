//! Repeats interrupted dumps.
//!
//! The kernel sends a long list in several datagrams, and remembers only a position between them.
//! If the list changes meanwhile, entries that did not change can be skipped or repeated. The
//! kernel then sets `NLM_F_DUMP_INTR`, or fails the dump with `EINTR` or `EAGAIN`.

use std::thread;
use std::time::{Duration, Instant};

use crate::kernel::error::NetlinkError;

/// Calls `read` until it is not interrupted, with short pauses that let a burst of changes end. It
/// blocks the thread.
///
/// The error after the last attempt does not count as an interruption, so nested calls do not
/// multiply the attempts.
pub(crate) fn retry_interrupted<T>(
    mut read: impl FnMut() -> Result<T, NetlinkError>,
) -> Result<T, NetlinkError> {
    let started = Instant::now();
    let mut attempts = 0;
    loop {
        match read() {
            Err(error) if error.is_interrupted() => attempts += 1,
            result => return result,
        }
        let pause = pause_after(attempts, started.elapsed());
        thread::sleep(pause.ok_or_else(|| NetlinkError::keeps_changing(attempts))?);
    }
}

/// The pause before the next attempt; `None` to give up.
fn pause_after(attempts: u32, elapsed: Duration) -> Option<Duration> {
    let may_retry = attempts < MIN_ATTEMPTS || (attempts < MAX_ATTEMPTS && elapsed < TIME_LIMIT);
    may_retry.then(|| Duration::from_millis(u64::from(attempts - 1)).min(MAX_PAUSE))
}

/// The number of attempts that are allowed even if each takes longer than [`TIME_LIMIT`].
const MIN_ATTEMPTS: u32 = 3;
const MAX_ATTEMPTS: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_millis(5);
const TIME_LIMIT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(errno: i32) -> Result<(), NetlinkError> {
        Err(NetlinkError { errno, message: None })
    }

    #[test]
    fn only_interruptions_are_retried() {
        for last in [Ok(()), failure(libc::EPERM)] {
            let mut results =
                [failure(libc::EINTR), failure(libc::EAGAIN), last.clone()].into_iter();
            assert_eq!(retry_interrupted(|| results.next().expect("no further attempt")), last);
        }
    }

    #[test]
    fn endless_interruptions_fail_with_the_reason_even_when_nested() {
        let mut attempts = 0;
        let error = retry_interrupted(|| {
            retry_interrupted(|| {
                attempts += 1;
                failure(libc::EINTR)
            })
        });
        assert!((MIN_ATTEMPTS..=MAX_ATTEMPTS).contains(&attempts), "{attempts}");
        assert_eq!(error, Err(NetlinkError::keeps_changing(attempts)));
    }

    #[test]
    fn slow_dumps_get_few_attempts() {
        assert!(pause_after(MIN_ATTEMPTS - 1, 10 * TIME_LIMIT).is_some());
        assert_eq!(pause_after(MIN_ATTEMPTS, TIME_LIMIT), None);
    }
}
