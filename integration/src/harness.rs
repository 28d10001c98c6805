//! The harness of tests that need a lab: libtest's command line, and ignored tests that say why.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use libtest_mimic::{Arguments, Failed, Trial};

use crate::features::{self, Feature, missing};
use crate::lab::Lab;
use crate::release::Release;

/// A test with a lab of its own.
#[derive(Clone, Debug)]
pub struct Scenario {
    name: String,
    /// Whether its hosts have `fast_path: off`.
    is_bridged: bool,
    is_long: bool,
    hosts: usize,
    needs: Vec<Feature>,
    test: fn(&Lab) -> Result<()>,
}

impl Scenario {
    /// A test with a lab of `hosts` hosts.
    pub fn new(name: &str, hosts: usize, test: fn(&Lab) -> Result<()>) -> Self {
        let needs = Feature::OVERLAY.to_vec();
        Self { name: name.into(), is_bridged: false, is_long: false, hosts, needs, test }
    }

    /// Ignores the scenario unless `OVERLAYD_TEST_LONG` is set.
    pub fn long(self) -> Self {
        Self { is_long: true, ..self }
    }

    /// Replaces the required features.
    pub fn needs(mut self, needs: &[Feature]) -> Self {
        self.needs = needs.to_vec();
        self
    }

    /// Adds a released binary to the required features.
    pub fn needs_release(mut self, release: Release) -> Self {
        self.needs.push(Feature::Released(release));
        self
    }

    /// This scenario, and a copy named `…_on_the_bridge` whose hosts have the fast path turned off.
    pub fn on_both_paths(self) -> [Self; 2] {
        let name = format!("{}_on_the_bridge", self.name);
        [Self { name, is_bridged: true, ..self.clone() }, self]
    }

    fn trial(self) -> Trial {
        let lacking = missing(&self.needs);
        let is_too_long = self.is_long && std::env::var_os("OVERLAYD_TEST_LONG").is_none();
        let name = self.name.clone();
        let needs = self.needs.clone();
        let trial = Trial::test(name, move || {
            features::check(&needs).map_err(failed)?;
            self.run().map_err(failed)
        });
        match lacking {
            // The kind is printed before the name, so the test list shows the reason.
            Some((feature, why)) if !features::is_expected(feature) => {
                let line = why.lines().next().unwrap_or_default();
                trial.with_ignored_flag(true).with_kind(line)
            }
            _ if is_too_long => {
                trial.with_ignored_flag(true).with_kind("needs OVERLAYD_TEST_LONG=1")
            }
            _ => trial,
        }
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
            Err(failure) => error.context(format!("captures could not be saved: {failure:#}")),
        })
    }
}

/// Runs the scenarios selected on the command line, serially by default.
pub fn main(scenarios: Vec<Scenario>) -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Parallel labs slow each other down enough to cause timeouts.
    arguments.test_threads = arguments.test_threads.or(Some(1));
    // That flag is for the crates' tests that need root. It does not enable an ignored scenario.
    arguments.include_ignored = false;
    libtest_mimic::run(&arguments, scenarios.into_iter().map(Scenario::trial).collect()).exit_code()
}

fn failed(error: anyhow::Error) -> Failed {
    format!("{error:#}").into()
}
