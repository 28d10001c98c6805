//! A stub resolver for the agent's own lookups, on hickory-resolver.
//!
//! It asks the servers of the [`Forwarder`](super::Forwarder) in the same order, so that the agent
//! resolves what sandboxes resolve. Each server has its own hickory resolver, because hickory's pool
//! stops at a server that refuses, and spends the whole timeout on one that does not respond.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either, select};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use hickory_resolver::config::{
    ConnectionConfig, NameServerConfig, ProtocolConfig, ResolveHosts, ResolverConfig,
};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::tcp::TcpClientStream;
use hickory_resolver::net::udp::UdpClientStream;
use hickory_resolver::net::xfer::DnsExchange;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::{ConnectionProvider, PoolContext, Resolver};
use parking_lot::Mutex;
use tokio::time::timeout;
use tracing::debug;

use super::resolv_conf::{Options, ResolvConf};
use super::upstream::Timers;
use crate::zone::Upstreams;

/// Resolves external names through the configured upstreams, or through those of the host.
pub struct StubResolver {
    upstreams: Upstreams,
    resolv_conf: PathBuf,
    timers: Timers,
    /// The servers with their caches, and the configuration that they were built from.
    current: Mutex<Option<(ResolvConf, Arc<[NameServer]>)>>,
}

/// One upstream server.
struct NameServer {
    /// The resolver with EDNS, if that is configured, and then the one without.
    resolvers: Vec<Resolver<Connector>>,
}

enum Reply {
    Addresses(Vec<IpAddr>),
    NoSuchName,
    Failed,
}

/// Connects to one server. hickory's own configuration has no place for the interface of a
/// link-local address.
#[derive(Clone)]
struct Connector {
    server: SocketAddr,
    runtime: TokioRuntimeProvider,
}

impl StubResolver {
    /// Creates a resolver that uses `/etc/resolv.conf` if `upstreams` is empty.
    pub fn new(upstreams: Upstreams, timers: Timers) -> Self {
        Self { upstreams, resolv_conf: ResolvConf::PATH.into(), timers, current: Mutex::default() }
    }

    /// The IPv4 and IPv6 addresses of a name. `None` for a family whose lookup fails.
    pub async fn addresses(&self, name: &str) -> [Option<Vec<IpAddr>>; 2] {
        let Ok(mut name) = Name::from_ascii(name) else { return [None, None] };
        name.set_fqdn(true);
        let servers = self.servers();
        let timers = self.timers;
        let lookup = async |kind| {
            let reply = ask_in_order(&servers, &name, kind, timers.head_start);
            match timeout(timers.timeout, reply).await {
                Ok(Reply::Addresses(found)) => Some(found),
                _ => None,
            }
        };
        tokio::join!(lookup(RecordType::A), lookup(RecordType::AAAA)).into()
    }

    /// The servers, which are rebuilt when `resolv.conf` changes.
    fn servers(&self) -> Arc<[NameServer]> {
        let conf = ResolvConf::for_upstreams(&self.upstreams, &self.resolv_conf);
        let mut current = self.current.lock();
        current.take_if(|(built_from, _)| *built_from != conf);
        let build = || {
            let server = |address| NameServer::new(address, conf.options, self.timers.timeout);
            (conf.clone(), conf.usable_servers().map(server).collect())
        };
        current.get_or_insert_with(build).1.clone()
    }
}

/// Asks the first server, and the others once it has failed or used up its head start. A later
/// server can overrule a slow one only with a positive answer.
fn ask_in_order<'a>(
    servers: &'a [NameServer],
    name: &'a Name,
    kind: RecordType,
    head_start: Duration,
) -> BoxFuture<'a, Reply> {
    Box::pin(async move {
        let Some((first, others)) = servers.split_first() else { return Reply::Failed };
        let mut first = pin!(first.ask(name, kind));
        let others = ask_in_order(others, name, kind, head_start);
        let earliest = match timeout(head_start, &mut first).await {
            Ok(reply) => Either::Left((reply, others)),
            Err(_) => select(first, others).await,
        };
        match earliest {
            Either::Left((Reply::Failed, others)) => others.await,
            Either::Left((reply, _)) | Either::Right((reply @ Reply::Addresses(_), _)) => reply,
            Either::Right((_, first)) => first.await,
        }
    })
}

