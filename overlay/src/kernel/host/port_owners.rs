//! Finds the process that holds a TCP or UDP port, from `/proc/net` and `proc_pid_fd(5)`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use procfs_core::net::{TcpNetEntries, TcpNetEntry, TcpState, UdpNetEntries};
use procfs_core::{ExplicitSystemInfo, FromBufReadSI as _};

/// A transport protocol whose sockets the kernel lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// The holder of a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortOwner {
    /// A process; of several that share the socket, the one with the lowest pid.
    Process {
        /// Its name.
        name: String,
        /// Its pid.
        pid: u32,
    },
    /// A kernel socket, such as a VXLAN device's.
    Kernel,
    /// A process that is not visible in `/proc`.
    Invisible,
}

/// Finds what prevents binding each address in the calling thread's namespace.
///
/// Addresses without a visible conflict are omitted. A TCP connection in TIME_WAIT holds its port
/// for a minute but has no owner. Before Linux 6.8 the kernel does not list a TCP socket that is
/// bound but neither listening nor connected.
pub fn port_owners(
    of: &BTreeSet<(Transport, SocketAddr)>,
) -> BTreeMap<(Transport, SocketAddr), PortOwner> {
    let ports: BTreeSet<_> = of.iter().map(|(transport, at)| (*transport, at.port())).collect();
    let sockets = sockets(&ports);
    let found = of.iter().filter_map(|wanted| {
        let (transport, at) = wanted;
        let on_port = sockets.get(&(*transport, at.port()))?;
        let in_the_way = on_port.iter().filter(|socket| socket.conflicts_with(at.ip()));
        // Prefer a socket of the same family to a dual-stack one, and a listener to a connection.
        Some((*wanted, in_the_way.min_by_key(|s| (s.at.is_ipv4() != at.is_ipv4(), !s.listens))?))
    });
    let found: BTreeMap<_, _> = found.collect();
    let inodes = found.values().map(|socket| socket.inode).filter(|inode| *inode != 0).collect();
    let processes = processes(&inodes, None);
    found.into_iter().map(|(wanted, socket)| (wanted, owner_of(socket.inode, &processes))).collect()
}

/// The listening TCP sockets or unconnected UDP sockets of the calling thread's namespace, with
/// their owners.
///
/// It returns at most `limit` sockets, those on `port` first. The namespace may be hostile, so the
/// search stops at `deadline`.
///
/// # Errors
/// The socket tables cannot be read before the deadline.
pub fn listeners(
    transport: Transport,
    port: u16,
    limit: usize,
    deadline: Instant,
) -> io::Result<Vec<(SocketAddr, PortOwner)>> {
    let mut found = BTreeMap::new();
    for_each_listener(transport, deadline, |bound, socket| {
        found.insert((bound != port, SocketAddr::new(socket.at, bound)), socket.inode);
        if found.len() > limit {
            found.pop_last();
        }
    })?;
    let inodes = found.values().copied().filter(|inode| *inode != 0).collect();
    let processes = processes(&inodes, Some(deadline));
    Ok(found.into_iter().map(|((_, at), inode)| (at, owner_of(inode, &processes))).collect())
}

/// The number of TCP connections to `port` that wait for `accept(2)` in the calling thread's
/// namespace.
///
/// # Errors
/// As [`listeners`].
pub fn accept_queue(port: u16, deadline: Instant) -> io::Result<u32> {
    let mut queued = 0_u32;
    for_each_listener(Transport::Tcp, deadline, |bound, socket| {
        if bound == port {
            queued = queued.saturating_add(socket.queued);
        }
    })?;
    Ok(queued)
}

/// The open TCP connections of the calling thread's namespace whose local port has a listener, and is
/// at least `lowest_port`. Each is its remote and its local end. The search stops at `deadline`.
pub(crate) fn accepted_connections(lowest_port: u16, deadline: Instant) -> Vec<[SocketAddr; 2]> {
    let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
    let mut connections = Vec::new();
    for table in ["tcp", "tcp6"] {
        let Ok(table) = File::open(format!("/proc/thread-self/net/{table}")) else { continue };
        let mut ports = BTreeSet::new();
        let lines = BufReader::new(table).lines().map_while(Result::ok);
        for line in lines.skip(1).take_while(|_| Instant::now() < deadline) {
            let Some(entry) = parse_tcp_line(&line) else { continue };
            let local = canonical(entry.local_address);
            if entry.state == TcpState::Listen {
                // Docker's resolver has an ephemeral port on a loopback address.
                if local.port() >= lowest_port && !local.ip().is_loopback() {
                    ports.insert(local.port());
                }
            } else if ports.is_empty() {
                break;
            } else if entry.state != TcpState::TimeWait && ports.contains(&local.port()) {
                connections.push([canonical(entry.remote_address), local]);
            }
        }
    }
    connections
}

