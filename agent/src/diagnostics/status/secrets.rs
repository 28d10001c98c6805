//! Reports a manager that lacks the file with the stored secrets and configs, and a node that has
//! missed the removal of a stack's releases.

use std::path::Path;

use api::types::{Problem, Project, RunOutcome};
use codes::ProblemCode;
use gossip::ClusterState;

use super::problem;
use crate::cluster::joined::Joined;
use crate::storage::shared_directory;

pub(super) fn missing(joined: &Joined, state: &ClusterState) -> Option<Problem> {
    if !joined.is_manager() {
        return None;
    }
    let store = state.projects.values().find(|record| record.name == Project::STORE)?;
    let (_, digest) = store.releases.last_key_value()?;
    let node = state.node_name(joined.id);
    let directory = &joined.host.shared_directory;
    if shared_directory::has_release(directory, &node, Project::STORE, digest) {
        return None;
    }
    Some(problem(
        ProblemCode::SecretsMissing,
        format!("the manager {node} has no copy of the stored secrets and configs"),
        "run overlayd secret ls on a manager, which copies them",
    ))
}

/// The releases of removed stacks in the shared `directory` of `node`. The agent does not delete
/// them, because its records may be older than the files, as after a restore.
pub(super) fn left_behind(directory: &Path, node: &str, state: &ClusterState) -> Vec<Problem> {
    let mut stacks = shared_directory::stacks_with_releases(directory, node);
    for project in requests::projects::list(state) {
        stacks.remove(&project.name);
    }
    // A first deployment writes its release before any other record.
    stacks.retain(|stack| {
        let mut runs = state.runs.get(stack).into_iter().flat_map(|history| &history.runs);
        !runs.any(|run| matches!(run.outcome, RunOutcome::Preparing | RunOutcome::Running))
    });
    let problems = stacks.iter().map(|stack| {
        problem(
            ProblemCode::SecretsLeftBehind,
            format!("{node} still has releases of the removed stack {stack}, with their secrets"),
            &format!("run overlayd stack rm {stack} on a manager, which deletes them"),
        )
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use api::types::Run;
    use desired::testing::Cluster;

    use super::*;

    #[test]
    fn only_the_releases_of_a_removed_stack_are_left_behind() -> io::Result<()> {
        let shared = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        for project in ["removed", "deployed", "new", Project::STORE] {
            let releases = shared.path().join(format!("state/overlayd/h2/{project}/releases"));
            fs::create_dir_all(&releases)?;
            fs::write(releases.join("0"), "")?;
        }
        fs::create_dir_all(shared.path().join("state/overlayd/h2/cleaned/releases"))?;
        let mut state = Cluster::new(1).state;
        let releases = [(1, "0".repeat(64))].into();
        let deployed = gossip::Project { name: "deployed".into(), releases, ..Default::default() };
        state.projects.insert("deployed".into(), deployed);
        let new = gossip::RunHistory { runs: vec![Run::default()], ..Default::default() };
        state.runs.insert("new".into(), new);
        let problems = left_behind(shared.path(), "h2", &state);
        assert!(
            matches!(&problems[..], [only] if only.message.contains("stack removed,")),
            "{problems:?}"
        );
        Ok(())
    }
}