impl NameServer {
    fn new(server: SocketAddr, options: Options, timeout: Duration) -> Self {
        let resolver = |edns| {
            let config = if options.tcp_only {
                NameServerConfig::tcp(server.ip())
            } else {
                NameServerConfig::udp_and_tcp(server.ip())
            };
            let connector = Connector { server, runtime: TokioRuntimeProvider::default() };
            let config = ResolverConfig::from_name_servers(vec![config]);
            let mut builder = Resolver::builder_with_config(config, connector);
            let settings = builder.options_mut();
            settings.edns0 = edns;
            settings.timeout = timeout;
            settings.attempts = 0;
            settings.use_hosts_file = ResolveHosts::Never;
            // hickory's own choice could take a port outside the host's ephemeral range.
            settings.os_port_selection = true;
            builder.build().inspect_err(|error| debug!(%server, %error, "unusable DNS server")).ok()
        };
        let modes = options.edns.then_some(true).into_iter().chain([false]);
        Self { resolvers: modes.filter_map(resolver).collect() }
    }

    async fn ask(&self, name: &Name, kind: RecordType) -> Reply {
        for resolver in &self.resolvers {
            return match resolver.lookup(name.clone(), kind).await {
                Ok(lookup) => {
                    let records = lookup.answers().iter();
                    Reply::Addresses(records.filter_map(|record| record.data.ip_addr()).collect())
                }
                Err(NetError::Dns(DnsError::NoRecordsFound(empty))) => {
                    let is_referral = empty.ns.is_some() && empty.soa.is_none();
                    match empty.response_code {
                        ResponseCode::NXDomain => Reply::NoSuchName,
                        _ if is_referral => Reply::Failed,
                        _ => Reply::Addresses(Vec::new()),
                    }
                }
                // The server may not know EDNS (RFC 6891, section 6.2.2).
                Err(NetError::Dns(DnsError::ResponseCode(
                    ResponseCode::FormErr | ResponseCode::NotImp,
                ))) => continue,
                Err(error) => {
                    debug!(%name, %error, "DNS lookup failed");
                    Reply::Failed
                }
            };
        }
        Reply::Failed
    }
}

impl ConnectionProvider for Connector {
    type Conn = DnsExchange<TokioRuntimeProvider>;
    type FutureConn = BoxFuture<'static, Result<Self::Conn, NetError>>;
    type RuntimeProvider = TokioRuntimeProvider;

    fn new_connection(
        &self,
        _: IpAddr,
        config: &ConnectionConfig,
        context: &PoolContext,
    ) -> Result<Self::FutureConn, NetError> {
        let Self { server, runtime } = self.clone();
        let options = &context.options;
        if config.protocol == ProtocolConfig::Tcp {
            let limit = Some(options.max_active_requests);
            let exchange = TcpClientStream::exchange(server, None, options.timeout, limit, runtime);
            return Ok(exchange.boxed());
        }
        let stream = UdpClientStream::builder(server, runtime)
            .with_timeout(Some(options.timeout))
            .with_os_port_selection(options.os_port_selection);
        Ok(async { Ok(stream.exchange()) }.boxed())
    }

    fn runtime_provider(&self) -> &TokioRuntimeProvider {
        &self.runtime
    }
}

impl std::fmt::Debug for StubResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StubResolver").field("upstreams", &self.upstreams).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn servers_are_kept_until_resolv_conf_changes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let resolver = StubResolver {
            resolv_conf: file.path().into(),
            ..StubResolver::new(Upstreams::default(), Timers::default())
        };
        fs::write(&file, "nameserver 127.0.0.11\n").unwrap();
        assert!(resolver.servers().is_empty());
        fs::write(&file, "nameserver 192.0.2.1\nnameserver 192.0.2.2\n").unwrap();
        assert_eq!(resolver.servers().len(), 2);
        assert!(Arc::ptr_eq(&resolver.servers(), &resolver.servers()));
    }
}
