//! The latency of a reconcile pass by number of networks, each with one sandbox. It measures an
//! idle pass, and adding a remote endpoint with a full and with an incremental read. Run as root:
//! `cargo bench -p overlay --bench passes`.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

#[path = "../tests/kernel/common/mod.rs"]
mod common;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use common::{APP, Host, lab, net};
use overlay::kernel::PreviousPass;
use overlay::plan::diff;
use overlay::{MacAddr, NetworkIntent, NodeState, Uplink};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let mut lab = lab();
    let host = &mut lab.hosts[0];
    println!(
        "networks | compute | observe |    diff | create 1 | add remote, p50: full read | incremental read | ratio"
    );
    for networks in [1, 10, 50, 120] {
        row(host, networks).await;
    }
}

async fn row(host: &mut Host, networks: u16) {
    let pattern = host.intent.networks[&APP].clone();
    let mut added = 0;
    for n in 0..networks {
        let (vni, sandbox) = (0x11_0000 + u32::from(n), format!("s{n}"));
        if host.intent.networks.contains_key(&vni) {
            continue;
        }
        host.kernel.create_sandbox(&sandbox).expect("a sandbox");
        host.intent.networks.insert(vni, network(&pattern, n, &sandbox, host));
        added += 1;
    }
    let start = Instant::now();
    host.settle().await;
    let made = start.elapsed() / added;
    host.settle().await;

    let start = Instant::now();
    let desired = NodeState::from_intent(&host.intent);
    let computed = start.elapsed();
    let start = Instant::now();
    let observed = host.kernel.observe(&desired).await.expect("observed");
    let seen = start.elapsed();
    let start = Instant::now();
    assert!(diff(&desired, &observed).is_empty());
    let compared = start.elapsed();
    // Interleave the full and the incremental reads, so that background load affects both equally.
    let (mut everywhere, mut there) = (Vec::new(), Vec::new());
    for n in 0..ROUNDS {
        everywhere.push(peer(host, 100 + 2 * n, false).await);
        there.push(peer(host, 101 + 2 * n, true).await);
    }
    let [everywhere, there] = [everywhere, there].map(|mut took| {
        took.sort();
        took[took.len() / 2]
    });
    let ratio = there.as_secs_f64() / everywhere.as_secs_f64();
    println!(
        "{networks:>8} | {computed:>7.0?} | {seen:>7.0?} | {compared:>7.0?} | {made:>8.0?} | {everywhere:>26.1?} | {there:>16.1?} | {ratio:.2}"
    );
}

/// The time to program a new remote endpoint of a network.
async fn peer(host: &mut Host, n: u8, is_known: bool) -> Duration {
    // Let the notifications from the previous pass arrive.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let before = host.intent.clone();
    let known = || PreviousPass { intent: &before, dirty: BTreeSet::new() };
    host.kernel.observe_changed(&before, Some(known())).await.expect("observed");
    let start = Instant::now();
    host.know(APP, n);
    let look = host.kernel.observe_changed(&host.intent, is_known.then(known)).await;
    let look = look.expect("observed");
    let report = host.kernel.apply(&diff(&look.desired, &look.observed)).await;
    let took = start.elapsed();
    assert!(report.done > 0 && report.failed.is_empty(), "{report:?}");
    host.network(APP).remotes.clear();
    host.settle().await;
    took
}

const ROUNDS: u8 = 9;

fn network(pattern: &NetworkIntent, n: u16, sandbox: &str, host: &Host) -> NetworkIntent {
    let [high, low] = n.to_be_bytes();
    let mac = |kind| MacAddr([2, kind, 0, 0, high, low]);
    let mut endpoint = host.endpoint(APP, sandbox, 5);
    endpoint.mac = mac(0x42);
    let inside = |last: u8| {
        vec![
            net(&format!("10.{}.{low}.{last}/24", 200 + high)),
            net(&format!("fd01:0:0:{n:x}::{last}/64")),
        ]
    };
    endpoint.addresses = inside(5);
    let ends = |offset: u16| {
        let [high, low] = (n * 2 + offset).to_be_bytes();
        vec![
            net(&format!("169.254.{}.{low}/31", 241 + high)),
            net(&format!("fdfe::{:x}/127", n * 2 + offset)),
        ]
    };
    NetworkIntent {
        name: format!("many{n}"),
        gateways: inside(1),
        router_mac: mac(0xaa),
        uplink: Some(Uplink { host: ends(0), inner: ends(1) }),
        endpoints: vec![(sandbox.to_string(), endpoint)].into(),
        routers: Default::default(),
        ..pattern.clone()
    }
}
