//! `overlayd wait`: blocks until the cluster, the data plane or a service is ready.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use api::types::{ServiceDetail, WaitRequest};
use codes::ErrorCode;

use crate::terminal::output::count;
use crate::terminal::values::parse_seconds;

/// Arguments of `overlayd wait`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("condition").required(true).multiple(true))]
pub struct WaitArgs {
    /// Wait until every member has the same records as this node
    #[arg(long, group = "condition")]
    converged: bool,
    /// Ignore unreachable members
    #[arg(long, requires = "converged")]
    reachable: bool,
    /// Wait until this host's data plane matches the desired state
    #[arg(long, group = "condition")]
    in_sync: bool,
    /// Wait until this service has backends that get new connections
    #[arg(long, group = "condition")]
    service: Option<String>,
    /// Number of backends to wait for [default: 1]
    #[arg(long, value_name = "N", requires = "service")]
    backends: Option<NonZeroUsize>,
    /// Fail after this long, such as 30s or 1h30m
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, default_value = "1m")]
    timeout: u64,
}

pub(crate) async fn run(client: &Client, args: WaitArgs) -> anyhow::Result<u8> {
    let WaitArgs { converged, reachable, in_sync, service, backends, timeout } = args;
    let start = Instant::now();
    let seconds_left = || timeout.saturating_sub(start.elapsed().as_secs());
    if let Some(service) = service {
        let wanted = backends.map_or(1, NonZeroUsize::get);
        // The command polls, because an older agent would ignore a new condition in the request.
        while let Some((what, hint)) = shortfall(client, &service, wanted).await? {
            if seconds_left() == 0 {
                let message = format!("timed out after {timeout} s: {what}");
                return Err(Failure::unavailable(ErrorCode::Timeout, message).hint(hint).into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // Let this host program the backends. An unrelated fault can keep its data plane out of
        // sync, which is an error only with `--in-sync`.
        let timeout_seconds = Some(seconds_left().min(PROGRAMMING_SECONDS));
        let _ = client
            .wait(&WaitRequest { in_sync: true, timeout_seconds, ..WaitRequest::default() })
            .await;
    }
    if converged || in_sync {
        let timeout_seconds = Some(seconds_left());
        client.wait(&WaitRequest { converged, reachable, in_sync, timeout_seconds }).await?;
    }
    Ok(0)
}

/// Why a service has fewer than `wanted` eligible backends, with a hint. `None` if it has enough.
async fn shortfall(
    client: &Client,
    name: &str,
    wanted: usize,
) -> Result<Option<(String, String)>, Failure> {
    let ServiceDetail { service, serving, .. } = match client.service(name).await {
        // The service's record may not have reached this node yet.
        Err(error) if error.has_code(ErrorCode::UnknownService) => {
            return Ok(Some((error.to_string(), "overlayd service ls".into())));
        }
        detail => detail?,
    };
    if service.ready >= wanted {
        return Ok(None);
    }
    let mut what = format!(
        "service {name} has {} and needs {wanted}",
        count(service.ready, "eligible backend")
    );
    let mut reasons: Vec<_> = serving
        .iter()
        .filter_map(|it| Some(format!("{} on {} ({})", it.name, it.node, it.reason.as_ref()?)))
        .collect();
    reasons.sort();
    reasons.dedup();
    if !reasons.is_empty() {
        what += &format!("; not eligible: {}", some_of(&reasons));
    }
    Ok(Some((what, format!("overlayd service ps {name}"))))
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `--service` waits for this host's data plane.
const PROGRAMMING_SECONDS: u64 = 5;
