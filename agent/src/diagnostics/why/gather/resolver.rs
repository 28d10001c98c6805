//! Resolves a name as a sandbox does. If the look-up fails or is slow, this module queries the
//! keeper or the upstream servers to find the cause.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dns::server::ResolvConf;
use futures_util::future::join_all;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use keeper::DNS_ADDRESS;
use overlay::kernel::netns::Netns;
use tokio::time::timeout;

use super::{keeper_responds, sockets};
use crate::diagnostics::why::facts::{DnsFacts, DnsReply};
use crate::state::Agent;

/// Whether `text` can be the name in a query.
pub(in crate::diagnostics::why) fn is_dns_name(text: &str) -> bool {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    is_plain && text.len() <= 254 && Name::from_ascii(text).is_ok_and(|name| name.num_labels() > 0)
}

pub(super) async fn look_up(agent: &Agent, sandbox: &str, netns: &Netns, name: &str) -> DnsFacts {
    // Query a built-in name as a control. The keeper answers it without the zones or the upstream
    // servers.
    let control = query(netns, DNS_ADDRESS, dns::HOST_NAMES[0], RecordType::A, SERVER_TIME).await;
    if !matches!(control, DnsReply::Addresses(_)) {
        return DnsFacts::NoResolver { keeper_responds: keeper_responds(agent).await };
    }
    let begun = Instant::now();
    let [v4, v6] = [RecordType::A, RecordType::AAAA]
        .map(|kind| query(netns, DNS_ADDRESS, name, kind, STUB_TIME));
    let reply = match tokio::join!(v4, v6) {
        (DnsReply::Addresses(v4), DnsReply::Addresses(v6)) => {
            DnsReply::Addresses([v4, v6].concat())
        }
        (_, DnsReply::Addresses(v6)) if !v6.is_empty() => DnsReply::Addresses(v6),
        (v4, _) => v4,
    };
    let has_failed = matches!(reply, DnsReply::Error(_) | DnsReply::NoResponse);
    let upstreams = match Netns::current() {
        Ok(host) if has_failed || begun.elapsed() > SLOW => {
            let host = &host;
            let servers = upstreams(agent, sandbox).await.into_iter().take(MAX_UPSTREAMS);
            let ask = |server| async move {
                (server, query(host, server, name, RecordType::A, SERVER_TIME).await)
            };
            join_all(servers.map(ask)).await
        }
        _ => Vec::new(),
    };
    DnsFacts::Lookup { reply, upstreams }
}

/// The servers to which the keeper forwards a sandbox's queries.
async fn upstreams(agent: &Agent, sandbox: &str) -> Vec<SocketAddr> {
    let Some(target) = agent.dataplane.reconcile.targets().borrow().clone() else {
        return Vec::new();
    };
    let zones = &target.desired.zones;
    let Some(view) = zones.sandboxes.get(sandbox).filter(|view| view.forward) else {
        return Vec::new();
    };
    if let Some(set) = [&view.upstreams, &zones.upstreams].iter().find(|it| !it.servers.is_empty())
    {
        return set.servers.clone();
    }
    let servers = ResolvConf::read("/etc/resolv.conf").servers;
    servers.into_iter().filter(|server| server.ip() != DNS_ADDRESS.ip()).collect()
}

async fn query(
    netns: &Netns,
    server: SocketAddr,
    name: &str,
    kind: RecordType,
    max_wait: Duration,
) -> DnsReply {
    let ask = async {
        let mut request = Message::new(rand::random(), MessageType::Query, OpCode::Query);
        request.metadata.recursion_desired = true;
        request.add_query(Query::query(Name::from_ascii(name).ok()?, kind));
        let (socket, mut response) = (sockets::udp(netns, server).await.ok()?, None);
        let is_reply = |packet: &[u8]| {
            let parsed = Message::from_vec(packet).ok();
            response = parsed.filter(|response| response.metadata.id == request.metadata.id);
            response.is_some()
        };
        sockets::exchange(&socket, &request.to_vec().ok()?, is_reply).await.ok()?;
        response
    };
    let Ok(Some(response)) = timeout(max_wait, ask).await else { return DnsReply::NoResponse };
    match response.metadata.response_code {
        ResponseCode::NoError => DnsReply::Addresses(
            response.answers.iter().filter_map(|it| it.data.ip_addr()).collect(),
        ),
        ResponseCode::NXDomain => DnsReply::NxDomain,
        code => DnsReply::Error(code.into()),
    }
}

/// The default timeout of a stub resolver (`resolv.conf(5)`).
const STUB_TIME: Duration = Duration::from_secs(5);
const SERVER_TIME: Duration = Duration::from_millis(1500);
/// A look-up that takes longer than this may have waited for a dead upstream server.
const SLOW: Duration = Duration::from_millis(200);
const MAX_UPSTREAMS: usize = 8;
