//! What others see of the thread that carries frames between TAPs and tunnels.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::UdpSocket;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use rustix::event::{EventfdFlags, eventfd};

use crate::command::{Command, Id, Mac, Own, Peer, Status};
use crate::worker::Worker;

/// Runs until dropped.
#[derive(Debug)]
pub struct Engine {
    commands: Sender<Command>,
    wake: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl Engine {
    /// Starts it on a UDP socket of its own.
    ///
    /// # Errors
    /// The kernel refuses a descriptor or a thread.
    pub fn start(own: Own, socket: UdpSocket) -> io::Result<Self> {
        let (commands, taken) = channel();
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let mut worker = Worker::new(own, socket, taken, wake.clone())?;
        let run = move || {
            if let Err(error) = worker.run() {
                tracing::error!(%error, "encrypted networks are cut off");
            }
        };
        let thread = std::thread::Builder::new().name("wireguard".into()).spawn(run)?;
        Ok(Self { commands, wake, thread: Some(thread) })
    }

    /// Gives this node's side another key. What is under way arrives.
    pub fn set_own(&self, own: Own) {
        self.command(Command::Own(own));
    }

    /// Sets the nodes that there are tunnels to. Those that are there already keep theirs; one that has another key than before gets a new one, and
    /// what is under way arrives.
    pub fn set_peers(&self, peers: Vec<Peer>) {
        self.command(Command::Peers(peers));
    }

    /// Carries the frames of a network that come out of a TAP, and brings others there.
    pub fn add_network(&self, vni: u32, tap: File) {
        self.command(Command::Network { vni, tap });
    }

    /// Says behind which peer each station of a network is, also while that changes its key. No other may send there, and nothing is sent to
    /// others.
    pub fn set_stations(&self, vni: u32, stations: HashMap<Mac, Id>) {
        self.command(Command::Stations { vni, stations });
    }

    /// Closes a network's TAP.
    pub fn remove_network(&self, vni: u32) {
        self.command(Command::Remove { vni });
    }

    /// How it goes; `None` if the thread has ended.
    pub fn status(&self) -> Option<Status> {
        let (reply, status) = channel();
        self.command(Command::Status(reply));
        status.recv().ok()
    }

    fn command(&self, command: Command) {
        // one that has ended takes none, and says so by its status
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
