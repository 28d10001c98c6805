//! Carries the API over the standard streams of one SSH session, for servers that forward no
//! sockets. The connections are multiplexed with yamux, because sshd allows only a few sessions.

use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::task::{Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy_bidirectional, join};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};
use yamux::{Config, Connection, Mode};

use super::greeting::skip_to;
use super::master::Master;
use super::operation::HostOperation;
use super::system::launch_on;

/// The line that precedes the first frame.
const READY: &str = "overlayd-api-ready";

/// Connects each stream of a client to the API socket, until the input closes.
///
/// # Errors
/// The socket refuses a connection at the start, or the output is closed.
pub async fn serve_api(
    socket: &Path,
    input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    UnixStream::connect(socket).await?;
    output.write_all(format!("{READY}\n").as_bytes()).await?;
    let mut session =
        Connection::new(join(input, output).compat(), Config::default(), Mode::Server);
    while let Some(Ok(stream)) = poll_fn(|context| session.poll_next_inbound(context)).await {
        let socket = socket.to_owned();
        tokio::spawn(async move { splice(UnixStream::connect(socket).await?, stream).await });
    }
    Ok(())
}

/// Makes `local` a socket for the manager's `socket`. It is deleted when the session ends.
pub(super) async fn forward(master: &Master, socket: &str, local: PathBuf) -> io::Result<()> {
    // A forced command could wait on the input of the relay.
    launch_on(master, &HostOperation::Probe).await?.0.wait().await?;
    let serve = HostOperation::ServeApi { socket: socket.to_owned() };
    let (mut child, mut output) = launch_on(master, &serve).await?;
    let input = child.stdin.take().expect("the input is piped");
    if skip_to(READY, &mut output).await?.is_err() {
        let errors = super::limits::tail(child.stderr.take().expect("the errors are piped"));
        return Err(io::Error::other(errors.await?));
    }
    let listener = UnixListener::bind(&local)?;
    tokio::spawn(async move {
        multiplex(listener, join(output, input)).await;
        // The master may have removed its directory already.
        let _ = std::fs::remove_file(local);
        child.wait().await
    });
    Ok(())
}

/// Opens a stream for each client, until the session ends.
async fn multiplex(listener: UnixListener, pipes: impl AsyncRead + AsyncWrite + Unpin) {
    let mut session = Connection::new(pipes.compat(), Config::default(), Mode::Client);
    let mut copies = JoinSet::new();
    let mut waiting = None;
    poll_fn(|context| {
        // This drives the session. The server opens no streams.
        while session.poll_next_inbound(context).is_pending() {
            while copies.try_join_next().is_some() {}
            if waiting.is_none() {
                waiting = ready!(listener.poll_accept(context)).ok();
            }
            let stream = ready!(session.poll_new_outbound(context));
            let (Some((client, _)), Ok(stream)) = (waiting.take(), stream) else { break };
            copies.spawn(splice(client, stream));
        }
        Poll::Ready(())
    })
    .await;
}

async fn splice(mut socket: UnixStream, stream: yamux::Stream) -> io::Result<()> {
    copy_bidirectional(&mut socket, &mut stream.compat()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use futures_util::future::try_join_all;
    use tokio::io::{AsyncReadExt as _, BufReader, duplex, split};

    use super::*;

    #[tokio::test]
    async fn a_stalled_connection_delays_none_of_many_others() -> io::Result<()> {
        let directory = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        let [remote, local] = ["remote", "local"].map(|name| directory.path().join(name));
        let agent = UnixListener::bind(&remote)?;
        tokio::spawn(async move {
            while let Ok((mut client, _)) = agent.accept().await {
                tokio::spawn(async move {
                    let request = client.read_u8().await?;
                    client.write_all(&vec![request; 1 << 20]).await
                });
            }
        });
        let (near, far) = duplex(4096);
        let (input, output) = split(far);
        let server = tokio::spawn(async move { serve_api(&remote, input, output).await });
        let mut near = BufReader::new(near);
        assert!(skip_to(READY, &mut near).await?.is_ok());
        let client = tokio::spawn(multiplex(UnixListener::bind(&local)?, near));

        let mut stalled = UnixStream::connect(&local).await?;
        stalled.write_u8(0).await?;
        try_join_all((1..=20).map(async |request| {
            let mut connection = UnixStream::connect(&local).await?;
            connection.write_u8(request).await?;
            let mut response = Vec::new();
            connection.read_to_end(&mut response).await?;
            assert!(response == vec![request; 1 << 20]);
            io::Result::Ok(())
        }))
        .await?;
        client.abort();
        server.await?
    }
}
