//! The fast path on other kinds of host: without offloads, with virtio NICs, and where the kernel
//! rejects the programs.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use integration::{Feature, Host, Job, Lab, Namespace, Sandbox, Scenario, eventually};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::process::Signal;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("fast_path_hosts::without_offloads_and_without_bpf", 2, restricted)
            .full_tier(),
        Scenario::new(VIRTIO, 2, virtio).needs(&[Feature::OVERLAY, &[Feature::Virtio]].concat()),
    ]
}

/// This scenario runs in the guest of `physical`, which saves a boot.
pub(crate) const VIRTIO: &str = "fast_path_hosts::virtio_nics_on_linux_6_1";

const SOON: Duration = Duration::from_secs(40);
/// The timeout after which a transfer is aborted and repeated.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a transfer. Probes and neighbour discovery are far smaller.
const BYTES: usize = 500_000;
/// A size that fits the MTU. It is odd, to exercise checksum padding.
const DATAGRAM_BYTES: usize = 1301;
/// The datagrams in flight. They fit a socket's default receive buffer.
const WINDOW: usize = 16;

/// Runs its arguments under a seccomp filter that fails bpf(2) with EPERM, as
/// `SystemCallFilter=~bpf:EPERM` does in a unit.
const WITHOUT_BPF: &str = r#"
import ctypes, errno, os, sys
ALLOW, ERRNO = 0x7FFF0000, 0x50000
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
assert seccomp.seccomp_rule_add(rules, ERRNO | errno.EPERM, seccomp.seccomp_syscall_resolve_name(b"bpf"), 0) == 0
assert seccomp.seccomp_load(rules) == 0
os.execvp(sys.argv[1], sys.argv[1:])
"#;

fn restricted(lab: &Lab) -> Result<()> {
    let [a, b] = start_pair(lab)?;
    with_and_without_offloads(&a, &b)?;
    without_bpf(&a, &b)
}

/// Host 1's NIC receives packets whose checksum is still to be filled in, and host 2's receives
/// them as from a wire.
fn virtio(lab: &Lab) -> Result<()> {
    for n in [1, 2] {
        lab.use_virtio_nic(n)?;
        let driver = lab.host(n).exec(&["ethtool", "-i", "eth0"])?;
        ensure!(driver.contains("driver: virtio_net"), "{driver}");
    }
    let [a, b] = start_pair(lab)?;
    with_and_without_offloads(&a, &b)?;
    lab.hosts().iter().try_for_each(|host| host.expect_no_drift(SOON))
}

/// Starts a cluster with the endpoint `a` on host 1 and `b` on host 2.
fn start_pair(lab: &Lab) -> Result<[Endpoint<'_>; 2]> {
    for host in lab.hosts() {
        host.configure("fast_path", Some("auto"))?;
    }
    lab.form_cluster()?;
    lab.host(1).overlayd(&["network", "create", "app"])?.ok()?;
    lab.host(2).expect_network("app")?;
    Ok([Endpoint::start(lab.host(1), "a")?, Endpoint::start(lab.host(2), "b")?])
}

/// Transfers data in both directions three times: with all offloads on, with the underlay's
/// offloads off, and with the endpoints' offloads off too.
fn with_and_without_offloads(a: &Endpoint<'_>, b: &Endpoint<'_>) -> Result<()> {
    let exchange = || {
        let paths = [Path::Fast; 2];
        transfers(a, b, paths).and_then(|()| transfers(b, a, paths))
    };
    let (hosts, sandboxes) = ([a.host.namespace(), b.host.namespace()], [&a.netns, &b.netns]);
    hosts.into_iter().try_for_each(|netns| has_offloads(netns, "on"))?;
    exchange().context("with offloads")?;
    hosts.into_iter().try_for_each(disable_offloads)?;
    exchange().context("without the underlay's offloads")?;
    sandboxes.into_iter().try_for_each(disable_offloads)?;
    exchange().context("without any offloads")
}

fn disable_offloads(netns: &Namespace) -> Result<()> {
    let off = ["rx", "tx", "sg", "tso", "gso", "gro"].map(|offload| [offload, "off"]);
    netns.exec(&[&["ethtool", "-K", "eth0"], off.as_flattened()].concat())?;
    has_offloads(netns, "off")
}

fn has_offloads(netns: &Namespace, state: &str) -> Result<()> {
    let features = netns.exec(&["ethtool", "-k", "eth0"])?;
    for offload in ["tx-checksumming", "tcp-segmentation-offload", "generic-segmentation-offload"] {
        ensure!(features.contains(&format!("{offload}: {state}")), "{features}");
    }
    Ok(())
}

