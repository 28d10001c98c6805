//! Raises the limits of the kernel's neighbour tables, which all network namespaces share. With the
//! default of 1,024 entries, a host with a few dozen containers drops packets to new peers.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use overlay::kernel::SysctlFiles;
use tokio::time::sleep;
use tracing::{info, warn};

/// The least value of `gc_thresh2`, above which the kernel collects entries that are 5 s old.
pub const SOFT_LIMIT: u32 = 49_152;
/// The least value of `gc_thresh3`, above which the kernel creates no entry.
pub const HARD_LIMIT: u32 = 65_536;

/// Runs for the life of a membership. It polls, because `sysctl --system` can lower the limits.
pub(crate) async fn run() -> anyhow::Result<()> {
    let mut files = SysctlFiles::default();
    let mut has_warned = false;
    loop {
        for family in ["ipv4", "ipv6"] {
            for (name, minimum) in MINIMUMS {
                let path = format!("/proc/sys/net/{family}/neigh/default/{name}");
                if let Err(error) = raise(&mut files, path.as_ref(), minimum)
                    && !has_warned
                {
                    warn!(path, %error, "cannot raise a limit of the neighbour table; see overlayd doctor");
                    has_warned = true;
                }
            }
        }
        sleep(INTERVAL).await;
    }
}

/// Sets a sysctl to `minimum` if it is lower.
fn raise(files: &mut SysctlFiles, path: &Path, minimum: u32) -> io::Result<()> {
    let current = match files.read(path) {
        // Only the initial network namespace has these sysctls, and a kernel may lack IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        current => current?,
    };
    if current.parse().is_ok_and(|current: u32| current < minimum) {
        fs::write(path, minimum.to_string())?;
        info!(path = %path.display(), from = current, to = minimum, "raised a limit of the neighbour table");
    }
    Ok(())
}

/// The values of Docker's overlay driver, in moby's
/// `daemon/libnetwork/drivers/overlay/ostweaks_linux.go`.
const MINIMUMS: [(&str, u32); 3] =
    [("gc_thresh3", HARD_LIMIT), ("gc_thresh2", SOFT_LIMIT), ("gc_thresh1", 8_192)];
const INTERVAL: Duration = Duration::from_secs(5);
