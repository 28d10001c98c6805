//! The capture loop: copies frames from the packet socket to the output, in whole blocks, until a
//! stop condition holds.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keeper::FileId;
use overlay::kernel::packet_socket::PacketSocket;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::netdevice::{index_to_name, name_to_index};

use super::dns_port;
use super::filter::REJECT;
use super::pcapng::{self, LinkType, SNAP_LENGTH};
use crate::diagnostics::local_sandbox::LocalSandbox;

/// When to stop. `None` is unlimited.
pub(super) struct Limits {
    pub(super) packets: Option<u64>,
    pub(super) bytes: Option<u64>,
    pub(super) duration: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    Signal,
    Count,
    Duration,
    Size,
    EndpointGone,
    ReaderGone,
}

pub(super) struct Summary {
    pub(super) reason: StopReason,
    pub(super) packets: u64,
    pub(super) drops: u32,
}

pub(super) struct Recorder {
    socket: PacketSocket,
    target: LocalSandbox,
    netns: FileId,
    /// The index and name of each of the endpoint's own interfaces.
    links: Vec<(u32, String)>,
    output: File,
    limits: Limits,
    /// The pcapng number of each described interface, by index.
    numbers: BTreeMap<u32, u32>,
    frame: Vec<u8>,
    /// Blocks that are not written yet.
    pending: Vec<u8>,
    written_bytes: u64,
    packets: u64,
}

impl Recorder {
    pub(super) fn new(
        socket: PacketSocket,
        target: LocalSandbox,
        output: File,
        limits: Limits,
    ) -> io::Result<Self> {
        let link = |name: &String| Some((name_to_index(&socket, name).ok()?, name.clone()));
        let links: Vec<_> = target.ifnames.iter().filter_map(link).collect();
        let mut pending = Vec::new();
        let mut numbers = BTreeMap::new();
        pcapng::section(&mut pending);
        // Describe the known interfaces now, because readers reject a file without any. The
        // sandbox's other interfaces are described before their first packet.
        for (index, name) in [(LOOPBACK_INDEX, "lo".to_owned())].iter().chain(&links) {
            if !numbers.contains_key(index) {
                pcapng::interface(&mut pending, name, LinkType::Ethernet);
                numbers.insert(*index, numbers.len() as u32);
            }
        }
        Ok(Self {
            netns: FileId::of(&target.netns.place())?,
            socket,
            target,
            links,
            output,
            limits,
            numbers,
            frame: vec![0; SNAP_LENGTH as usize],
            pending,
            written_bytes: 0,
            packets: 0,
        })
    }

    /// The names of the interfaces that are known before the first packet.
    pub(super) fn interfaces(&self) -> impl Iterator<Item = &str> {
        self.links.iter().map(|(_, name)| name.as_str()).chain(["lo"])
    }

    /// Records until a limit is reached, the endpoint is gone or `stop` is set.
    pub(super) fn run(mut self, stop: &AtomicBool) -> io::Result<Summary> {
        let reason = match self.record(stop) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => StopReason::ReaderGone,
            reason => reason?,
        };
        Ok(Summary { reason, packets: self.packets, drops: self.socket.take_drops()? })
    }

    fn record(&mut self, stop: &AtomicBool) -> io::Result<StopReason> {
        let started = Instant::now();
        let mut checked = started;
        let reason = loop {
            if let Some(limit) = self.copy(BATCH_PACKETS)? {
                return Ok(limit);
            }
            if stop.load(Ordering::Relaxed) {
                break StopReason::Signal;
            }
            if self.limits.duration.is_some_and(|limit| started.elapsed() >= limit) {
                break StopReason::Duration;
            }
            if checked.elapsed() >= CHECK_INTERVAL {
                if self.is_endpoint_gone() {
                    break StopReason::EndpointGone;
                }
                checked = Instant::now();
            }
            self.wait()?;
        };
        // Save what is queued. The filter keeps a flood from refilling the queue.
        self.socket.set_filter(&REJECT)?;
        self.copy(usize::MAX)?;
        Ok(reason)
    }

    /// Writes up to `most` queued frames. Returns the limit that was reached, if any.
    fn copy(&mut self, most: usize) -> io::Result<Option<StopReason>> {
        let mut reached = None;
        for _ in 0..most {
            let Some(frame) = self.socket.receive(&mut self.frame)? else { break };
            let before = self.pending.len();
            let next = self.numbers.len() as u32;
            let number = *self.numbers.entry(frame.ifindex).or_insert(next);
            if number == next {
                let name = index_to_name(&self.socket, frame.ifindex);
                let name = name.unwrap_or_else(|_| format!("if{}", frame.ifindex));
                pcapng::interface(&mut self.pending, &name, LinkType::of(frame.hardware_type));
            }
            let data = &mut self.frame[..frame.length.min(SNAP_LENGTH as usize)];
            if frame.ifindex == LOOPBACK_INDEX {
                dns_port::restore(data);
            }
            pcapng::packet(&mut self.pending, number, &frame, data);
            let size = self.written_bytes + self.pending.len() as u64;
            if self.limits.bytes.is_some_and(|limit| size > limit) {
                self.pending.truncate(before);
                reached = Some(StopReason::Size);
                break;
            }
            self.packets += 1;
            if self.limits.packets == Some(self.packets) {
                reached = Some(StopReason::Count);
                break;
            }
        }
        self.output.write_all(&self.pending)?;
        self.written_bytes += self.pending.len() as u64;
        self.pending.clear();
        Ok(reached)
    }

    /// Waits for a frame, for at most one check interval. Fails with `BrokenPipe` if the output's
    /// reader has exited.
    fn wait(&self) -> io::Result<()> {
        let mut fds = [
            PollFd::new(&self.socket, PollFlags::IN),
            PollFd::new(&self.output, PollFlags::empty()),
        ];
        let timeout = Timespec { tv_sec: 0, tv_nsec: CHECK_INTERVAL.subsec_nanos().into() };
        match poll(&mut fds, Some(&timeout)) {
            Ok(_) if !fds[1].revents().is_empty() => Err(io::ErrorKind::BrokenPipe.into()),
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Asks the kernel, not the agent, so that a capture outlives a restart of the agent.
    fn is_endpoint_gone(&self) -> bool {
        let is_mounted = FileId::of(&self.target.path).is_ok_and(|id| id == self.netns);
        let has_exited = |pid: u32| !Path::new(&format!("/proc/{pid}")).exists();
        let is_deleted =
            |(index, _): &(u32, String)| index_to_name(&self.socket, *index) == Err(Errno::NODEV);
        !is_mounted
            || self.target.pid.is_some_and(has_exited)
            || (!self.links.is_empty() && self.links.iter().all(is_deleted))
    }
}

const LOOPBACK_INDEX: u32 = 1;
/// The most frames per write. The stop conditions are checked between writes.
const BATCH_PACKETS: usize = 64;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
