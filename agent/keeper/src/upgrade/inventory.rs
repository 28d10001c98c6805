//! Copies a predecessor's descriptors, and identifies each by what the kernel reports about it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use api::client::API_SOCKET;
use overlay::kernel::netns::Netns;
use rustix::net::sockopt::socket_acceptconn;
use socket2::{SockRef, Type};

use super::predecessor::Predecessor;
use crate::file_id::FileId;

/// The state of an IP socket that has no peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// UDP.
    Datagram,
    /// TCP, listening.
    Listener,
    /// TCP, only bound: a published port.
    Bound,
}

/// Copies of descriptors, each with its number in the predecessor. Dropping the inventory closes
/// the copies that were not taken.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// The IP sockets, by network namespace, kind and local address.
    ip: BTreeMap<(FileId, Kind, SocketAddr), (RawFd, OwnedFd)>,
    unix_listeners: BTreeMap<PathBuf, (RawFd, OwnedFd)>,
    others: BTreeMap<FileId, (RawFd, OwnedFd)>,
    /// The numbers of the descriptors that were taken.
    pub(crate) taken: BTreeSet<RawFd>,
}

impl Inventory {
    pub(crate) fn copy_from(predecessor: &Predecessor) -> io::Result<Self> {
        let mut inventory = Self::default();
        for number in predecessor.descriptors()? {
            if let Some(copy) = predecessor.copy(number)? {
                inventory.insert(number, copy)?;
            }
        }
        Ok(inventory)
    }

    fn insert(&mut self, number: RawFd, copy: OwnedFd) -> io::Result<()> {
        let socket = SockRef::from(&copy);
        let Ok(local) = socket.local_addr() else {
            self.others.insert(FileId::of_open(&copy)?, (number, copy));
            return Ok(());
        };
        if socket.peer_addr().is_ok() {
            return Ok(());
        }
        let listens = socket_acceptconn(&copy)?;
        if let Some(address) = local.as_socket() {
            let kind = match socket.r#type()? {
                Type::DGRAM => Kind::Datagram,
                _ if listens => Kind::Listener,
                _ => Kind::Bound,
            };
            let netns = FileId::of_open(Netns::of_socket(&copy)?)?;
            self.ip.insert((netns, kind, address), (number, copy));
        } else if let Some(path) = local.as_pathname().filter(|_| listens) {
            self.unix_listeners.insert(path.to_owned(), (number, copy));
        }
        Ok(())
    }

    /// Takes the socket that is bound to an address in a network namespace.
    pub(crate) fn socket(&mut self, netns: FileId, kind: Kind, at: SocketAddr) -> Option<OwnedFd> {
        let found = self.ip.remove(&(netns, kind, at));
        self.take(found)
    }

    /// Takes the unix socket that listens at a path.
    pub(crate) fn unix_listener(&mut self, path: &Path) -> Option<OwnedFd> {
        let found = self.unix_listeners.remove(path);
        self.take(found)
    }

    /// Takes an open file.
    pub(crate) fn file(&mut self, path: &Path) -> Option<OwnedFd> {
        let found = self.others.remove(&FileId::of(path).ok()?);
        self.take(found)
    }

    fn take(&mut self, found: Option<(RawFd, OwnedFd)>) -> Option<OwnedFd> {
        let (number, copy) = found?;
        self.taken.insert(number);
        Some(copy)
    }
}

/// Whether a predecessor may have a request in progress: it has an IP socket that is not among the
/// `taken` ones (an accepted connection, a query to an upstream), or it is passing a request of
/// Docker's to the agent's API socket.
pub(crate) fn is_busy(predecessor: &Predecessor, taken: &BTreeSet<RawFd>) -> bool {
    let is_request = |copy: OwnedFd| {
        let socket = SockRef::from(&copy);
        let to = |path: &Path| path.ends_with(API_SOCKET);
        socket.local_addr().is_ok_and(|local| local.as_socket().is_some())
            || socket.peer_addr().is_ok_and(|peer| peer.as_pathname().is_some_and(to))
    };
    // A predecessor that has exited has no descriptors, so it counts as idle.
    let numbers = predecessor.descriptors().unwrap_or_default().into_iter();
    let others = numbers.filter(|number| !taken.contains(number));
    others.filter_map(|number| predecessor.copy(number).ok()?).any(is_request)
}
