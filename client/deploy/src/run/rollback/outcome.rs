//! The result of one service's rollback.

use api::error::Failure;

use super::steps::Survivor;

/// What the rollback of one service has left undone.
#[derive(Default)]
pub(super) struct Outcome {
    /// The number of new containers that stay in place of their predecessors.
    pub(super) kept_count: usize,
    /// The errors, and the reason for each kept container.
    pub(super) failures: Vec<Failure>,
    /// Whether the new containers still run, because those of other services may need them.
    pub(super) has_deferred_removal: bool,
}

impl Outcome {
    pub(super) fn add(&mut self, results: Vec<Result<Survivor, Failure>>) {
        for result in results {
            match result {
                Ok(Survivor::Old | Survivor::Earlier(_)) => {}
                Ok(Survivor::New { container, reason }) => {
                    let name = container.replica();
                    let node = &container.node;
                    let message = format!("the new container {name} stays on {node}");
                    self.failures.push(Failure::new(message).because_of(reason));
                    self.kept_count += 1;
                }
                Err(failure) => self.failures.push(failure),
            }
        }
    }
}
