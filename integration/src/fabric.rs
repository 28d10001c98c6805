//! The lab's underlay: a bridge that can be partitioned, and a simulated internet.

use std::fmt::Write as _;

use anyhow::{Result, ensure};

use crate::namespace::Namespace;
use crate::process;

/// The fabric's namespace: a bridge with one port per host, which is also the hosts' router to
/// [`OUTSIDE`].
#[derive(Debug)]
pub(crate) struct Fabric {
    namespace: Namespace,
    hosts: usize,
}

impl Fabric {
    /// Makes the fabric in a namespace called `name`, without hosts.
    pub(crate) fn create(name: &str) -> Result<Self> {
        let namespace = Namespace::create(name)?;
        for line in [
            "link add br0 type bridge",
            "link set br0 up",
            "link add outside type bridge",
            "link set outside up",
        ] {
            namespace.ip(&words(line))?;
        }
        namespace.exec(&[
            "sysctl",
            "-q",
            "-w",
            "net.ipv4.ip_forward=1",
            "net.ipv6.conf.all.forwarding=1",
            "net.ipv6.conf.br0.accept_dad=0",
            "net.ipv6.conf.outside.accept_dad=0",
        ])?;
        for (address, bits, device) in [
            (ROUTER, 24, "br0"),
            (ROUTER_V6, 64, "br0"),
            (OUTSIDE, 32, "outside"),
            (OUTSIDE_V6, 128, "outside"),
        ] {
            namespace.ip(&["addr", "add", &format!("{address}/{bits}"), "dev", device])?;
        }
        namespace.exec(&["nft", TABLE])?;
        Ok(Self { namespace, hosts: 0 })
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Creates the next host's namespace `name`, and connects its `eth0` to the bridge port `h<n>`.
    pub(crate) fn plug(&mut self, name: &str) -> Result<Namespace> {
        self.hosts += 1;
        let port = port(self.hosts);
        let host = Namespace::create(name)?;
        // Match the default of many distributions: overlayd must not depend on a lax setting.
        host.exec(&[
            "sysctl",
            "-q",
            "-w",
            "net.ipv4.conf.all.rp_filter=1",
            "net.ipv4.conf.default.rp_filter=1",
        ])?;
        // Skip duplicate address detection, so that addresses are usable immediately.
        host.exec(&[
            "sysctl",
            "-q",
            "-w",
            "net.ipv6.conf.all.accept_dad=0",
            "net.ipv6.conf.default.accept_dad=0",
        ])?;
        // Create both ends directly in their namespaces, so that neither appears in the machine's
        // own namespace.
        self.namespace
            .ip(&words(&format!("link add {port} type veth peer name eth0 netns {name}")))?;
        self.namespace.ip(&words(&format!("link set {port} master br0 up")))?;
        configure_nic(&host, self.hosts)?;
        Ok(host)
    }

    /// Turns off the offloads on the link of host `n`, and turns on GRO at the host's end.
    pub(crate) fn emulate_nic(&self, n: usize, host: &Namespace) -> Result<()> {
        // A veth device applies GRO only if its peer has no TSO.
        self.namespace.exec(&words(&format!("ethtool -K {} {NO_OFFLOADS}", port(n))))?;
        host.exec(&words(&format!("ethtool -K eth0 {NO_OFFLOADS} gro on")))?;
        // sysfs shows the devices of the namespace that mounted it.
        let script = format!(
            "mount -t sysfs sysfs /sys && echo {GRO_FLUSH_NS} > /sys/class/net/eth0/gro_flush_timeout"
        );
        host.exec(&["unshare", "--mount", "sh", "-c", &script]).map(drop)
    }

    /// Drops every frame from the hosts of `from` to those of `to`.
    pub(crate) fn silence(&self, from: &[usize], to: &[usize]) -> Result<()> {
        let mut script = String::new();
        for (a, b) in from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b))) {
            ensure!(
                a != b && a.max(b) <= self.hosts && a.min(b) > 0,
                "no such pair of hosts: {a}, {b}"
            );
            let _ = writeln!(script, "add element bridge lab cut {{ {} . {} }}", port(a), port(b));
        }
        self.nft(&script)
    }

    /// Removes all partitions.
    pub(crate) fn heal(&self) -> Result<()> {
        self.nft("flush set bridge lab cut")
    }

    fn nft(&self, script: &str) -> Result<()> {
        process::output(self.namespace.command("nft").arg(script)).map(drop)
    }
}

/// Brings up `eth0` of host `n`, with its addresses and default routes.
pub(crate) fn configure_nic(host: &Namespace, n: usize) -> Result<()> {
    host.ip(&words(&format!("addr add {}/24 dev eth0", address(n))))?;
    host.ip(&words(&format!("addr add {}/64 dev eth0", address_v6(n))))?;
    host.ip(&words("link set eth0 up"))?;
    host.ip(&words(&format!("route add default via {ROUTER}")))?;
    host.ip(&words(&format!("-6 route add default via {ROUTER_V6}"))).map(drop)
}

/// Underlay address of host `n`.
pub(crate) fn address(n: usize) -> String {
    format!("192.0.2.{n}")
}

/// The IPv6 address of host `n`. Agents use IPv4 between themselves, and clients use both families.
pub(crate) fn address_v6(n: usize) -> String {
    format!("2001:db8::{n}")
}

/// The fabric's address on the hosts' network: their default gateway and DNS server.
pub(crate) const ROUTER: &str = "192.0.2.254";

/// The fabric's IPv6 address on the hosts' network.
pub(crate) const ROUTER_V6: &str = "2001:db8::fe";

/// An address that is reached by the default route only, like any on the internet.
pub(crate) const OUTSIDE: &str = "198.51.100.1";

/// An external IPv6 address, reachable only through the default route.
pub(crate) const OUTSIDE_V6: &str = "2001:db8:1::1";

const NO_OFFLOADS: &str = "rx off tx off tso off tx-udp-segmentation off \
    tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off";

/// How long GRO waits for more packets. It stands in for a NIC's interrupt coalescing.
const GRO_FLUSH_NS: u32 = 50_000;

const TABLE: &str = "add table bridge lab; \
    add set bridge lab cut { type ifname . ifname; }; \
    add chain bridge lab cuts { type filter hook forward priority 0; }; \
    add rule bridge lab cuts iifname . oifname @cut drop";

fn port(n: usize) -> String {
    format!("h{n}")
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}
