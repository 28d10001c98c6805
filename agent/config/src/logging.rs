//! Sets up logging to stderr, as text or JSON, for the agent and the keeper.

mod journal;

use std::backtrace::Backtrace;
use std::io::Write as _;

use api::secret::redact;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{Directive, LevelFilter};

use self::journal::Stderr;
use crate::{Log, LogFormat};

/// Installs the global log subscriber. A second call has no effect.
///
/// An invalid log level causes only a warning, so that a typo cannot leave a host without its
/// network.
pub fn start(log: &Log) {
    let Filter { directives, warnings } = Filter::parse(&log.level);
    // Two libraries are filtered: boringtun logs an error for every failed handshake, which
    // `overlayd status` reports instead, and hickory-server logs every query. This module's
    // warnings are shown at every level.
    let own = module_path!();
    let directives = directives.join(",");
    let filter =
        EnvFilter::new(format!("boringtun=off,hickory_server=off,{own}=warn,{directives}"));
    let stderr = Stderr::new(Level::INFO);
    if stderr.is_journal {
        std::panic::set_hook(Box::new(|panic| {
            write_error(&format!("{panic}\n{}\n", Backtrace::capture()));
        }));
    }
    // The subscriber would report a failed write with `eprintln!`, which panics if stderr is a file
    // on a full disk.
    let builder = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(stderr);
    // Omit timestamps under systemd, because the journal adds its own.
    let timed = !stderr.is_journal;
    let started = match (log.format, timed) {
        (LogFormat::Json, _) => builder.json().flatten_event(true).try_init(),
        (LogFormat::Text, true) => builder.with_ansi(false).try_init(),
        (LogFormat::Text, false) => builder.with_ansi(false).without_time().try_init(),
    };
    // Ignore the error, which only means that a subscriber is already installed.
    let _ = started;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// Writes lines to stderr, with the priority `err` if stderr is the journal. It needs no
/// subscriber.
pub fn write_error(lines: &str) {
    // A failure to write to stderr cannot be reported.
    let _ = Stderr::new(Level::ERROR).write_all(lines.as_bytes());
}

/// The warnings about an invalid `log.level`, as [`start`] logs them.
pub fn warnings(log: &Log) -> Vec<String> {
    Filter::parse(&log.level).warnings
}

/// `log.level` as valid directives. One of them sets the level of all other modules, which tracing
/// would otherwise turn off.
struct Filter {
    directives: Vec<String>,
    warnings: Vec<String>,
}

impl Filter {
    fn parse(text: &str) -> Self {
        let mut directives = Vec::new();
        let mut warnings = Vec::new();
        let mut default = LevelFilter::INFO;
        let text = text.split('=').map(str::trim).collect::<Vec<_>>().join("=");
        // Span names and field values, in brackets, may contain spaces.
        let has_spans = text.contains('[');
        let parts =
            text.split(|c: char| c == ',' || (!has_spans && (c == ';' || c.is_whitespace())));
        for part in parts.map(str::trim).filter(|part| !part.is_empty()) {
            if let Some(level) = level(part) {
                default = level;
                continue;
            }
            let with_level = part
                .rsplit_once('=')
                .and_then(|(target, name)| Some(format!("{target}={}", level(name)?)));
            let directive = with_level.unwrap_or_else(|| part.to_owned());
            let is_valid = directive.parse::<Directive>().is_ok();
            // A bare word enables all messages of the module with that name, but is more often a
            // misspelled level.
            if !is_valid || !part.contains(['=', '[', ':']) {
                warnings.push(format!(
                    "log.level: {:?} is not a level; use off, error, warn, info, debug, trace or MODULE=LEVEL",
                    redact(part)
                ));
            }
            if is_valid {
                directives.push(directive);
            }
        }
        directives.insert(0, default.to_string());
        Self { directives, warnings }
    }
}

/// A level by tracing's name or number, or by its name in syslog and other common loggers.
fn level(name: &str) -> Option<LevelFilter> {
    match name.to_ascii_lowercase().as_str() {
        "err" | "errors" | "fatal" | "panic" | "crit" | "critical" | "alert" | "emerg" => {
            Some(LevelFilter::ERROR)
        }
        "warning" | "warnings" => Some(LevelFilter::WARN),
        "notice" | "information" | "informational" => Some(LevelFilter::INFO),
        "verbose" => Some(LevelFilter::DEBUG),
        "all" => Some(LevelFilter::TRACE),
        "" => None,
        name => name.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> (String, usize) {
        let filter = Filter::parse(text);
        (filter.directives.join(","), filter.warnings.len())
    }

    #[test]
    fn levels_and_filters_are_accepted_in_common_spellings() {
        for (text, directives) in [
            ("warning", "warn"),
            ("WARN", "warn"),
            ("Err", "error"),
            ("critical", "error"),
            ("off", "off"),
            ("4", "debug"),
            ("", "info"),
            ("info,gossip=debug", "info,gossip=debug"),
            (" Warning , gossip = DEBUG, ", "warn,gossip=debug"),
            ("error gossip=warning", "error,gossip=warn"),
            ("off,agent::dataplane", "off,agent::dataplane"),
            ("warn,[a b{peer=x}]=trace", "warn,[a b{peer=x}]=trace"),
            ("gossip=debug", "info,gossip=debug"),
        ] {
            assert_eq!(parse(text), (directives.to_owned(), 0), "{text}");
        }
    }

    #[test]
    fn an_unknown_word_warns_and_keeps_logging_on() {
        for (text, directives) in [
            ("inof", "info,inof"),
            ("false", "info,false"),
            ("error,gossip", "error,gossip"),
            ("debug,gossip=loud", "debug"),
            ("${LEVEL}", "info"),
        ] {
            assert_eq!(parse(text), (directives.to_owned(), 1), "{text}");
        }
    }
}
