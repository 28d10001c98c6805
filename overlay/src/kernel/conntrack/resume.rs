//! Makes the client of a lost connection send a segment, which creates the conntrack entry again.
//!
//! The entry is not restored directly, because an operator may have deleted it to apply a new
//! firewall rule. The client's segment passes every rule. It gets its former backend, unless the
//! backends have changed, and is reset otherwise. [`super::reset`] describes the probes.

use std::fs;
use std::time::Duration;

use tokio::time::sleep;

use super::bypassed::{TCP_TIMEOUT_S, delete, deletion, lookup};
use super::constants::*;
use super::eviction::{FlowsError, connection, tcp_info};
use super::losses::LostConnection;
use super::reset::{DELAYS_S, Segment, send_all};
use crate::kernel::Kernel;
use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::netfilter::{Message, Netfilter, attribute, be32};
use crate::state::NetnsKey;

impl Kernel {
    /// Probes the clients until their entries are back. It then resets the servers whose segments can
    /// no longer reach a client.
    ///
    /// # Errors
    ///
    /// The namespace cannot be entered, or the kernel rejects a request.
    pub async fn resume_connections(
        &self,
        ns: &NetnsKey,
        mut lost: Vec<LostConnection>,
    ) -> Result<(), FlowsError> {
        // A client whose port the NAT had changed must not take the port of another, which may be
        // slower to respond. It is probed later, and last in each round.
        lost.sort_by_key(LostConnection::has_changed_port);
        // A router's mark selects the ingress host.
        let keeps_mark = matches!(ns, NetnsKey::Network(_));
        for round in 0..PROBES {
            let probe = move |socket: &mut Netfilter| {
                let lost = still_lost(socket, lost)?;
                let due =
                    lost.iter().filter(|lost| round >= HEAD_START || !lost.has_changed_port());
                send_all(due.map(|connection| {
                    let mark = if keeps_mark { connection.mark } else { 0 };
                    Segment::to_client(connection.before_nat, mark)
                }));
                Ok(lost)
            };
            lost = self.with_conntrack(ns, probe).await?;
            if lost.is_empty() {
                return Ok(());
            }
            sleep(PROBE_INTERVAL).await;
        }
        // On a host, a connection that has kept its port can still continue without a probe.
        if *ns == NetnsKey::Host {
            lost.retain(LostConnection::has_changed_port);
        }
        let lost = self.with_conntrack(ns, |socket| still_lost(socket, lost)).await?;
        self.reset_servers(ns, lost).await
    }

    async fn reset_servers(
        &self,
        ns: &NetnsKey,
        lost: Vec<LostConnection>,
    ) -> Result<(), FlowsError> {
        let with_reset = |lost: LostConnection| (lost, Segment::server_reset(ns, lost.after_nat));
        let mut resets: Vec<_> = lost.into_iter().map(with_reset).collect();
        for delay in DELAYS_S {
            if resets.is_empty() {
                break;
            }
            sleep(Duration::from_secs(delay)).await;
            let send = move |socket: &mut Netfilter| {
                resets.retain(|(lost, _)| {
                    find_entry(socket, lost)
                        .is_ok_and(|entry| !entry.as_deref().is_some_and(is_live))
                });
                send_all(resets.iter().map(|(_, segment)| *segment));
                Ok(resets)
            };
            resets = self.with_conntrack(ns, send).await?;
        }
        Ok(())
    }
}

/// Whether a client has created the entry, as by connecting again from the same port. The entry of an
/// earlier reset has neither a handshake nor DNAT.
fn is_live(entry: &[u8]) -> bool {
    let flags = tcp_info(entry, TCP_CLIENT_FLAGS).unwrap_or_default();
    let status = attribute(entry, STATUS).and_then(be32).unwrap_or_default();
    flags & PICKED_UP == 0 || status & DST_NAT != 0
}

/// The entry that the server's segments would match.
fn find_entry(
    socket: &mut Netfilter,
    lost: &LostConnection,
) -> Result<Option<Vec<u8>>, NetlinkError> {
    match socket.request(&lookup(TCP, lost.after_nat)) {
        Err(error) if error.errno == libc::ENOENT => Ok(None),
        entries => Ok(entries?.pop()),
    }
}

/// The connections that have no entry. It deletes an entry that the server's segment has created,
/// because the NAT would avoid a clash with it by changing the client's port.
fn still_lost(
    socket: &mut Netfilter,
    connections: Vec<LostConnection>,
) -> Result<Vec<LostConnection>, NetlinkError> {
    let timeout_s = established_timeout_s();
    let mut missing = Vec::new();
    for lost in connections {
        if let Some(entry) = find_entry(socket, &lost)?
            && let Some(first) = attribute(&entry, TUPLE_ORIGINAL).and_then(connection)
        {
            if [first.client, first.server] == lost.before_nat {
                mark_established(socket, &lost, &entry, timeout_s)?;
                continue;
            }
            // Any other entry belongs to a client that NAT has given the same port.
            if [first.server, first.client] == lost.after_nat {
                delete(socket, &deletion(TCP, lost.after_nat))?;
            }
        }
        missing.push(lost);
    }
    Ok(missing)
}

/// The server does not answer the client's ACK, and an entry without a reply lasts only 5 minutes.
fn mark_established(
    socket: &mut Netfilter,
    lost: &LostConnection,
    entry: &[u8],
    timeout_s: u32,
) -> Result<(), NetlinkError> {
    let status = attribute(entry, STATUS).and_then(be32).unwrap_or_default();
    if status & ASSURED != 0 || tcp_info(entry, TCP_STATE) != Some(TCP_ESTABLISHED) {
        return Ok(());
    }
    let mut update = Message { kind: NEW, ..lookup(TCP, lost.after_nat) };
    update.body = update.body.put(STATUS, &(status | SEEN_REPLY | ASSURED).to_be_bytes());
    update.body = update.body.put(TIMEOUT, &timeout_s.to_be_bytes());
    match socket.request(&update) {
        // Either error means that the entry was deleted meanwhile.
        Err(error) if ![libc::ENOENT, libc::EBUSY].contains(&error.errno) => Err(error),
        _ => Ok(()),
    }
}

/// The setting of the calling thread's namespace.
fn established_timeout_s() -> u32 {
    let text = fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established");
    text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(TCP_TIMEOUT_S)
}

const PROBES: usize = 5;
/// The rounds in which only the clients that have kept their ports are probed.
const HEAD_START: usize = 2;
/// Linux sends at most one challenge ACK per connection in 500 ms.
const PROBE_INTERVAL: Duration = Duration::from_millis(600);
