//! Finds, attaches and detaches overlayd's tc filters. A link has at most one in each [`Layer`],
//! identified by priority, handle and name.

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Parseable};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption as Bpf, TcHandle, TcHeader, TcMessage,
    TcOption,
};
use overlay::kernel::NetlinkError;
use overlay::kernel::netns::Mounts;
use overlay::{NETWORK_BRIDGE, NetnsKey, UPLINK, is_handoff, port_mac};

use crate::error::{Error, Failures};
use crate::loader::Loaded;
use crate::netlink::{Link, Netlink};
use crate::object::Program;

/// The priority of a filter. Filters run in ascending order, and `tc` assigns priorities from 49152
/// downwards, so other filters see a packet first.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Layer {
    Stage = 64999,
    FastPath = 65000,
}

const HANDLE: TcHandle = TcHandle { major: 0, minor: 0x6f76 };
const NAME_PREFIX: &str = "overlayd:";

const QDISC: TcHandle = TcHandle { major: 0xffff, minor: 0 };
/// The parent handle of ingress filters. Both `clsact` and `ingress` qdiscs accept it.
const INGRESS: TcHandle = TcHandle { major: 0xffff, minor: TcHandle::MIN_INGRESS };
const EGRESS: TcHandle = TcHandle { major: 0xffff, minor: TcHandle::MIN_EGRESS };

/// One of overlayd's filters, attached by this agent or an earlier one.
#[derive(Debug)]
pub(crate) struct Filter {
    layer: Layer,
    /// The program's name.
    pub(crate) name: String,
    pub(crate) program_id: u32,
    pub(crate) slot: u16,
}

/// What a link has at a layer's priority.
pub(crate) enum Occupant {
    None,
    Ours(Filter),
    Foreign,
}

impl Occupant {
    /// Whether it is this program, with this slot.
    pub(crate) fn is(&self, program: &Loaded, slot: u16) -> bool {
        matches!(self, Self::Ours(ours) if ours.program_id == program.id && ours.slot == slot)
    }
}

pub(crate) fn find(netlink: &mut Netlink, link: &Link, layer: Layer) -> Result<Occupant, Error> {
    let action = format!("list the filters of {}", link.name);
    let mut occupant = Occupant::None;
    for payload in list(netlink, link, hook(&netlink.namespace, link))
        .map_err(|e| netlink.error(&action, &e))?
    {
        let header = TcHeader::parse(&payload).map_err(|e| netlink.error(&action, &e))?;
        if header.info >> 16 != layer as u32 {
            continue;
        }
        let attributes = TcMessage::parse(&payload[..]).map(|m| m.attributes).unwrap_or_default();
        if attributes.iter().any(|attribute| matches!(attribute, TcAttribute::Chain(1..))) {
            continue;
        }
        match parse_ours(&attributes, layer).filter(|_| header.handle == HANDLE) {
            Some(filter) => return Ok(Occupant::Ours(filter)),
            None => occupant = Occupant::Foreign,
        }
    }
    Ok(occupant)
}

fn parse_ours(attributes: &[TcAttribute], layer: Layer) -> Option<Filter> {
    let options = attributes.iter().find_map(|attribute| match attribute {
        TcAttribute::Options(options) => Some(options),
        _ => None,
    })?;
    let mut filter = Filter { layer, name: String::new(), program_id: 0, slot: 0 };
    for option in options {
        match option {
            TcOption::Bpf(Bpf::ProgName(name)) => {
                filter.name = name.strip_prefix(NAME_PREFIX)?.into()
            }
            TcOption::Bpf(Bpf::ProgId(id)) => filter.program_id = *id,
            TcOption::Bpf(Bpf::ClassId(class)) => filter.slot = class.minor,
            _ => {}
        }
    }
    (!filter.name.is_empty()).then_some(filter)
}

/// Attaches a program in place of the `occupant` that [`find`] reported.
pub(crate) fn attach(
    netlink: &mut Netlink,
    link: &Link,
    layer: Layer,
    occupant: &Occupant,
    program: &Loaded,
    slot: u16,
) -> Result<(), Error> {
    match occupant {
        Occupant::None => add(netlink, link, layer, program, slot),
        Occupant::Ours(_) => replace(netlink, link, layer, program, slot),
        Occupant::Foreign => Err(conflict(netlink, link, layer)),
    }
}

