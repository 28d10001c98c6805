//! One socket for the netfilter notifications of all sandboxes.
//!
//! Whenever a conntrack entry is deleted, the kernel visits every subscribed netfilter socket on the
//! machine. With sockets in each sandbox, a new connection would cost more with every container.
//!
//! The socket is in an empty namespace, and receives from the namespaces that have an ID there
//! (`NETLINK_LISTEN_ALL_NSID` in netlink(7)). That needs `CAP_NET_BROADCAST`. If a sandbox floods it,
//! the socket closes permanently, and each sandbox gets its own sockets with their own rate limits.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use libc::{BPF_ABS, BPF_H, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
use netlink_sys::Socket;
use netlink_sys::constants::NETLINK_NETFILTER;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{SockFilter, SockRef};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::warn;

use super::rulesets::{NEW_GENERATION, NFTABLES_GROUP};
use crate::kernel::conntrack::constants::DELETE;
use crate::kernel::conntrack::losses::{
    DESTROY_GROUP, EVENT_BYTES, FLUSH_TIME, LossQueue, LostConnection, open_connections_filter,
};
use crate::kernel::netlink::blocking::{BlockingSocket, ReadBudget};
use crate::kernel::netlink::notifications::foreign_sender_filter;
use crate::kernel::netns::{Netns, enter_new};
use crate::state::NetnsKey;

/// A handle to the task that reads the socket.
#[derive(Debug)]
pub(super) struct SharedSocket {
    subscribers: Weak<Mutex<Subscribers>>,
    task: JoinHandle<()>,
}

struct Subscribers {
    /// Assigns the IDs in the empty namespace.
    route_socket: BlockingSocket,
    by_id: BTreeMap<i32, (NetnsKey, mpsc::Sender<()>)>,
}

impl SharedSocket {
    /// Opens the socket, which adds the sandboxes' lost connections to `losses`.
    pub(super) async fn open(losses: Arc<LossQueue>) -> io::Result<Self> {
        let (socket, route_socket) = Netns::current()?.spawn(open_in_new_namespace).await??;
        #[expect(deprecated, reason = "its successor is unsafe; a Socket owns its descriptor")]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        let owned = Arc::new(Mutex::new(Subscribers { route_socket, by_id: BTreeMap::new() }));
        let subscribers = Arc::downgrade(&owned);
        let task = tokio::spawn(async move {
            if let Err(error) = dispatch(&socket, &owned, &losses).await {
                warn!(%error, "sandboxes no longer share a socket for netfilter notifications");
            }
        });
        Ok(Self { subscribers, task })
    }

    /// Returns a channel that signals other programs' nftables transactions in a sandbox, and closes
    /// with the socket. `None` means that the sandbox needs its own sockets.
    pub(super) fn subscribe(&self, key: &NetnsKey, ns: &Netns) -> Option<mpsc::Receiver<()>> {
        let subscribers = self.subscribers.upgrade()?;
        let Subscribers { route_socket, by_id } = &mut *subscribers.lock();
        by_id.retain(|_, (other, sender)| other != key && !sender.is_closed());
        let id = assign_id(route_socket, ns).filter(|id| !by_id.contains_key(id))?;
        let (sender, receiver) = mpsc::channel(1);
        by_id.insert(id, (key.clone(), sender));
        Some(receiver)
    }
}

