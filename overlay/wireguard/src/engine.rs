//! [`Engine`], the handle to the thread that forwards frames between TAPs and tunnels.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use rustix::event::{EventfdFlags, eventfd};

use crate::command::{Command, Id, LocalConfig, Mac, Peer, Status};
use crate::worker::Worker;

/// A userspace WireGuard data path. Its thread runs until this handle is dropped.
#[derive(Debug)]
pub struct Engine {
    commands: Sender<Command>,
    wake: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl Engine {
    /// Starts the thread, which takes over the UDP socket.
    ///
    /// # Errors
    ///
    /// A file descriptor or the thread cannot be created.
    pub fn start(own: LocalConfig, socket: UdpSocket) -> io::Result<Self> {
        let (commands, taken) = channel();
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let mut worker = Worker::new(own, socket, taken, wake.clone())?;
        let run = move || {
            if let Err(error) = worker.run() {
                tracing::error!(%error, "the WireGuard thread failed; encrypted networks cannot reach other hosts");
            }
        };
        let thread = std::thread::Builder::new().name("wireguard".into()).spawn(run)?;
        Ok(Self { commands, wake, thread: Some(thread) })
    }

    /// Replaces the local configuration, for key rotation. Packets in flight still arrive.
    pub fn set_local_config(&self, own: LocalConfig) {
        self.command(Command::Own(own));
    }

    /// Sets the peers. Existing peers keep their tunnels. A peer with a new key gets a new tunnel,
    /// and packets in flight still arrive.
    pub fn set_peers(&self, peers: Vec<Peer>) {
        self.command(Command::Peers(peers));
    }

    /// Starts forwarding a network's frames to and from its TAP.
    pub fn add_network(&self, vni: u32, tap: File) {
        self.command(Command::Network { vni, tap });
    }

    /// Makes the tunnels carry the IP packets of a TUN device instead of frames. Each peer has its own
    /// address, and `gateway` has all others if it is a peer.
    pub fn set_device(&self, tun: File, gateway: Id) {
        self.command(Command::Device { tun, gateway });
    }

    /// Sets which peer each remote MAC of a network belongs to. Unicast frames to any other MAC are
    /// dropped, and so are a peer's frames from any other MAC. The mapping survives key changes.
    /// The `unflooded` peers get no multicast or broadcast.
    pub fn set_remote_macs(&self, vni: u32, remote_macs: HashMap<Mac, Id>, unflooded: HashSet<Id>) {
        self.command(Command::RemoteMacs { vni, remote_macs, unflooded });
    }

    /// Closes a network's TAP.
    pub fn remove_network(&self, vni: u32) {
        self.command(Command::Remove { vni });
    }

    /// Returns the current status; `None` if the thread has exited.
    pub fn status(&self) -> Option<Status> {
        let (reply, status) = channel();
        self.command(Command::Status(reply));
        status.recv().ok()
    }

    fn command(&self, command: Command) {
        // This fails if the thread has exited, which `status` reports.
        let _ = self.commands.send(command);
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.command(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
