//! Sets up logging to stderr, as text or JSON, for the agent and the keeper.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

use crate::{Log, LogFormat};

/// An error in the log settings.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// `log.level` is neither a level nor a filter.
    #[error("invalid log level or filter {level:?}")]
    Level {
        /// The configured level.
        level: String,
        /// The parser's error.
        source: ParseError,
    },
}

/// Installs the global log subscriber. A second call has no effect.
///
/// # Errors
/// The level or filter is invalid.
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
    // boringtun logs an error for every failed handshake, which `overlayd status` reports instead. hickory-server logs every
    // query.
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