fn for_each_listener(
    transport: Transport,
    deadline: Instant,
    mut visit: impl FnMut(u16, Socket),
) -> io::Result<()> {
    for (_, table) in TABLES.into_iter().filter(|(of, _)| *of == transport) {
        let table = match File::open(format!("/proc/thread-self/net/{table}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            table => table?,
        };
        for line in BufReader::new(table).lines().skip(1) {
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let Some((bound, socket)) = parse_line(transport, &line?) else { continue };
            if socket.listens {
                visit(bound, socket);
            } else if transport == Transport::Tcp {
                // The kernel lists all listening sockets before the connections.
                break;
            }
        }
    }
    Ok(())
}

fn owner_of(inode: u64, processes: &BTreeMap<u64, PortOwner>) -> PortOwner {
    match inode {
        0 => PortOwner::Kernel,
        inode => processes.get(&inode).cloned().unwrap_or(PortOwner::Invisible),
    }
}

/// Describes the holder of a UDP port, on any address of the calling thread's namespace.
pub fn port_owner(port: u16) -> String {
    udp_owner(port).unwrap_or(PortOwner::Invisible).to_string()
}

/// Finds the holder of a UDP port on any address. It does not try to bind, because two concurrent
/// attempts would conflict.
pub(crate) fn udp_owner(port: u16) -> Option<PortOwner> {
    let any = [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)];
    let any = any.map(|address| (Transport::Udp, SocketAddr::new(address, port)));
    port_owners(&any.into()).into_values().min()
}

impl fmt::Display for PortOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process { name, pid } => write!(f, "{name} (pid {pid})"),
            Self::Kernel => {
                f.write_str("a kernel socket, probably the VXLAN device of another overlay network")
            }
            Self::Invisible => f.write_str("a process that is not visible to overlayd"),
        }
    }
}

/// A socket with a port.
struct Socket {
    at: IpAddr,
    listens: bool,
    inode: u64,
    /// The length of a TCP listener's accept queue.
    queued: u32,
}

impl Socket {
    /// Whether this socket prevents binding `address`. An IPv6 wildcard socket is assumed to cover
    /// IPv4 too, because `/proc/net` does not show `IPV6_V6ONLY`.
    fn conflicts_with(&self, address: IpAddr) -> bool {
        let at = self.at.to_canonical();
        if self.at.is_ipv6() && self.at.is_unspecified() {
            return true;
        }
        at.is_ipv4() == address.is_ipv4()
            && (at == address || at.is_unspecified() || address.is_unspecified())
    }
}

/// The sockets that have one of these ports.
fn sockets(ports: &BTreeSet<(Transport, u16)>) -> BTreeMap<(Transport, u16), Vec<Socket>> {
    let mut sockets: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (transport, table) in TABLES {
        if !ports.iter().any(|(wanted, _)| *wanted == transport) {
            continue;
        }
        let Ok(table) = File::open(format!("/proc/thread-self/net/{table}")) else { continue };
        for line in BufReader::new(table).lines().map_while(Result::ok).skip(1) {
            let Some((port, socket)) = parse_line(transport, &line) else { continue };
            // A TCP socket without an inode is a closed connection, as in TIME_WAIT.
            let is_left_over = transport == Transport::Tcp && socket.inode == 0;
            if ports.contains(&(transport, port)) && !is_left_over {
                sockets.entry((transport, port)).or_default().push(socket);
            }
        }
    }
    sockets
}

/// Parses one row of `/proc/net/{tcp,tcp6,udp,udp6}`.
///
/// `procfs-core` collects a whole table and rejects it for one bad row. Parsing row by row keeps
/// memory independent of the number of sockets, and skips only a row that it does not understand.
fn parse_line(transport: Transport, line: &str) -> Option<(u16, Socket)> {
    let (local, listens, inode, queued) = match transport {
        Transport::Tcp => {
            let entry = parse_tcp_line(line)?;
            (entry.local_address, entry.state == TcpState::Listen, entry.inode, entry.rx_queue)
        }
        Transport::Udp => {
            let entry = UdpNetEntries::from_buf_read(as_table(line), &SYSTEM).ok()?.0.pop()?;
            (entry.local_address, entry.remote_address.port() == 0, entry.inode, 0)
        }
    };
    Some((local.port(), Socket { at: local.ip(), listens, inode, queued }))
}

fn parse_tcp_line(line: &str) -> Option<TcpNetEntry> {
    TcpNetEntries::from_buf_read(as_table(line), &SYSTEM).ok()?.0.pop()
}

/// The parser skips the first line as the heading.
fn as_table(line: &str) -> impl io::BufRead {
    b"\n".chain(line.as_bytes())
}

