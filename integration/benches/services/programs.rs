//! Runs nginx and Redis through VIPs, published ports and outbound NAT, on plain and encrypted
//! paths, beside the previous release, wireguard-go, Docker's bridge, Swarm and bare hosts.

mod setup;
mod workload;

use std::{env, fs};

use anyhow::Result;
use integration::{Feature, Release};

use self::setup::{Kind, Path, Route, Setup, Variant};
use self::workload::Workload;
use crate::fast_path::lab;
use crate::stats::{Turns, begin_section, quartiles};
use crate::{Effort, is_selected, matches_filter, wireguard_go};

pub(crate) fn run(effort: &Effort) -> Result<()> {
    let needs = [Feature::Docker, Feature::Servers, Feature::Released(Release::Previous)];
    if !begin_section("Real programs", &needs) {
        return Ok(());
    }
    let mut variants = vec![
        Variant::Docker,
        Variant::Plain,
        Variant::Mixed,
        Variant::Encrypted,
        Variant::PreviousPlain,
    ];
    if wireguard_go::program().is_some() {
        variants.push(Variant::WireGuardGo);
    }
    // The default is a debug build, whose userspace WireGuard is slow.
    if env::var_os("OVERLAYD_PREVIOUS_BIN").is_some() {
        variants.push(Variant::PreviousEncrypted);
    }
    variants.retain(|variant| is_selected(variant.name()));
    anyhow::ensure!(!variants.is_empty(), "OVERLAYD_BENCH_CLUSTERS matches no cluster");
    variants.insert(0, Variant::Bare);
    let kinds = [Kind::Container, Kind::TwoNetworks, Kind::Attached];
    let rounds = crate::rounds(effort.rounds * 2 - 1)?;
    compare(&variants, &kinds, rounds)
}

/// Runs few rounds, because they are slow under `guest.sh --icount`.
pub(crate) fn beside_swarm(effort: &Effort) -> Result<()> {
    if !begin_section("Real programs beside Swarm", &[Feature::Docker, Feature::Servers]) {
        return Ok(());
    }
    if !fs::exists("/proc/net/ip_vs")? {
        println!("Not measured: Swarm's load balancer needs the kernel module ip_vs.");
        return Ok(());
    }
    let variants = [Variant::Bare, Variant::Swarm, Variant::Plain];
    compare(&variants, &[Kind::Container], effort.rounds.min(5))
}

fn compare(variants: &[Variant], kinds: &[Kind], rounds: usize) -> Result<()> {
    let labs = variants.iter().map(|variant| lab(variant.hosts()));
    let labs = labs.collect::<Result<Vec<_>>>()?;
    let setups = labs.iter().zip(variants).map(|(lab, variant)| Setup::start(lab, *variant, kinds));
    let setups = setups.collect::<Result<Vec<_>>>()?;
    let mut paths: Vec<_> = setups.iter().flat_map(|setup| &setup.paths).collect();
    paths.retain(|path| {
        path.variant == Variant::Bare || matches_filter("OVERLAYD_BENCH_PATHS", &path.to_string())
    });
    anyhow::ensure!(paths.len() > 1, "OVERLAYD_BENCH_PATHS matches no path");
    // The machine's speed drifts, so the variants of a route run one after another.
    paths.sort_by_key(|path| (path.route, path.kind, path.variant));

    let jobs = labs[0].host(1).jobs();
    let mut columns = Vec::new();
    for workload in Workload::ALL {
        let measure = |index: usize| workload.measure(paths[index], &jobs);
        columns.push(Turns::take(rounds, paths.len(), measure)?);
    }
    println!("Requests per second on one core: median and quartiles of {rounds} rounds.\n");
    print_table(&paths, &columns);
    Ok(())
}

fn print_table(paths: &[&Path], columns: &[Turns]) {
    let names = Workload::ALL.map(Workload::name);
    println!("| Path | As a ratio to | {} |\n|---|---|---|---|---|", names.join(" | "));
    let rates: Vec<_> = columns.iter().map(|turns| format!("{:.0}", turns.median(0))).collect();
    println!("| {} | | {} |", paths[0], rates.join(" | "));
    for (index, path) in paths.iter().enumerate() {
        for (other, reference) in paths.iter().enumerate() {
            if !is_compared(path, reference) {
                continue;
            }
            let cell = |turns: &Turns| {
                let [low, ratio, high] = quartiles(turns.ratios(index, other));
                format!("{ratio:.2} ({low:.2} to {high:.2})")
            };
            let cells: Vec<_> = columns.iter().map(cell).collect();
            println!("| {path} | {} | {} |", reference.variant.name(), cells.join(" | "));
        }
    }
}

fn is_compared(path: &Path, reference: &Path) -> bool {
    let is_same_route = path.route == reference.route;
    match (path.variant, reference.variant) {
        (Variant::Bare | Variant::PreviousPlain | Variant::PreviousEncrypted, _) => false,
        (_, Variant::Bare) => true,
        (Variant::Plain, Variant::Docker | Variant::Swarm) => is_same_route,
        (Variant::Encrypted, Variant::WireGuardGo) => path.route == Route::Vip,
        (Variant::Plain | Variant::Mixed, Variant::PreviousPlain)
        | (Variant::Encrypted, Variant::Plain | Variant::PreviousEncrypted) => {
            is_same_route && path.kind == reference.kind
        }
        _ => false,
    }
}