/// Adds a filter, and a `clsact` qdisc if the link has no ingress qdisc. Never overwrites a filter.
fn add(
    netlink: &mut Netlink,
    link: &Link,
    layer: Layer,
    program: &Loaded,
    slot: u16,
) -> Result<(), Error> {
    match netlink
        .socket
        .request(Message::NewQueueDiscipline(clsact(link)), NLM_F_CREATE | NLM_F_EXCL)
    {
        Err(e) if e.errno != libc::EEXIST => {
            Err(netlink.error(&format!("add a clsact qdisc to {}", link.name), &e))
        }
        _ => write(netlink, link, layer, program, slot, NLM_F_CREATE | NLM_F_EXCL),
    }
}

/// Atomically replaces the filter that [`find`] reported as ours.
pub(crate) fn replace(
    netlink: &mut Netlink,
    link: &Link,
    layer: Layer,
    program: &Loaded,
    slot: u16,
) -> Result<(), Error> {
    write(netlink, link, layer, program, slot, NLM_F_REPLACE)
}

fn write(
    netlink: &mut Netlink,
    link: &Link,
    layer: Layer,
    loaded: &Loaded,
    slot: u16,
    flags: u16,
) -> Result<(), Error> {
    let name = loaded.name;
    let options = [
        Bpf::ProgFd(loaded.fd()),
        Bpf::ProgName(format!("{NAME_PREFIX}{}", loaded.filter_name)),
        Bpf::Flags(TcBpfFlags::DirectAction),
        Bpf::ClassId(TcHandle { major: 0, minor: slot }),
    ];
    let mut message = filter(&netlink.namespace, link, layer);
    message.attributes.push(TcAttribute::Options(options.map(TcOption::Bpf).into()));
    let written = netlink.socket.request(Message::NewTrafficFilter(message), flags);
    written.map(drop).map_err(|e| netlink.error(&format!("attach {name} to {}", link.name), &e))
}

/// Detaches the filter that [`find`] reported as ours.
///
/// An underlay device also loses its `clsact` qdisc if that is now empty. Other links keep theirs
/// until they are deleted, because a link drops packets while its qdiscs change.
pub(crate) fn detach(netlink: &mut Netlink, link: &Link, ours: &Filter) -> Result<(), Error> {
    let mut detach = || -> Result<(), NetlinkError> {
        let message = filter(&netlink.namespace, link, ours.layer);
        netlink.socket.request(Message::DelTrafficFilter(message), 0)?;
        if ours.name != Program::FromUnderlay.name()
            || !list(netlink, link, INGRESS)?.is_empty()
            || !list(netlink, link, EGRESS)?.is_empty()
        {
            return Ok(());
        }
        match netlink.socket.request(Message::DelQueueDiscipline(clsact(link)), 0) {
            // The link has an `ingress` qdisc instead of `clsact`. Leave it, because overlayd never
            // creates one.
            Err(e) if e.errno == libc::EINVAL => Ok(()),
            result => result.map(drop),
        }
    };
    match detach() {
        Err(e) if !matches!(e.errno, libc::ENODEV | libc::ENOENT) => {
            Err(netlink.error(&format!("detach {} from {}", ours.name, link.name), &e))
        }
        _ => Ok(()),
    }
}

/// The VNIs of the networks that have a namespace.
pub(crate) fn mounted_networks(mounts: &Mounts) -> Result<Vec<u32>, Error> {
    let keys = mounts.list().map_err(|e| Error::new("cannot list the network namespaces", &e))?;
    let vni = |key| if let NetnsKey::Network(vni) = key { Some(vni) } else { None };
    Ok(keys.into_iter().filter_map(vni).collect())
}

/// The ID of the program on any network's uplink.
pub(crate) fn uplink_program(mounts: &Mounts) -> Option<u32> {
    mounted_networks(mounts).ok()?.into_iter().find_map(|vni| {
        let mut network = Netlink::network(mounts, vni).ok()??;
        let uplink = network.link_named(UPLINK).ok()??;
        let Occupant::Ours(filter) = find(&mut network, &uplink, Layer::FastPath).ok()? else {
            return None;
        };
        Some(filter.program_id)
    })
}

