//! The `mtu` line of `overlayd status`.

use api::types::MtuStatus;

use crate::terminal::output::list;

/// `underlay 1500; networks: app 1442; narrow paths: h2 1492`.
pub(super) fn summary(mtu: &MtuStatus) -> String {
    let mut text = format!("underlay {}", mtu.underlay);
    if !mtu.networks.is_empty() {
        let networks = mtu.networks.iter().map(|(name, mtu)| format!("{name} {mtu}"));
        text.push_str(&format!("; networks: {}", list(networks)));
    }
    if !mtu.paths.is_empty() {
        let paths = mtu.paths.iter().map(|path| {
            let fragments = if path.drops_fragments { " (drops fragments)" } else { "" };
            format!("{} {}{fragments}", path.node, path.mtu)
        });
        text.push_str(&format!("; narrow paths: {}", list(paths)));
    }
    text
}
