//! `overlayd wait`: blocks until the cluster, the data plane or a service is ready.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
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
    /// Fail after this long, such as 30s or 1h30m; includes waiting for the agent to start
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, default_value = "1m")]
    timeout: u64,
}

pub(crate) async fn run(client: &Client, args: WaitArgs) -> anyhow::Result<u8> {
    let start = Instant::now();
    let timeout = args.timeout;
    loop {
        let unmet = match attempt(client, &args, start).await {
            Ok(None) => return Ok(0),
            Ok(Some(unmet)) => unmet,
            Err(error) if is_between_runs(&error) => Failure::from(error),
            Err(error) => return Err(error.into()),
        };
        if start.elapsed().as_secs() >= timeout {
            let message = format!("timed out after {timeout} s: {}", unmet.message);
            let timed_out = Failure::unavailable(ErrorCode::Timeout, message);
            return Err(Failure { hint: unmet.hint, ..timed_out }.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the agent is stopping, stopped or starting.
fn is_between_runs(error: &ClientError) -> bool {
    let codes = [ErrorCode::Ending, ErrorCode::Starting, ErrorCode::Joining];
    matches!(error, ClientError::NotRunning { .. } | ClientError::Broken { .. })
        || codes.into_iter().any(|code| error.has_code(code))
}

/// Checks the service once, and then waits for the other conditions. Returns what the service
/// lacks. The service is polled, because a request has no such condition.
async fn attempt(
    client: &Client,
    args: &WaitArgs,
    start: Instant,
) -> Result<Option<Failure>, ClientError> {
    let WaitArgs { converged, reachable, in_sync, backends, timeout, .. } = *args;
    let seconds_left = || timeout.saturating_sub(start.elapsed().as_secs());
    let within = |seconds| WaitRequest { timeout_seconds: Some(seconds), ..WaitRequest::default() };
    if let Some(service) = &args.service {
        // A request without conditions waits until this host is a member.
        client.wait(&within(seconds_left())).await?;
        let wanted = backends.map_or(1, NonZeroUsize::get);
        if let Some(unmet) = shortfall(client, service, wanted).await? {
            return Ok(Some(unmet));
        }
        // Let this host program the backends. An unrelated fault can keep its data plane out of
        // sync, which is an error only with `--in-sync`.
        let request =
            WaitRequest { in_sync: true, ..within(seconds_left().min(PROGRAMMING_SECONDS)) };
        if let Err(error) = client.wait(&request).await
            && is_between_runs(&error)
        {
            return Err(error);
        }
    }
    if converged || in_sync {
        client
            .wait(&WaitRequest { converged, reachable, in_sync, ..within(seconds_left()) })
            .await?;
    }
    Ok(None)
}

/// Why a service has fewer than `wanted` eligible backends, with a hint. `None` if it has enough.
async fn shortfall(
    client: &Client,
    name: &str,
    wanted: usize,
) -> Result<Option<Failure>, ClientError> {
    let ServiceDetail { service, serving, .. } = match client.service(name).await {
        // The service's record may not have reached this node yet.
        Err(error) if error.has_code(ErrorCode::UnknownService) => {
            return Ok(Some(Failure::new(error.to_string()).hint("overlayd service ls")));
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
        .filter_map(|backend| {
            Some(format!(
                "{} on {} ({})",
                backend.name,
                backend.node,
                api::mask::reason(backend.reason.as_ref()?)
            ))
        })
        .collect();
    reasons.sort();
    reasons.dedup();
    if !reasons.is_empty() {
        what += &format!("; not eligible: {}", some_of(&reasons));
    }
    Ok(Some(Failure::new(what).hint(format!("overlayd service ps {name}"))))
}

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `--service` waits for this host's data plane.
const PROGRAMMING_SECONDS: u64 = 5;
