//! The harness of tests that need a lab: libtest's command line, and ignored tests that say why.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, ExitCode};

use anyhow::{Result, anyhow, ensure};
use libtest_mimic::{Arguments, Failed, Trial};

use crate::features::{self, Feature, missing};
use crate::lab::Lab;
use crate::process;
use crate::release::Release;

/// A test with a lab of its own.
#[derive(Clone, Debug)]
pub struct Scenario {
    name: String,
    /// Whether its hosts have `fast_path: off`.
    is_bridged: bool,
    is_full_tier: bool,
    hosts: usize,
    needs: Vec<Feature>,
    test: fn(&Lab) -> Result<()>,
}

impl Scenario {
    /// A test with a lab of `hosts` hosts.
    pub fn new(name: &str, hosts: usize, test: fn(&Lab) -> Result<()>) -> Self {
        let needs = Feature::OVERLAY.to_vec();
        Self { name: name.into(), is_bridged: false, is_full_tier: false, hosts, needs, test }
    }

    /// Ignores the scenario unless [`is_full_run`].
    pub fn full_tier(self) -> Self {
        Self { is_full_tier: true, ..self }
    }

    /// Replaces the required features.
    pub fn needs(mut self, needs: &[Feature]) -> Self {
        self.needs = needs.to_vec();
        self
    }

    /// Adds [`Feature::FakeClock`] to the required features.
    pub fn needs_fake_clock(mut self) -> Self {
        self.needs.push(Feature::FakeClock);
        self
    }

    /// Adds a released binary to the required features. Only the full tier builds one.
    pub fn needs_release(mut self, release: Release) -> Self {
        self.needs.push(Feature::Released(release));
        self.full_tier()
    }

    /// This scenario, and a copy named `…_on_the_bridge` whose hosts have the fast path turned off.
    pub fn on_both_paths(self) -> [Self; 2] {
        let name = format!("{}_on_the_bridge", self.name);
        [Self { name, is_bridged: true, ..self.clone() }, self]
    }

    /// As [`Scenario::on_both_paths`], with the copy in the full tier.
    pub fn on_both_paths_if_full(self) -> [Self; 2] {
        let [bridged, fast] = self.on_both_paths();
        [bridged.full_tier(), fast]
    }

    /// Why the scenario is ignored, if it is.
    fn skip_reason(&self) -> Option<String> {
        if self.is_full_tier && !is_full_run() {
            return Some("needs integration/test.sh --full".into());
        }
        let (feature, why) = missing(&self.needs)?;
        // nextest matches two listings by this text, so it omits a probe's command, which has a pid.
        let summary = why.split(['\n', '`']).next().unwrap_or_default();
        (!features::is_expected(feature)).then(|| summary.trim_end_matches([':', ' ']).into())
    }

    fn trial(self, run: fn(&Self) -> Result<()>) -> Trial {
        let skip_reason = self.skip_reason();
        let trial = Trial::test(self.name.clone(), move || {
            features::check(&self.needs).and_then(|()| run(&self)).map_err(failed)
        });
        match skip_reason {
            // The kind is printed before the name, so the test list shows the reason.
            Some(reason) => trial.with_ignored_flag(true).with_kind(reason),
            None => trial,
        }
    }

    /// Runs the scenario in a child process. Parallel labs cannot share a process, because a fork
    /// in one thread briefly holds the sockets and files of all other threads.
    fn run_in_child(&self) -> Result<()> {
        let mut child = Command::new(std::env::current_exe()?);
        child.args(["--exact", &self.name]).args(self.skip_reason().map(|_| "--ignored"));
        let stdout = process::output(&mut child)?;
        ensure!(stdout.contains(" 1 passed;"), "{stdout}");
        Ok(())
    }

    fn run(&self) -> Result<()> {
        let lab = Lab::new(self.hosts)?;
        if self.is_bridged {
            lab.hosts().iter().try_for_each(|host| host.configure("fast_path", Some("off")))?;
        }
        let result = catch_unwind(AssertUnwindSafe(|| (self.test)(&lab))).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(anyhow!("panicked: {}", text.unwrap_or_default()))
        });
        result.map_err(|error| match lab.capture(&self.name) {
            Ok(place) => error.context(format!("captures are in {}", place.display())),
            // A guest's files are read-only.
            Err(failure) => {
                for host in lab.hosts() {
                    eprintln!("{}'s agent:\n{}", host.name(), host.agent_log().unwrap_or_default());
                }
                error.context(format!("captures could not be saved: {failure:#}"))
            }
        })
    }
}

/// Whether this is a run of a suite, for which `integration/test.sh` sets `OVERLAYD_TEST_FULL`.
pub fn is_full_run() -> bool {
    std::env::var_os("OVERLAYD_TEST_FULL").is_some()
}

/// Runs the scenarios selected on the command line, serially unless `--test-threads` is given.
pub fn main(mut scenarios: Vec<Scenario>) -> ExitCode {
    let mut arguments = Arguments::from_args();
    let is_serial = *arguments.test_threads.get_or_insert(1) == 1;
    let run = if is_serial { Scenario::run } else { Scenario::run_in_child };
    if let Some(filter) = &arguments.filter {
        // Filter early, to skip the feature probes of unselected scenarios. nextest prefixes the
        // name with the test's kind.
        scenarios
            .retain(|scenario| scenario.name.contains(filter) || filter.ends_with(&scenario.name));
    }
    // `--include-ignored` is meant for the crates' tests that need root. It must not enable an
    // ignored scenario.
    arguments.include_ignored = false;
    let trials = scenarios.into_iter().map(|scenario| scenario.trial(run)).collect();
    let conclusion = libtest_mimic::run(&arguments, trials);
    // A feature can disappear after nextest has listed the tests. Nextest reads only the exit code,
    // so it would report the ignored scenario as passed.
    let is_nextest = std::env::var_os("NEXTEST").is_some();
    if is_nextest && arguments.exact && conclusion.num_passed + conclusion.num_failed == 0 {
        eprintln!("the scenario did not run: a feature that it needs is no longer available");
        return ExitCode::FAILURE;
    }
    conclusion.exit_code()
}

fn failed(error: anyhow::Error) -> Failed {
    format!("{error:#}").into()
}
