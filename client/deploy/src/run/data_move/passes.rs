//! Chooses the `rsync` passes that run before the services stop, and the method of the final one.
//!
//! Each pass copies what was written during the one before it. The passes therefore shrink, unless
//! the services write about as fast as `rsync` copies.

use std::time::Duration;

use api::error::Failure;

use crate::host::operation::CopyMethod;

/// A pass of this length is not worth shortening.
const SHORT_PASS: Duration = Duration::from_secs(1);
/// An upper estimate of what `rsync` sends for a file that has not changed.
const LIST_BYTES_PER_FILE: u64 = 100;

#[derive(Clone, Copy)]
pub(super) struct PassCost {
    pub(super) duration: Duration,
    pub(super) bytes: u64,
}

/// Runs passes over that many `files` until they stop shrinking, and returns the method for the
/// final one.
pub(super) async fn converge(
    files: u64,
    pass: impl AsyncFn(CopyMethod) -> Result<PassCost, Failure>,
) -> Result<CopyMethod, Failure> {
    let first = pass(CopyMethod::Rsync).await?.duration;
    let mut previous = first;
    let with_blocks = loop {
        let PassCost { duration, bytes } = pass(CopyMethod::Rsync).await?;
        if duration < SHORT_PASS || bytes / LIST_BYTES_PER_FILE < files {
            return Ok(CopyMethod::Rsync);
        }
        if duration > previous * 2 / 3 {
            break duration;
        }
        previous = duration;
    };
    // Sending the changed files in full can take as long as the first pass.
    if with_blocks < first / 2 {
        return Ok(CopyMethod::Rsync);
    }
    // The search for many scattered changes can take even longer. That depends on the network and
    // on how well the data compresses, so it is measured.
    let in_full = pass(CopyMethod::RsyncWholeFiles).await?.duration;
    // The search gets slower with each pass if the services write faster than it finds.
    if in_full < with_blocks || in_full < pass(CopyMethod::Rsync).await?.duration {
        return Ok(CopyMethod::RsyncWholeFiles);
    }
    Ok(CopyMethod::Rsync)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::CopyMethod::{Rsync, RsyncWholeFiles};
    use super::*;

    const FILES: u64 = 1_000;
    const CHANGED_BYTES: u64 = 10 << 20;

    /// Requires exactly these `passes`, which take the given seconds and send `bytes` each.
    async fn final_method(passes: &[(CopyMethod, f64)], bytes: u64) -> CopyMethod {
        let expected = RefCell::new(passes.iter());
        let pass = async |method| {
            let &(wanted, seconds) = expected.borrow_mut().next().expect("no further pass");
            assert_eq!(method, wanted);
            Ok(PassCost { duration: Duration::from_secs_f64(seconds), bytes })
        };
        let method = converge(FILES, pass).await.expect("no pass fails");
        assert_eq!(expected.into_inner().next(), None);
        method
    }

    #[tokio::test]
    async fn idle_volume_gets_two_passes() {
        assert_eq!(final_method(&[(Rsync, 0.6), (Rsync, 0.5)], CHANGED_BYTES).await, Rsync);
        // Listing many files is slow, and no further pass would be faster.
        assert_eq!(final_method(&[(Rsync, 60.0), (Rsync, 35.0)], FILES * 30).await, Rsync);
    }

    #[tokio::test]
    async fn passes_repeat_while_they_shrink() {
        for seconds in [[600.0, 120.0, 24.0, 5.0, 0.9], [600.0, 120.0, 24.0, 12.0, 11.0]] {
            let passes = seconds.map(|seconds| (Rsync, seconds));
            assert_eq!(final_method(&passes, CHANGED_BYTES).await, Rsync);
        }
    }

    #[tokio::test]
    async fn whole_files_replace_a_slower_search() {
        let slower = [(Rsync, 6.0), (Rsync, 7.0), (RsyncWholeFiles, 3.0)];
        assert_eq!(final_method(&slower, CHANGED_BYTES).await, RsyncWholeFiles);
        let growing = [(Rsync, 6.0), (Rsync, 5.0), (RsyncWholeFiles, 6.0), (Rsync, 8.0)];
        assert_eq!(final_method(&growing, CHANGED_BYTES).await, RsyncWholeFiles);
    }

    #[tokio::test]
    async fn search_stays_on_a_slow_network() {
        let passes = [(Rsync, 60.0), (Rsync, 45.0), (RsyncWholeFiles, 60.0), (Rsync, 45.0)];
        assert_eq!(final_method(&passes, CHANGED_BYTES).await, Rsync);
    }
}
