//! `overlayd service forward`: forwards a loopback port to a replica.
//!
//! The replica's own agent makes the last connection. On another host, it is asked through SSH, so
//! the manager role alone gives no access.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::rc::Rc;

use api::client::Client;
use api::error::Failure;
use api::types::{Backend, Node};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

use super::cluster::Cluster;
use super::fleet::{check_names, is_down};
use super::status::backends::BackendReplicas;
use super::target::Target;
use crate::host::link::Connector;
use crate::host::shell::failed;
use crate::host::tunnel::Tunnel;
use crate::output::Output;
use crate::supervisor::supervise;

/// Further clients wait. Each connection uses up to five of the usual 1,024 file descriptors.
const MAX_CONNECTIONS: usize = 128;

struct Forwarder<'a> {
    client: &'a Client,
    cluster: Cluster<'a>,
    target: &'a Target,
    port: u16,
    connector: Rc<Connector>,
    /// The tunnels by node ID.
    tunnels: Mutex<BTreeMap<String, Rc<Tunnel<'a>>>>,
    /// The endpoint of the last connection. A client's connections often belong together, as
    /// PostgreSQL's cancel requests do.
    current: RefCell<String>,
    /// The replicas, as they were when the service had the backends with these IDs.
    replicas: Mutex<(BTreeSet<String>, Rc<BackendReplicas>)>,
}

/// Listens on `local_port` of 127.0.0.1, prints that address, and forwards each connection to `port`
/// of a replica. A connection that fails causes only a warning.
///
/// # Errors
/// The local port cannot be used, or no replica can be reached at the start.
pub async fn forward(
    client: &Client,
    target: &Target,
    local_port: u16,
    port: u16,
    output: Output<'_>,
) -> Result<!, Failure> {
    check_names(&target.ssh, &client.nodes().await?)?;
    let cluster = Cluster::new(client, &target.project, output);
    let connector = Connector::new(cluster.dialer.clone());
    let (tunnels, current, replicas) = Default::default();
    let forwarder =
        Forwarder { client, cluster, target, port, connector, tunnels, current, replicas };
    supervise(output, forwarder.serve(local_port)).await
}

impl<'a> Forwarder<'a> {
    async fn serve(&self, local_port: u16) -> Result<!, Failure> {
        let output = self.cluster.output;
        let hint = format!("name another local port, or use 0:{} for a free one", self.port);
        let cannot = failed(format!("cannot listen on 127.0.0.1:{local_port}"), &hint);
        let listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, local_port)).await.map_err(&cannot)?;
        self.tunnel(self.choose().await?.1).await?;
        output.answer(&listener.local_addr().map_err(&cannot)?.to_string());
        let mut connections = FuturesUnordered::new();
        loop {
            // cancel-safe: `accept` loses no client, and the connections live outside of the loop
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    connections.push(self.forward(accepted.map_err(&cannot)?.0));
                }
                Some(result) = connections.next() => {
                    result.unwrap_or_else(|failure| output.warn(&failure));
                }
            }
        }
    }

    async fn forward(&self, mut stream: TcpStream) -> Result<(), Failure> {
        // Without the option, the connection is only slower.
        let _ = stream.set_nodelay(true);
        let (backend, node) = self.choose().await?;
        if let Some(tunnel) = self.tunnel(node).await? {
            return tunnel.forward(stream, &backend.id, self.port).await;
        }
        let mut server = self.client.connect(&backend.id, self.port).await?;
        // Either side may reset its connection.
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut server).await;
        Ok(())
    }

    /// Chooses the replica for a new connection. One that gets no traffic may have stale data, so
    /// only `--node` or its name selects it.
    async fn choose(&self) -> Result<(Backend, Node), Failure> {
        let Self { cluster, target, port, .. } = self;
        let Some(detail) = cluster.service(&target.service).await? else {
            return Err(Failure::new(format!("{target} is on no overlayd network")).hint(
                "forward the service whose network it shares, or its host's port with `ssh -L`",
            ));
        };
        let mut nodes = target.select(cluster.retry(|| cluster.agent.nodes()).await?)?;
        nodes.retain(|node| !is_down(node) && !target.ssh.skipped.contains(&node.name));
        let mut backends = detail.serving;
        let replicas = self.replicas(&backends).await?;
        if let Some(selector) = &target.replica {
            backends.retain(|backend| replicas.is_selected(backend, selector));
        }
        let candidates = backends.into_iter().filter_map(|backend| {
            let node = nodes.iter().find(|node| node.name == backend.node)?;
            (backend.ready || target.is_explicit()).then_some((backend, node))
        });
        let best = candidates.max_by_key(|(backend, node)| {
            (backend.ready, backend.id == *self.current.borrow(), node.this)
        });
        let (backend, node) = best.ok_or_else(|| target.has_no("ready replica"))?;
        if self.current.replace(backend.id.clone()) != backend.id {
            let name = replicas.name(&backend).map_or(backend.name.clone(), |own| own.to_string());
            let node = &backend.node;
            cluster.output.explain(&format!("forwarding to port {port} of {name} on {node}"));
        }
        Ok((backend, node.clone()))
    }

    /// The replicas of the service's `backends`. They are read again when those have changed, and
    /// while the named replica is not among them, because its host may have been unreadable.
    async fn replicas(&self, backends: &[Backend]) -> Result<Rc<BackendReplicas>, Failure> {
        let Target { project, service, replica, .. } = self.target;
        let mut ssh = self.target.ssh.clone();
        // A name that is only printed is not worth a login.
        if replica.is_none() {
            ssh.skipped.extend(backends.iter().map(|backend| backend.node.clone()));
        }
        let mut known = self.replicas.lock().await;
        let ids = BTreeSet::from_iter(backends.iter().map(|backend| backend.id.clone()));
        let is_missing = replica.as_ref().is_some_and(|selector| {
            !backends.iter().any(|backend| known.1.is_selected(backend, selector))
        });
        if known.0 != ids || is_missing {
            let read =
                BackendReplicas::read(self.client, project, service, &ssh, self.cluster.output);
            *known = (ids, Rc::new(Box::pin(read).await?));
        }
        Ok(known.1.clone())
    }

    /// Returns the tunnel to a node, or `None` for the agent's own.
    async fn tunnel(&self, node: Node) -> Result<Option<Rc<Tunnel<'a>>>, Failure> {
        let (mut tunnels, id) = (self.tunnels.lock().await, node.id.clone());
        if !node.this && !tunnels.contains_key(&id) {
            let tunnel = Tunnel::open(self.connector.clone(), node, &self.target.ssh).await?;
            tunnels.insert(id.clone(), Rc::new(tunnel));
        }
        Ok(tunnels.get(&id).cloned())
    }
}
