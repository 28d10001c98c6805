//! The file in the run directory that passes unreachable peers and detours on to the next agent.
//!
//! A line is `NODE` for a peer that is unreachable on every network, `NODE NETWORK`, `hub NODE`
//! or `detour NODE`. Agents skip lines that they cannot parse.

use std::path::Path;
use std::{fs, io};

use desired::Unreachable;
use gossip::{NetworkId, NodeId};

use crate::storage::data_dir::write_whole;

/// Loads the peers that were unreachable when the previous agent stopped. Otherwise a restart would
/// send connections, DNS clients and egress traffic to a dead host until it is detected again.
pub(crate) fn recall(run_dir: &Path) -> Unreachable {
    let mut saved = Unreachable::default();
    for line in fs::read_to_string(run_dir.join(FILE)).unwrap_or_default().lines() {
        if let Ok(node) = line.parse::<NodeId>() {
            saved.nodes.insert(node);
        } else if let Some(node) = line.strip_prefix("hub ") {
            saved.hubs.extend(node.parse::<NodeId>());
        } else if let Some(node) = line.strip_prefix("detour ") {
            saved.detours.extend(node.parse::<NodeId>());
        } else if let Some((node, network)) = line.split_once(' ')
            && let (Ok(node), Ok(network)) = (node.parse::<NodeId>(), network.parse::<NetworkId>())
        {
            saved.networks.entry(node).or_default().insert(network);
        }
    }
    saved
}

/// Replaces the file.
///
/// # Errors
/// The file cannot be written.
pub(super) fn save(run_dir: &Path, unreachable: &Unreachable) -> io::Result<()> {
    let Unreachable { nodes, networks, hubs, detours, .. } = unreachable;
    let mut text: String = nodes.iter().map(|node| format!("{node}\n")).collect();
    for (node, networks) in networks {
        text.extend(networks.iter().map(|network| format!("{node} {network}\n")));
    }
    text.extend(hubs.iter().map(|node| format!("hub {node}\n")));
    text.extend(detours.iter().map(|node| format!("detour {node}\n")));
    write_whole(&run_dir.join(FILE), text.as_bytes())
}

const FILE: &str = "unreachable";

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn saved_verdicts_are_loaded_again() {
        let mut cluster = Cluster::new(3);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let unreachable = Unreachable {
            nodes: [cluster.node(1)].into(),
            networks: [(cluster.node(2), [app].into())].into(),
            hubs: [cluster.node(0)].into(),
            detours: [cluster.node(2)].into(),
            ..Unreachable::default()
        };
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        save(dir.path(), &unreachable).expect("written");
        assert_eq!(recall(dir.path()), unreachable);
    }
}
