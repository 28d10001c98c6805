//! Reads and switches IP forwarding in the calling thread's network namespace.
//! [`crate::forwarding`] has the design.

use std::path::PathBuf;
use std::{fs, io};

use super::current_netns;
use super::sysctl_files::SysctlFiles;
use crate::forwarding::{
    Forwarding, ForwardingMode, HostForwarding, IPV4_SYSCTL, IPV6_SYSCTL, OVERLAY_ONLY,
};
use crate::names::is_handoff;

/// Reads the forwarding settings of the calling thread's network namespace.
pub fn host_forwarding() -> HostForwarding {
    poll_host_forwarding(&mut SysctlFiles::default())
}

/// As [`host_forwarding`], but keeps the files open for polling.
pub fn poll_host_forwarding(files: &mut SysctlFiles) -> HostForwarding {
    let mut read = |sysctl| {
        let mode = mode(files, sysctl);
        let flags = if mode == ForwardingMode::Unrestricted {
            Vec::new()
        } else {
            enabled_flags(files, sysctl)
        };
        let index = |flag: &PathBuf| {
            let name = flag.parent()?.file_name()?.to_str()?;
            // Skip handoff links, because overlayd itself enables forwarding on them.
            current_netns::index(Some(name).filter(|name| !is_handoff(name))?).ok()
        };
        Forwarding { mode, routed_interfaces: flags.iter().filter_map(index).collect() }
    };
    HostForwarding { ipv4: read(IPV4_SYSCTL), ipv6: read(IPV6_SYSCTL) }
}

/// Returns `settings` with the global switches read again. This is much cheaper than
/// [`host_forwarding`], which reads a file for each interface.
pub fn with_current_modes(files: &mut SysctlFiles, mut settings: HostForwarding) -> HostForwarding {
    settings.ipv4.mode = mode(files, IPV4_SYSCTL);
    settings.ipv6.mode = mode(files, IPV6_SYSCTL);
    settings
}

/// Enables forwarding for overlayd, unless it is on already.
pub(super) fn enable(sysctl: &str) -> io::Result<()> {
    switch(sysctl, ForwardingMode::Off, OVERLAY_ONLY)
}

/// Disables the forwarding that only overlayd needed.
pub(crate) fn disable(sysctl: &str) -> io::Result<()> {
    // Save and restore `accept_redirects`. Disabling IPv4 forwarding makes the kernel accept ICMP
    // redirects, which the operator may have forbidden.
    let redirects = "/proc/sys/net/ipv4/conf/all/accept_redirects";
    let before = fs::read(redirects)?;
    switch(sysctl, ForwardingMode::OverlayOnly, "0")?;
    if fs::read(redirects)? == before { Ok(()) } else { fs::write(redirects, before) }
}

fn switch(sysctl: &str, from: ForwardingMode, to: &str) -> io::Result<()> {
    let files = &mut SysctlFiles::default();
    // Save the operator's per-interface settings, because the kernel overwrites them with the
    // global value.
    let flags = enabled_flags(files, sysctl);
    if mode(files, sysctl) != from {
        return Ok(());
    }
    fs::write(format!("/proc/sys/{sysctl}"), to)?;
    flags.into_iter().try_for_each(|flag| match fs::write(flag, "1") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        written => written,
    })
}

/// A sysctl that cannot be read counts as off, so that the restriction fails closed.
fn mode(files: &mut SysctlFiles, sysctl: &str) -> ForwardingMode {
    match files.read(format!("/proc/sys/{sysctl}")).as_deref() {
        Ok("0") | Err(_) => ForwardingMode::Off,
        Ok(OVERLAY_ONLY) => ForwardingMode::OverlayOnly,
        Ok(_) => ForwardingMode::Unrestricted,
    }
}

/// The per-interface forwarding sysctls that are 1, including the default for new interfaces. IPv6
/// has them since Linux 6.17.
fn enabled_flags(files: &mut SysctlFiles, sysctl: &str) -> Vec<PathBuf> {
    let (directory, flag) = if sysctl == IPV4_SYSCTL {
        ("/proc/sys/net/ipv4/conf", "forwarding")
    } else {
        ("/proc/sys/net/ipv6/conf", "force_forwarding")
    };
    let interfaces = fs::read_dir(directory).into_iter().flatten().flatten();
    let flags =
        interfaces.filter(|entry| entry.file_name() != "all").map(|entry| entry.path().join(flag));
    flags.filter(|flag| files.read(flag).is_ok_and(|value| value == "1")).collect()
}
