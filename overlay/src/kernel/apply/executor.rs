//! Executes the steps of a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage as Message;
use nft::{Family, table_script};
use tracing::debug;

use crate::kernel::Kernel;
use crate::kernel::error::{ApplyError, ElementsError, NetlinkError, StepError, name};
use crate::kernel::host::port_owners::port_owner;
use crate::kernel::host::sysctls;
use crate::kernel::monitor::classify::{Subject, Value};
use crate::kernel::neighbours::announce;
use crate::kernel::neighbours::announce::Announcer;
use crate::kernel::netlink::client::{Client, errno, has_ipv6};
use crate::kernel::netlink::encode;
use crate::kernel::netns::{Netns, NetnsError};
use crate::kernel::nftables::nft_program;
use crate::kernel::nftables::writer::{Batches, Writer, close};
use crate::kernel::prefix_routes;
use crate::kernel::tap;
use crate::kernel::wireguard;
use crate::names::port_mac;
use crate::plan::{End, LinkChange, Object, Plan, Step, WireguardChange};
use crate::state::{Link, LinkKind, NetnsKey, Wireguard};

/// The result of applying a plan.
#[derive(Debug, Default)]
#[must_use]
pub struct ApplyReport {
    /// The number of steps that succeeded.
    pub done: usize,
    /// The steps that failed or were skipped.
    pub failed: Vec<StepError>,
}

impl Kernel {
    /// Executes the steps in order. A failure is recorded, and only the steps that depend on it are
    /// skipped.
    pub async fn apply(&self, plan: &Plan) -> ApplyReport {
        self.expected().forget_old();
        let mut pass = Pass {
            kernel: self,
            open: BTreeMap::new(),
            announcers: BTreeMap::new(),
            batches: BTreeMap::new(),
        };
        let mut report = ApplyReport::default();
        let mut missing: BTreeSet<Object> =
            self.quarantined().into_iter().map(Object::Namespace).collect();
        let mut together = 0;
        let first_deletion =
            plan.steps.iter().position(|step| matches!(step, Step::DelLink { .. }));
        for (n, step) in plan.steps.iter().enumerate() {
            if Some(n) == first_deletion {
                pass.empty_networks(&plan.steps[n..]).await;
            }
            if n >= together {
                together = n + pass.remove_ports(&plan.steps[n..]).await;
            }
            let blocked = step.needs().into_iter().find(|need| missing.contains(need));
            let result = match blocked {
                Some(object) => Err(ApplyError::Blocked(name(&object))),
                None => pass.take(step).await,
            };
            match result {
                Ok(()) => {
                    debug!(%step, "step applied");
                    report.done += 1;
                }
                Err(source) => {
                    // Debug level only: the caller reports the failure once, not at every retry.
                    debug!(%step, error = %source, "step failed");
                    missing.extend(step.makes());
                    if let ApplyError::Netns { ns, .. } = &source {
                        missing.insert(Object::Namespace(ns.clone()));
                    }
                    report.failed.push(StepError { step: step.clone(), source });
                }
            }
        }
        let existing = plan.steps.iter().filter_map(|step| match step {
            Step::SetNeighbour { address, .. } => Some(*address),
            _ => None,
        });
        self.recent_addresses().saw(existing);
        close(mem::take(&mut pass.announcers));
        drop(pass);
        self.listen_in(plan.steps.iter().flat_map(Step::namespaces).collect()).await;
        report
    }
}

/// The open sockets in the namespaces that a plan touches.
struct Pass<'a> {
    kernel: &'a Kernel,
    open: BTreeMap<NetnsKey, (Netns, Client)>,
    announcers: BTreeMap<NetnsKey, Announcer>,
    /// Encoded batches, keyed by the pointer of their shared change.
    batches: BTreeMap<(usize, Family), Batches>,
}

