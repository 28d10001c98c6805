//! Converts the moves of a project's data between their API form and the project's record.

use std::collections::{BTreeMap, BTreeSet};

use api::error::Failure;
use api::names::check_project_name;
use api::types::{DataMoves, PendingMove, UnclaimedVolume};
use codes::ErrorCode;
use gossip::{Body as _, ClusterState, Extension as _, Kind, LiftedMark, NodeId, Project, Record};

use crate::deployments::node_resolver;

/// The record of `project`, without the marks that other projects have lifted. Each new revision
/// must start from it.
pub(crate) fn current(state: &ClusterState, project: &str) -> Project {
    let mut record = state.projects.get(project).cloned().unwrap_or_else(|| Project {
        name: project.to_owned(),
        revision: state.retired.revision(Kind::Project, project.as_bytes()),
        ..Project::default()
    });
    let applies = |mark: &LiftedMark| {
        state.projects.get(&mark.project).is_some_and(|owner| owner.revision == mark.revision)
    };
    record.lifted_marks.retain(applies);
    let lifted = state.projects.values().flat_map(|other| &other.lifted_marks);
    for mark in lifted.filter(|mark| mark.project == project && applies(mark)) {
        for marks in [&mut record.old_data, &mut record.incomplete_data] {
            marks.entry(mark.node).or_default().remove(&mark.name);
            marks.retain(|_, names| !names.is_empty());
        }
        record.unclaimed_volumes.retain(|own| own.node != mark.node || own.name != mark.name);
    }
    record
}

/// The marks of other projects than `project` on the volumes and paths in `names`.
fn foreign_marks(
    state: &ClusterState,
    project: &str,
    names: &BTreeMap<NodeId, BTreeSet<String>>,
) -> Vec<LiftedMark> {
    let mut found = Vec::new();
    for owner in state.projects.values().filter(|owner| owner.name != project) {
        for (node, marked) in owner.old_data.iter().chain(&owner.incomplete_data) {
            let Some(names) = names.get(node) else { continue };
            found.extend(marked.intersection(names).map(|name| LiftedMark {
                project: owner.name.clone(),
                revision: owner.revision,
                node: *node,
                name: name.clone(),
            }));
        }
    }
    found
}

/// The moves of `project`, without the copies on removed nodes.
pub(crate) fn describe(state: &ClusterState, project: &str) -> DataMoves {
    let record = current(state, project);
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
            Some(PendingMove {
                from: state.node_name(from),
                to: node_name(to)?,
                services,
                slot: record.pending_slot,
            })
        }),
        unclaimed: unclaimed.collect(),
        images: record.unclaimed_images,
        recreated: BTreeMap::new(),
    }
}

