//! Reads and writes sysctls in the calling thread's network namespace.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use crate::forwarding::{IPV6_SYSCTL, OVERLAY_ONLY, is_global_sysctl};
use crate::kernel::netlink::client::has_ipv6;
use crate::plan::is_conntrack;

/// Whether the kernel has nothing to switch there, and so there is nothing to do: it has no IPv6, or `br_netfilter` is not loaded.
fn lacks(path: &str) -> bool {
    (path.starts_with("net/ipv6/") && !has_ipv6())
        || (path.starts_with("net/bridge/") && !Path::new("/proc/sys/net/bridge").exists())
}

/// What those that are wanted are now.
pub(crate) fn read_here(wanted: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    wanted
        .iter()
        .filter_map(|(path, value)| {
            if lacks(path) {
                return Some((path.clone(), value.clone()));
            }
            let now = fs::read_to_string(format!("/proc/sys/{path}")).ok()?;
            let seconds = |text: &str| text.trim().parse::<u32>().ok();
            let is_on_already = is_overlay_forwarding(path, value) && now.trim() != "0";
            if is_on_already || is_conntrack(path) && seconds(&now) >= seconds(value) {
                return Some((path.clone(), value.clone()));
            }
            Some((path.clone(), now.trim().to_string()))
        })
        .collect()
}

/// Sets one on the calling thread, so in its namespace.
pub(crate) fn set_here(path: &str, value: &str) -> io::Result<()> {
    if lacks(path) {
        return Ok(());
    }
    if path == IPV6_SYSCTL && value != "0" {
        keep_router_advertisements()?;
    }
    if is_overlay_forwarding(path, value) {
        return super::forwarding::enable(path);
    }
    fs::write(format!("/proc/sys/{path}"), value)
}

/// Whether this is the host's forwarding switch. Another program's 1 satisfies it, and is never overwritten.
fn is_overlay_forwarding(path: &str, value: &str) -> bool {
    is_global_sysctl(path) && value == OVERLAY_ONLY
}

/// A host that takes its default route from router advertisements would lose it when it forwards (`accept_ra` 1 means "unless forwarding").
fn keep_router_advertisements() -> io::Result<()> {
    for link in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let path = link?.path();
        // `all` and `default` are not links; a link may go away meanwhile.
        let special = path.ends_with("all") || path.ends_with("default");
        let path = path.join("accept_ra");
        let takes = fs::read_to_string(&path).is_ok_and(|value| value.trim() == "1");
        let forwards = fs::read_to_string(path.with_file_name("forwarding"))
            .is_ok_and(|value| value.trim() == "1");
        if takes && !forwards && !special {
            fs::write(&path, "2")?;
        }
    }
    Ok(())
}
