//! Shortens the host's conntrack timeout for closed connections while its table is filling.
//!
//! Routers and sandboxes always have the short timeout. The host masquerades, and the long one keeps
//! it from reusing a port that a remote server or NAT still remembers. Any other value than those
//! two is the operator's, and stays.

use std::{fs, io};

use super::usage::read_usage;
use crate::build::{DEFAULT_TIME_WAIT_S, SHORT_TIME_WAIT_S, TIME_WAIT_SYSCTL};
use crate::kernel::host::sysctl_files::SysctlFiles;

/// Adapts the timeout of the calling thread's namespace to the use of its table.
///
/// # Errors
///
/// Conntrack is not loaded, or its sysctls are read-only.
pub fn adapt_time_wait(files: &mut SysctlFiles) -> io::Result<()> {
    let (count, max) = read_usage(files)?;
    adapt(files, count, max)
}

/// A `max` of 0 means that there is no limit.
fn adapt(files: &mut SysctlFiles, count: u64, max: u64) -> io::Result<()> {
    // The existing entries keep their long timeout, so most of the table must still be free.
    if max == 0 || count < max / 16 {
        replace(files, SHORT_TIME_WAIT_S, DEFAULT_TIME_WAIT_S)
    } else if count > max / 4 {
        replace(files, DEFAULT_TIME_WAIT_S, SHORT_TIME_WAIT_S)
    } else {
        Ok(())
    }
}

/// Undoes [`adapt_time_wait`].
///
/// # Errors
///
/// As [`adapt_time_wait`].
pub fn restore_time_wait() -> io::Result<()> {
    replace(&mut SysctlFiles::default(), SHORT_TIME_WAIT_S, DEFAULT_TIME_WAIT_S)
}

fn replace(files: &mut SysctlFiles, old: &str, new: &str) -> io::Result<()> {
    let path = format!("/proc/sys/{TIME_WAIT_SYSCTL}");
    if files.read(&path)? == old {
        fs::write(path, new)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_the_default_is_shortened_and_only_under_load() {
        crate::kernel::netns::enter_new().expect("needs root to create a network namespace");
        let path = format!("/proc/sys/{TIME_WAIT_SYSCTL}");
        let mut files = SysctlFiles::default();
        let mut after = |count| {
            adapt(&mut files, count, 1_600).expect("conntrack");
            fs::read_to_string(&path).expect("conntrack").trim().to_owned()
        };
        assert_eq!([400, 401, 100, 99].map(&mut after), ["120", "9", "9", "120"]);
        fs::write(&path, "30").expect("conntrack");
        assert_eq!([1_500, 0].map(after), ["30", "30"]);
    }
}
