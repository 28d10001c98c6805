//! Validates changes to a node's labels.

use api::error::Failure;
use api::types::NodeLabelsRequest;
use codes::ErrorCode;
use gossip::service::is_node_label_key;
use gossip::{ClusterState, NodeId, NodeLabels};

/// The record that applies `request` to `node`, or `None` if nothing changes.
///
/// # Errors
/// A label is invalid, or the node would have too many.
pub fn update(
    state: &ClusterState,
    node: NodeId,
    request: &NodeLabelsRequest,
) -> Result<Option<NodeLabels>, Failure> {
    request.add.iter().try_for_each(|(key, value)| check(key, value))?;
    let known = state.node_labels.get(&node);
    let (revision, before) =
        known.map(|record| (record.revision, record.labels.clone())).unwrap_or_default();
    let mut labels = before.clone();
    labels.retain(|key, _| !request.remove.contains(key));
    labels.extend(request.add.clone());
    if labels.len() > MAX_LABELS {
        let name = state.node_name(node);
        let count = labels.len();
        let message = format!("{name} would have {count} labels, and the limit is {MAX_LABELS}");
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint(format!("overlayd node update {name} --label-rm KEY")));
    }
    Ok((labels != before).then_some(NodeLabels { node, revision: revision + 1, labels }))
}

fn check(key: &str, value: &str) -> Result<(), Failure> {
    let reason = if key.len() + value.len() > MAX_BYTES {
        format!("its key and value exceed {MAX_BYTES} bytes")
    } else if key.chars().chain(value.chars()).any(char::is_control) {
        "it has a control character".to_owned()
    } else if !is_node_label_key(key) {
        "a constraint cannot name a key that is empty or has a space, = or !".to_owned()
    } else {
        return Ok(());
    };
    let key: String = key.chars().take(MAX_BYTES).collect();
    Err(Failure::bad_request(ErrorCode::BadRequest, format!("invalid label {key:?}: {reason}"))
        .hint("use a label such as disk=ssd"))
}

const MAX_LABELS: usize = 64;
/// The maximum length of a label's key and value together.
const MAX_BYTES: usize = 255;

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn labels_are_merged_and_bounded() {
        let mut cluster = Cluster::new(1);
        let node = cluster.node(0);
        let labels = (0..MAX_LABELS).map(|n| (n.to_string(), "x".to_owned())).collect();
        cluster.state.node_labels.insert(node, NodeLabels { node, revision: 1, labels });
        let swap = |old: &str, key: &str, value: &str| {
            let (add, remove) = ([(key.into(), value.into())].into(), [old.into()].into());
            update(&cluster.state, node, &NodeLabelsRequest { add, remove })
        };
        let record = swap("0", "disk", "ssd").expect("valid").expect("a change");
        assert_eq!((record.revision, record.labels.len()), (2, MAX_LABELS));
        assert_eq!(record.labels["disk"], "ssd");
        assert_eq!(swap("unknown", "0", "x").expect("valid"), None);
        assert!(swap("unknown", "disk", "ssd").is_err(), "one too many");
        let long = "x".repeat(MAX_BYTES);
        for (key, value) in [("", "x"), ("a b", "x"), ("a", "\n"), ("a", long.as_str())] {
            assert!(swap("0", key, value).is_err(), "{key}={value}");
        }
    }
}
