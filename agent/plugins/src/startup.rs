//! Waits for an agent that is starting. At boot, an engine can call a plugin before the agent is
//! ready, and does not retry a container that failed.

use std::time::Duration;

use api::client::ClientError;
use codes::ErrorCode;
use tokio::time::{Instant, sleep};

use crate::error::PluginError;

/// Repeats `request` while it fails only because the agent is not ready.
pub(crate) async fn when_ready<T, F>(request: impl Fn() -> F) -> Result<T, PluginError>
where
    F: Future<Output = Result<T, PluginError>>,
{
    let start = Instant::now();
    let uptime = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
    loop {
        match request().await {
            Err(PluginError::Agent(error)) if start.elapsed() < max_wait(&error, &uptime) => {}
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// How long `error` is retried. `uptime` is the text of `/proc/uptime`.
fn max_wait(error: &ClientError, uptime: &str) -> Duration {
    use ErrorCode::{Joining, Starting, WaitingForPeer};
    if matches!(error, ClientError::NotRunning { .. }) {
        let seconds = uptime.split_once('.').and_then(|(whole, _)| whole.parse::<u64>().ok());
        let is_booting = seconds.is_some_and(|seconds| seconds < BOOT_PERIOD.as_secs());
        if is_booting { READY_TIMEOUT } else { LISTEN_TIMEOUT }
    } else if [Starting, Joining, WaitingForPeer].into_iter().any(|code| error.has_code(code)) {
        READY_TIMEOUT
    } else {
        Duration::ZERO
    }
}

/// For this long after a boot, the agent may still be waiting for `network-online.target`.
const BOOT_PERIOD: Duration = Duration::from_secs(300);
/// How long the agent may take to open its socket. It is short, because the agent may be stopped.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a starting agent may take to accept the request. It is less than the 90 s that systemd
/// gives a unit to start, so that the unit's log shows the agent's error.
const READY_TIMEOUT: Duration = Duration::from_secs(75);
/// How often a starting agent is asked again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use api::error::Failure;

    use super::*;

    #[test]
    fn the_socket_is_awaited_longer_while_the_host_boots() {
        let error = ClientError::NotRunning { socket: "api.sock".into() };
        assert_eq!(max_wait(&error, "12.34 900.00\n"), READY_TIMEOUT);
        assert_eq!(max_wait(&error, "900.00 12.34\n"), LISTEN_TIMEOUT);
        assert_eq!(max_wait(&error, ""), LISTEN_TIMEOUT);
    }

    #[tokio::test]
    async fn every_stage_of_a_boot_is_retried_and_other_errors_are_not() {
        let refused = |code| ClientError::Refused(Failure::unavailable(code, "refused"));
        let errors = [
            ClientError::NotRunning { socket: "api.sock".into() },
            refused(ErrorCode::Starting),
            refused(ErrorCode::WaitingForPeer),
            refused(ErrorCode::Timeout),
        ];
        let errors = RefCell::new(errors.into_iter().map(PluginError::Agent));
        let result = when_ready(|| ready(errors.borrow_mut().next().map_or(Ok(()), Err))).await;
        let Err(PluginError::Agent(error)) = result else { panic!("the last error was retried") };
        assert!(error.has_code(ErrorCode::Timeout), "{error:?}");
    }
}
