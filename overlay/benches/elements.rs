//! The latency of changing one backend in one sandbox, with an `nft` process and with a netlink
//! batch. Each service has 16 slots. Run as root: `cargo bench -p overlay --bench elements`.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

#[path = "../tests/kernel/common/mod.rs"]
mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use common::{APP, Host, lab};
use overlay::kernel::netns::Netns;
use overlay::plan::{ElementsChange, Plan, Step};
use overlay::{Element, Elements, Family, NetnsKey, NodeState, Rules, Set};

const SANDBOX: &str = "web";
const SLOTS: u32 = 16;
const MAP: &str = "slots4";

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut lab = lab();
    let host = &mut lab.hosts[0];
    host.attach(APP, SANDBOX, 5);
    println!(
        "latency by number of services (one element: nft and own pass are medians, batched is a mean)"
    );
    println!(
        "services | write table | 1 element: nft | own pass |  batched | observe: cold | cached"
    );
    for services in [1, 100, 1_000, 10_000] {
        row(host, services).await;
    }
}

async fn row(host: &mut Host, services: u32) {
    let key = NetnsKey::Sandbox(SANDBOX.into());
    host.intent.rules.clear();
    host.settle().await;
    let tables = BTreeMap::from([(Family::Inet, rules(services))]);
    host.intent.rules.insert(key.clone(), tables.into());
    let written = timed(async || _ = host.settle().await).await;

    let web = host.sandbox(SANDBOX);
    let mut flip = false;
    let mut changes = || {
        flip = !flip;
        let (old, new) = if flip { (1, 2) } else { (2, 1) };
        (element(0, 3, old), element(0, 3, new))
    };
    // Includes starting a thread, entering the namespace and spawning `nft`, as `apply` does.
    let process = median(10, async || {
        let (old, new) = changes();
        nft(&web, format!("delete element inet overlayd {MAP} {{ {old} }}; add element inet overlayd {MAP} {{ {new} }}\n"));
    })
    .await;
    // Measure a pass that makes only this change.
    let alone = median(50, async || apply(host, vec![step(&key, changes())]).await).await;
    // The marginal cost of a change in a pass with many.
    let (few, many) = (2, 402);
    let mut pass = async |n: u32| {
        let steps: Vec<Step> = (0..n).map(|_| step(&key, changes())).collect();
        timed(async || apply(host, steps.clone()).await).await
    };
    let short = pass(few).await;
    let in_a_row = pass(many).await.saturating_sub(short) / (many - few);

    let desired = NodeState::from_intent(&host.intent);
    let mut plan = Plan::default();
    host.restart();
    let observed = timed(async || {
        let seen = host.kernel.observe(&desired).await.expect("observed");
        plan = overlay::plan::diff(&desired, &seen);
    });
    let first = observed.await;
    assert!(plan.is_empty(), "expected an empty plan: {plan}");
    // Measure the observation again, after overlayd itself has changed elements.
    let (old, new) = changes();
    apply(host, vec![step(&key, (old.clone(), new.clone())), step(&key, (new, old))]).await;
    let again = timed(async || {
        let seen = host.kernel.observe(&desired).await.expect("observed");
        plan = overlay::plan::diff(&desired, &seen);
    });
    let again = again.await;
    assert!(plan.is_empty(), "expected an empty plan: {plan}");
    println!(
        "{services:>8} | {written:>11.1?} | {process:>14.1?} | {alone:>8.0?} | {in_a_row:>8.1?} | {first:>13.1?} | {again:>7.1?}"
    );
}

fn rules(services: u32) -> Rules {
    let mut rules = Rules::default();
    let spec = "type ipv4_addr . classid : ipv4_addr";
    rules.ruleset.sets.insert(MAP.into(), Set::map(spec));
    let slots = (0..services).flat_map(|s| (0..SLOTS).map(move |slot| element(s, slot, 1)));
    rules.elements.insert(MAP.into(), slots.collect());
    rules
}

fn element(service: u32, slot: u32, backend: u8) -> Element {
    let vip = IpAddr::from((0x0a81_0000 + service).to_be_bytes());
    overlay::element![vip, slot => IpAddr::from([10, 128, 1, backend])]
}

fn one(element: &Element) -> Elements {
    Elements::from([(MAP.to_string(), BTreeSet::from([element.clone()]))])
}

fn step(ns: &NetnsKey, (old, new): (Element, Element)) -> Step {
    let (add, remove) = (one(&new), one(&old));
    let change = ElementsChange { add, remove }.into();
    Step::ChangeElements { ns: ns.clone(), family: Family::Inet, change }
}

async fn apply(host: &Host, steps: Vec<Step>) {
    let report = host.kernel.apply(&Plan { steps }).await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
}

fn nft(ns: &Netns, script: String) {
    let run = move || {
        let mut nft = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn()?;
        nft.stdin.take().expect("a pipe").write_all(script.as_bytes())?;
        nft.wait()
    };
    assert!(ns.run(run).expect("entered").expect("nft").success());
}

async fn timed(mut work: impl AsyncFnMut()) -> Duration {
    let start = Instant::now();
    work().await;
    start.elapsed()
}

async fn median(times: usize, mut work: impl AsyncFnMut()) -> Duration {
    let mut all = Vec::with_capacity(times);
    for _ in 0..times {
        all.push(timed(&mut work).await);
    }
    all.sort();
    all[times / 2]
}
