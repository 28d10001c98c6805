//! Converts the runs of a project between their API form and their record.

use api::error::Failure;
use api::names::check_project_name;
use api::types::{Run, RunHistory};
use codes::ErrorCode;
use gossip::{Body as _, ClusterState, Extension as _, Kind, Record};

/// The runs of `project`.
pub fn describe(state: &ClusterState, project: &str) -> RunHistory {
    match state.runs.get(project) {
        Some(record) => RunHistory {
            revision: record.revision,
            runs: record.runs.clone(),
            unfinished_moves: record.unfinished_moves.clone(),
        },
        None => {
            let revision = state.retired.revision(Kind::RunHistory, project.as_bytes());
            RunHistory { revision, ..RunHistory::default() }
        }
    }
}

/// The record that stores `request`, or `None` if nothing changes or its revision is outdated. A
/// request with an unfinished move is always a change, which shows that its command still runs.
///
/// # Errors
/// The name or the list of runs is invalid.
pub fn update(
    state: &ClusterState,
    project: &str,
    request: &RunHistory,
) -> Result<Option<gossip::RunHistory>, Failure> {
    check_project_name(project)?;
    if request.runs.len() > RunHistory::MAX_RUNS || !request.runs.iter().all(is_valid) {
        let hint = format!(
            "give at most {}, with authors of at most {} bytes and digests of 64 hexadecimal digits",
            RunHistory::MAX_RUNS,
            RunHistory::MAX_AUTHOR_BYTES
        );
        let failure = Failure::bad_request(ErrorCode::BadRequest, "the list of runs is invalid");
        return Err(failure.hint(hint));
    }
    let known = describe(state, project);
    let mut record = gossip::RunHistory {
        project: project.to_owned(),
        revision: known.revision.saturating_add(1),
        runs: request.runs.clone(),
        unfinished_moves: request.unfinished_moves.clone(),
    };
    record.omit_fields_above(state.level());
    // The moves only add to `status`, so no command fails for their sake.
    if record.draft().value.is_some_and(|value| value.len() > Record::MAX_VALUE) {
        record.unfinished_moves.clear();
    }
    let has_moves = !known.unfinished_moves.is_empty() || !record.unfinished_moves.is_empty();
    let is_change = known.runs != record.runs || has_moves;
    Ok((known.revision == request.revision && is_change).then_some(record))
}

fn is_valid(run: &Run) -> bool {
    run.author.as_ref().is_none_or(|author| author.len() <= RunHistory::MAX_AUTHOR_BYTES)
        && run.unfinished_release.as_deref().is_none_or(is_digest)
}

pub(crate) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn request_with_an_outdated_revision_changes_nothing() {
        let mut state = Cluster::new(1).state;
        let request = |revision, id| RunHistory {
            revision,
            runs: vec![Run { id, ..Run::default() }],
            ..RunHistory::default()
        };
        let record = update(&state, "shop", &request(0, 7)).expect("valid").expect("a change");
        state.runs.insert("shop".into(), record);
        assert_eq!(describe(&state, "shop"), request(1, 7));
        assert_eq!(update(&state, "shop", &request(0, 8)).expect("valid"), None);
        assert_eq!(
            update(&state, "shop", &request(1, 8)).expect("valid").expect("a change").revision,
            2
        );
    }

    #[test]
    fn unbounded_runs_are_refused() {
        let state = Cluster::new(1).state;
        for runs in [
            vec![Run::default(); 17],
            vec![Run { author: Some("a".repeat(129)), ..Run::default() }],
            vec![Run { unfinished_release: Some("../a".into()), ..Run::default() }],
        ] {
            let refusal = update(&state, "shop", &RunHistory { runs, ..RunHistory::default() })
                .expect_err("invalid");
            assert_eq!(refusal.code, ErrorCode::BadRequest);
        }
    }
}
