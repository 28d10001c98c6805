//! Receives nftables notifications, and tells overlayd's tables from those of other programs.
//!
//! [`RulesetNotices`] reports changes that other firewalls make in the host namespace.
//! `iptables-legacy` does not use nftables and sends no notifications.

use std::io;

use netlink_sys::{AsyncSocketExt, TokioSocket};
use nft::TABLE;
use tracing::warn;

use crate::kernel::Kernel;
use crate::kernel::netlink::notifications::{HEADERS_BYTES, is_usable, listen_to_others};
use crate::kernel::netns::Netns;
use crate::state::NetnsKey;

/// Signals that another program may have changed the host's nftables ruleset.
#[derive(Debug)]
pub struct RulesetNotices {
    socket: Option<Socket>,
    buffer: Vec<u8>,
}

struct Socket(TokioSocket);

impl std::fmt::Debug for Socket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Socket")
    }
}

impl RulesetNotices {
    /// Waits for the next change, or forever if notifications are unavailable. Cancel-safe.
    pub async fn changed(&mut self) {
        let Some(Socket(socket)) = &self.socket else { return std::future::pending().await };
        loop {
            self.buffer.clear();
            match socket.recv(&mut self.buffer).await {
                Ok(()) if concerns(&self.buffer, TableOwner::Others) => return,
                Ok(()) => {}
                // Notifications were lost, so assume a change.
                read @ Err(_) if is_usable(&read) => return,
                Err(error) => {
                    warn!(%error, "stopped receiving nftables notifications");
                    self.socket = None;
                    return;
                }
            }
        }
    }
}

impl Kernel {
    /// Subscribes to changes that other programs make to the host's nftables ruleset.
    pub async fn ruleset_notices(&self) -> RulesetNotices {
        let socket = match self.open(&NetnsKey::Host) {
            Ok(host) => listen_to_rules(&host).await,
            Err(error) => Err(io::Error::other(error)),
        };
        let socket = socket
            .inspect_err(|error| warn!(%error, "cannot subscribe to nftables notifications"))
            .ok();
        RulesetNotices { socket: socket.map(Socket), buffer: Vec::with_capacity(BUFFER_BYTES) }
    }
}

/// Opens a socket for a namespace's nftables notifications. Our own would cause a wakeup per
/// sandbox, and a burst would overflow the socket and force a full read.
pub(crate) async fn listen_to_rules(ns: &Netns) -> io::Result<TokioSocket> {
    listen_to_others(ns, NFTABLES_GROUP, Vec::new()).await
}

/// Which program a table belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableOwner {
    Ours,
    Others,
}

/// Whether a datagram concerns a table of `owner`. Returns `true` for a malformed datagram.
pub(crate) fn concerns(datagram: &[u8], owner: TableOwner) -> bool {
    let is_wanted = |attributes: &[u8]| is_ours(attributes) == (owner == TableOwner::Ours);
    let mut rest = datagram;
    while let Some((head, _)) = rest.split_at_checked(HEADERS_BYTES) {
        let len = u32::from_ne_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let kind = u16::from_ne_bytes([head[4], head[5]]);
        let Some(message) = rest.get(..len).filter(|message| message.len() >= HEADERS_BYTES) else {
            return true;
        };
        // Each transaction ends with a generation message, which names no table.
        if kind != NEW_GENERATION && is_wanted(&message[HEADERS_BYTES..]) {
            return true;
        }
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    false
}

/// Whether the attributes describe an object in our table. For every object type, attribute 1 is
/// the table's name (`linux/netfilter/nf_tables.h` NFTA_TABLE_NAME, NFTA_CHAIN_TABLE,
/// NFTA_RULE_TABLE, …).
fn is_ours(attributes: &[u8]) -> bool {
    let mut rest = attributes;
    while let Some((head, _)) = rest.split_at_checked(4) {
        let len = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let kind = u16::from_ne_bytes([head[2], head[3]]);
        let Some(value) = rest.get(4..len) else { return false };
        if kind == TABLE_NAME {
            return value.strip_suffix(&[0]) == Some(TABLE.as_bytes());
        }
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    false
}

/// `linux/netfilter/nfnetlink.h` NFNLGRP_NFTABLES
pub(super) const NFTABLES_GROUP: u32 = 7;
/// NFNL_SUBSYS_NFTABLES (10) with NFT_MSG_NEWGEN (15).
pub(super) const NEW_GENERATION: u16 = 10 << 8 | 15;
const TABLE_NAME: u16 = 1;
/// The size of the receive buffer, which exceeds the maximum size of a notification
/// (`linux/netlink.h` NLMSG_GOODSIZE).
const BUFFER_BYTES: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u16, table: &str) -> Vec<u8> {
        let value = [table.as_bytes(), &[0]].concat();
        let mut attribute = u16::try_from(value.len() + 4).expect("short").to_ne_bytes().to_vec();
        attribute.extend(TABLE_NAME.to_ne_bytes());
        attribute.extend(value);
        attribute.resize(attribute.len().next_multiple_of(4), 0);
        let len = u32::try_from(HEADERS_BYTES + attribute.len()).expect("short");
        let mut message = len.to_ne_bytes().to_vec();
        message.extend(kind.to_ne_bytes());
        message.resize(HEADERS_BYTES, 0);
        message.extend(attribute);
        message
    }

    #[test]
    fn notifications_identify_the_table_owner() {
        let rule = 10 << 8 | 6;
        let (ours, theirs) = (message(rule, "overlayd"), message(rule, "filter"));
        let generation = message(NEW_GENERATION, "");
        let classified = |datagram: &[u8]| {
            (concerns(datagram, TableOwner::Ours), concerns(datagram, TableOwner::Others))
        };
        assert_eq!(classified(&[ours.clone(), generation.clone()].concat()), (true, false));
        assert_eq!(classified(&[theirs.clone(), generation.clone()].concat()), (false, true));
        assert_eq!(classified(&[theirs, ours.clone(), generation].concat()), (true, true));
        assert_eq!(classified(&message(rule, "overlayd-user")), (false, true));
        assert_eq!(
            classified(&ours[..ours.len() - 1]),
            (true, true),
            "what is cut may be anything"
        );
        assert_eq!(classified(&[]), (false, false));
    }
}
