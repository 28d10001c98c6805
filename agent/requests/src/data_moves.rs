//! Converts the moves of a project's data between their API form and the project's record.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::names::check_project_name;
use api::types::{DataMoves, PendingMove, UnclaimedVolume};
use codes::ErrorCode;
use gossip::{Body as _, ClusterState, Kind, NodeId, Project, Record};

use crate::deployments::node_resolver;

/// The moves of `project`, without the copies on removed nodes.
pub(crate) fn describe(state: &ClusterState, project: &str) -> DataMoves {
    let record = state.projects.get(project).cloned().unwrap_or_default();
    let node_name = |id: NodeId| state.nodes.contains_key(&id).then(|| state.node_name(id));
    let by_name = |marks: BTreeMap<NodeId, BTreeSet<String>>| {
        marks.into_iter().filter_map(|(id, names)| Some((node_name(id)?, names))).collect()
    };
    let unclaimed = record.unclaimed_volumes.into_iter().filter_map(|volume| {
        let gossip::UnclaimedVolume { node, service, target, name } = volume;
        Some(UnclaimedVolume { node: node_name(node)?, service, target, name })
    });
    DataMoves {
        old: by_name(record.old_data),
        incomplete: by_name(record.incomplete_data),
        pending: record.pending_move.and_then(|gossip::PendingMove { from, to, services }| {
            Some(PendingMove { from: state.node_name(from), to: node_name(to)?, services })
        }),
        unclaimed: unclaimed.collect(),
    }
}

/// The record that stores `request`, or `None` if nothing changes.
///
/// # Errors
/// The project's name is invalid, a node is unknown, or the lists are too long.
pub fn update(
    state: &ClusterState,
    project: &str,
    request: &DataMoves,
) -> Result<Option<Project>, Failure> {
    check_project_name(project)?;
    let id = &node_resolver(state);
    let by_id = |marks: &BTreeMap<String, BTreeSet<String>>| -> Result<_, Failure> {
        marks.iter().map(|(node, names)| Ok((id(node)?, names.clone()))).collect()
    };
    let known = state.projects.get(project).cloned().unwrap_or_else(|| Project {
        name: project.to_owned(),
        revision: state.retired.revision(Kind::Project, project.as_bytes()),
        ..Project::default()
    });
    let unclaimed = request.unclaimed.iter().cloned().map(|volume| {
        let UnclaimedVolume { node, service, target, name } = volume;
        Ok(gossip::UnclaimedVolume { node: id(&node)?, service, target, name })
    });
    let pending = request.pending.clone().map(|PendingMove { from, to, services }| {
        Ok::<_, Failure>(gossip::PendingMove { from: id(&from)?, to: id(&to)?, services })
    });
    let record = Project {
        old_data: by_id(&request.old)?,
        incomplete_data: by_id(&request.incomplete)?,
        pending_move: pending.transpose()?,
        unclaimed_volumes: unclaimed.collect::<Result<_, Failure>>()?,
        ..known.clone()
    };
    // The rest stays free for the releases.
    if record.draft().value.is_some_and(|value| value.len() > Record::MAX_VALUE / 2) {
        let message = format!("{project} has too many old copies of its data");
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint("delete some of those that `overlayd volume ls` shows"));
    }
    Ok((record != known).then(|| Project { revision: known.revision + 1, ..record }))
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn marks_are_bounded_and_outlast_a_client_that_does_not_know_them() {
        let mut state = Cluster::new(2).state;
        let marking = |name: String| DataMoves {
            old: [("host1".into(), [name].into())].into(),
            ..DataMoves::default()
        };
        assert!(update(&state, "shop", &marking("x".repeat(Record::MAX_VALUE))).is_err());
        let moves = marking("shop_data".into());
        let record = update(&state, "shop", &moves).expect("it is valid").expect("it is new");
        assert!(!record.is_empty());
        state.projects.insert("shop".into(), record);

        let dialect = api::types::Dialect::Swarm;
        let request = api::types::Project { name: "shop".into(), dialect, releases: Vec::new() };
        let record =
            crate::projects::update(&state, &request).expect("it is valid").expect("it is new");
        state.projects.insert("shop".into(), record);
        assert_eq!(describe(&state, "shop"), moves);
    }
}
