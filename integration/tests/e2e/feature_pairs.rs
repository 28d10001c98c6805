//! Pairs of features on a real cluster. A seed [plans](plan) a stack and the steps that change it.
//! After each step, real connections, `policy test` and `why` must agree with a [model](model).
//! During each step, the connections that are denied before and after it are probed continuously.
//!
//! `OVERLAYD_PAIRS_SEED=7 integration/test.sh feature_pairs` runs only that seed, which can be any
//! number.

mod connections;
mod diagnostics;
mod model;
mod plan;
mod site;
mod traffic;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario};

use self::connections::{Client, Link, Target};
use self::model::{Binding, Model};
use self::plan::{Action, Feature, Plan, Step};
use self::site::Site;
use self::traffic::{Flow, Probe};
use crate::dice::Dice;

/// Each seed with its test. A test is a plain function, so it cannot capture the seed.
macro_rules! seeds {
    ($($seed:literal)*) => { &[$(($seed, |lab| run(lab, $seed))),*] };
}

type Test = fn(&Lab) -> Result<()>;

const SEEDS: &[(u64, Test)] = seeds!(
    1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25
    26 27 28 29 30 31 32 33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49 50
);
/// The seed of the default tier. It has every kind of list, and both data paths.
const DEFAULT_SEED: u64 = 25;
/// What that seed lacks. The default scenarios of `policies`, `ports` and `allow_to` have these.
const COVERED_ELSEWHERE: [Feature; 4] = [
    Feature::Isolated,
    Feature::Port(Binding::Interface(Link::Side)),
    Feature::Step(Action::Edit),
    Feature::Step(Action::KillKeeper),
];
const SEED_VARIABLE: &str = "OVERLAYD_PAIRS_SEED";

pub(crate) fn scenarios() -> Vec<Scenario> {
    if std::env::var_os(SEED_VARIABLE).is_some() {
        let replay: Test = |lab| run(lab, std::env::var(SEED_VARIABLE)?.parse()?);
        return vec![Scenario::new("feature_pairs::given_seed", model::HOSTS, replay)];
    }
    let seeds = SEEDS.iter().map(|(seed, test)| {
        let scenario =
            Scenario::new(&format!("feature_pairs::seed_{seed:02}"), model::HOSTS, *test);
        if *seed == DEFAULT_SEED { scenario } else { scenario.full_tier() }
    });
    seeds.chain([Scenario::new("feature_pairs::the_seeds_cover_every_pair", 0, coverage)]).collect()
}

fn coverage(_: &Lab) -> Result<()> {
    let covered = SEEDS.iter().flat_map(|(seed, _)| Plan::new(*seed).pairs()).collect();
    let missing: Vec<_> = plan::all_pairs().difference(&covered).copied().collect();
    ensure!(missing.is_empty(), "no seed has {missing:?}");
    let by_default = Plan::new(DEFAULT_SEED).pairs().into_iter().flat_map(<[_; 2]>::from);
    let by_default: BTreeSet<_> = by_default.chain(COVERED_ELSEWHERE).collect();
    let all: BTreeSet<_> = covered.into_iter().flat_map(<[_; 2]>::from).collect();
    ensure!(by_default == all, "the default tier lacks {:?}", &all - &by_default);
    Ok(())
}

fn run(lab: &Lab, seed: u64) -> Result<()> {
    let Plan { start: mut model, steps } = Plan::new(seed);
    let mut history = vec!["start".to_owned()];
    let result = (|| {
        let (mut site, mut dice) = (Site::start(lab, &model)?, Dice(seed));
        let mut probes = site.probes(&model)?;
        let mut flows = site.traffic.check(&probes, Vec::new())?;
        diagnostics::check(lab, &model, &probes, &[], &mut dice)?;
        for step in &steps {
            history.push(format!("{step:?}"));
            model.apply(step);
            let before = probes;
            (probes, flows) = take_step(&mut site, step, &model, &before, flows)?;
            diagnostics::check(lab, &model, &probes, &before, &mut dice)?;
        }
        site.check_encryption(&model)
    })();
    result.with_context(|| format!("{SEED_VARIABLE}={seed}, after {history:#?}, with\n{model}"))
}

/// Makes the cluster match `model`, and checks the real connections. Returns the new probes and the
/// flows that they opened.
fn take_step(
    site: &mut Site<'_>,
    step: &Step,
    model: &Model,
    before: &[Probe],
    mut flows: Vec<Flow>,
) -> Result<(Vec<Probe>, Vec<Flow>)> {
    if matches!(step, Step::Move(..)) {
        // A connection that stayed inside the network goes to its backend's own address, so the
        // lists that apply to new connections after the move do not concern it.
        flows.retain(|flow| {
            !matches!(
                (flow.0.client, flow.0.target),
                (Client::Container(_), Target::Published { .. })
            )
        });
    }
    let remaining: BTreeSet<_> = connections::all(model).into_iter().collect();
    let stays_denied = |probe: &&Probe| {
        !probe.is_allowed()
            && remaining.contains(&probe.connection)
            && !model.obstacles(&probe.connection).is_empty()
    };
    let watched: Vec<_> = before.iter().filter(stays_denied).collect();
    let traffic = site.traffic.clone();
    traffic.while_watching(&watched, || {
        site.perform(step, model)?;
        let probes = site.probes(model)?;
        let flows = traffic.check(&probes, flows)?;
        Ok((probes, flows))
    })
}
