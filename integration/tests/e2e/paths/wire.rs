//! Sends markers on open connections, and looks for them in the capture at the lab's switch. The
//! hosts' own counters do not see the fast path.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, Sandbox, eventually};

use super::TIMEOUT;

/// A TCP connection to an [`echo`](integration::echo) server.
pub(crate) struct Connection(TcpStream);

impl Connection {
    pub(crate) fn to_address(from: &Sandbox, address: &str, port: u16) -> Result<Self> {
        Self::open(&Namespace::of_process(from.pid()), address, port)
    }

    pub(crate) fn to_name(from: &Sandbox, name: &str, port: u16) -> Result<Self> {
        let resolve = || from.resolve(name, 4)?.pop().context("no address");
        Self::to_address(from, &eventually(&format!("{name} resolves"), TIMEOUT, resolve)?, port)
    }

    pub(crate) fn from_outside(lab: &Lab, address: &str, port: u16) -> Result<Self> {
        Self::open(lab.fabric(), address, port)
    }

    fn open(from: &Namespace, address: &str, port: u16) -> Result<Self> {
        let to = (address.parse::<std::net::IpAddr>()?, port).into();
        let connect = || from.within(|| Ok(TcpStream::connect_timeout(&to, TIMEOUT / 10)?));
        let stream = eventually(&format!("{to} accepts a connection"), TIMEOUT, connect)?;
        stream.set_read_timeout(Some(TIMEOUT * 4))?;
        Ok(Self(stream))
    }

    /// Sends `marker` and waits for the reply. It does so often enough for the fast path to cache the
    /// connection.
    pub(crate) fn say(&self, marker: &str) -> Result<()> {
        let mut stream = &self.0;
        for _ in 0..5 {
            stream.write_all(marker.as_bytes())?;
            let length =
                stream.read(&mut [0; 99]).with_context(|| format!("no reply to {marker}"))?;
            ensure!(length > 0, "the server has closed the connection");
        }
        Ok(())
    }
}

/// Checks whether `marker` has crossed the switch in a readable UDP packet. An outside client's own
/// TCP segments do not count.
pub(crate) fn expect_wire(lab: &Lab, marker: &str, is_readable: bool) -> Result<()> {
    // The capture is complete once it has a later packet.
    let last = format!("end-of-{}", marker.chars().rev().collect::<String>());
    let send = format!("echo {last} >/dev/udp/{}/9", lab.router());
    lab.host(1).exec(&["bash", "-c", &send])?;
    let capture = lab.directory().join("fabric.pcap");
    eventually("the capture is complete", TIMEOUT, || {
        ensure!(contains(&fs::read(&capture)?, &last), "it lacks {last}");
        Ok(())
    })?;
    let mut tcpdump = lab.command("tcpdump");
    let udp = tcpdump.args(["-n", "-w", "-", "-r"]).arg(&capture).arg("udp").output()?.stdout;
    ensure!(contains(&udp, &last), "tcpdump cannot read the capture");
    let found = contains(&udp, marker);
    ensure!(found == is_readable, "{marker} is readable between the hosts: {found}");
    Ok(())
}

pub(crate) fn contains(capture: &[u8], text: &str) -> bool {
    capture.windows(text.len()).any(|part| part == text.as_bytes())
}

/// Drops the packets that arrive for a UDP port of `host`.
pub(crate) fn block_port(host: &Host, port: u16) -> Result<()> {
    let chain =
        format!("type filter hook prerouting priority -400; iifname eth0 udp dport {port} drop");
    host.exec(&["nft", &format!("table inet ovt-blocked {{ chain in {{ {chain}; }}; }}")]).map(drop)
}

pub(crate) fn unblock_ports(host: &Host) -> Result<()> {
    host.exec(&["nft", "delete table inet ovt-blocked"]).map(drop)
}