impl Drop for SharedSocket {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The sockets alone keep the namespace alive.
fn open_in_new_namespace() -> io::Result<(Socket, BlockingSocket)> {
    enter_new()?;
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.set_non_blocking(true)?;
    socket.set_listen_all_namespaces(true)?;
    SockRef::from(&socket).attach_filter(&filter())?;
    set_socket_recv_buffer_size_force(&socket, CAPACITY * EVENT_BYTES / 2)?;
    socket.bind_auto()?;
    socket.add_membership(NFTABLES_GROUP)?;
    socket.add_membership(DESTROY_GROUP)?;
    Ok((socket, BlockingSocket::open_here(ReadBudget::ALL)?))
}

/// Classic BPF that passes lost connections, and only the last message of an nftables transaction.
/// The others would overflow the socket when large tables are written. That message names no table,
/// so a change to any table makes the reconciler read the sandbox.
fn filter() -> Vec<SockFilter> {
    let skip_if_type = |kind: u16, steps: usize| {
        SockFilter::new((BPF_JMP | BPF_JEQ | BPF_K) as u16, steps as u8, 0, kind.to_be().into())
    };
    let open_connections = open_connections_filter();
    let mut filter = vec![
        SockFilter::new((BPF_LD | BPF_H | BPF_ABS) as u16, 0, 0, MESSAGE_TYPE as u32),
        skip_if_type(NEW_GENERATION, 2 + open_connections.len()),
        skip_if_type(DELETE, 1),
        SockFilter::new((BPF_RET | BPF_K) as u16, 0, 0, 0),
    ];
    filter.extend(open_connections);
    filter.extend(foreign_sender_filter());
    filter
}

/// Gives a namespace an ID, unless it has one. The kernel frees the ID with the namespace.
fn assign_id(socket: &mut BlockingSocket, ns: &Netns) -> Option<i32> {
    let mut lookup = NsidMessage::default();
    lookup.attributes.push(NsidAttribute::Fd(ns.as_raw_fd().try_into().ok()?));
    let mut creation = lookup.clone();
    creation.attributes.push(NsidAttribute::Id(ANY_ID));
    // The lookup shows whether a failure matters.
    let _ = socket.request(RouteNetlinkMessage::NewNsId(creation));
    let reply = socket.request(RouteNetlinkMessage::GetNsId(lookup)).ok()?.pop()?;
    let RouteNetlinkMessage::NewNsId(reply) = reply else { return None };
    reply.attributes.into_iter().find_map(|attribute| match attribute {
        NsidAttribute::Id(id) if id >= 0 => Some(id),
        _ => None,
    })
}

/// Returns only when the socket fails or overflows.
async fn dispatch(
    socket: &AsyncFd<Socket>,
    subscribers: &Mutex<Subscribers>,
    losses: &LossQueue,
) -> io::Result<()> {
    loop {
        let mut ready = socket.readable().await?;
        sleep(FLUSH_TIME).await;
        let read = |limit| read_batch(socket.get_ref(), limit, &subscribers.lock(), losses);
        if let Ok(Err(error)) = ready.try_io(|_| read(BATCH_SIZE)) {
            // An overflow is reported ahead of the notifications that did fit.
            let _ = read(2 * CAPACITY);
            return Err(error);
        }
        sleep(PAUSE).await;
    }
}

/// Passes on at most `limit` notifications. `WouldBlock` means that the socket is empty.
fn read_batch(
    socket: &Socket,
    limit: usize,
    subscribers: &Subscribers,
    losses: &LossQueue,
) -> io::Result<()> {
    let mut buffer = [0; EVENT_BYTES];
    let mut lost = BTreeMap::<&NetnsKey, Vec<LostConnection>>::new();
    let result = (0..limit).try_for_each(|_| {
        let (Some(id), length) = receive(socket, &mut buffer)? else { return Ok(()) };
        let Some((key, transactions)) = subscribers.by_id.get(&id) else { return Ok(()) };
        if buffer[MESSAGE_TYPE..].starts_with(&NEW_GENERATION.to_ne_bytes()) {
            // A full channel has a signal already.
            let _ = transactions.try_send(());
        } else if !transactions.is_closed() {
            lost.entry(key).or_default().extend(LostConnection::from_event(&buffer[..length]));
        }
        Ok(())
    });
    for (key, batch) in lost {
        losses.push(key, batch);
    }
    result
}

/// Returns the ID of a notification's namespace, and the notification's length.
fn receive(socket: &Socket, buffer: &mut [u8]) -> io::Result<(Option<i32>, usize)> {
    let mut control = nix::cmsg_space!(i32);
    let mut slices = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<()>(socket.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())?;
    let id = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Unknown(id) => Some(i32::from_ne_bytes(*id.data_bytes.first_chunk()?)),
        _ => None,
    });
    Ok((id, message.bytes))
}

/// The offset of `nlmsg_type`.
const MESSAGE_TYPE: usize = 4;
const ANY_ID: i32 = -1;
/// The notifications that may wait, which take about 5 s to read.
const CAPACITY: usize = 10_000;
const BATCH_SIZE: usize = 500;
const PAUSE: Duration = Duration::from_millis(200);
