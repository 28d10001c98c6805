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
    loop {
        match request().await {
            Err(PluginError::Agent(error)) if start.elapsed() < max_wait(&error) => {}
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn max_wait(error: &ClientError) -> Duration {
    use ErrorCode::{Joining, Starting, WaitingForPeer};
    if matches!(error, ClientError::NotRunning { .. }) {
        LISTEN_TIMEOUT
    } else if [Starting, Joining, WaitingForPeer].into_iter().any(|code| error.has_code(code)) {
        READY_TIMEOUT
    } else {
        Duration::ZERO
    }
}

/// How long the agent may take to open its socket. It is short, because the agent may be stopped.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a running agent may take to accept the request. It is less than the 90 s that systemd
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
