//! Reports a disk that is full or cannot be written.

use api::error::Chain;
use api::types::Problem;
use codes::ProblemCode;

use crate::state::Agent;
use crate::storage::space;

/// Reports a failed write, or else a full file system on which no write has failed yet.
pub(super) fn problem(agent: &Agent) -> Option<Problem> {
    let docker_root = agent.docker.root_dir.lock().clone();
    let mut directory = &agent.config.data_dir;
    let message = if let Some(error) = agent.local.retry_failed_write() {
        format!("endpoints cannot be attached or detached on this host: {}", Chain(&error))
    } else if agent.joined().is_ok_and(|joined| joined.gossip.is_disk_full()) {
        "the disk is full: this host follows the cluster, but cannot make changes".to_owned()
    } else if let Some(full) =
        [directory, &agent.config.run_dir].into_iter().find(|path| space::is_full(path))
    {
        directory = full;
        format!("the disk of {} is full, so changes on this host may fail", directory.display())
    } else {
        directory = docker_root.as_ref().filter(|path| space::is_full(path))?;
        format!("Docker's disk at {} is full, so containers may not start", directory.display())
    };
    let hint = format!("free some disk space: df {}", directory.display());
    Some(Problem::new(ProblemCode::Disk, message).hint(hint))
}