/// Restarts the agent of `b` without bpf(2): first with the previous agent's filters still
/// attached, and then without any filters.
fn without_bpf(a: &Endpoint<'_>, b: &Endpoint<'_>) -> Result<()> {
    let host = b.host;
    let c = Endpoint::start(host, "c")?;
    transfers(&c, b, [Path::Fast; 2])?;
    host.kill_agent()?;
    transfers(&c, b, [Path::Fast; 2]).context("without an agent")?;

    let agent = start_without_bpf(host, "auto")?;
    host.expect_problem("fast_path_unavailable", false)?;
    // The old programs have entries for both endpoints. This agent cannot remove those entries.
    a.host.overlayd(&["policy", "allow", "--network", "app", "a", "b"])?.ok()?;
    let address = b.addresses()?[0];
    eventually("the policy blocks c", SOON, || {
        let listener = b.netns.within(|| Ok(TcpListener::bind((address, 0))?))?;
        let (target, timeout) = (listener.local_addr()?, Duration::from_millis(500));
        let connected = c.netns.within(|| Ok(TcpStream::connect_timeout(&target, timeout)))?;
        ensure!(connected.is_err(), "it connected");
        Ok(())
    })?;
    transfers(a, b, [Path::Fast, Path::Bridge]).context("as the policy allows")?;
    transfers(a, &c, [Path::Fast, Path::Bridge])?;
    let filters = host.exec(&["tc", "filter", "show", "dev", "eth0", "ingress"])?;
    ensure!(filters.is_empty(), "{filters}");
    host.expect_no_drift(SOON)?;
    agent.stop(Signal::TERM, SOON)?.ok()?;

    let _agent = start_without_bpf(host, "on")?;
    host.expect_problem("fast_path_unavailable", true)?;
    let d = Endpoint::start(host, "d")?;
    transfers(&d, a, [Path::Bridge, Path::Fast])?;
    host.expect_no_drift(SOON)
}

/// Starts an agent that cannot call bpf(2), and waits until its status says so.
fn start_without_bpf(host: &Host, mode: &str) -> Result<Job> {
    host.configure("fast_path", Some(mode))?;
    let (agent, mut command) = (host.agent_command(&[])?, host.command("python3"));
    command.args(["-c", WITHOUT_BPF]).arg(agent.get_program()).args(agent.get_args());
    let agent = host.spawn_command(command)?;
    eventually("status gives the reason", SOON, || {
        let status = host.local_status().with_context(|| agent.stderr())?;
        ensure!(status["phase"] != "starting" && status["fast_path"]["mode"] == mode, "{status}");
        let text = host.overlayd(&["status", "--local"])?.ok()?;
        let line = text.lines().find(|line| line.starts_with("fast path")).unwrap_or_default();
        ensure!(line.contains("not active") && line.contains("Operation not permitted"), "{text}");
        Ok(())
    })?;
    Ok(agent)
}

/// An endpoint in whose namespace the test opens sockets. A process per transfer would be too slow
/// under emulation.
struct Endpoint<'a> {
    host: &'a Host,
    sandbox: Sandbox,
    netns: Namespace,
}

impl<'a> Endpoint<'a> {
    fn start(host: &'a Host, name: &str) -> Result<Self> {
        let sandbox = host.run("app", name, &["sleep", "3600"])?;
        Ok(Self { host, netns: Namespace::of_process(sandbox.pid()), sandbox })
    }

    fn addresses(&self) -> Result<[IpAddr; 2]> {
        Ok([self.sandbox.v4().parse()?, self.sandbox.v6().parse()?])
    }

    /// The number of packets that the endpoint has dropped for a bad checksum. TCP would hide these
    /// drops by retransmitting.
    fn checksum_errors(&self) -> Result<usize> {
        snmp_sum(&self.netns, "InCsumErrors")
    }
}

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Fast,
    Bridge,
}

/// Sends random data by TCP and UDP, in IPv4 and IPv6. `paths` says which path the sending and the
/// receiving host must use.
///
/// A transfer is repeated if it stalls or takes another path, because a late probe suspends the
/// fast path. Corruption fails at once.
fn transfers(from: &Endpoint<'_>, to: &Endpoint<'_>, paths: [Path; 2]) -> Result<()> {
    let mut data = vec![0; BYTES];
    File::open("/dev/urandom")?.read_exact(&mut data)?;
    for address in to.addresses()? {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let hosts = [from.host, to.host];
            let what = format!("{protocol:?} from {} to {address}", from.host.name());
            let is_intact = eventually(&format!("{what} takes {paths:?}"), SOON, || {
                let before = [bridged_bytes(from.host)?, bridged_bytes(to.host)?];
                let is_intact = match protocol {
                    Protocol::Tcp => send_stream(from, to, address, &data)?,
                    Protocol::Udp => send_datagrams(from, to, address, &data)?,
                };
                for ((host, before), path) in hosts.into_iter().zip(before).zip(paths) {
                    let bytes = bridged_bytes(host)? - before;
                    // An isolated endpoint's FIN takes the bridge, and can carry data.
                    let took = if path == Path::Fast { bytes < BYTES / 4 } else { bytes >= BYTES };
                    ensure!(took || !is_intact, "{} bridged {bytes} bytes", host.name());
                }
                Ok(is_intact)
            })?;
            ensure!(is_intact, "{what} was corrupted");
            ensure!(from.checksum_errors()? + to.checksum_errors()? == 0, "{what}: bad checksums");
        }
    }
    Ok(())
}

