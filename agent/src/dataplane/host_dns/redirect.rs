//! Moves existing UDP flows to the redirect of the host's default DNS address.
//!
//! NAT rules see only the first packet of a flow. A client that sent a query while the rule was
//! missing (at boot, or after a flush of the ruleset) would bypass the redirect for as long as it
//! keeps using its socket.

use std::net::SocketAddr;

use api::error::Chain;
use keeper::{HOST_DNS_ADDRESS, HOST_DNS_LISTEN_ADDRESS};
use overlay::kernel::Kernel;
use overlay::{Flow, NetnsKey};
use tracing::warn;
use types::spec::Protocol;

use crate::dataplane::reconcile::Handle;

/// Deletes the conntrack entries that bypass the redirect, whenever the redirect rule may have been
/// missing. Returns at once if `listen` is not the default address.
pub(super) async fn follow(listen: SocketAddr, kernel: &Kernel, reconcile: &Handle) {
    if listen != HOST_DNS_ADDRESS {
        return;
    }
    let at_start = async {
        // The handle owns the sender, so this cannot fail.
        let _ = reconcile.statuses().wait_for(|status| status.in_sync).await;
        evict(kernel).await;
    };
    let after_repairs = async {
        loop {
            reconcile.host_table_written().await;
            evict(kernel).await;
        }
    };
    tokio::join!(at_start, after_repairs);
}

async fn evict(kernel: &Kernel) {
    if let Err(error) = kernel.evict_flows(&NetnsKey::Host, bypasses_redirect).await {
        warn!(error = %Chain(&error), "cannot delete conntrack entries of the host's DNS server");
    }
}

fn bypasses_redirect(flow: &Flow) -> bool {
    let is = |at: SocketAddr, ip, port| (at.ip(), Some(at.port())) == (ip, port);
    flow.protocol == Protocol::Udp.number()
        && is(HOST_DNS_ADDRESS, flow.destination, flow.port)
        && !is(HOST_DNS_LISTEN_ADDRESS, flow.reply_address, flow.reply_port)
}
