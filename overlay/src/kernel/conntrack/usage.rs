//! Reports how full the conntrack table is.

use std::io;

use crate::kernel::Kernel;
use crate::kernel::host::sysctl_files::SysctlFiles;
use crate::state::NetnsKey;

impl Kernel {
    /// The number of conntrack entries in a network's namespace, and the limit above which new
    /// connections are dropped.
    ///
    /// # Errors
    ///
    /// The namespace does not exist, or conntrack is not loaded.
    pub async fn conntrack_usage(&self, vni: u32) -> io::Result<(u64, u64)> {
        let ns = self.open(&NetnsKey::Network(vni)).map_err(io::Error::other)?;
        ns.spawn(current_conntrack_usage).await?
    }
}

/// Like [`Kernel::conntrack_usage`], for the calling thread's namespace.
///
/// # Errors
///
/// Conntrack is not loaded.
pub fn current_conntrack_usage() -> io::Result<(u64, u64)> {
    read_usage(&mut SysctlFiles::default())
}

pub(super) fn read_usage(files: &mut SysctlFiles) -> io::Result<(u64, u64)> {
    let mut read = |what: &str| {
        let text = files.read(format!("/proc/sys/net/netfilter/nf_conntrack_{what}"))?;
        text.parse::<u64>().map_err(io::Error::other)
    };
    Ok((read("count")?, read("max")?))
}
