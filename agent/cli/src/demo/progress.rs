//! Runs the demo's steps: prints each with its duration, shows a spinner on a terminal, and retries
//! until a deadline.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use client::terminal::output::Io;
use indicatif::{ProgressBar, ProgressStyle};

/// Runs a step, and prints its progress and duration.
pub(super) async fn step<T>(
    io: &mut Io<'_>,
    what: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    let spinner = std::io::stderr().is_terminal().then(|| spinner(what));
    let done = work.await;
    if let Some(spinner) = spinner {
        spinner.finish_and_clear();
    }
    let mark = if done.is_ok() { "ok" } else { "failed" };
    io.explain(&format!("{what:<WIDTH$}{mark:<8}{:>6.2} s\n", started.elapsed().as_secs_f64()))?;
    done
}

/// Retries `attempt` until it succeeds. After [`DEADLINE`], returns its last error.
pub(super) async fn eventually<T>(
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL).await,
            result => return result,
        }
    }
}

fn spinner(what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(&format!("{{msg:{WIDTH}}}{{spinner}}  {{elapsed}}"))
        .expect("the template is well formed");
    let spinner = ProgressBar::new_spinner().with_style(style).with_message(what.to_owned());
    spinner.enable_steady_tick(Duration::from_millis(100));
    spinner
}

const WIDTH: usize = 58;
/// The timeout of each step.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);
/// The delay between attempts.
pub(super) const POLL: Duration = Duration::from_millis(20);
