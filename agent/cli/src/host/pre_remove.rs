//! Warns before an uninstallation or a package removal disconnects this host's containers.

use api::client::Client;
use api::text::some_of;
use client::terminal::output::{Io, count};
use codes::ErrorCode;

/// Prints the warning, unless it is known that nothing is attached.
pub(crate) async fn warn(client: &Client, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let attached = match client.endpoints(true).await {
        Ok(endpoints) if endpoints.is_empty() => return Ok(0),
        Ok(endpoints) => {
            let names: Vec<_> =
                endpoints.iter().map(|one| format!("{}/{}", one.network, one.name)).collect();
            format!("{}: {}", count(names.len(), "attached endpoint"), some_of(&names))
        }
        Err(error) if error.has_code(ErrorCode::NotJoined) => return Ok(0),
        // Without a run directory, no agent has run since the last boot or teardown.
        Err(_) if client.socket().parent().is_some_and(|dir| !dir.exists()) => return Ok(0),
        Err(error) => format!("any containers that are still attached ({error})"),
    };
    io.explain(&format!(
        "warning: removing overlayd disconnects {attached}\n\
         Containers keep running without their overlayd networks, and Docker is slow to remove \
         them. To recover, install overlayd again, then restart or remove them.\n"
    ))?;
    Ok(0)
}
