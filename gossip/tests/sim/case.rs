//! Runs a case over several seeds; any ERROR in the log fails it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Runs `case` for `count` seeds in the full tier and for one otherwise, or for the seed that the
/// environment names.
pub(crate) fn seeds(count: u64, case: impl Fn(u64)) {
    let seeds = match std::env::var(SEED) {
        Ok(seed) => vec![seed.parse().expect("a seed is a number")],
        Err(_) if is_full_run() => (1..=count).collect(),
        Err(_) => vec![1],
    };
    for seed in seeds {
        let _named = SeedReporter(seed);
        let errors = Errors::default();
        let subscriber = tracing_subscriber::registry().with(errors.clone());
        tracing::subscriber::with_default(subscriber, || case(seed));
        assert_eq!(errors.0.load(Ordering::Relaxed), 0, "errors in the log");
    }
}

/// Whether this is a run of `integration/test.sh --full`.
pub(crate) fn is_full_run() -> bool {
    std::env::var_os("OVERLAYD_TEST_FULL").is_some()
}

/// Prints the seed when a case panics.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with seed {0}; replay with {SEED}={0}", self.0);
        }
    }
}

#[derive(Clone, Default)]
struct Errors(Arc<AtomicUsize>);

impl<S: Subscriber> Layer<S> for Errors {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == Level::ERROR {
            eprintln!("{event:?}");
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

const SEED: &str = "OVERLAYD_SIM_SEED";
