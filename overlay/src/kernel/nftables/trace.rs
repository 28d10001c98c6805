//! Finds the nftables rules that drop a probe's packets, as `nft monitor trace` does.
//!
//! Temporary tables set `meta nftrace` on those packets, and the kernel then reports each verdict
//! on them. The tables belong to the netlink socket that receives the reports, so the kernel
//! deletes them when it closes, also if the process is killed. That needs Linux 5.12.

mod tables;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::{fs, io};

use futures_util::future::join_all;

use super::constants::{IN_TABLE, SUBSYSTEM};
use super::nft_program::rule_text;
use crate::kernel::host::port_owners::Transport;
use crate::kernel::netlink::blocking::ReadBudget;
use crate::kernel::netlink::netfilter::{Netfilter, attribute, be32, text_of};
use crate::kernel::netns::Netns;
use tables::Pattern;

/// Selects a probe's packets in both directions. It has no addresses, because NAT changes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedProbe {
    /// `None` for ICMP echo, whose identifier serves as the client's port.
    pub transport: Option<Transport>,
    /// The source ports of the requests.
    pub client_ports: RangeInclusive<u16>,
    /// Up to four destination ports, before and after DNAT. An empty list selects every port.
    pub server_ports: Vec<u16>,
}

/// What happened to a probe in one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TraceReport {
    /// Whether a packet from the client reached a netfilter hook.
    pub saw_request: bool,
    /// Whether a packet to the client reached a netfilter hook.
    pub saw_reply: bool,
    /// Whether every verdict was seen. It is `false` if reports were lost, a rule passed a packet
    /// to a program, or the namespace has `iptables-legacy` tables.
    pub is_complete: bool,
    /// The first distinct drops.
    pub drops: Vec<TracedDrop>,
}

/// A rule or chain policy that dropped or rejected a packet. Its strings are short and printable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedDrop {
    /// The table's family and name, such as `ip filter`.
    pub table: String,
    /// The chain's name.
    pub chain: String,
    /// The rule's text, or else its handle. `None` for the chain's policy.
    pub rule: Option<String>,
    /// Whether the packet was addressed to the client.
    pub is_reply: bool,
    /// Whether the table is overlayd's.
    pub is_ours: bool,
}

/// A running trace in one namespace. Dropping it deletes its tables.
#[derive(Debug)]
pub struct Trace {
    netns: Netns,
    socket: Netfilter,
    patterns: Vec<Pattern>,
}

impl Trace {
    /// Starts tracing. Reports wait in the socket's buffer until [`finish`](Self::finish).
    ///
    /// # Errors
    ///
    /// The namespace cannot be entered, has too many chains, or the kernel rejects the tables.
    pub async fn start(netns: &Netns, probe: &TracedProbe) -> io::Result<Self> {
        let patterns = Pattern::all(probe.transport, &probe.client_ports, &probe.server_ports);
        let start = move || {
            let mut socket = Netfilter::open_here()?;
            socket.allow(ReadBudget::TRACE);
            tables::create(&mut socket, &patterns).map_err(io::Error::other)?;
            socket.subscribe(TRACE_GROUP)?;
            Ok(Self { netns: Netns::current()?, socket, patterns })
        };
        netns.spawn(start).await?
    }

    /// Stops tracing, and returns the findings.
    pub async fn finish(self) -> TraceReport {
        let Self { netns, socket, patterns } = self;
        // Closing the socket waits for an RCU grace period, so that happens on the thread too.
        let read = netns.spawn(move || read(socket, &patterns)).await;
        let (report, verdicts) = read.unwrap_or_default();
        let drops = join_all(verdicts.iter().map(|verdict| verdict.describe(&netns))).await;
        TraceReport { drops, ..report }
    }
}

/// A drop as the kernel reports it. A sandbox chooses the names of its tables and chains.
#[derive(PartialEq)]
struct DropVerdict {
    family: u8,
    table: String,
    chain: String,
    handle: Option<u64>,
    is_reply: bool,
}

impl DropVerdict {
    async fn describe(&self, netns: &Netns) -> TracedDrop {
        let family = match i32::from(self.family) {
            libc::NFPROTO_IPV4 => "ip",
            libc::NFPROTO_IPV6 => "ip6",
            libc::NFPROTO_BRIDGE => "bridge",
            _ if self.family == tables::NETDEV => "netdev",
            _ => "inet",
        };
        let mut rule = None;
        if let Some(handle) = self.handle {
            let text = rule_text(netns, [family, &self.table, &self.chain], handle).await;
            rule = Some(text.map_or_else(|| format!("handle {handle}"), |text| printable(&text)));
        }
        TracedDrop {
            table: format!("{family} {}", printable(&self.table)),
            chain: printable(&self.chain),
            rule,
            is_reply: self.is_reply,
            is_ours: self.table == nft::TABLE,
        }
    }
}

