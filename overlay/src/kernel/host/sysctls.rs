//! Reads and writes sysctls in the calling thread's network namespace.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use super::routing::{set_src_valid_mark, src_valid_mark_satisfies};
use super::sysctl_files::SysctlFiles;
use crate::build::{
    DEFAULT_TIME_WAIT_S, EVENTS_SYSCTL, FIN_WAIT_SYSCTL, MIN_FIN_WAIT_S, TIME_WAIT_SYSCTL,
};
use crate::forwarding::{IPV6_SYSCTL, OVERLAY_ONLY, is_global_sysctl};
use crate::host_routing::SRC_VALID_MARK_SYSCTL;
use crate::kernel::Kernel;
use crate::kernel::netlink::client::has_ipv6;
use crate::names::is_handoff;
use crate::plan::is_conntrack;
use crate::state::NetnsKey;

impl Kernel {
    /// Marks the host's namespace as dirty if one of these sysctls has another value. Most sysctls
    /// change without a notification.
    pub async fn check_host_sysctls(&self, wanted: BTreeMap<String, String>) {
        let Ok(host) = self.open(&NetnsKey::Host) else { return };
        let inner = self.inner.clone();
        let differ = move || {
            let mut files = inner.host_sysctls.lock();
            read_here(&mut files, &wanted).iter().any(|(path, current)| wanted[path] != *current)
        };
        if host.spawn(differ).await.unwrap_or(false) {
            self.mark_dirty([NetnsKey::Host]);
        }
    }
}

/// Whether a sysctl is absent because the kernel has no IPv6, `br_netfilter` is not loaded, or the
/// kernel is older than 5.14 or has no conntrack events.
pub(crate) fn lacks(path: &str) -> bool {
    let is_optional = path.ends_with("_ignore_invalid_rst") || path == EVENTS_SYSCTL;
    (path.starts_with("net/ipv6/") && !has_ipv6())
        || (path.starts_with("net/bridge/") && !Path::new("/proc/sys/net/bridge").exists())
        || (is_optional && !Path::new("/proc/sys").join(path).exists())
}

/// Reads the wanted sysctls. A sysctl that needs no change is reported with its wanted value:
/// either its current value is sufficient, or the kernel lacks the feature. An unreadable sysctl is
/// omitted.
pub(crate) fn read_here(
    files: &mut SysctlFiles,
    wanted: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    wanted
        .iter()
        .filter_map(|(path, value)| {
            let Ok(current) = files.read(format!("/proc/sys/{path}")) else {
                return lacks(path).then(|| (path.clone(), value.clone()));
            };
            let seconds = |text: &str| text.parse::<u32>().ok();
            let is_on_already = is_overlay_forwarding(path, value) && current != "0"
                || path == SRC_VALID_MARK_SYSCTL && src_valid_mark_satisfies(&current, value);
            let is_timeout = is_conntrack(path) && path.contains("_timeout_");
            let is_acceptable = match path.as_str() {
                TIME_WAIT_SYSCTL => current != DEFAULT_TIME_WAIT_S,
                FIN_WAIT_SYSCTL => seconds(&current) >= Some(MIN_FIN_WAIT_S),
                _ => is_timeout && seconds(&current) >= seconds(value),
            };
            if is_on_already || is_acceptable {
                return Some((path.clone(), value.clone()));
            }
            Some((path.clone(), current))
        })
        .collect()
}

/// Whether an interface has IPv6 disabled.
pub(crate) fn is_ipv6_disabled_here(device: &str) -> io::Result<bool> {
    let setting = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{device}/disable_ipv6"))?;
    Ok(setting.trim() != "0")
}

/// Sets a sysctl in the calling thread's namespace.
pub(crate) fn set_here(path: &str, value: &str) -> io::Result<()> {
    if lacks(path) {
        return Ok(());
    }
    if path == SRC_VALID_MARK_SYSCTL {
        return set_src_valid_mark(value);
    }
    // Treat a handoff link like the global switch. Enabling IPv6 forwarding on any one interface
    // drops the default routes that the others learned from router advertisements.
    let is_handoff_forwarding = path
        .strip_prefix("net/ipv6/conf/")
        .is_some_and(|rest| is_handoff(rest) && rest.ends_with("/forwarding"));
    if (path == IPV6_SYSCTL || is_handoff_forwarding) && value != "0" {
        keep_router_advertisements(&mut SysctlFiles::default())?;
    }
    if is_overlay_forwarding(path, value) {
        return super::forwarding::enable(path);
    }
    fs::write(format!("/proc/sys/{path}"), value)
}

/// Whether this write enables the host's forwarding for overlayd only. If another program has set
/// the sysctl to 1, that value is sufficient and is never overwritten.
fn is_overlay_forwarding(path: &str, value: &str) -> bool {
    is_global_sysctl(path) && value == OVERLAY_ONLY
}

/// Sets `accept_ra` from 1 to 2 on the interfaces that would not forward without overlayd. The
/// value 1 means "unless forwarding", so a host that takes its default route from router
/// advertisements would lose that route once overlayd enables forwarding.
///
/// # Errors
/// The sysctls cannot be listed or written.
pub fn keep_router_advertisements(files: &mut SysctlFiles) -> io::Result<()> {
    let mut is_one = |path: &Path| files.read(path).is_ok_and(|value| value == "1");
    for link in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let link = link?;
        let name = link.file_name();
        if name == "all" || name == "default" || name.as_encoded_bytes().starts_with(b"ov-") {
            continue;
        }
        let path = link.path().join("accept_ra");
        if is_one(&path) && !is_one(&path.with_file_name("forwarding")) {
            match fs::write(&path, "2") {
                // The link was just deleted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                written => written?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_fin_wait_timeout_is_replaced_only_if_it_is_too_short() {
        crate::kernel::netns::enter_new().expect("needs root to create a network namespace");
        let wanted = BTreeMap::from([(FIN_WAIT_SYSCTL.to_owned(), "120".to_owned())]);
        let is_accepted = |seconds| {
            set_here(FIN_WAIT_SYSCTL, seconds).expect("conntrack");
            read_here(&mut SysctlFiles::default(), &wanted) == wanted
        };
        assert_eq!(["31", "32", "600"].map(is_accepted), [false, true, true]);
    }
}