/// The processes that have sockets with these inodes open, as far as they are found before
/// `deadline`.
fn processes(inodes: &BTreeSet<u64>, deadline: Option<Instant>) -> BTreeMap<u64, PortOwner> {
    let mut owners: BTreeMap<u64, PortOwner> = BTreeMap::new();
    if inodes.is_empty() {
        return owners;
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let pids: BTreeSet<_> = pids.collect();
    for pid in pids {
        // Skip a process that has exited or is not accessible.
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        for descriptor in descriptors {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return owners;
            }
            let Ok(target) = fs::read_link(descriptor.path()) else { continue };
            let inode = target.to_str().and_then(|target| {
                target.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u64>().ok()
            });
            let Some(inode) = inode.filter(|inode| inodes.contains(inode)) else { continue };
            owners.entry(inode).or_insert_with(|| {
                let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
                // Escape the name, because a process name can contain any character.
                let name = name.trim().escape_debug().to_string();
                PortOwner::Process { name, pid }
            });
        }
        if owners.len() == inodes.len() {
            break;
        }
    }
    owners
}

const TABLES: [(Transport, &str); 4] = [
    (Transport::Tcp, "tcp"),
    (Transport::Tcp, "tcp6"),
    (Transport::Udp, "udp"),
    (Transport::Udp, "udp6"),
];
/// The socket table parsers use only the byte order.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    fn owner(transport: Transport, at: &str) -> Option<PortOwner> {
        let wanted = (transport, at.parse().expect("an address"));
        port_owners(&BTreeSet::from([wanted])).remove(&wanted)
    }

    fn is_this_process(owner: Option<PortOwner>) -> bool {
        matches!(owner, Some(PortOwner::Process { pid, name }) if pid == std::process::id() && !name.is_empty())
    }

    #[test]
    fn the_owner_of_a_udp_port_is_named() {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        let port = socket.local_addr().expect("an address").port();
        let owner = port_owner(port);
        assert!(owner.ends_with(&format!("(pid {})", std::process::id())), "{owner}");
    }

    #[test]
    fn listener_conflicts_with_its_address_and_the_wildcard() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        for address in ["127.0.0.1", "0.0.0.0"] {
            assert!(is_this_process(owner(Transport::Tcp, &format!("{address}:{port}"))));
        }
        assert_eq!(owner(Transport::Tcp, &format!("127.0.0.2:{port}")), None);
        assert_eq!(owner(Transport::Tcp, &format!("[::]:{port}")), None);
        assert_eq!(owner(Transport::Udp, &format!("0.0.0.0:{port}")), None);
    }

    #[test]
    fn ipv6_wildcard_conflicts_with_both_families() {
        let socket =
            Socket { at: Ipv6Addr::UNSPECIFIED.into(), listens: true, inode: 1, queued: 0 };
        for address in ["::", "::1", "0.0.0.0", "127.0.0.1"] {
            assert!(socket.conflicts_with(address.parse().expect("an address")), "{address}");
        }
    }

    #[test]
    #[ignore = "needs a kernel with IPv6"]
    fn ipv6_wildcard_listener_is_found_for_both_families() {
        let listener = TcpListener::bind("[::]:0").expect("a kernel with IPv6");
        let port = listener.local_addr().expect("an address").port();
        for address in ["[::]", "[::1]", "0.0.0.0", "127.0.0.1"] {
            assert!(is_this_process(owner(Transport::Tcp, &format!("{address}:{port}"))));
        }
    }

    #[test]
    fn connection_owns_its_port_but_time_wait_does_not() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let at = listener.local_addr().expect("an address");
        let client = TcpStream::connect(at).expect("it listens");
        let (accepted, _) = listener.accept().expect("it connected");
        drop(listener);
        assert!(is_this_process(owner(Transport::Tcp, &at.to_string())));
        // The side that closes first enters TIME_WAIT.
        drop(accepted);
        drop(client);
        assert_eq!(owner(Transport::Tcp, &at.to_string()), None);
    }

    #[test]
    fn lines_of_the_kernels_tables_are_read() {
        let line = "  1: 00000000000000000000000001000000:0050 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4242 1 0000000000000000 100 0 0 10 0";
        let (port, socket) = parse_line(Transport::Tcp, line).expect("a line");
        assert_eq!((port, socket.inode, socket.listens), (80, 4242, true));
        if cfg!(target_endian = "little") {
            assert_eq!(socket.at, IpAddr::from(Ipv6Addr::LOCALHOST));
        }
        for cut in 0..line.len() - 40 {
            // A truncated line must not cause a panic.
            let _ = parse_line(Transport::Tcp, &line[..cut]);
        }
        assert!(parse_line(Transport::Tcp, "  sl  local_address rem_address   st").is_none());
    }
}