/// The record that stores `request`, or `None` if nothing changes.
///
/// # Errors
/// The project's name is invalid, a node to store is unknown, or the lists are too long.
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
    let known = current(state, project);
    let unclaimed = request.unclaimed.iter().cloned().map(|volume| {
        let UnclaimedVolume { node, service, target, name } = volume;
        Ok(gossip::UnclaimedVolume { node: id(&node)?, service, target, name })
    });
    let pending = request.pending.clone().map(|PendingMove { from, to, services, .. }| {
        Ok::<_, Failure>(gossip::PendingMove { from: id(&from)?, to: id(&to)?, services })
    });
    let mut record = Project {
        old_data: by_id(&request.old)?,
        incomplete_data: by_id(&request.incomplete)?,
        pending_move: pending.transpose()?,
        pending_slot: request.pending.as_ref().and_then(|pending| pending.slot),
        unclaimed_volumes: unclaimed.collect::<Result<_, Failure>>()?,
        ..known.clone()
    };
    // A node may have been removed since the client saw it. Its marks no longer apply.
    let mut recreated = request.recreated.clone();
    recreated.retain(|node, _| !id(node).is_err_and(|error| error.code == ErrorCode::UnknownNode));
    record.lifted_marks.extend(foreign_marks(state, project, &by_id(&recreated)?));
    record.unclaimed_images.clone_from(&request.images);
    let unclaimed = &request.unclaimed;
    record.unclaimed_images.retain(|name, _| unclaimed.iter().any(|own| own.name == *name));
    record.omit_fields_above(state.level());
    // The rest stays free for the releases.
    let is_full = |record: &Project| {
        record.draft().value.is_some_and(|value| value.len() > Record::MAX_VALUE / 2)
    };
    if is_full(&record) {
        record.unclaimed_images.clear();
    }
    if is_full(&record) {
        let message = format!("{project} has too many old copies of its data");
        return Err(Failure::bad_request(ErrorCode::BadRequest, message)
            .hint("delete some of those that `overlayd volume ls` shows"));
    }
    Ok((record != known).then(|| Project { revision: known.revision + 1, ..record }))
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;
    use gossip::Level;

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

    #[test]
    fn images_are_stored_from_level_7_and_only_for_unclaimed_volumes() {
        let mut state = Cluster::new(2).state;
        let volume =
            UnclaimedVolume { node: "host1".into(), name: "a".into(), ..Default::default() };
        let images = ["a", "claimed"].map(|name| (name.to_owned(), "sha256:1".to_owned())).into();
        let moves = DataMoves { unclaimed: vec![volume], images, ..DataMoves::default() };
        for (level, expected) in [(Level::HISTORY, 0), (Level::PATHS, 1)] {
            state.compatibility.level = level;
            let record = update(&state, "shop", &moves).expect("it is valid").expect("it is new");
            assert_eq!(record.unclaimed_images.len(), expected);
        }
    }

    #[test]
    fn a_recreated_volume_loses_another_projects_mark_until_it_is_marked_again() {
        let mut state = Cluster::new(2).state;
        state.compatibility.level = Level::PATHS;
        let write = |state: &mut ClusterState, project: &str, moves: &DataMoves| {
            let record = update(state, project, moves).expect("it is valid").expect("it is new");
            state.projects.insert(project.into(), record);
        };
        let rows = BTreeMap::from([("host1".to_owned(), ["rows".to_owned()].into())]);
        let marked = DataMoves { old: rows.clone(), ..DataMoves::default() };
        let recreated = DataMoves { recreated: rows, ..DataMoves::default() };
        write(&mut state, "shop", &marked);
        let mut older = state.clone();
        older.compatibility.level = Level::HISTORY;
        assert_eq!(update(&older, "tools", &recreated).expect("it is valid"), None);

        write(&mut state, "tools", &recreated);
        assert_eq!(describe(&state, "shop"), DataMoves::default());
        assert_eq!(update(&state, "tools", &DataMoves::default()).expect("it is valid"), None);

        let mut released = state.clone();
        let dialect = api::types::Dialect::Swarm;
        let request = api::types::Project { name: "shop".into(), dialect, releases: Vec::new() };
        let record = crate::projects::update(&state, &request).expect("it is valid");
        released.projects.insert("shop".into(), record.expect("it is new"));
        assert_eq!(describe(&released, "shop"), DataMoves::default());

        write(&mut state, "shop", &marked);
        assert_eq!(describe(&state, "shop"), marked);
    }

    #[test]
    fn a_removed_node_is_ignored_only_among_the_recreated_copies() {
        let rows = |node: &str| (node.to_owned(), BTreeSet::from(["rows".to_owned()]));
        let marked = DataMoves { old: [rows("host1")].into(), ..DataMoves::default() };
        let copies = BTreeMap::from([rows("gone"), rows("host1")]);
        let recreated = DataMoves { recreated: copies.clone(), ..DataMoves::default() };
        let misplaced = DataMoves { old: copies, ..DataMoves::default() };
        for (level, lifted) in [(Level::HISTORY, None), (Level::PATHS, Some(1))] {
            let mut state = Cluster::new(2).state;
            state.compatibility.level = level;
            let record = update(&state, "shop", &marked).expect("it is valid").expect("it is new");
            state.projects.insert("shop".into(), record);

            let record = update(&state, "tools", &recreated).expect("it is valid");
            assert_eq!(record.map(|record| record.lifted_marks.len()), lifted);
            let refusal = update(&state, "tools", &misplaced).expect_err("a mark would be lost");
            assert_eq!(refusal.code, ErrorCode::UnknownNode);
        }
    }
}
