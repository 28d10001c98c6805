//! The order of the steps. It depends only on the seed.

use std::time::{Duration, Instant};
use std::{env, fmt};

use anyhow::{Context, Result};

use super::cluster::{DATABASE_HOST, DEPLOYING_HOST, HOSTS, LONG_RUNNING_HOST};
use crate::dice::Dice;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Update,
    BadRelease,
    Rollback,
    Move,
    Prune,
    DockerRestart,
    Reboot,
    PowerLoss,
    Partition,
    FullDisk,
    /// All hosts lose power.
    Blackout,
}

impl Kind {
    /// Whether requests may fail until the stack has recovered.
    pub(super) fn is_fault(self) -> bool {
        !matches!(self, Self::Update | Self::BadRelease | Self::Rollback | Self::Move | Self::Prune)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::BadRelease => "bad-release",
            Self::Rollback => "rollback",
            Self::Move => "move",
            Self::Prune => "prune",
            Self::DockerRestart => "docker-restart",
            Self::Reboot => "reboot",
            Self::PowerLoss => "power-loss",
            Self::Partition => "partition",
            Self::FullDisk => "full-disk",
            Self::Blackout => "blackout",
        }
    }

    /// The steps of this kind: one for each host that it can apply to.
    fn steps(self) -> Vec<Step> {
        let hosts: &[usize] = match self {
            Self::Move => &[DEPLOYING_HOST, LONG_RUNNING_HOST],
            Self::Reboot | Self::PowerLoss => &[DEPLOYING_HOST, DATABASE_HOST],
            Self::DockerRestart | Self::Partition | Self::FullDisk => &HOSTS,
            _ => return vec![Step { kind: self, host: None }],
        };
        hosts.iter().map(|&host| Step { kind: self, host: Some(host) }).collect()
    }
}

#[derive(Clone, Copy)]
pub(super) struct Step {
    pub(super) kind: Kind,
    /// `None` if the step applies to the whole cluster.
    pub(super) host: Option<usize>,
}

impl Step {
    fn parse(name: &str) -> Result<Self> {
        let all = || ROUND.into_iter().flat_map(Kind::steps).chain([BLACKOUT]);
        all().find(|step| step.to_string() == name).with_context(|| {
            let names: Vec<_> = all().map(|step| step.to_string()).collect();
            format!(
                "OVERLAYD_SOAK_STEPS has the unknown step {name:?}. Choose from {}",
                names.join(",")
            )
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host {
            Some(host) => write!(f, "{}:{host}", self.kind.name()),
            None => f.write_str(self.kind.name()),
        }
    }
}

/// Rounds of steps, until the time is up and the first round is complete. A random schedule ends
/// with a blackout.
pub(super) struct Schedule {
    duration: Duration,
    start: Option<Instant>,
    dice: Dice,
    /// The steps that replace each random round.
    named: Option<Vec<Step>>,
    rounds: usize,
    /// The rest of the current round.
    pending: Vec<Step>,
    last: Option<Step>,
}

impl Schedule {
    pub(super) fn from_environment() -> Result<Self> {
        let number = |name: &str| {
            let value = env::var(name).unwrap_or_default();
            value.parse::<u64>().with_context(|| format!("{name} is not a number"))
        };
        let names = env::var("OVERLAYD_SOAK_STEPS").ok().filter(|names| !names.is_empty());
        let named = names.map(|names| names.split(',').map(Step::parse).collect()).transpose()?;
        Ok(Self {
            duration: Duration::from_secs(number("OVERLAYD_SOAK_MINUTES")?.saturating_mul(60)),
            start: None,
            dice: Dice(number("OVERLAYD_SOAK_SEED")?),
            last: named.is_none().then_some(BLACKOUT),
            named,
            rounds: 0,
            pending: Vec::new(),
        })
    }

    fn shuffled_round(&mut self) -> Vec<Step> {
        let mut round = Vec::new();
        for kind in ROUND {
            let step = self.dice.pick(&kind.steps());
            round.insert(self.dice.roll(round.len() + 1), step);
        }
        round
    }
}

impl Iterator for Schedule {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        let elapsed = self.start.get_or_insert_with(Instant::now).elapsed();
        if self.pending.is_empty() {
            self.pending = self.named.clone().unwrap_or_else(|| self.shuffled_round());
            self.rounds += 1;
        }
        if self.rounds > 1 && elapsed >= self.duration {
            return self.last.take();
        }
        Some(self.pending.remove(0))
    }
}

const ROUND: [Kind; 10] = [
    Kind::Update,
    Kind::BadRelease,
    Kind::Rollback,
    Kind::Move,
    Kind::Prune,
    Kind::DockerRestart,
    Kind::Reboot,
    Kind::PowerLoss,
    Kind::Partition,
    Kind::FullDisk,
];

const BLACKOUT: Step = Step { kind: Kind::Blackout, host: None };
