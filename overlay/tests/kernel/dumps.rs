//! Reads of kernel state while another program keeps changing the same lists.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::thread;

use overlay::kernel::netns::Netns;
use overlay::kernel::{Trace, TracedProbe, Transport, current_netns};

use crate::common::{lab, sh};

/// A program that is fed the same lines repeatedly, until this value is dropped.
struct Churn(Child);

impl Churn {
    fn start(ns: &Netns, script: &str, lines: &'static str) -> Self {
        let mut command = Command::new("sh");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = ns.run(|| command.spawn()).expect("entered").expect("started");
        let mut input = child.stdin.take().expect("a pipe");
        // Write more than the pipe holds, so that the write returns only after the program has
        // started to read.
        input.write_all(lines.repeat((72 << 10) / lines.len()).as_bytes()).expect("it reads");
        thread::spawn(move || while input.write_all(lines.as_bytes()).is_ok() {});
        Self(child)
    }

    fn assert_running(&mut self) {
        assert_eq!(self.0.try_wait().expect("a status"), None);
    }
}

impl Drop for Churn {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Changes the start of the address list, which shifts all later entries.
fn churn_addresses(ns: &Netns) -> Churn {
    let lines = "address add 10.99.0.1/32 dev a1 scope host\naddress del 10.99.0.1/32 dev a1\n";
    Churn::start(ns, "exec ip -batch -", lines)
}

/// Commits to a foreign table without a pause. Each line is a transaction.
fn churn_ruleset(ns: &Netns) -> Churn {
    sh(ns, "nft add table inet theirs");
    let line = "add chain inet theirs c { type filter hook input priority 0; policy accept; }\n";
    // Without a home directory, `nft` saves no history.
    Churn::start(ns, "HOME=/nonexistent exec nft -i", line)
}

/// Adds 20 veth pairs, with [`ADDRESSES`] addresses of 10.50.0.0/16 spread over the links `a1` to
/// `a20`.
fn add_links(ns: &Netns) {
    sh(
        ns,
        "for link in $(seq 20); do
             echo link add a$link type veth peer name b$link
             for n in $(seq 100); do echo address add 10.50.$link.$n/32 dev a$link; done
         done | ip -batch -",
    );
}

const ADDRESSES: usize = 2000;

/// Asserts that `count` addresses of 10.50.0.0/16 are listed, each once.
fn assert_stable_addresses(ns: &Netns, count: usize) {
    let listed = ns.run(current_netns::addresses).expect("entered").expect("addresses");
    let mut stable: Vec<_> = listed.iter().map(|(_, net)| net.addr().to_string()).collect();
    stable.retain(|address| address.starts_with("10.50."));
    assert_eq!((stable.len(), BTreeSet::from_iter(&stable).len()), (count, count));
}

/// This list is dumped in only two datagrams. Such a short dump can see a change and finish before
/// the kernel increments its change counter, so the kernel does not set `NLM_F_DUMP_INTR`.
#[tokio::test]
#[ignore = "needs root"]
async fn short_address_list_is_complete_while_it_changes() {
    let lab = lab();
    let host = &lab.hosts[0];
    host.sh("ip link add a1 type veth peer name b1
         for n in $(seq 100); do echo address add 10.50.1.$n/32 dev a1; done | ip -batch -");
    let mut churn = churn_addresses(&host.ns);
    for _ in 0..500 {
        assert_stable_addresses(&host.ns, 100);
    }
    churn.assert_running();
}

#[tokio::test]
#[ignore = "needs root"]
async fn addresses_are_complete_while_others_change() {
    let lab = lab();
    let host = &lab.hosts[0];
    add_links(&host.ns);
    host.settle().await;
    let mut churn = churn_addresses(&host.ns);
    for _ in 0..30 {
        assert_stable_addresses(&host.ns, ADDRESSES);
        let mtu = host.kernel.underlay_mtu([10, 50, 20, 100].into()).await;
        assert_eq!(mtu.expect("the MTU"), Some(1500));
        let plan = host.plan().await;
        assert!(plan.is_empty(), "{plan}");
    }
    churn.assert_running();
}

#[tokio::test]
#[ignore = "needs root"]
async fn addresses_have_their_labels_and_interfaces() {
    let lab = lab();
    let host = &lab.hosts[0];
    host.sh("ip link set eth0 address 02:00:00:00:00:07
         ip address add 10.1.0.1/24 dev eth0 label eth0:1
         ip address add 10.2.0.1 peer 10.2.0.2/32 dev eth0
         ip address add fe80::7/64 dev eth0 nodad");
    let listed = host.ns.run(current_netns::addresses).expect("entered").expect("addresses");
    let listed: Vec<_> = listed.iter().map(|(link, net)| format!("{link} {net}")).collect();
    for expected in ["lo ::1/128", "eth0:1 10.1.0.1/24", "eth0 10.2.0.1/32", "eth0 fe80::7/64"] {
        assert!(listed.iter().any(|line| line == expected), "{expected} in {listed:?}");
    }
    let mac = |link| host.ns.run(|| current_netns::mac(link)).expect("entered").expect("an answer");
    assert_eq!((mac("eth0"), mac("eth9")), (Some(overlay::MacAddr([2, 0, 0, 0, 0, 7])), None));
}

#[tokio::test]
#[ignore = "needs root"]
async fn large_set_is_read_while_another_table_changes() {
    let mut lab = lab();
    let host = &mut lab.hosts[0];
    let member = |n: u32| vec![IpAddr::from(Ipv4Addr::from(0x0a32_0000 + n))];
    host.intent.members = (0..10_000).map(member).collect();
    host.settle().await;
    let mut churn = churn_ruleset(&host.ns);
    for _ in 0..10 {
        let plan = host.plan().await;
        assert!(plan.is_empty(), "{plan}");
    }
    churn.assert_running();
}

#[tokio::test]
#[ignore = "needs root"]
async fn trace_finds_a_drop_while_another_table_changes() {
    let lab = lab();
    let host = &lab.hosts[0];
    host.sh("nft add table netdev theirs
         seq -f 'add chain netdev theirs c%g' 10000 | nft -f -
         nft 'add chain netdev theirs last { type filter hook ingress device lo priority 0; }'
         nft add rule netdev theirs last udp dport 9 drop");
    let mut churn = churn_ruleset(&host.ns);
    let probe = TracedProbe {
        transport: Some(Transport::Udp),
        client_ports: 1..=u16::MAX,
        server_ports: vec![9],
    };
    for _ in 0..5 {
        let trace = Trace::start(&host.ns, &probe).await.expect("a trace");
        let socket = host.ns.run(|| UdpSocket::bind("127.0.0.1:0")).expect("entered");
        socket.expect("a socket").send_to(b"x", "127.0.0.1:9").expect("sent");
        let chains: Vec<_> = trace.finish().await.drops.into_iter().map(|d| d.chain).collect();
        assert_eq!(chains, ["last"]);
    }
    churn.assert_running();
}

#[tokio::test]
#[ignore = "needs root"]
async fn drop_counters_are_read_while_another_table_changes() {
    let lab = lab();
    let host = &lab.hosts[0];
    host.settle().await;
    // A long list is always interrupted, even on a slow processor.
    host.sh("seq -f 'add counter inet overlayd n%g packets 7 bytes 700' 20000 | nft -f -");
    let mut churn = churn_ruleset(&host.ns);
    for _ in 0..5 {
        let drops = host.kernel.drops().await.expect("the counters");
        assert_eq!(drops.values().filter(|packets| **packets == 7).count(), 20_000);
    }
    churn.assert_running();
}
