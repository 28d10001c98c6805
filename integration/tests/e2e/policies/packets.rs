//! Which packets reach an isolated endpoint. `packets.py` sends one of each kind.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::{Context, Result, ensure};
use integration::{Internet, Lab, Namespace, Sandbox, eventually};

use super::SOON;
use crate::allow_to::site::{Connections, connect_in, idle, namespace};
use crate::fast_path_routed::allow;
use crate::fast_path_routed::sockets::raw_socket;

const SEND: &str = include_str!("packets.py");

/// `near` is on the servers' host. Policies name it and `far` only by their alias, and never `other`.
struct Site<'a> {
    lab: &'a Lab,
    near: Sandbox,
    far: Sandbox,
    other: Sandbox,
    db: Server,
    /// No policy targets this server, so it shows that each packet is deliverable.
    open: Server,
}

pub(super) fn every_kind(lab: &Lab) -> Result<()> {
    let mut site = Site::start(lab)?;
    let is_client = |label: &str| !label.starts_with("other");

    let one_port = allow(lab, "app", "client", "store:90/udp")?;
    site.expect(|label| is_client(label) && label.contains("port 90") && is_routable(label))
        .context("with a policy for one port")?;
    site.only_its_own_host_connects()?;
    let all_ports = allow(lab, "app", "client", "store")?;
    site.expect(|label| is_client(label) && is_routable(label))
        .context("with a policy for all ports")?;
    site.connections_outlast_isolation(&[&one_port, &all_ports])
}

/// Whether a packet is unicast, and has a TTL that each host on its path can decrement.
fn is_routable(label: &str) -> bool {
    let is_remote = label.starts_with("far");
    let expires = label.ends_with("TTL 1") || (is_remote && label.ends_with("TTL 2"));
    !expires && !label.ends_with("multicast") && !label.ends_with("broadcast")
}

impl<'a> Site<'a> {
    fn start(lab: &'a Lab) -> Result<Self> {
        lab.form_cluster()?;
        let (h1, h2) = (lab.host(1), lab.host(2));
        h1.overlayd(&["network", "create", "app", "--hosts", "--multicast"])?.ok()?;
        Ok(Self {
            lab,
            far: idle(h1, "app", "far", &["--alias", "client"])?,
            other: idle(h1, "app", "other", &[])?,
            near: idle(h2, "app", "near", &["--alias", "client"])?,
            db: Server::listen(idle(h2, "app", "db", &["--alias", "store"])?)?,
            open: Server::listen(idle(h2, "app", "open", &[])?)?,
        })
    }

    /// Checks that `open` receives every packet, and `db` exactly the allowed ones.
    fn expect(&mut self, is_allowed: impl Fn(&str) -> bool) -> Result<()> {
        self.lab.converged()?;
        for server in [&mut self.db, &mut self.open] {
            server.receive();
            server.received.clear();
        }
        eventually("exactly the allowed packets arrive", SOON, || {
            let mut sent = BTreeSet::new();
            for (name, client) in [("other", &self.other), ("near", &self.near), ("far", &self.far)]
            {
                let (db, open) = (&self.db.sandbox, &self.open.sandbox);
                let send = ["python3", "-c", SEND, name, db.v4(), db.v6(), open.v4(), open.v6()];
                sent.extend(client.exec(&send)?.lines().map(String::from));
                self.db.receive();
                self.open.receive();
            }
            self.open.has_received(&sent).context("at the open endpoint")?;
            sent.retain(|label| is_allowed(label));
            self.db.has_received(&sent).context("at the isolated endpoint")
        })
    }

    /// Policies apply to the programs of a remote host, but not to those of the endpoint's own.
    fn only_its_own_host_connects(&self) -> Result<()> {
        let (remote, own) = (self.lab.host(1).namespace(), self.lab.host(2).namespace());
        let (db, open) = (&self.db.sandbox, &self.open.sandbox);
        let _db = Internet::serve(self.lab, &namespace(db))?;
        let _open = Internet::serve(self.lab, &namespace(open))?;
        for (db, open) in echo_ports(db).iter().zip(&echo_ports(open)) {
            Connections::open_in(own, &[db])?;
            Connections::open_in(remote, &[open])?;
            let error = connect_in(remote, db)?.err().map(|error| error.kind());
            ensure!(error == Some(ErrorKind::ConnectionRefused), "{db}: error {error:?}");
        }
        Ok(())
    }

    /// A connection from `db` continues when its server's isolation ends, and then its own.
    fn connections_outlast_isolation(&self, policies_for_db: &[&str]) -> Result<()> {
        let remove = |ids: &[&str]| {
            self.lab.host(1).overlayd(&[&["policy", "rm"], ids].concat())?.ok()?;
            self.lab.converged()
        };
        let policy = allow(self.lab, "app", "store", "client:80")?;
        let _near = Internet::serve(self.lab, &namespace(&self.near))?;
        let _far = Internet::serve(self.lab, &namespace(&self.far))?;
        self.lab.converged()?;
        let servers = [echo_ports(&self.near), echo_ports(&self.far)].concat();
        let servers: Vec<_> = servers.iter().map(String::as_str).collect();
        let connections = Connections::open(&self.db.sandbox, &servers)?;
        remove(&[&policy])?;
        connections.survive("the end of the servers' isolation")?;
        remove(policies_for_db)?;
        connections.survive("the end of the client's isolation")
    }
}

/// The addresses at which [`Internet::serve`] responds in a sandbox.
fn echo_ports(sandbox: &Sandbox) -> [String; 2] {
    [format!("{}:80", sandbox.v4()), format!("[{}]:80", sandbox.v6())]
}

/// An endpoint with a socket for each port and protocol of `packets.py`.
struct Server {
    sandbox: Sandbox,
    sockets: Vec<UdpSocket>,
    /// The labels of the packets since the last change of policy.
    received: BTreeSet<String>,
}

impl Server {
    fn listen(sandbox: Sandbox) -> Result<Self> {
        let sockets = open_sockets(&namespace(&sandbox))?;
        sockets.iter().try_for_each(|socket| socket.set_nonblocking(true))?;
        Ok(Self { sandbox, sockets, received: BTreeSet::new() })
    }

    fn receive(&mut self) {
        let mut packet = [0; 2000];
        for socket in &self.sockets {
            while let Ok(length) = socket.recv(&mut packet) {
                let text = String::from_utf8_lossy(&packet[..length]);
                if let Some((_, label)) = text.rsplit_once('#') {
                    self.received.insert(label.trim_end().into());
                }
            }
        }
    }

    fn has_received(&self, expected: &BTreeSet<String>) -> Result<()> {
        let (missing, leaked) = (expected - &self.received, &self.received - expected);
        ensure!(self.received == *expected, "missing: {missing:#?}, leaked: {leaked:#?}");
        Ok(())
    }
}

fn open_sockets(netns: &Namespace) -> Result<Vec<UdpSocket>> {
    let bind = |address| netns.within(|| Ok(UdpSocket::bind(address)?));
    let allowed = bind("[::]:90")?;
    allowed.join_multicast_v4(&Ipv4Addr::new(224, 0, 0, 1), &Ipv4Addr::UNSPECIFIED)?;
    let mut sockets = vec![allowed, bind("[::]:91")?];
    for family in [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()] {
        for protocol in [132, 253] {
            sockets.push(raw_socket(netns, family, protocol)?);
        }
    }
    Ok(sockets)
}
