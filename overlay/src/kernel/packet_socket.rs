//! A packet socket that receives the frames of every interface in a namespace, for
//! `overlayd capture` (packet(7)).

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::{Duration, SystemTime};

use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg, setsockopt, sockopt};
use socket2::{Domain, SockFilter, Socket, Type};

/// A classic BPF instruction: the opcode, the jumps if true and if false, and the operand.
pub type BpfInstruction = (u16, u8, u8, u32);

/// A non-blocking packet socket. It keeps its namespace alive.
#[derive(Debug)]
pub struct PacketSocket(Socket);

/// The metadata of a received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameInfo {
    /// The interface's index.
    pub ifindex: u32,
    /// The interface's `ARPHRD_*` type.
    pub hardware_type: u16,
    /// Whether the frame was sent, not received.
    pub outbound: bool,
    /// The frame's full length in bytes, which can exceed the buffer's.
    pub length: usize,
    /// The kernel's timestamp, since the Unix epoch.
    pub time: Duration,
}

impl PacketSocket {
    /// Starts to receive the frames that `filter` accepts, in the calling thread's namespace.
    ///
    /// # Errors
    ///
    /// The caller lacks `CAP_NET_RAW`, or the kernel rejects the filter.
    #[expect(unsafe_code, reason = "no dependency has a safe constructor for `sockaddr_ll`")]
    pub fn open(filter: &[BpfInstruction]) -> io::Result<Self> {
        // A socket without a protocol receives nothing until it is bound, so no frame bypasses the
        // filter.
        let socket = Self(Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?);
        socket.set_filter(filter)?;
        setsockopt(&socket.0, sockopt::ReceiveTimestampns, &true)?;
        // Fall back to the ordinary option, because root in a user namespace cannot exceed
        // `net.core.rmem_max`.
        if setsockopt(&socket.0, sockopt::RcvBufForce, &BUFFER_BYTES).is_err() {
            socket.0.set_recv_buffer_size(BUFFER_BYTES)?;
        }
        let all = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: 0,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = size_of_val(&all) as libc::socklen_t;
        // SAFETY: the descriptor is open, and the address is valid for `length` bytes.
        Errno::result(unsafe {
            libc::bind(socket.0.as_raw_fd(), (&raw const all).cast(), length)
        })?;
        Ok(socket)
    }

    /// Replaces the filter. Frames that are already queued stay.
    ///
    /// # Errors
    ///
    /// The kernel rejects the filter.
    pub fn set_filter(&self, filter: &[BpfInstruction]) -> io::Result<()> {
        if filter.len() > MAX_INSTRUCTIONS {
            return Err(io::Error::other("the filter has more than 4096 instructions"));
        }
        let filter = filter.iter().map(|&(code, jt, jf, k)| SockFilter::new(code, jt, jf, k));
        self.0.attach_filter(&filter.collect::<Vec<_>>())
    }

    /// Reads the next frame into `buffer`; `None` if the queue is empty.
    ///
    /// # Errors
    ///
    /// `recvmsg(2)` fails.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<FrameInfo>> {
        let mut control = nix::cmsg_space!(libc::timespec);
        let mut parts = [IoSliceMut::new(buffer)];
        let fd = self.0.as_raw_fd();
        let flags = MsgFlags::MSG_TRUNC;
        let message = match recvmsg::<LinkAddr>(fd, &mut parts, Some(&mut control[..]), flags) {
            Err(Errno::EAGAIN) => return Ok(None),
            message => message?,
        };
        let link = message.address.ok_or(io::ErrorKind::InvalidData)?;
        let time = match message.cmsgs()?.next() {
            Some(ControlMessageOwned::ScmTimestampns(time)) => Duration::from(time),
            _ => SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
        };
        Ok(Some(FrameInfo {
            ifindex: link.ifindex() as u32,
            hardware_type: link.hatype(),
            outbound: link.pkttype() == PACKET_OUTGOING,
            length: message.bytes,
            time,
        }))
    }

    /// The number of accepted frames that were dropped since the last call, because the queue was
    /// full.
    ///
    /// # Errors
    ///
    /// `getsockopt(2)` fails.
    #[expect(unsafe_code, reason = "no dependency has a safe wrapper for this option")]
    pub fn take_drops(&self) -> io::Result<u32> {
        // `struct tpacket_stats`: packets, drops.
        let mut counts = [0_u32; 2];
        let mut length = size_of_val(&counts) as libc::socklen_t;
        let fd = self.0.as_raw_fd();
        let value = counts.as_mut_ptr().cast();
        // SAFETY: the descriptor is open, and the kernel writes at most `length` bytes.
        Errno::result(unsafe {
            libc::getsockopt(fd, libc::SOL_PACKET, PACKET_STATISTICS, value, &raw mut length)
        })?;
        Ok(counts[1])
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

const BUFFER_BYTES: usize = 8 << 20;
/// `linux/bpf_common.h` BPF_MAXINSNS.
const MAX_INSTRUCTIONS: usize = 4096;
/// From `linux/if_packet.h`.
const PACKET_OUTGOING: u8 = 4;
const PACKET_STATISTICS: libc::c_int = 6;
