//! The log of the agent and the keeper: text or JSON on stderr.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

use crate::{Log, LogFormat};

/// Why there is no log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// `log.level` is neither a level nor a filter.
    #[error("log level {level:?} is not understood")]
    Level {
        /// What was given.
        level: String,
        /// Why.
        source: ParseError,
    },
}

/// Starts the log of this process. A second call changes nothing.
///
/// # Errors
/// The level is not understood.
pub fn start(log: &Log) -> Result<(), LogError> {
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter(&log.level)?).with_writer(std::io::stderr);
    // Under systemd each line already has a time.
    let timed = std::env::var_os("JOURNAL_STREAM").is_none();
    let started = match (log.format, timed) {
        (LogFormat::Json, _) => builder.json().flatten_event(true).try_init(),
        (LogFormat::Text, true) => builder.with_ansi(false).try_init(),
        (LogFormat::Text, false) => builder.with_ansi(false).without_time().try_init(),
    };
    // Fails only if the process has a log already.
    let _ = started;
    Ok(())
}

fn filter(level: &str) -> Result<EnvFilter, LogError> {
    let malformed = |source| LogError::Level { level: level.to_owned(), source };
    // The one speaks of an error for each handshake that fails, and `overlayd status` says whom tunnels do not reach; the other has lines for
    // each question, whoever asks.
    EnvFilter::try_new(format!("boringtun=off,hickory_server=off,{level}")).map_err(malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_filters_are_understood() {
        for level in ["error", "info", "info,gossip=debug"] {
            assert!(filter(level).is_ok(), "{level}");
        }
        assert!(filter("info,gossip=loud").is_err());
    }
}
