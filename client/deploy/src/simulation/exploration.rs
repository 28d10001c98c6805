//! Fails a command at each of its steps, and checks the result and the recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::rc::Rc;

use api::types::RunOutcome;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::docker::CRASH_PERIOD;
use super::execution::run;
use super::faults::Fault;
use super::invariants::{
    differences, operation_differences, outages, record_differences, release_differences,
    serving_differences, unreported, untidy_releases,
};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::sampling::staggered_sample;
use super::state::State;

/// A command, and the state in which it starts.
pub(super) struct Case {
    /// The file of the release before `previous`.
    pub(super) earlier: Option<Rc<File>>,
    /// Prepares the cluster for the deployment of those two.
    pub(super) setup: fn(&mut State),
    /// Changes it after them, without harm to the project.
    pub(super) change: fn(&mut State),
    /// The file that is deployed already.
    pub(super) previous: Option<Rc<File>>,
    /// What has gone wrong with it since.
    pub(super) damage: Option<fn(&mut State)>,
    pub(super) command: Command,
    pub(super) file: Rc<File>,
}

/// What a run must achieve besides the invariants.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Demand {
    /// Nothing: it may fail.
    Safety,
    /// It deploys a working file, and rolls a broken one back completely.
    Completion,
    /// It deploys a working file. With a broken one, each service works in one of its versions.
    Recovery,
}

/// The findings of a case.
#[derive(Default)]
struct Findings {
    /// The first run that shows each violation, with the number of such runs.
    violations: BTreeMap<String, (usize, String)>,
    /// The states whose recovery was checked, and those that a further run leaves alone.
    recovered: BTreeSet<String>,
    stable: BTreeSet<String>,
}

impl Case {
    pub(super) fn first(file: Value) -> Self {
        Self {
            earlier: None,
            setup: |_| (),
            change: |_| (),
            previous: None,
            damage: None,
            command: Command::Up,
            file: File::new(file),
        }
    }

    pub(super) fn update(previous: Value, file: Value) -> Self {
        Self { previous: Some(File::new(previous)), ..Self::first(file) }
    }

    pub(super) fn after(self, damage: fn(&mut State)) -> Self {
        Self { damage: Some(damage), ..self }
    }

    /// Runs the command with each fault at each step, and panics if an invariant is violated. The
    /// default tier takes a sample of these fault points. The kinds of fault that it skips differ
    /// between tests.
    pub(super) fn explore(&self) {
        self.assert_invariants(&Fault::ALL, 10);
    }

    /// As [`Self::explore`], with a smaller sample in the default tier.
    pub(super) fn sample(&self) {
        self.assert_invariants(&Fault::ALL, 4);
    }

    /// As [`Self::explore`], with only these faults.
    pub(super) fn check(&self, faults: &[Fault]) {
        self.assert_invariants(faults, 6);
    }

    fn assert_invariants(&self, faults: &[Fault], sample_size: usize) {
        let findings = super::with_paused_clock(self.find_violations(faults, sample_size));
        let mut report = String::new();
        for (violation, (count, history)) in &findings.violations {
            writeln!(report, "\n==== {violation} ({count} runs)\n{history}").expect("a string");
        }
        assert!(report.is_empty(), "{report}");
    }