impl Pass<'_> {
    async fn socket(&mut self, key: &NetnsKey) -> Result<&mut (Netns, Client), ApplyError> {
        if !self.open.contains_key(key) {
            let ns = self.kernel.open(key).map_err(|e| no_namespace(key, e))?;
            let client = Client::open(&ns).await?;
            self.open.insert(key.clone(), (ns, client));
        }
        Ok(self.open.get_mut(key).expect("it was just opened"))
    }

    /// Takes a namespace's writer, which the caller must give back.
    async fn writer(&self, key: &NetnsKey) -> Result<Writer, ApplyError> {
        match self.kernel.inner.writers.take_cached(key) {
            Some(writer) => Ok(writer),
            None => {
                Ok(Writer::open(&self.kernel.open(key).map_err(|e| no_namespace(key, e))?).await?)
            }
        }
    }

    /// Deletes the bridge ports at the start of `steps` in one request, if there are at least two.
    /// Returns the number of such steps in either case.
    ///
    /// Deleting a link waits about 20 ms for an RCU grace period, and a whole link group waits only
    /// once. The individual steps still run afterwards: they find nothing to do, or report the
    /// error.
    async fn remove_ports(&mut self, steps: &[Step]) -> usize {
        let Some(network @ NetnsKey::Network(_)) = steps.first().map(Step::ns) else { return 0 };
        let ports = steps.iter().map_while(|step| match step {
            Step::DelLink { ns, name } if ns == network && port_mac(name).is_some() => Some(name),
            _ => None,
        });
        let ports = ports.collect::<Vec<_>>();
        let kernel = self.kernel;
        if ports.len() > 1
            && let Ok((_, client)) = self.socket(network).await
        {
            for name in &ports {
                client.forget(name);
                let _ = client.request(Message::SetLink(encode::leaving(Some(name))), 0).await;
                kernel.expected().expect(
                    network.clone(),
                    Subject::Link((*name).clone()),
                    Value::Gone,
                );
            }
            let _ = client.request(Message::DelLink(encode::leaving(None)), 0).await;
        }
        ports.len()
    }

    /// Deletes all our links in each network namespace that `steps` delete, with their veth peers.
    /// Like [`remove_ports`](Self::remove_ports), this only saves grace periods.
    async fn empty_networks(&mut self, steps: &[Step]) {
        for step in steps {
            if let Step::DelNamespace { ns: network @ NetnsKey::Network(_) } = step
                && let Ok((_, client)) = self.socket(network).await
            {
                let _ = client.request(Message::DelLink(encode::own_links()), 0).await;
                self.kernel.begin_operation();
            }
        }
    }

    async fn take(&mut self, step: &Step) -> Result<(), ApplyError> {
        self.kernel.begin_operation();
        match self.request(step).await {
            Err(ApplyError::Netlink(e) | ApplyError::Elements(ElementsError { source: e, .. }))
                if e.errno == errno::EPERM && e.message.is_none() =>
            {
                Err(ApplyError::NotPermitted)
            }
            Err(ApplyError::Netlink(e)) if errno::NO_FAMILY.contains(&e.errno) && !has_ipv6() => {
                Ok(())
            }
            // The object was already deleted, implicitly or by another program.
            Err(ApplyError::Netlink(e)) if step.removes() && errno::GONE.contains(&e.errno) => {
                Ok(())
            }
            result => result,
        }
    }

    async fn request(&mut self, step: &Step) -> Result<(), ApplyError> {
        match step {
            Step::AddNamespace { ns } => {
                self.kernel.mounts().create(ns).map_err(|e| no_namespace(ns, e))?;
            }
            Step::DelNamespace { ns } => {
                // Close our sockets first, because they would keep the namespace alive.
                self.kernel.ignore(ns);
                self.open.remove(ns);
                self.announcers.remove(ns);
                self.kernel.mounts().unmount(ns).map_err(|e| no_namespace(ns, e))?;
            }
            Step::SetSysctl { ns, path, value } => {
                let (netns, _) = self.socket(ns).await?;
                let path = path.clone();
                let value = value.clone();
                netns.spawn(move || sysctls::set_here(&path, &value)).await??;
            }
            Step::WriteTable { ns, family, table } => {
                let (netns, _) = self.socket(ns).await?;
                nft_program::run(netns, table_script(*family, table)).await?;
            }
            Step::ChangeElements { ns, family, change } => {
                let mut writer = self.writer(ns).await?;
                let batches = self.batches.entry((Arc::as_ptr(change).addr(), *family));
                let batches = batches.or_insert_with(|| Batches::new(*family, change));
                let changed = writer.change(batches).await;
                self.kernel.inner.writers.give_back(ns.clone(), writer);
                changed?;
            }
            Step::DelTable { ns, family } => {
                let mut writer = self.writer(ns).await?;
                let removed = writer.remove_table(*family);
                self.kernel.inner.writers.give_back(ns.clone(), writer);
                removed?;
            }
            Step::AddLink { ns, name, link } => self.add_link(ns, name, link).await?,
            Step::AddPair { near, far } => self.add_pair(near, far).await?,
            Step::SetLink { ns, name, change } => self.set_link(ns, name, change).await?,
            Step::DelLink { ns, name } => {
                self.kernel.expected().expect(ns.clone(), Subject::Link(name.clone()), Value::Gone);
                let (_, client) = self.socket(ns).await?;
                let index = client.index(name).await?;
                client.forget(name);
                client.request(Message::DelLink(encode::link_at(index)), 0).await?;
            }
            Step::Announce { address, .. }
                if !self.kernel.recent_addresses().may_have(*address) => {}
            Step::Announce { ns, device, address, mac } => {
                let index = self.socket(ns).await?.1.index(device).await?;
                if !self.announcers.contains_key(ns) {
                    let announcer = self.open[ns].0.spawn(Announcer::open).await??;
                    self.announcers.insert(ns.clone(), announcer);
                }
                self.announcers[ns].send(index, &announce::frame(*address, *mac))?;
            }
            _ => self.request_on_link(step).await?,
        }
        Ok(())
    }

    /// Executes the steps for addresses, routes, FDB entries, neighbours, port flags and policy
    /// rules.
    async fn request_on_link(&mut self, step: &Step) -> Result<(), ApplyError> {
        let kernel = self.kernel;
        let expect = |subject, value| kernel.expected().expect(step.ns().clone(), subject, value);
        let (_, client) = self.socket(step.ns()).await?;
        let create = NLM_F_CREATE | NLM_F_EXCL;
        let replace = NLM_F_CREATE | NLM_F_REPLACE;
        let (message, flags) = match step {
            Step::SetPort { name, port, .. } => {
                (Message::NewLink(encode::set_port(client.index(name).await?, *port)), 0)
            }
            Step::AddAddress { device, address, .. } => {
                return Ok(prefix_routes::add_address(client, device, *address).await?);
            }
            Step::DelAddress { device, address, .. } => {
                let index = client.index(device).await?;
                (Message::DelAddress(encode::address(index, *address)), 0)
            }
            Step::AddRoute { key, hop, .. } => {
                let index = client.index(&hop.device).await?;
                (Message::NewRoute(encode::route(index, key, hop)), create)
            }
            Step::DelRoute { key, hop, .. } => {
                let index = client.index(&hop.device).await?;
                (Message::DelRoute(encode::route(index, key, hop)), 0)
            }
            Step::AddRule { rule, .. } => (Message::NewRule(encode::rule(rule)), create),
            Step::DelRule { rule, .. } => (Message::DelRule(encode::rule(rule)), 0),
            Step::SetFdb { device, mac, entry, .. } => {
                let index = client.index(device).await?;
                expect(Subject::Fdb(index, *mac), Value::There);
                expect(Subject::Vtep(index, *mac), entry.vtep.map_or(Value::Gone, Value::Address));
                (Message::NewNeighbour(encode::fdb(index, *mac, entry)), replace)
            }
            Step::DelFdb { device, mac, entry, .. } => {
                let index = client.index(device).await?;
                expect(Subject::Fdb(index, *mac), Value::Gone);
                expect(Subject::Vtep(index, *mac), Value::Gone);
                (Message::DelNeighbour(encode::fdb(index, *mac, entry)), 0)
            }
            Step::AddFlood { device, vtep, .. } => {
                let index = client.index(device).await?;
                let append = NLM_F_CREATE | NLM_F_APPEND;
                (Message::NewNeighbour(encode::flood(index, *vtep)), append)
            }
            Step::DelFlood { device, vtep, .. } => {
                let index = client.index(device).await?;
                (Message::DelNeighbour(encode::flood(index, *vtep)), 0)
            }
            Step::SetNeighbour { device, address, mac, .. } => {
                let index = client.index(device).await?;
                expect(Subject::Neighbour(index, *address), Value::Mac(*mac));
                (Message::NewNeighbour(encode::neighbour(index, *address, Some(*mac))), replace)
            }
            Step::DelNeighbour { device, address, .. } => {
                let index = client.index(device).await?;
                expect(Subject::Neighbour(index, *address), Value::Gone);
                (Message::DelNeighbour(encode::neighbour(index, *address, None)), 0)
            }
            _ => unreachable!("the other steps are handled by `request`"),
        };
        Ok(client.request(message, flags).await?)
    }

    /// Creates a link. The kernel opens a VXLAN or WireGuard socket, and looks up a macvlan or
    /// ipvlan parent, in the namespace that sends the request. Such links are therefore requested
    /// from the namespace of their socket or parent, with `ns` as the target.
    async fn add_link(&mut self, ns: &NetnsKey, name: &str, link: &Link) -> Result<(), ApplyError> {
        let (netns, client) = self.socket(ns).await?;
        client.forget(name);
        let flags = NLM_F_CREATE | NLM_F_EXCL;
        if matches!(link.kind, LinkKind::Tap | LinkKind::Tun) {
            let own = name.to_owned();
            let mode = if link.kind == LinkKind::Tap { tap::Mode::Tap } else { tap::Mode::Tun };
            netns.spawn(move || tap::make(&own, mode)).await?.map_err(ApplyError::NoTap)?;
            let index = client.index(name).await?;
            return Ok(client
                .request(Message::SetLink(encode::mark_tap(index, name, link.mtu)), 0)
                .await?);
        }
        let from = match &link.kind {
            LinkKind::Vxlan(vxlan) if vxlan.encrypted => NetnsKey::Tunnels,
            LinkKind::Vxlan(_) | LinkKind::Wireguard(_) | LinkKind::Shared { .. } => NetnsKey::Host,
            _ => {
                let message = Message::NewLink(encode::new_link(name, link, None));
                let made = client.request(message, flags).await;
                return made.map_err(|e| not_shared(e, name, &link.kind));
            }
        };
        let netns = netns.try_clone()?;
        // Older kernels reject a name that also exists on the host, such as `eth0`.
        let is_shared = matches!(link.kind, LinkKind::Shared { .. });
        let made_as = if is_shared { TEMPORARY_NAME } else { name };
        let message = encode::new_link(made_as, link, Some(netns.as_raw_fd()));
        let (_, client) = self.socket(&from).await?;
        let made = client.request(Message::NewLink(message), flags).await;
        made.map_err(|e| match (&link.kind, e.errno) {
            (LinkKind::Shared { .. }, _) => not_shared(e, name, &link.kind),
            (LinkKind::Wireguard(_), errno::EOPNOTSUPP) => ApplyError::NoWireguard(e),
            (_, errno::EOPNOTSUPP) => ApplyError::NoVxlan(e),
            (LinkKind::Vxlan(vxlan), errno::EEXIST)
                if e.message.as_deref().is_some_and(|m| m.contains("VNI")) =>
            {
                ApplyError::VniTaken { vni: vxlan.vni, port: vxlan.port }
            }
            _ => name_taken(e, name),
        })?;
        if is_shared {
            let (_, client) = self.socket(ns).await?;
            let index = client.index(TEMPORARY_NAME).await?;
            client.forget(TEMPORARY_NAME);
            let renamed = client.request(Message::SetLink(encode::rename(index, name)), 0).await;
            return renamed.map_err(|error| name_taken(error, name));
        }
        let LinkKind::Wireguard(wanted) = &link.kind else { return Ok(()) };
        let change = WireguardChange::between(&Wireguard::default(), wanted);
        change_wireguard(self.kernel, &netns, name, change).await
    }

    async fn add_pair(&mut self, near: &End, far: &End) -> Result<(), ApplyError> {
        let (far_netns, far_client) = self.socket(&far.ns).await?;
        far_client.forget(&far.name);
        let far_netns = far_netns.try_clone()?;
        let (_, client) = self.socket(&near.ns).await?;
        client.forget(&near.name);
        let message = encode::new_pair(
            (&near.name, &near.link),
            (&far.name, &far.link),
            far_netns.as_raw_fd(),
        );
        let made = client.request(Message::NewLink(message), NLM_F_CREATE | NLM_F_EXCL).await;
        made.map_err(|e| name_taken(e, &format!("{} or {}", near.name, far.name)))
    }

    async fn set_link(
        &mut self,
        ns: &NetnsKey,
        name: &str,
        change: &LinkChange,
    ) -> Result<(), ApplyError> {
        let (_, client) = self.socket(ns).await?;
        let index = client.index(name).await?;
        if let Some(local) = change.local {
            client.request(Message::NewLink(encode::set_local(index, local)), 0).await?;
        }
        if let Some(change) = change.wireguard.clone() {
            let netns = self.open[ns].0.try_clone()?;
            change_wireguard(self.kernel, &netns, name, change).await?;
        }
        let (_, client) = self.socket(ns).await?;
        let master = match &change.master {
            Some(Some(master)) => Some(client.index(master).await?),
            Some(None) => Some(0),
            None => None,
        };
        let set =
            client.request(Message::SetLink(encode::set_link(index, change, master)), 0).await;
        match set {
            // VXLAN and WireGuard devices open their sockets when they come up.
            Err(e) if e.errno == errno::EADDRINUSE => {
                let port = match client.link(index).await?.link.kind {
                    LinkKind::Vxlan(vxlan) => vxlan.port,
                    LinkKind::Wireguard(_) => wireguard_port(&self.open[ns].0, name).await?,
                    _ => return Err(e.into()),
                };
                let owner = self.kernel.inner.host.spawn(move || port_owner(port)).await?;
                Err(ApplyError::PortTaken { port, owner })
            }
            set => Ok(set?),
        }
    }
}

