//! Explains why a joining host cannot reach a peer.
//!
//! QUIC ignores send errors and ICMP, so every obstacle looks like a timeout. A second socket
//! therefore sends one-byte datagrams, which agents drop, and reads its error queue (ip(7),
//! `IP_RECVERR`). It has another source port, so its findings only explain a failed attempt.

use std::future::pending;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use api::error::Failure;
use gossip::net::source_toward;
use nix::errno::Errno;
use nix::libc::sock_extended_err;
use nix::sys::socket::sockopt::{Ipv4RecvErr, Ipv6RecvErr};
use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, recvmsg, setsockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::timeout;
use types::is_private;

use crate::host::advertise;

/// Checks that the address `own`, which the flag `setting` selects, is in the family of `peer`.
///
/// # Errors
/// It is in the other family.
pub(super) fn check_family(peer: IpAddr, setting: &str, own: IpAddr) -> Result<(), Failure> {
    if peer.is_ipv4() == own.is_ipv4() {
        return Ok(());
    }
    let message = format!(
        "{peer} is an {} address, but {setting} is {own}, which is {}",
        family(peer),
        family(own)
    );
    Err(Failure::new(message).hint(format!(
        "a cluster uses one IP family; take both the peer's address and {setting} from the family that `overlayd node ls` shows on a member"
    )))
}

/// The source address of this host's route to `peer`.
///
/// # Errors
/// There is no route.
pub(super) fn route_source(peer: SocketAddr) -> Result<IpAddr, Failure> {
    source_toward(peer).map_err(|error| {
        let ip = peer.ip();
        if advertise::lacks_family_of(ip) {
            let family = family(ip);
            return Failure::new(format!("this host has no {family} address to reach {ip} from")).hint(
                format!("a cluster uses one IP family; if `overlayd node ls` shows {family} addresses on a member, give this host one"),
            );
        }
        Failure::new(format!("this host has no route to {ip}"))
            .because(&error)
            .hint(format!("check the peer's address, and `ip route get {ip}`"))
    })
}

/// The path from this host's gossip socket to a peer.
#[derive(Clone, Copy)]
pub(super) struct JoinPath {
    /// The address that the socket is bound to.
    pub(super) listen: SocketAddr,
    /// The source address of the route.
    pub(super) route_source: IpAddr,
    pub(super) peer: SocketAddr,
}

impl JoinPath {
    /// The failure if the peer is this agent.
    pub(super) fn loops_back(self) -> Option<Failure> {
        let is_own = self.route_source == self.peer.ip() && self.listen.port() == self.peer.port();
        is_own.then(|| {
            Failure::new(format!("{} is this host", self.peer))
                .hint("give the address of a member, or run `overlayd init` to create a cluster")
        })
    }

    /// The failure if nothing comes back, not even an ICMP error.
    pub(super) fn no_response(self) -> Failure {
        let source = self.source();
        let hint = self.private_peer_hint().unwrap_or_else(|| {
            format!(
                "check that the peer is up, that UDP port {} is open between the hosts, and that the peer has a route back to {source}",
                self.peer.port()
            )
        });
        Failure::new(format!("no response from {} (UDP) to {source}", self.peer)).hint(hint)
    }

    /// Probes the path until the kernel or a router reports an obstacle. Never returns otherwise.
    pub(super) async fn find_obstacle(self) -> Failure {
        let Ok(socket) = self.probe_socket().await else { return pending().await };
        let peer = self.peer;
        if let Err(error) = socket.connect(peer).await {
            return Failure::new(format!("this host cannot send to {peer} from {}", self.source()))
                .because(&error)
                .hint("set --listen to an address that the peer can reach, or remove the setting");
        }
        loop {
            let sent = socket.send(&[0]).await;
            if sent.is_err_and(|error| error.raw_os_error() == Some(Errno::EPERM as i32)) {
                return Failure::new(format!("this host's firewall blocks packets to {peer}"))
                    .hint(format!("allow outgoing UDP to port {} on this host", peer.port()));
            }
            let report = socket.async_io(Interest::ERROR, || read_error(&socket));
            match timeout(PROBE_INTERVAL, report).await {
                Ok(Ok((error, sender))) => return self.explain(&error, sender),
                Ok(Err(_)) => return pending().await,
                Err(_elapsed) => {}
            }
        }
    }

    async fn probe_socket(self) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((self.listen.ip(), 0)).await?;
        if self.listen.is_ipv4() {
            setsockopt(&socket, Ipv4RecvErr, &true)?;
        } else {
            setsockopt(&socket, Ipv6RecvErr, &true)?;
        }
        Ok(socket)
    }

    /// Describes an ICMP error from `sender`.
    fn explain(self, error: &sock_extended_err, sender: IpAddr) -> Failure {
        let ip = self.peer.ip();
        let port = self.peer.port();
        let errno = Errno::from_raw(error.ee_errno.cast_signed());
        if errno == Errno::ECONNREFUSED {
            return Failure::new(format!(
                "nothing listens on UDP {}, or a firewall rejects that port",
                self.peer
            ))
            .hint("check that the peer's agent runs, and use the address and port that `overlayd status` shows there");
        }
        let is_prohibited = errno == Errno::EACCES
            || ip.is_ipv4() && PROHIBITED_V4.contains(&(error.ee_type, error.ee_code));
        if is_prohibited {
            return Failure::new(format!(
                "a firewall on {sender} rejects packets to {}",
                self.peer
            ))
            .hint(format!("open UDP port {port} there"));
        }
        let message = if errno == Errno::ENETUNREACH {
            format!("router {sender} has no route to {ip}")
        } else if sender == self.source() {
            format!("no host on the local network responds for {ip}")
        } else {
            format!("router {sender} reports that {ip} is unreachable")
        };
        let hint = self.private_peer_hint();
        Failure::new(message)
            .hint(hint.as_deref().unwrap_or("check the peer's address, and that the peer is up"))
    }

    fn private_peer_hint(self) -> Option<String> {
        let ip = self.peer.ip();
        (is_private(ip) && !is_private(self.source())).then(|| {
            format!(
                "{ip} is a private address, and this host sends from a public one; if the peer is behind NAT, join through a member's public address, and open UDP port {} there",
                self.peer.port()
            )
        })
    }

    fn source(self) -> IpAddr {
        if self.listen.ip().is_unspecified() { self.route_source } else { self.listen.ip() }
    }
}

/// Takes an ICMP error and its sender from the socket's error queue.
fn read_error(socket: &UdpSocket) -> io::Result<(sock_extended_err, IpAddr)> {
    let mut payload = [0];
    let mut buffers = [IoSliceMut::new(&mut payload)];
    let mut control = nix::cmsg_space!(sock_extended_err, nix::libc::sockaddr_in6);
    let flags = MsgFlags::MSG_ERRQUEUE;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control), flags)?;
    let report = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4RecvErr(error, Some(sender)) => {
            Some((error, SockaddrIn::from(sender).ip().into()))
        }
        ControlMessageOwned::Ipv6RecvErr(error, Some(sender)) => {
            Some((error, SockaddrIn6::from(sender).ip().into()))
        }
        _ => None,
    });
    report.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// The ICMP types and codes for "administratively prohibited" (RFC 1812, 5.2.7.1). Linux gives them
/// the errno of an unreachable host or network.
const PROHIBITED_V4: [(u8, u8); 3] = [(3, 9), (3, 10), (3, 13)];
/// Linux sends about one ICMP error a second to a host.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
