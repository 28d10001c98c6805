//! Chaos test. A seed orders the faults: killed agents, partitions, address changes, lost hosts,
//! clock steps and full disks. Endpoints and backends start and stop meanwhile. No address may be
//! allocated twice, and after a quiet period the cluster must match a [model](model).
//!
//! `OVERLAYD_CHAOS_SEED=7 integration/test.sh --suite dataplane chaos` replays one seed. The
//! default is seeds 1 to 6. `OVERLAYD_CHAOS_HOSTS` sets the number of hosts, from 3 to 7 (default 4).
//!
//! With `OVERLAYD_CHAOS_MINUTES`, the test continues with the following seeds for that long. nextest
//! kills a test after 15 minutes, so start a long run with cargo, as root:
//!
//! ```sh
//! cargo build --locked --workspace --bins --test e2e
//! OVERLAYD_TEST_FULL=1 OVERLAYD_CHAOS_MINUTES=120 \
//!     cargo test --locked --workspace --test e2e -- chaos::the_cluster_matches
//! ```

mod model;
mod world;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};
use rustix::process::Signal;

use self::world::{NETWORK, World};
use crate::dice::Dice;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let hosts = given("OVERLAYD_CHAOS_HOSTS").map_or(HOSTS, |hosts| hosts.clamp(3, 7) as usize);
    vec![
        Scenario::new("chaos::the_cluster_matches_the_model_after_random_faults", hosts, chaos)
            .full_tier(),
        Scenario::new("chaos::the_model_detects_a_wrong_state", HOSTS, mutants).full_tier(),
    ]
}

fn given(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn chaos(lab: &Lab) -> Result<()> {
    let given_seed = given("OVERLAYD_CHAOS_SEED");
    let first = given_seed.unwrap_or(1);
    let time = Duration::from_secs(60 * given("OVERLAYD_CHAOS_MINUTES").unwrap_or_default());
    let min_rounds = if given_seed.is_some() { 1 } else { 6 };
    let begun = Instant::now();
    // Mix fast-path and bridge-path hosts, unless `OVERLAYD_TEST_FAST_PATH` selects one path.
    if std::env::var_os("OVERLAYD_TEST_FAST_PATH").is_none() {
        lab.host(2).configure("fast_path", Some("off"))?;
    }
    let mut world = World::new(lab)?;
    for seed in first.. {
        let mut dice = Dice(seed);
        let mut steps = Vec::new();
        let round = (|| {
            for _ in 0..STEPS {
                steps.push(world.step(&mut dice)?);
                world.holds_no_address_twice()?;
            }
            world.calm_down()?;
            world.is_as_it_should_be()?;
            world.ended.clear();
            anyhow::Ok(())
        })();
        round.with_context(|| {
            format!("seed {seed}, after {} s: {}", begun.elapsed().as_secs(), steps.join("; "))
        })?;
        println!("seed {seed}: {}", steps.join("; "));
        if begun.elapsed() >= time && seed + 1 >= first + min_rounds {
            return Ok(());
        }
    }
    Ok(())
}

/// Injects known faults, to show that the model check detects each.
fn mutants(lab: &Lab) -> Result<()> {
    let mut world = World::new(lab)?;
    world.is_as_it_should_be()?;
    let stray = lab.host(2).run(NETWORK, "stray", &["sleep", "600"])?;
    is_found(&mut world, "an endpoint that is in no model", "lists otherwise")?;
    drop(stray);
    world.is_as_it_should_be()?;
    lab.cut(&[4], &[3])?;
    is_found(&mut world, "two hosts that do not hear each other", "")?;
    lab.heal()?;
    world.is_as_it_should_be()?;

    // Pause the agent so that it cannot repair these faults. The check must not query it.
    lab.host(3).signal_agent(Signal::STOP)?;
    let slot = "add element inet overlayd vip_slot4 { 10.0.0.1 . 0 : 10.0.0.2 }";
    world.probes[2].exec(&["nft", slot])?;
    ensure!(world.has_the_backends(&[].into()).is_err(), "a stale backend: that is not found");
    lab.host(3).kill_agent()?;
    let namespaces = lab.host(3).hidden_namespaces();
    let network = namespaces.iter().find(|one| one.path().to_string_lossy().contains("net-"));
    network.context("no network namespace")?.ip(&["link", "set", "vx0", "down"])?;
    is_found(&mut world, "a tunnel that somebody switched off", "")?;
    lab.host(3).start_agent(&[])?;
    world.is_as_it_should_be()?;

    world.ended.insert("s1".into());
    is_found(&mut world, "a name that should be gone", "still")
}

fn is_found(world: &mut World<'_>, what: &str, said: &str) -> Result<()> {
    eventually(&format!("{what} is found"), Duration::from_secs(20), || {
        let found = world.is_as_it_should_be_now().err().context("all is well")?;
        ensure!(format!("{found:#}").contains(said), "only this is: {found:#}");
        Ok(())
    })
}

const HOSTS: usize = 4;
/// The number of steps between two checks.
const STEPS: usize = 12;
