//! Puts lab hosts behind NAT routers.

use anyhow::{Context, Result};
use integration::{Lab, Namespace};

/// A router with symmetric NAT. It has the public address of its first host, and every site uses
/// the private range 10.77.0.0/24.
pub(crate) struct Site {
    router: Namespace,
}

impl Site {
    pub(crate) fn new(lab: &Lab, hosts: &[usize]) -> Result<Self> {
        let router = lab.namespace(&format!("nat{}", hosts[0]))?;
        let (first, gateway) = (lab.host(hosts[0]), lab.router());
        first.namespace().ip(&["link", "set", "eth0", "netns", &name_of(&router)?])?;
        router.sh(&format!(
            "ip addr add {}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}
            ip link add lan type bridge; ip addr add 10.77.0.1/24 dev lan; ip link set lan up
            sysctl -qw net.ipv4.ip_forward=1",
            first.address()
        ))?;
        router.exec(&["nft", RULES])?;
        for (index, number) in hosts.iter().enumerate() {
            let host = lab.host(*number).namespace();
            if index > 0 {
                host.ip(&["link", "del", "eth0"])?;
            }
            router.sh(&format!(
                "ip link add h{number} master lan up type veth peer name eth0 netns {}",
                name_of(host)?
            ))?;
            host.sh(&format!(
                "ip addr add 10.77.0.{}/24 dev eth0; ip link set eth0 up
                ip route add default via 10.77.0.1",
                index + 2
            ))?;
        }
        Ok(Self { router })
    }

    /// A router that maps its public address to its only host, as a cloud does.
    pub(super) fn one_to_one(lab: &Lab, host: usize) -> Result<Self> {
        let site = Self::new(lab, &[host])?;
        site.router.exec(&["nft", ONE_TO_ONE])?;
        // Checksums are complete on a real wire. Linux's NAT corrupts the outer checksum of a VXLAN
        // packet whose inner one is still left to an offload.
        let host = lab.host(host);
        lab.fabric().exec(&["ethtool", "-K", host.name(), "tx", "off"])?;
        host.exec(&["ethtool", "-K", "eth0", "tx", "off"])?;
        Ok(site)
    }

    /// Gives the router another public address, and drops its mappings.
    pub(super) fn renumber(&self, lab: &Lab, address: &str) -> Result<()> {
        self.router.sh(&format!(
            "ip -4 addr flush dev eth0; ip addr add {address}/24 dev eth0
            ip route add default via {}; conntrack -F",
            lab.router()
        ))
    }

    /// Drops the WireGuard handshake initiations of this site's hosts: type 1, and 148 bytes.
    pub(super) fn drop_wireguard_initiations(&self) -> Result<()> {
        let rule = "add rule ip ovt-nat seen oifname eth0 udp length 156 @th,64,32 0x01000000 drop";
        self.router.exec(&["nft", rule]).map(drop)
    }

    /// Whether a host has sent VXLAN to the internet.
    pub(crate) fn has_sent_vxlan(&self) -> Result<bool> {
        let counter = self.router.exec(&["nft", "list counter ip ovt-nat vxlan"])?;
        Ok(!counter.contains("packets 0 "))
    }
}

fn name_of(namespace: &Namespace) -> Result<String> {
    let name = namespace.path().file_name().context("the namespace has no name")?;
    Ok(name.to_string_lossy().into_owned())
}

const RULES: &str = "table ip ovt-nat {
    counter vxlan {}
    chain out { type nat hook postrouting priority 100; oifname eth0 masquerade fully-random; }
    chain in { type filter hook forward priority 0; iifname eth0 ct state new drop; }
    chain seen { type filter hook forward priority 1; oifname eth0 udp dport 7948 counter name vxlan; }
}";
const ONE_TO_ONE: &str = "flush chain ip ovt-nat in; flush chain ip ovt-nat out
    add rule ip ovt-nat out oifname eth0 masquerade
    add chain ip ovt-nat to { type nat hook prerouting priority -100; }
    add rule ip ovt-nat to iifname eth0 dnat to 10.77.0.2";
