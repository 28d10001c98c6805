//! Prepares the keeper for the redirect of 127.0.0.79:53. This is needed if the keeper listens on
//! that address directly, as it does for a 0.1.0 agent.

use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;

use api::error::Chain;
use tracing::warn;

use super::{ClientError, connect, greet, request, visit};
use crate::message::{self, HOST_NETNS, PROTOCOL, Request, Role};
use crate::sockets::{self, HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS};

/// If the keeper serves the host's DNS on port 53, makes it serve its current zones at the
/// redirect's target address too.
///
/// Call it before [`run`](super::run), and before the redirect is programmed. The first intent
/// arrives only after the redirect is in place, so without this call, queries would be refused
/// until that intent arrives.
pub async fn prepare_redirect(run_dir: &Path, listen: Option<SocketAddr>) {
    if listen == Some(HOST_DNS_ADDRESS)
        && let Err(error) = serve_target(run_dir).await
    {
        warn!(error = %Chain(&error), "cannot prepare the keeper for the host's DNS redirect");
    }
}

async fn serve_target(run_dir: &Path) -> Result<(), ClientError> {
    let Some(hello) = visit(run_dir).await? else { return Ok(()) };
    let Some(&id) = hello.serving.get(&message::host(HOST_DNS_ADDRESS)) else { return Ok(()) };
    let target = message::host(HOST_DNS_LISTEN_ADDRESS);
    if hello.protocol != PROTOCOL || hello.serving.contains_key(&target) {
        return Ok(());
    }
    let sockets = sockets::open_here(HOST_DNS_LISTEN_ADDRESS).map_err(ClientError::Open)?;
    let descriptors: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
    let stream = connect(run_dir).await?.ok_or(ClientError::Closed)?;
    let (mut frames, _) = greet(stream, Role::Agent).await?;
    let serve = Request::Serve { sandbox: target, netns: HOST_NETNS.into(), id };
    request(&mut frames, &serve, &descriptors).await
}
