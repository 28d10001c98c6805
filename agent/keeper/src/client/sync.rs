//! Tracks the keeper's current state, and sends the requests that bring it to the intent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use api::error::Chain;
use dns::ZonesChange;
use dns::server::Sockets;
use imbl::OrdMap;
use overlay::kernel::netns::Netns;
use tokio::time::Instant;
use types::Diff;

use super::ports::Ports;
use super::{
    ClientError, ENCRYPTED, EarlySockets, HUB, HostNames, KeeperIntent, RECHECK_INTERVAL, request,
};
use crate::file_id::FileId;
use crate::frames::Frames;
use crate::message::{self, LifetimesChange, Request};
use crate::{ended, sockets};

/// The keeper's state, according to the requests that it has acknowledged.
pub(super) struct SyncState {
    /// The last intent whose zones and lifetimes were sent; `None` before the first.
    pub(super) last_sent: Option<Arc<KeeperIntent>>,
    /// The last intent whose tunnels were applied; `None` if that failed.
    pub(super) carried: Option<Arc<KeeperIntent>>,
    /// The last intent whose link to the hub was applied; `None` if that failed.
    pub(super) hub: Option<Arc<KeeperIntent>>,
    pub(super) serving: OrdMap<String, FileId>,
    pub(super) early_sockets: EarlySockets,
    /// When to check again that the served sandboxes are still in the same namespaces.
    pub(super) recheck_at: Instant,
    /// Why the host's DNS server is not running.
    pub(super) host: Option<String>,
    pub(super) ports: Ports,
    /// During an upgrade, the connection to the old keeper, which runs the encrypted networks until
    /// it exits.
    pub(super) predecessor: Option<Frames>,
}

impl SyncState {
    /// Applies an intent to the keeper. Returns the sandboxes that failed, with their errors.
    pub(super) async fn bring_to(
        &mut self,
        frames: &mut Frames,
        intent: Arc<KeeperIntent>,
    ) -> Result<BTreeMap<String, ClientError>, ClientError> {
        // Send the zones first, so that a new sandbox's first query can be answered.
        let change = match &self.last_sent {
            Some(old) if Arc::ptr_eq(&old.zones, &intent.zones) => ZonesChange::default(),
            Some(old) => ZonesChange::between(&old.zones, &intent.zones),
            None => ZonesChange::whole(&intent.zones),
        };
        // An empty change is sent too: the reply shows that the keeper is responsive.
        request(frames, &Request::Zones(change), &[]).await?;
        self.bring_domain(frames, intent.host.as_deref()).await?;
        let lifetimes = self.last_sent.as_deref().map(|old| &old.lifetimes);
        let lifetimes = LifetimesChange::between(lifetimes, &intent.lifetimes);
        if !lifetimes.is_empty() {
            request(frames, &Request::Lifetimes(lifetimes), &[]).await?;
        }
        let before = self.last_sent.replace(intent.clone());
        // For a new intent, check only the sandboxes that changed, unless a full check is due.
        let before = before.filter(|before| *before != intent && Instant::now() < self.recheck_at);
        if before.is_none() {
            self.recheck_at = Instant::now() + RECHECK_INTERVAL;
        }

        let mut failures = BTreeMap::new();
        match self.bring_hub(frames, &intent).await {
            Err(error @ ClientError::Refused { .. }) => _ = failures.insert(HUB.to_owned(), error),
            result => result?,
        }
        // Tunnels precede sandboxes: after a keeper restart, encrypted traffic is down until the
        // tunnel configuration is sent.
        if self.carried.as_ref().is_none_or(|carried| carried.tunnels != intent.tunnels) {
            self.carried = None;
            let keeper = self.predecessor.as_mut().unwrap_or(&mut *frames);
            match request(keeper, &Request::Tunnels(intent.tunnels.clone()), &[]).await {
                Ok(()) => self.carried = Some(intent.clone()),
                Err(error @ ClientError::Refused { .. }) => {
                    failures.insert(ENCRYPTED.to_owned(), error);
                }
                Err(error) => return Err(error),
            }
        }

        let mut places: BTreeMap<String, (&Path, ServerKind)> = BTreeMap::new();
        let none = OrdMap::new();
        let changed =
            || before.as_ref().map_or(&none, |old| &old.sandboxes).changed(&intent.sandboxes);
        let sandboxes = changed().filter_map(|(name, [_, at])| Some((name, at?)));
        places.extend(
            sandboxes.map(|(name, at)| (name.clone(), (at.as_path(), ServerKind::SandboxDns))),
        );
        let networks = intent.networks.iter();
        places.extend(
            networks
                .map(|(vni, at)| (message::network(*vni), (at.as_path(), ServerKind::Liveness))),
        );
        let host = intent.host.as_ref().map(|host| host.bind_address());
        let host = host.map(|at| (message::host(at), at));
        let own = Path::new(message::HOST_NETNS);
        places.extend(host.iter().map(|(name, at)| (name.clone(), (own, ServerKind::Host(*at)))));
        let is_wanted = |name| intent.sandboxes.contains_key(name) || places.contains_key(name);
        let listen = |intent: &KeeperIntent| intent.host.as_ref().map(|host| host.listen);
        let mut gone: Vec<_> = changed().map(|(name, _)| name.clone()).collect();
        if before
            .as_ref()
            .is_none_or(|old| old.networks != intent.networks || listen(old) != listen(&intent))
        {
            gone = self.serving.keys().cloned().collect();
        }
        for name in &gone {
            if !is_wanted(name) {
                self.drop(frames, name).await?;
            }
        }
        for (name, (netns, answers)) in &places {
            // A `stat` is much cheaper than opening the namespace.
            if FileId::of(netns).is_ok_and(|id| self.serving.get(name) == Some(&id)) {
                continue;
            }
            let opened = match Netns::open(netns) {
                Ok(opened) => opened,
                Err(error) => {
                    // The namespace is unmounted or not mounted yet. Existing sockets stay until
                    // the intent drops the sandbox.
                    failures.insert(name.clone(), error.into());
                    continue;
                }
            };
            let id = FileId::of_open(&opened).map_err(ClientError::Open)?;
            self.drop(frames, name).await?;
            let both = |s: Sockets| vec![s.udp.into(), s.tcp.into()];
            let sockets = match answers {
                ServerKind::SandboxDns => {
                    self.early_sockets.take_or_open(name, &opened).await.map(both)
                }
                ServerKind::Liveness => ended::open(&opened).await.map(|udp| vec![udp.into()]),
                ServerKind::Host(at) => sockets::open_here(*at),
            };
            let served = match sockets {
                Ok(sockets) => self.serve(frames, name, netns, id, &sockets).await,
                Err(error) => Err(ClientError::Open(error)),
            };
            match served {
                Ok(()) => {}
                Err(error @ (ClientError::Open(_) | ClientError::Refused { .. })) => {
                    failures.insert(name.clone(), error);
                }
                Err(error) => return Err(error),
            }
        }
        // Report a failure of the host's DNS server separately. Another program may have its port,
        // which is not a keeper failure.
        let refused = host.and_then(|(name, _)| failures.remove(&name));
        self.host = refused.map(|error| Chain(&error).to_string());
        if !failures.is_empty() {
            self.recheck_at = Instant::now();
        }
        self.ports.bring_to(frames, &intent.ports).await?;
        Ok(failures)
    }

