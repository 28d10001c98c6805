//! Probes the upstream DNS servers that are suspected of failing.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::health::{Fault, UpstreamFailure};
use super::upstream::Upstream;

/// Probes the suspect servers, and returns within [`PROBE_WAIT`]. `None` if nothing needs
/// attention.
pub(super) async fn check(servers: &[Arc<Upstream>]) -> Option<UpstreamFailure> {
    let faults = join_all(servers.iter().map(confirmed_fault)).await;
    let with = |fault| {
        let failing = servers.iter().zip(&faults).filter(|(_, found)| **found == Some(fault));
        failing.map(|(server, _)| server.address).collect()
    };
    let failure = UpstreamFailure {
        unresponsive: with(Fault::Unresponsive),
        refusing: with(Fault::Refusing),
        has_fallback: faults.contains(&None),
        sandbox: None,
    };
    // Do not report refusals alone while another server works. A split-horizon server refuses names
    // outside its zones, and the next server answers them.
    (!failure.has_fallback || !failure.unresponsive.is_empty()).then_some(failure)
}

async fn confirmed_fault(server: &Arc<Upstream>) -> Option<Fault> {
    (*server.health.fault.lock())?;
    let (deadline, done) = probe_once(server);
    // A probe that misses the deadline continues, and a later health check sees its result.
    let _ = timeout_at(deadline, done.cancelled()).await;
    *server.health.fault.lock()
}

/// Starts a probe, unless one is in flight.
fn probe_once(server: &Arc<Upstream>) -> (Instant, CancellationToken) {
    let mut probe = server.health.probe.lock();
    probe.take_if(|(_, done)| done.is_cancelled());
    let start = || {
        let done = CancellationToken::new();
        let server = server.clone();
        let guard = done.clone().drop_guard();
        tokio::spawn(async move {
            server.probe().await;
            drop(guard);
        });
        (Instant::now() + PROBE_WAIT, done)
    };
    probe.get_or_insert_with(start).clone()
}

/// How long a health check waits for a probe.
const PROBE_WAIT: Duration = Duration::from_millis(300);
