//! Tests the driver against the kernel in separate namespaces, and checks the results with `tc`.

use std::collections::BTreeMap;
use std::process::Command;

use fastpath::{FastPath, Peer, Peers};
use overlay::kernel::Kernel;
use overlay::kernel::netns::{Mounts, Netns};
use overlay::policies::Policies;
use overlay::{Intent, NetnsKey, port_name};

use samples::{VNI, address, intent, local, mac, remote};

#[path = "../src/desired/samples.rs"]
mod samples;

/// Another program's filter.
const FOREIGN: &str = "bpf bytecode '1,6 0 0 0'";

struct Mounted(Mounts, NetnsKey);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = self.0.unmount(&self.1);
    }
}

fn sh(ns: &Netns, script: &str) -> String {
    let output = ns.run(|| Command::new("sh").args(["-ec", script]).output());
    let output = output.flatten().expect("a shell");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into()
}

/// The line that describes overlayd's filter on a link.
fn ours(ns: &Netns, link: &str) -> Option<String> {
    let filters = sh(ns, &format!("tc filter show dev {link} ingress"));
    filters.lines().find(|line| line.contains("overlayd:")).map(Into::into)
}

fn add_port(network: &Netns, n: u8) -> String {
    let name = port_name(mac(n));
    sh(network, &format!("ip link add {name} type veth peer name ovt-{n}"));
    name
}

async fn sync(fast: &mut FastPath, intent: &Intent, peers: &Peers) -> (usize, usize) {
    fast.sync(intent, peers).await.expect("a sync");
    fast.endpoints()
}

#[test]
#[ignore = "needs root"]
fn filters_and_entries_follow_the_intent_and_leave_other_filters_alone() {
    let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
    let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
    let keys = [NetnsKey::Sandbox("ovt-host".into()), NetnsKey::Network(VNI)];
    let _mounted = keys.clone().map(|key| Mounted(mounts.clone(), key));
    let [host, network] = keys.each_ref().map(|key| mounts.create(key).expect("a namespace"));
    let path = mounts.path(&keys[1]).expect("a path");
    let add_handoff = format!("ip link add ov-x7 type veth peer name fp0 netns {}", path.display());
    // The runtime's blocking threads inherit the namespace.
    let test = || {
        let kernel = Kernel::new(dir.path()).expect("a kernel");
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(scenario(kernel, &host, &network, &add_handoff));
    };
    host.run(test).expect("the scenario passes");
}

