//! `overlayd dashboard`: serves the web dashboard, and prints its URL.

use std::net::SocketAddr;

use api::client::{Client, ClientError};
use dashboard::Dashboard;

use crate::terminal::output::Io;

/// Arguments of `overlayd dashboard`.
#[derive(Debug, clap::Args)]
pub struct DashboardArgs {
    /// Address to listen on; port 0 picks a free port [default: 127.0.0.1:7980, or a free port if
    /// that is in use]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
}

pub(crate) async fn run(
    client: Client,
    args: DashboardArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    // A missing permission is fatal. A stopped agent is not, because the page recovers when the
    // agent starts.
    match client.nodes().await {
        Err(error @ (ClientError::Denied { .. } | ClientError::Connect { .. })) => {
            return Err(error.into());
        }
        Err(error) => io.explain(&format!("warning: {error}\n"))?,
        Ok(_) => {}
    }
    let dashboard = Dashboard::bind(client, args.listen).await?;
    let address = dashboard.address();
    if !address.ip().to_canonical().is_loopback() {
        io.explain(&format!(
            "warning: {address} serves plain HTTP, so the network can read the token and the pages; prefer the default address and ssh -L\n"
        ))?;
    }
    io.answer(&format!("{}\n", dashboard.url()))?;
    io.explain("Open this URL in a browser, and keep it secret. Press Ctrl-C to stop.\n")?;
    match dashboard.serve().await {}
}