    async fn find_violations(&self, faults: &[Fault], sample_size: usize) -> Findings {
        let mut findings = Findings::default();
        let mut start = State::new();
        (self.setup)(&mut start);
        for previous in self.earlier.iter().chain(&self.previous) {
            let outcome = run(&start, self.deploy_command(), previous, None).await;
            assert!(matches!(outcome.result, Some(Ok(()))), "{}", outcome.output);
            start = outcome.state;
        }
        (self.change)(&mut start);
        self.damage.inspect(|damage| damage(&mut start));
        let first_start = Instant::now();
        let plain = run(&start, self.command, &self.file, None).await;
        let history = format!("-- without a fault\n{}", plain.output);
        findings.note(
            self.judge(&start, &plain, self.command, &self.file, Demand::Completion),
            &history,
        );
        self.recover(&start, &plain.state, &history, &mut findings).await;
        let points = staggered_sample(plain.fault_points(faults), sample_size);
        for &(number, fault) in &points {
            let (step, _) = &plain.steps[number];
            await_crash_phase(first_start).await;
            let outcome = run(&start, self.command, &self.file, Some((number, fault))).await;
            assert_eq!(&outcome.steps[number].0, step, "the run is not deterministic");
            let history = format!("-- {fault:?} at step {number}, {step}\n{}", outcome.output);
            if self.command == Command::Save && self.previous.is_some() {
                let is_excused = number == 0 && fault == Fault::Outage;
                let is_missing = outcome.state.runs == start.runs && !is_excused;
                findings.note(is_missing.then(|| "the run is not recorded".into()), &history);
            }
            // Neither of these is a reason to give up.
            let is_brief = matches!(fault, Fault::Drop | Fault::Prune);
            let demand = if is_brief { Demand::Completion } else { Demand::Safety };
            findings.note(self.judge(&start, &outcome, self.command, &self.file, demand), &history);
            self.recover(&start, &outcome.state, &history, &mut findings).await;
        }
        let steps = plain.steps.len();
        let states = findings.recovered.len();
        println!("{steps} steps, {} fault points, {states} end states", points.len());
        findings
    }

    /// Checks that a rerun finishes the work, and that the previous file can be deployed instead.
    async fn recover(&self, start: &State, state: &State, history: &str, findings: &mut Findings) {
        if !findings.recovered.insert(summary(state)) {
            return;
        }
        let mut recoveries = vec![("rerun", self.command, &self.file)];
        let may_return = !self.command.removes() && self.damage.is_none();
        if let Some(previous) = self.previous.as_ref().filter(|_| may_return) {
            recoveries.push(("return", self.deploy_command(), previous));
            let release = start.records().project.releases.last();
            // Without a number, it must undo a run whether or not that has finished. Only an agent
            // that is down from the start leaves no record.
            let adds_release =
                matches!(self.command, Command::Save | Command::Scale | Command::SetImage);
            let is_unrecorded = summary(state) == summary(start);
            let needs_number = !adds_release || is_unrecorded;
            let number = release.map(|id| needs_number.then_some(id.number));
            recoveries
                .extend(number.map(|number| ("rollback", Command::Rollback(number), previous)));
        }
        for (name, command, file) in recoveries {
            let rerun = run(state, command, file, None).await;
            let history = format!("{history}-- {name}\n{}", rerun.output);
            let violations = self.judge(state, &rerun, command, file, Demand::Recovery);
            findings.note(violations.iter().map(|text| format!("{name}: {text}")), &history);
            let is_idempotent = !matches!(command, Command::Restart | Command::Rollback(None));
            if is_idempotent && !is_broken(file) && findings.stable.insert(summary(&rerun.state)) {
                let again = run(&rerun.state, command, file, None).await;
                let is_idle = !again.has_changed && matches!(again.result, Some(Ok(())));
                let violation = (!is_idle).then(|| format!("{name}: a further run is not idle"));
                findings.note(violation, &format!("{history}-- again\n{}", again.output));
            }
        }
    }

    /// The command that deploys a file in this case's project.
    fn deploy_command(&self) -> Command {
        match self.command {
            Command::Up | Command::Down | Command::Restart => Command::Up,
            _ => Command::Save,
        }
    }