async fn change_wireguard(
    kernel: &Kernel,
    netns: &Netns,
    name: &str,
    change: WireguardChange,
) -> Result<(), ApplyError> {
    let device = name.to_owned();
    let apply = move || wireguard::change_here(&device, &change).map(|()| change);
    let change = netns.spawn(apply).await??;
    if name == crate::names::WIREGUARD {
        kernel.inner.tunnel_endpoints.lock().record(&change);
    }
    Ok(())
}

async fn wireguard_port(netns: &Netns, name: &str) -> Result<u16, ApplyError> {
    let name = name.to_owned();
    let (device, _) = netns.spawn(move || wireguard::read_here(&name)).await??;
    Ok(device.port)
}

pub(crate) fn no_namespace(ns: &NetnsKey, source: NetnsError) -> ApplyError {
    ApplyError::Netns { ns: ns.clone(), source }
}

/// The name of a new macvlan or ipvlan link, until the link is renamed in its target namespace. A
/// leftover has overlayd's mark and is in no desired state, so it gets removed.
const TEMPORARY_NAME: &str = "ov-new";

/// Maps the kernel's error for a macvlan, ipvlan or VLAN link to a specific one.
pub(crate) fn not_shared(source: NetlinkError, name: &str, kind: &LinkKind) -> ApplyError {
    match kind {
        LinkKind::Shared { sharing, .. } if source.errno == errno::EOPNOTSUPP => {
            ApplyError::NoSharing { driver: sharing.driver(), source }
        }
        LinkKind::Shared { parent, sharing } if source.errno != errno::EEXIST => {
            ApplyError::Parent { parent: parent.name.clone(), sharing: *sharing, source }
        }
        LinkKind::Vlan(_) if source.errno == errno::EOPNOTSUPP => {
            ApplyError::NoSharing { driver: "8021q", source }
        }
        _ => name_taken(source, name),
    }
}

fn name_taken(error: NetlinkError, name: &str) -> ApplyError {
    match error.errno {
        errno::EEXIST => ApplyError::NameTaken { name: name.into() },
        _ => error.into(),
    }
}