/// Reads the waiting reports, which include those of other traces in the namespace.
fn read(mut socket: Netfilter, patterns: &[Pattern]) -> (TraceReport, Vec<DropVerdict>) {
    let mut report = TraceReport { is_complete: !has_legacy_tables(), ..TraceReport::default() };
    let mut packets = BTreeMap::new();
    let mut drops = Vec::new();
    let has_all = socket.read_notifications(TRACE, |family, event| {
        let number = |kind| attribute(event, kind).and_then(be32);
        let text = |kind| attribute(event, kind).map(text_of).unwrap_or_default();
        // Only the first report from each base chain has the packet's headers.
        if let Some(header) = attribute(event, TRANSPORT_HEADER) {
            let found = patterns
                .iter()
                .find(|pattern| pattern.matches(header))
                .map(|pattern| pattern.is_reply);
            packets.insert(number(PACKET_ID), found);
        }
        let Some(&Some(is_reply)) = packets.get(&number(PACKET_ID)) else { return };
        report.saw_request |= !is_reply;
        report.saw_reply |= is_reply;
        let policy = number(POLICY);
        let code = policy.or_else(|| be32(attribute(attribute(event, VERDICT)?, VERDICT_CODE)?));
        match code.map(|code| code as i32 & libc::NF_VERDICT_MASK) {
            Some(libc::NF_DROP) if drops.len() < MAX_DROPS => {
                let handle = attribute(event, RULE_HANDLE).filter(|_| policy.is_none());
                let handle = handle.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
                let table = text(IN_TABLE);
                let chain = text(CHAIN);
                let found = DropVerdict { family, table, chain, handle, is_reply };
                if !drops.contains(&found) {
                    drops.push(found);
                }
            }
            Some(libc::NF_DROP | libc::NF_QUEUE) => report.is_complete = false,
            _ => {}
        }
    });
    report.is_complete &= has_all;
    (report, drops)
}

fn has_legacy_tables() -> bool {
    let names = |family| fs::read(format!("/proc/thread-self/net/{family}_tables_names"));
    ["ip", "ip6"].into_iter().any(|family| names(family).is_ok_and(|names| !names.is_empty()))
}

fn printable(text: &str) -> String {
    let visible = |c: char| if c.is_ascii_graphic() || c == ' ' { c } else { '?' };
    text.chars().take(MAX_CHARS).map(visible).collect()
}

const MAX_DROPS: usize = 8;
const MAX_CHARS: usize = 200;

/// `linux/netfilter/nfnetlink.h` NFNLGRP_NFTRACE.
const TRACE_GROUP: u32 = 9;
/// `linux/netfilter/nf_tables.h` NFT_MSG_TRACE, NFTA_TRACE and NFTA_VERDICT.
const TRACE: u16 = (SUBSYSTEM as u16) << 8 | 17;
const CHAIN: u16 = 2;
const RULE_HANDLE: u16 = 3;
const VERDICT: u16 = 5;
const PACKET_ID: u16 = 6;
const TRANSPORT_HEADER: u16 = 9;
const POLICY: u16 = 16;
const VERDICT_CODE: u16 = 1;

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;

    use super::*;
    use crate::kernel::netns::enter_new;

    fn sh(netns: &Netns, script: &str) -> String {
        let output = netns.run(|| Command::new("sh").args(["-ec", script]).output());
        let output = output.expect("a thread").expect("a shell");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into()
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn concurrent_traces_report_their_own_probes_and_leave_nothing() {
        let create = std::thread::spawn(|| enter_new().and_then(|()| Netns::current()));
        let netns = create.join().expect("a thread").expect("a namespace");
        let rules = sh(
            &netns,
            "ip link set lo up
            nft 'table ip t { chain c { type filter hook output priority 0; policy drop
                udp sport 1 drop; udp sport 3 accept; }; }'
            nft list ruleset",
        );
        let mut traces = Vec::new();
        for port in 1..=4 {
            let (transport, client_ports) = (Some(Transport::Udp), port..=port);
            let probe = TracedProbe { transport, client_ports, server_ports: vec![9] };
            traces.push(Trace::start(&netns, &probe).await.expect("a trace"));
        }
        for (from, to) in [(1, 9), (1, 9), (2, 9), (3, 9), (4, 10)] {
            let send = || UdpSocket::bind(("127.0.0.1", from))?.send_to(&[], ("127.0.0.1", to));
            assert_eq!(netns.run(send).expect("a thread").is_ok(), from == 3);
        }
        let reports = join_all(traces.into_iter().map(Trace::finish)).await;
        let found: Vec<_> =
            reports.iter().map(|report| (report.saw_request, report.drops.len())).collect();
        assert_eq!(found, [(true, 1), (true, 1), (true, 0), (false, 0)]);
        assert!(reports[0].drops[0].rule.is_some() && reports[2].is_complete);
        let TracedDrop { table, chain, rule, .. } = &reports[1].drops[0];
        assert_eq!((table.as_str(), chain.as_str(), rule), ("ip t", "c", &None));
        assert_eq!(sh(&netns, "nft list ruleset"), rules);
    }
}
