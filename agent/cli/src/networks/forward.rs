//! `overlayd forward-stdio` and `api-stdio`: the host's ends of `service forward` and of `-H`.

use std::io::{stdin, stdout};
use std::os::fd::{AsFd, OwnedFd};

use api::client::Client;
use tokio::net::unix::pipe;

/// Arguments of the hidden `overlayd forward-stdio`.
#[derive(Debug, clap::Args)]
pub struct StdioArgs {
    /// ID of an endpoint on this host
    endpoint: String,
    /// TCP port of the endpoint
    port: u16,
}

/// Serves one connection of a `service forward` on another host.
pub(crate) async fn forward_stdio(client: &Client, args: StdioArgs) -> anyhow::Result<u8> {
    let server = client.connect(&args.endpoint, args.port).await?;
    let (incoming, mut outgoing) = standard_streams()?;
    // The client or the server may reset its connection.
    let _ = deploy::relay(server, incoming, &mut outgoing).await;
    Ok(0)
}

/// Serves the API to a client whose SSH server forwards no sockets.
pub(crate) async fn api_stdio(client: &Client) -> anyhow::Result<u8> {
    let (incoming, outgoing) = standard_streams()?;
    deploy::serve_api(client.socket(), incoming, outgoing).await?;
    Ok(0)
}

/// They are unchecked, because sshd provides either pipes or sockets.
fn standard_streams() -> std::io::Result<(pipe::Receiver, pipe::Sender)> {
    let incoming = pipe::Receiver::from_owned_fd_unchecked(nonblocking(stdin())?)?;
    Ok((incoming, pipe::Sender::from_owned_fd_unchecked(nonblocking(stdout())?)?))
}

fn nonblocking(stream: impl AsFd) -> std::io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&stream, true)?;
    stream.as_fd().try_clone_to_owned()
}