    /// Sends the configuration of the link to the hub, if it has changed.
    async fn bring_hub(
        &mut self,
        frames: &mut Frames,
        intent: &Arc<KeeperIntent>,
    ) -> Result<(), ClientError> {
        if self.hub.as_ref().is_some_and(|applied| applied.hub == intent.hub) {
            return Ok(());
        }
        self.hub = None;
        let keeper = self.predecessor.as_mut().unwrap_or(frames);
        request(keeper, &Request::Hub(intent.hub.clone()), &[]).await?;
        self.hub = Some(intent.clone());
        Ok(())
    }

    /// Sends the changes to the records and settings of the host's DNS server.
    async fn bring_domain(
        &mut self,
        frames: &mut Frames,
        host: Option<&HostNames>,
    ) -> Result<(), ClientError> {
        let Some(host) = host else { return Ok(()) };
        let old = self.last_sent.as_ref().and_then(|old| old.host.as_deref());
        let zones = match old {
            Some(old) if std::ptr::eq(old, host) => return Ok(()),
            Some(old) => ZonesChange::between(&old.zones, &host.zones),
            None => ZonesChange::whole(&host.zones),
        };
        let is_same = old.is_some_and(|old| old.settings == host.settings);
        let settings = (!is_same).then(|| host.settings.clone());
        if zones.is_empty() && settings.is_none() {
            return Ok(());
        }
        request(frames, &Request::Domain { zones, settings }, &[]).await
    }

    pub(super) fn carried(&self) -> BTreeSet<u32> {
        let tunnels = self.carried.as_ref().and_then(|carried| carried.tunnels.as_ref());
        tunnels.into_iter().flat_map(|tunnels| tunnels.networks.keys().copied()).collect()
    }

    async fn serve(
        &mut self,
        frames: &mut Frames,
        sandbox: &str,
        netns: &Path,
        id: FileId,
        sockets: &[OwnedFd],
    ) -> Result<(), ClientError> {
        let sandbox = sandbox.to_owned();
        let netns = netns.to_owned();
        let descriptors: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
        let serve = Request::Serve { sandbox: sandbox.clone(), netns, id };
        request(frames, &serve, &descriptors).await?;
        self.serving.insert(sandbox, id);
        Ok(())
    }

    async fn drop(&mut self, frames: &mut Frames, sandbox: &str) -> Result<(), ClientError> {
        if self.serving.contains_key(sandbox) {
            let sandbox = sandbox.to_owned();
            request(frames, &Request::Drop { sandbox: sandbox.clone() }, &[]).await?;
            self.serving.remove(&sandbox);
        }
        Ok(())
    }
}

/// The kind of server in a namespace.
#[derive(Clone, Copy)]
enum ServerKind {
    /// A sandbox's DNS server.
    SandboxDns,
    /// The responder for liveness queries from other hosts.
    Liveness,
    /// The host's DNS server, with its address.
    Host(SocketAddr),
}
