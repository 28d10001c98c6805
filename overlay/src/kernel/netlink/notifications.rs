//! Opens the sockets that receive netlink notifications.

use std::io;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
use netlink_sys::constants::NETLINK_NETFILTER;
use netlink_sys::{AsyncSocket, SocketAddr, TokioSocket};
use socket2::{SockFilter, SockRef};

use crate::kernel::netlink::netfilter::OUR_PORTS;
use crate::kernel::netns::Netns;

/// Opens a socket for a group of netfilter notifications. A socket filter drops those that `filter`
/// rejects, and those caused by our own netlink sockets.
pub(crate) async fn listen_to_others(
    ns: &Netns,
    group: u32,
    mut filter: Vec<SockFilter>,
) -> io::Result<TokioSocket> {
    filter.extend(foreign_sender_filter());
    let socket = listen_to(ns, NETLINK_NETFILTER, vec![group]).await?;
    SockRef::from(socket.socket_ref()).attach_filter(&filter)?;
    Ok(socket)
}

/// The end of a socket filter, which passes all notifications that our netlink sockets did not cause.
pub(crate) fn foreign_sender_filter() -> [SockFilter; 5] {
    let step = |code: u32, skip_unless, value| SockFilter::new(code as u16, 0, skip_unless, value);
    // Classic BPF (`linux/filter.h`), which loads numbers in network byte order.
    [
        step(BPF_LD | BPF_W | BPF_ABS, 0, PORT_ID as u32),
        step(BPF_ALU | BPF_AND | BPF_K, 0, 0xffff_0000_u32.to_be()),
        step(BPF_JMP | BPF_JEQ | BPF_K, 1, OUR_PORTS.to_be()),
        step(BPF_RET | BPF_K, 0, 0),
        step(BPF_RET | BPF_K, 0, u32::MAX),
    ]
}

/// Opens a socket that subscribes to netlink multicast groups in a namespace.
pub(crate) async fn listen_to(
    ns: &Netns,
    protocol: isize,
    groups: Vec<u32>,
) -> io::Result<TokioSocket> {
    let runtime = tokio::runtime::Handle::current();
    ns.spawn(move || {
        let _guard = runtime.enter();
        let mut socket = TokioSocket::new(protocol)?;
        socket.socket_mut().bind(&SocketAddr::new(0, 0))?;
        for group in groups {
            socket.socket_mut().add_membership(group)?;
        }
        Ok(socket)
    })
    .await?
}

/// Whether a notification socket is still usable after a read. `ENOBUFS` only means that
/// notifications were lost.
pub(crate) fn is_usable<T>(read: &io::Result<T>) -> bool {
    read.as_ref().err().is_none_or(|error| error.raw_os_error() == Some(libc::ENOBUFS))
}

/// The offset of `nlmsg_pid`.
pub(crate) const PORT_ID: usize = 12;

/// `nlmsghdr` and `nfgenmsg`.
pub(crate) const HEADERS_BYTES: usize = 20;
