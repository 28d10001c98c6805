//! Identifies the Docker daemon that a node's agent serves.
//!
//! The engine ID is unsuitable, because the clones of a disk image share it. Docker gives its
//! `bridge` network a new random ID when it starts without running containers.

use std::time::Duration;

use api::error::Failure;
use api::types::DockerDaemon;
use bollard::query_parameters::ListNetworksOptions;
use codes::ErrorCode;
use requests::names::find_node;
use tokio::time::timeout;
use tracing::warn;

use super::{connect, is_up};
use crate::cluster::joined::Joined;
use crate::cluster::rpc::Call;
use crate::storage::shared_directory;

/// Asks a node for [`identify`].
pub(crate) const IDENTIFY: Call<(), DockerDaemon> =
    Call::new("docker_daemon").within(Duration::from_secs(10));
/// Shorter than the deadline of [`IDENTIFY`].
const TIMEOUT: Duration = Duration::from_secs(8);

/// Identifies the daemon of the node with this name or ID.
///
/// # Errors
/// There is no such node, or it or its Docker does not respond.
pub(crate) async fn identify_on(joined: &Joined, name: &str) -> Result<DockerDaemon, Failure> {
    let node = find_node(&joined.state(), name)?;
    if node == joined.id {
        return identify(joined).await;
    }
    IDENTIFY.ask(joined, node, &()).await
}

/// Identifies this host's daemon.
///
/// # Errors
/// Docker accepts connections, but does not respond.
pub(crate) async fn identify(joined: &Joined) -> Result<DockerDaemon, Failure> {
    let socket = &joined.host.docker_socket;
    if !is_up(socket) {
        let absent = !joined.host.docker_traces.exist();
        return Ok(DockerDaemon { absent, ..DockerDaemon::default() });
    }
    let filters = Some([("type".to_owned(), vec!["builtin".to_owned()])].into());
    let listed =
        async { connect(socket).await?.list_networks(Some(ListNetworksOptions { filters })).await };
    let Ok(Ok(networks)) = timeout(TIMEOUT, listed).await else {
        return Err(Failure::unavailable(ErrorCode::Unreachable, "Docker does not respond")
            .hint("check that docker network ls works on that host"));
    };
    let builtin_networks = networks.into_iter().filter_map(|network| network.id).collect();
    let discovery = std::path::absolute(joined.host.run_dir.join(keeper::discovery::DIRECTORY));
    let node = joined.state().node_name(joined.id);
    Ok(DockerDaemon {
        builtin_networks,
        absent: false,
        shared_directory: offer_shared_directory(joined),
        discovery_directory: discovery.ok().and_then(|path| path.to_str().map(str::to_owned)),
        prepared_stacks: shared_directory::prepared_stacks(&joined.host.shared_directory, &node),
    })
}

fn offer_shared_directory(joined: &Joined) -> Option<String> {
    let directory = std::path::absolute(&joined.host.shared_directory).ok()?;
    if let Err(error) = shared_directory::prepare(&directory, &joined.host.docker_socket) {
        warn!(path = %directory.display(), %error, "cannot share releases between users");
        return None;
    }
    directory.to_str().map(str::to_owned)
}