    /// The violations of one run.
    fn judge(
        &self,
        before: &State,
        run: &Outcome,
        command: Command,
        file: &File,
        demand: Demand,
    ) -> Vec<String> {
        let mut found = Vec::from_iter(run.violations.iter().cloned());
        match &run.result {
            None => {}
            Some(Ok(())) => {
                found.extend(differences(run, command, file));
                found.extend(release_differences(&run.state, command, file));
                if demand != Demand::Safety || command.removes() {
                    found.extend(untidy_releases(run, demand == Demand::Safety));
                }
                if !command.removes() {
                    // A restart creates nothing, so it does not replace pruned standbys.
                    let pruned = if command == Command::Restart { &State::new() } else { before };
                    found.extend(record_differences(pruned, &run.state, file));
                    found.extend(operation_differences(before, &run.state, command, file));
                }
            }
            Some(Err(_)) if command.removes() && demand == Demand::Safety => {}
            Some(Err(_)) if command == Command::Restart && demand == Demand::Safety => {}
            Some(Err(_)) if command == Command::Restart => found.push("the command fails".into()),
            Some(Err(_)) => {
                found.extend(unreported(before, run, file));
                let may_fail = is_broken(file);
                if self.damage.is_some() && run.output.contains("stays on") {
                    // A broken file may add a service that can never work.
                    let working = self.previous.as_deref().filter(|_| may_fail).unwrap_or(file);
                    found.extend(outages(&run.state, working));
                }
                // A run that claims a complete rollback must have made one.
                let is_claimed = run.output.contains("failed and was rolled back");
                let intact = self.previous.as_ref().filter(|_| self.damage.is_none());
                if let Some(previous) = intact.filter(|_| is_claimed && demand == Demand::Safety) {
                    found.extend(serving_differences(run, previous));
                }
                if let Some(previous) = intact.filter(|_| is_claimed && demand != Demand::Recovery)
                {
                    found.extend(record_differences(before, &run.state, previous));
                    found.extend(release_differences(&run.state, self.deploy_command(), previous));
                }
                match (demand, self.previous.as_ref().filter(|_| may_fail)) {
                    (Demand::Safety, _) => {}
                    (_, None) => found.push("the command fails".into()),
                    (Demand::Completion, Some(previous)) => {
                        found.extend(serving_differences(run, previous))
                    }
                    (Demand::Recovery, Some(previous)) => {
                        found.extend(outages(&run.state, previous))
                    }
                }
            }
        }
        found
    }
}

impl Findings {
    fn note(&mut self, violations: impl IntoIterator<Item = String>, history: &str) {
        for violation in violations {
            self.violations.entry(violation).or_insert_with(|| (0, history.to_owned())).0 += 1;
        }
    }
}

/// Whether a service of the file can never become ready.
fn is_broken(file: &File) -> bool {
    file.services().any(|(key, _)| matches!(file.page(key), "broken" | "sick"))
}

/// Describes a state without its times and random names, so that equal states are explored once.
fn summary(state: &State) -> String {
    let now = Instant::now();
    let records = state.records();
    let containers = state.containers().map(|(node, container)| {
        let facts = (container.page(), &container.restart_policy, &container.spec.volumes);
        let status = (container.started.is_some(), container.is_active(now));
        format!("{node} {} {facts:?} {status:?} {}", container.name, container.is_draining(now))
    });
    let hosts = state.hosts.values().map(|host| {
        let releases = (host.releases.len(), host.release_tags.len());
        (host.has_image, host.copies.len(), host.snapshots.len(), releases)
    });
    let numbers = Vec::from_iter(records.project.releases.iter().map(|id| id.number));
    // A rollback treats all failures of a deployment alike.
    let runs =
        Vec::from_iter(state.runs.runs.iter().map(|run| run.outcome == RunOutcome::Succeeded));
    let runs = if numbers.is_empty() { Vec::new() } else { runs };
    let project = (records.project.dialect, numbers, runs);
    let retained = Vec::from_iter(records.retained.iter().map(|retained| &retained.definition));
    let records =
        (&records.networks, &records.services, &records.deployments, &records.pins, project);
    format!("{:?} {:?} {records:?} {retained:?}", Vec::from_iter(containers), Vec::from_iter(hosts))
}

/// Waits until crashing containers are where they were in their loops at `origin`. A command's steps
/// depend on which of them run.
async fn await_crash_phase(origin: Instant) {
    let periods = origin.elapsed().as_nanos().div_ceil(CRASH_PERIOD.as_nanos());
    sleep_until(origin + CRASH_PERIOD * u32::try_from(periods).expect("a short test")).await;
}
