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
use sandbox::ResolverFiles;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{keeper_responds, read_inside, sockets};
use crate::diagnostics::why::facts::{DnsFacts, DnsReply, MAX_ADDRESSES, Resolution};
use crate::state::Agent;

/// Whether `text` can be the name in a query.
pub(in crate::diagnostics::why) fn is_dns_name(text: &str) -> bool {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    is_plain && text.len() <= 254 && Name::from_ascii(text).is_ok_and(|name| name.num_labels() > 0)
}

pub(super) async fn look_up(
    agent: &Agent,
    sandbox: &str,
    netns: &Netns,
    pid: Option<u32>,
    name: &str,
) -> (DnsFacts, Resolution) {
    let read =
        read_inside(netns, &READS, move || ResolverFiles::for_namespace(&Netns::current()?, pid))
            .await;
    let unreadable = read.as_ref().err().cloned().map(Resolution::Unreadable);
    let default = || ResolverFiles::parse(&format!("nameserver {}", DNS_ADDRESS.ip()), "");
    let files = read.ok().flatten().unwrap_or_else(default);
    let listed: Vec<_> = files.addresses(name).take(MAX_ADDRESSES).collect();
    if !listed.is_empty() {
        let reply = DnsReply::Addresses(listed);
        return (DnsFacts::Lookup { reply, upstreams: Vec::new() }, Resolution::Hosts);
    }
    if files.servers().first() == Some(&DNS_ADDRESS.ip()) {
        // Query a built-in name as a control. The keeper answers it without the zones or the
        // upstream servers.
        let control =
            query(netns, DNS_ADDRESS, dns::HOST_NAMES[0], RecordType::A, SERVER_TIME).await;
        if !matches!(control, DnsReply::Addresses(_)) {
            let keeper_responds = keeper_responds(agent).await;
            return (DnsFacts::NoResolver { keeper_responds }, Resolution::Direct);
        }
    }
    let begun = Instant::now();
    let (reply, resolution) = search(netns, &files, name).await;
    let is_ours = matches!(resolution, Resolution::Direct | Resolution::Searched(_));
    // A name that `allow_to` denies must not reach the upstream servers.
    let target = agent.dataplane.reconcile.targets().borrow().clone();
    let may_be_denied = target.is_some_and(|target| {
        target.desired.awaiting_identity.contains(sandbox)
            || (target.desired.restricted.contains(sandbox) && matches!(reply, DnsReply::NxDomain))
    });
    let upstreams = match Netns::current() {
        Ok(host) if is_ours && !may_be_denied && (reply.has_failed() || begun.elapsed() > SLOW) => {
            let host = &host;
            let servers = upstreams(agent, sandbox).await.into_iter().take(MAX_UPSTREAMS);
            let ask = |server| async move {
                (server, query(host, server, name, RecordType::A, SERVER_TIME).await)
            };
            join_all(servers.map(ask)).await
        }
        _ => Vec::new(),
    };
    (DnsFacts::Lookup { reply, upstreams }, unreadable.unwrap_or(resolution))
}

/// Tries each candidate name on each server, as a stub resolver does. Without an address, the
/// result is that for `name` itself.
async fn search(netns: &Netns, files: &ResolverFiles, name: &str) -> (DnsReply, Resolution) {
    let begun = Instant::now();
    let mut skipped = Vec::new();
    let mut result = None;
    for candidate in files.candidates(name).into_iter().filter(|candidate| is_dns_name(candidate)) {
        for server in files.servers() {
            if skipped.contains(server) {
                continue;
            }
            let left = STUB_TIME.saturating_sub(begun.elapsed());
            let is_ours = *server == DNS_ADDRESS.ip();
            let may_be_slow = is_ours || files.servers().last() == Some(server);
            let max_wait = if may_be_slow { left } else { left.min(SERVER_TIME) };
            let reply =
                both_families(netns, (*server, DNS_ADDRESS.port()).into(), &candidate, max_wait)
                    .await;
            let is_found = matches!(&reply, DnsReply::Addresses(found) if !found.is_empty());
            let resolution = match skipped.first() {
                Some(dead) if is_found => Resolution::Skipped(*dead),
                _ if !is_ours => Resolution::Foreign(*server),
                _ if is_found && candidate != name => Resolution::Searched(candidate.clone()),
                _ => Resolution::Direct,
            };
            if is_found {
                return (reply, resolution);
            }
            if reply == DnsReply::NoResponse {
                skipped.push(*server);
            }
            let is_final = !reply.has_failed();
            if result.is_none() || (candidate == name && (is_final || is_ours)) {
                result = Some((reply, resolution));
            }
            if is_final {
                break;
            }
        }
    }
    result.unwrap_or((DnsReply::NoResponse, Resolution::Direct))
}

async fn both_families(
    netns: &Netns,
    server: SocketAddr,
    name: &str,
    max_wait: Duration,
) -> DnsReply {
    let [v4, v6] =
        [RecordType::A, RecordType::AAAA].map(|kind| query(netns, server, name, kind, max_wait));
    match tokio::join!(v4, v6) {
        (DnsReply::Addresses(v4), DnsReply::Addresses(v6)) => {
            DnsReply::Addresses([v4, v6].concat())
        }
        (_, DnsReply::Addresses(v6)) if !v6.is_empty() => DnsReply::Addresses(v6),
        (v4, _) => v4,
    }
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
    if let Some(set) =
        [&view.upstreams, &zones.upstreams].iter().find(|upstreams| !upstreams.servers.is_empty())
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
        let socket = sockets::udp(netns, server, None).await.ok()?;
        let mut response = None;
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
            response.answers.iter().filter_map(|record| record.data.ip_addr()).collect(),
        ),
        ResponseCode::NXDomain => DnsReply::NxDomain,
        code => DnsReply::Error(code.into()),
    }
}

/// Limits the threads that read sandboxes' files, which can block indefinitely.
static READS: Semaphore = Semaphore::const_new(16);
/// The default timeout of a stub resolver (`resolv.conf(5)`).
const STUB_TIME: Duration = Duration::from_secs(5);
const SERVER_TIME: Duration = Duration::from_millis(1500);
/// A look-up that takes longer than this may have waited for a dead upstream server.
const SLOW: Duration = Duration::from_millis(200);
const MAX_UPSTREAMS: usize = 8;
