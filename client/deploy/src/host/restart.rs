//! Restarts containers in place.

use std::time::Duration;

use api::error::Failure;

use super::{Host, inspect};
use crate::model::Container;

/// Restarts containers in order. The arguments are pairs of an ID and the time of its last start,
/// by which a second attempt skips what the first has done.
pub(crate) const RESTART: &str = r#"
while [ $# != 0 ]; do
    started=$(docker container inspect -f '{{.State.StartedAt}}' "$1") || exit
    [ "$started" != "$2" ] || docker restart "$1" >/dev/null || exit
    shift 2
done"#;

impl Host {
    /// Restarts containers with one script, so that none stays stopped if this process is killed.
    pub(crate) async fn restart(&self, containers: &[Container]) -> Result<(), Failure> {
        let (mut arguments, mut names, mut grace) = (Vec::new(), Vec::new(), Duration::ZERO);
        for container in containers {
            arguments.extend([&container.id, container.started_at()]);
            names.push(container.name.as_str());
            grace = grace.saturating_add(inspect::grace_period(container));
        }
        let result = self.change_slowly(grace, &[RESTART], &arguments, &[]).await;
        result.map_err(self.cannot(&format!("restart {}", names.join(", "))))
    }
}
