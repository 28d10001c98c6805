//! Services: asked for on any node, written by managers, served by endpoints wherever they are.
//!
//! ```text
//!   apply, rm     any node: plan on its own view (dry run ends here)
//!                 manager:  plan again, take VIPs, write     <- a worker has one do it (commands)
//!   drain         the endpoint's own node writes its health; a manager writes that of a node
//!   ls, ps        any node, from its own view
//! ```

mod drain;
mod homes;
mod plan;
mod shown;
mod taken;
#[cfg(test)]
mod tests;
mod write;

use api::error::Failure;
use api::names::check_name;
use api::types::{ApplyAnswer, ApplyRequest, RemoveRequest};
use gossip::ClusterState;

use crate::commands::{self, Command};
use crate::joined::Joined;
use crate::names::find_one_service;

pub(crate) use drain::{
    drain_backend, drain_backend_for, drain_endpoint, drain_node, drain_node_for, show_ends,
};
pub(crate) use homes::{move_for, move_to, run as keep_homes};
pub(crate) use plan::{OF_WORKER, at_their_share, overruled};
pub(crate) use shown::{backends, inspect, list};
pub(crate) use write::{apply_for, remove_for, remove_one_for};

/// Makes a project's networks and services what they should be, here or, on a worker, through a manager.
///
/// # Errors
/// Everything that stands in the way of any of it; nothing is changed then. Or no manager that answers.
pub(crate) async fn apply(joined: &Joined, request: ApplyRequest) -> Result<ApplyAnswer, Failure> {
    check_project(&request.project)?;
    let asker = plan::asker(&joined.state(), joined.id);
    let nonce = rand::random();
    if asker.may_all {
        return apply_for(joined, request, nonce, joined.id).await;
    }
    let command = Command::Apply { nonce, request: request.clone() };
    let answer: ApplyAnswer = commands::ask_a_manager(joined, &command).await?;
    if request.dry_run {
        return Ok(answer);
    }
    let done = |state: &ClusterState| {
        plan::of_apply(state, &request, asker).is_ok_and(|plan| plan.changes.is_empty())
    };
    commands::until_seen(joined, done).await;
    Ok(answer)
}

/// Removes services and networks of a project, here or, on a worker, through a manager.
///
/// # Errors
/// Everything that stands in the way of any of it; nothing is changed then. Or no manager that answers.
pub(crate) async fn remove(
    joined: &Joined,
    request: RemoveRequest,
) -> Result<ApplyAnswer, Failure> {
    check_project(&request.project)?;
    let asker = plan::asker(&joined.state(), joined.id);
    if asker.may_all {
        return remove_for(joined, &request, joined.id).await;
    }
    if request.dry_run {
        return plan::of_removal(&joined.state(), &request, asker).map(|plan| plan.answer(false));
    }
    let command = Command::Remove { request: request.clone() };
    let answer: ApplyAnswer = commands::ask_a_manager(joined, &command).await?;
    let gone = |state: &ClusterState| {
        plan::of_removal(state, &request, asker).is_ok_and(|plan| plan.changes.is_empty())
    };
    commands::until_seen(joined, gone).await;
    Ok(answer)
}

/// Removes one service, here or, on a worker, through a manager.
///
/// # Errors
/// Unknown or ambiguous, one that this worker did not ask for, or no manager that answers.
pub(crate) async fn remove_one(joined: &Joined, name: &str) -> Result<(), Failure> {
    let service = find_one_service(&joined.state(), name)?.id;
    if joined.is_manager() {
        return remove_one_for(joined, &service.to_string(), joined.id).await;
    }
    let command = Command::RemoveService { service: service.to_string() };
    let _: () = commands::ask_a_manager(joined, &command).await?;
    commands::until_seen(joined, |state| !state.services.contains_key(&service)).await;
    Ok(())
}

fn check_project(project: &str) -> Result<(), Failure> {
    if project.contains('.') {
        return Err(Failure::bad_request("bad_name", format!("{project:?} cannot name a project"))
            .hint("lower-case letters, digits, - and _, 63 at most"));
    }
    check_name("a project", project)
}