async fn scenario(kernel: Kernel, host: &Netns, network: &Netns, add_handoff: &str) {
    sh(host, add_handoff);
    sh(
        host,
        &format!(
            "for n in 1 2 3; do ip link add ovt-$n index 10$n type bridge; done
             tc qdisc add dev ovt-1 ingress; tc filter add dev ovt-1 ingress {FOREIGN}
             tc qdisc add dev ovt-3 clsact
             tc filter add dev ovt-3 ingress pref 65000 handle 0x6f76 {FOREIGN}"
        ),
    );
    let host_tc =
        || sh(host, "tc qdisc; for n in 1 2 3; do tc filter show dev ovt-$n ingress; done");
    let untouched = host_tc();
    sh(network, "ip link add vx0 type bridge; ip link add br0 type bridge");
    let port = add_port(network, 1);
    let peer = |n: u8| {
        (address(n), Peer { device: 100 + u32::from(n), source: address(9), is_bridged: false })
    };
    let mut peers = BTreeMap::from([peer(1), peer(2)]);
    let mut intent = intent();
    sh(host, &format!("ip address add {} dev ovt-2", intent.underlay.address));
    let app = intent.networks.get_mut(&VNI).expect("the network");
    app.endpoints.extend([1, 2].map(|n| (n.to_string(), local(n))));
    app.remotes.extend([1, 2, 3].map(|n| (mac(10 + n), remote(n))));

    // A plan changes nothing, and a port that does not exist yet is added by a later sync.
    let mut old = FastPath::load(kernel.clone()).expect("the programs load");
    let plan = old.plan(&intent, &peers).await.expect("a plan");
    assert!(
        plan.contains(&"host: attach fast path filter to_underlay to ov-x7".into()),
        "{plan:?}"
    );
    assert_eq!(host_tc(), untouched);
    // The device with the underlay address gets its qdisc before the first endpoint is ready.
    assert_eq!(sync(&mut old, &intent, &Peers::new()).await, (1, 0));
    assert_eq!(["ovt-1", "ovt-2"].map(|link| ours(host, link).is_some()), [false, true]);
    assert_eq!(sync(&mut old, &intent, &peers).await, (1, 2));
    let late_port = add_port(network, 2);
    assert_eq!(sync(&mut old, &intent, &peers).await, (2, 2));
    assert_eq!(old.plan(&intent, &peers).await, Ok(vec![]));
    let filters = sh(host, "tc filter show dev ovt-1 ingress");
    assert!(filters.find("bytecode").expect("kept") < filters.find("overlayd:").expect("added"));

    // A foreign filter at overlayd's priority disables the fast path only on the device that has
    // it.
    peers.extend([peer(3)]);
    let error = old.sync(&intent, &peers).await.expect_err("a conflict").to_string();
    assert!(error.contains("ovt-3 has another program's tc filter"), "{error}");
    assert_eq!((old.endpoints(), ours(host, "ovt-3")), ((2, 2), None));
    peers.remove(&address(3));

    // Recreated links are reported and repaired. Without the handoff link there are no entries.
    sh(network, &format!("ip link del {port}"));
    add_port(network, 1);
    assert_eq!(old.plan(&intent, &peers).await.expect("a plan").len(), 2);
    sh(host, "ip link del ov-x7");
    old.invalidate();
    assert_eq!(sync(&mut old, &intent, &peers).await, (0, 0));
    sh(host, add_handoff);
    assert_eq!(sync(&mut old, &intent, &peers).await, (2, 2));
    assert_eq!(old.plan(&intent, &peers).await, Ok(vec![]));

    // A withdrawal alone removes a newly isolated endpoint and the endpoints of a removed peer.
    let mut narrower = intent.clone();
    let policies =
        Policies { isolated: [(mac(2), 1_u32)].into_iter().collect(), ..Policies::default() };
    narrower.networks.get_mut(&VNI).expect("the network").policies = Some(policies);
    let fewer = BTreeMap::from([peer(1)]);
    old.withdraw(&narrower, &fewer).await.expect("a withdrawal");
    assert_eq!(old.endpoints(), (1, 1));
    narrower.networks.get_mut(&VNI).expect("the network").endpoints.remove("2");
    assert_eq!(sync(&mut old, &intent, &peers).await, (2, 2));
    drop(old);

    // A new agent replaces the filters of all ports and underlay devices in its first withdrawal,
    // and detaches the filters of unwanted ports in its first sync. An underlay device keeps its
    // filter even without a peer, because changing its qdisc drops packets.
    let entry_points = || {
        [ours(network, &port), ours(network, &late_port), ours(host, "ovt-1"), ours(host, "ovt-2")]
    };
    let before = entry_points();
    let mut new = FastPath::load(kernel.clone()).expect("the programs load");
    new.withdraw(&narrower, &fewer).await.expect("a withdrawal");
    for (before, after) in before.into_iter().zip(entry_points()) {
        assert_ne!(before.expect("outlives the agent"), after.expect("is replaced"));
    }
    assert_eq!(sync(&mut new, &narrower, &fewer).await, (1, 1));
    assert_eq!(entry_points().map(|filter| filter.is_some()), [true, false, true, true]);
    assert_eq!(new.plan(&narrower, &fewer).await, Ok(vec![]));

    // A network that starts to record connections loses all filters. Those of the two underlay
    // devices remain.
    let mut watched = intent.clone();
    let policies = Policies { record_connections: true, ..Policies::default() };
    watched.networks.get_mut(&VNI).expect("the network").policies = Some(policies);
    new.withdraw(&watched, &peers).await.expect("a withdrawal");
    assert_eq!(new.endpoints(), (0, 0));
    assert_eq!(sync(&mut new, &watched, &peers).await, (0, 0));
    assert_eq!(fastpath::remove(&kernel).await, Ok(2));

    assert_eq!(sync(&mut new, &intent, &peers).await, (2, 2));
    assert_eq!(fastpath::remove(&kernel).await, Ok(8));
    new.invalidate();
    // A host that leaves and joins again prepares its underlay device again.
    assert_eq!(sync(&mut new, &intent, &Peers::new()).await, (2, 0));
    assert!(ours(host, "ovt-2").is_some());
    assert_eq!(sync(&mut new, &intent, &peers).await, (2, 2));
    assert_eq!(fastpath::remove(&kernel).await, Ok(8));
    assert_eq!(
        [ours(network, &port), ours(network, "fp0"), ours(host, "ov-x7")],
        [None, None, None]
    );
    sh(host, "tc qdisc del dev ov-x7 clsact");
    assert_eq!(host_tc(), untouched);
}