/// See [`crate::would_interrupt`].
pub(crate) fn would_interrupt(mounts: &Mounts, vxlan_port: u16) -> Result<bool, Error> {
    if Netlink::host()?.links()?.iter().any(|link| is_handoff(&link.name)) {
        return Ok(false);
    }
    for vni in mounted_networks(mounts)? {
        let Some(mut network) = Netlink::network(mounts, vni)? else { continue };
        let links = network.links()?;
        // An encrypted network has a TAP, or a VXLAN device with another port.
        if links.iter().any(|link| link.vxlan_port == Some(vxlan_port))
            && links.iter().any(|link| port_mac(&link.name).is_some())
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Calls `action` for each of a layer's filters in the host and in all networks. A failure does
/// not stop the others.
pub(crate) fn for_each(
    mounts: &Mounts,
    layer: Layer,
    mut action: impl FnMut(&mut Netlink, &Link, &Filter) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut failures = Failures::default();
    let vnis = failures.check(mounted_networks(mounts)).unwrap_or_default();
    let networks = vnis.into_iter().filter_map(|vni| Netlink::network(mounts, vni).transpose());
    for netlink in std::iter::once(Netlink::host()).chain(networks) {
        let Some(mut netlink) = failures.check(netlink) else { continue };
        for link in failures.check(netlink.links()).unwrap_or_default() {
            if let Some(Occupant::Ours(filter)) = failures.check(find(&mut netlink, &link, layer)) {
                failures.check(action(&mut netlink, &link, &filter));
            }
        }
    }
    failures.into_result()
}

/// Detaches all of the fast path's filters. The programs through which packets enter the fast path are
/// detached first, so that no frame is sent over a handoff link that has no program at its other
/// end.
pub(crate) fn remove_all(mounts: &Mounts) -> Result<usize, Error> {
    let mut seen = 0;
    let mut removed = 0;
    let first = for_each(mounts, Layer::FastPath, |netlink, link, filter| {
        seen += 1;
        match Program::entry_point(&filter.name) {
            Some(_) => detach(netlink, link, filter).map(|()| removed += 1),
            None => Ok(()),
        }
    });
    if first.is_err() || seen > removed {
        // This also retries what failed above.
        for_each(mounts, Layer::FastPath, |netlink, link, filter| {
            detach(netlink, link, filter).map(|()| removed += 1)
        })?;
    }
    Ok(removed)
}

fn list(
    netlink: &mut Netlink,
    link: &Link,
    parent: TcHandle,
) -> Result<Vec<Vec<u8>>, NetlinkError> {
    let mut message = TcMessage::with_index(link.index.cast_signed());
    message.header.parent = parent;
    netlink.socket.dump(Message::GetTrafficFilter(message))
}

/// A network's bridge has its filter on egress, and every other link on ingress.
fn hook(namespace: &NetnsKey, link: &Link) -> TcHandle {
    if *namespace != NetnsKey::Host && link.name == NETWORK_BRIDGE { EGRESS } else { INGRESS }
}

fn filter(namespace: &NetnsKey, link: &Link, layer: Layer) -> TcMessage {
    let mut message = TcMessage::with_index(link.index.cast_signed());
    message.header.parent = hook(namespace, link);
    message.header.handle = HANDLE;
    message.header.info = (layer as u32) << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    message.attributes.push(TcAttribute::Kind(TcFilterBpf::KIND.into()));
    message
}

fn clsact(link: &Link) -> TcMessage {
    let mut message = TcMessage::with_index(link.index.cast_signed());
    message.header.parent = TcHandle::CLSACT;
    message.header.handle = QDISC;
    message.attributes.push(TcAttribute::Kind("clsact".into()));
    message
}

/// The error for a link where [`find`] reported another program's filter.
fn conflict(netlink: &Netlink, link: &Link, layer: Layer) -> Error {
    Error(format!(
        "{}: {} has another program's tc filter at priority {}; move that filter to another priority",
        netlink.namespace, link.name, layer as u32
    ))
}