/// Returns whether the data arrived unchanged.
fn send_stream(
    from: &Endpoint<'_>,
    to: &Endpoint<'_>,
    address: IpAddr,
    data: &[u8],
) -> Result<bool> {
    let listener = to.netns.within(|| Ok(TcpListener::bind((address, 0))?))?;
    // On Linux, the timeout of `accept` is the receive timeout. The accepted socket inherits it.
    set_socket_timeout(&listener, Timeout::Recv, Some(IO_TIMEOUT))?;
    let target = listener.local_addr()?;
    let mut sender = from.netns.within(|| Ok(TcpStream::connect_timeout(&target, IO_TIMEOUT)?))?;
    sender.set_write_timeout(Some(IO_TIMEOUT))?;
    thread::scope(|scope| {
        let writing = scope.spawn(move || sender.write_all(data));
        let mut received = Vec::new();
        listener.accept()?.0.read_to_end(&mut received)?;
        writing.join().map_err(|_| anyhow!("the sender panicked"))??;
        Ok(received == data)
    })
}

/// Returns whether the datagrams arrived unchanged, in any order.
fn send_datagrams(
    from: &Endpoint<'_>,
    to: &Endpoint<'_>,
    address: IpAddr,
    data: &[u8],
) -> Result<bool> {
    let source = from.addresses()?[usize::from(address.is_ipv6())];
    let sender = from.netns.within(|| Ok(UdpSocket::bind((source, 0))?))?;
    let receiver = to.netns.within(|| Ok(UdpSocket::bind((address, 0))?))?;
    sender.connect(receiver.local_addr()?)?;
    receiver.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut buffer = [0; DATAGRAM_BYTES + 1];
    for window in data.chunks(WINDOW * DATAGRAM_BYTES) {
        let mut in_flight: Vec<_> = window.chunks(DATAGRAM_BYTES).collect();
        for datagram in &in_flight {
            sender.send(datagram)?;
        }
        while !in_flight.is_empty() {
            let len = receiver.recv(&mut buffer).context("a datagram was lost")?;
            let Some(index) = in_flight.iter().position(|sent| *sent == &buffer[..len]) else {
                return Ok(false);
            };
            in_flight.remove(index);
        }
    }
    Ok(true)
}

/// The bytes that have entered the bridges of a host's networks since the first call. Link counters
/// cannot tell the paths apart, because the programs also use the VXLAN device and the ports.
pub(crate) fn bridged_bytes(host: &Host) -> Result<usize> {
    const TABLE: &str = "table bridge ovt { counter seen {}
        chain from_ports { type filter hook prerouting priority -500; counter name seen; }
        chain from_router { type filter hook output priority -500; counter name seen; }
    }";
    network_namespaces(host)
        .map(|namespace| {
            counted_bytes(&namespace, "bridge")
                .or_else(|_| namespace.exec(&["nft", TABLE]).map(|_| 0))
        })
        .sum()
}

/// Reads the counter `seen` of the table `ovt`.
pub(crate) fn counted_bytes(netns: &Namespace, family: &str) -> Result<usize> {
    let text = netns.exec(&["nft", "list", "counter", family, "ovt", "seen"])?;
    let mut words = text.split_whitespace().skip_while(|word| *word != "bytes");
    Ok(words.nth(1).context("no byte count")?.parse()?)
}

pub(crate) fn network_namespaces(host: &Host) -> impl Iterator<Item = Namespace> {
    host.hidden_namespaces()
        .into_iter()
        .filter(|namespace| namespace.path().to_string_lossy().contains("/net-"))
}

/// The sum of the IPv4 and IPv6 protocol counters whose names end with `suffix`.
pub(crate) fn snmp_sum(netns: &Namespace, suffix: &str) -> Result<usize> {
    let read = |file| fs::read_to_string(format!("/proc/thread-self/net/{file}"));
    let (snmp, snmp6) = netns.within(|| Ok((read("snmp")? + &read("netstat")?, read("snmp6")?)))?;
    // In `snmp` and `netstat`, a line of names precedes each line of values. `snmp6` has a name and
    // a value on each line.
    let lines: Vec<_> = snmp.lines().collect();
    let counters = lines.chunks(2).flat_map(|pair| pair[0].split(' ').zip(pair[1].split(' ')));
    let counters = counters.chain(snmp6.lines().filter_map(|line| line.split_once(' ')));
    let matching = counters.filter(|(name, _)| name.ends_with(suffix));
    matching.map(|(_, value)| Ok(value.trim().parse::<usize>()?)).sum()
}
