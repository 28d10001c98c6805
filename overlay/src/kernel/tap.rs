//! Creates and opens TAP and TUN devices (`Documentation/networking/tuntap.rst`).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;

use crate::kernel::host::current_netns;

/// What a device carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Frames of up to 64 KiB, each after an offload header.
    Tap,
    /// IP packets, without offloads.
    Tun,
}

/// Creates a persistent device in the calling thread's network namespace. It drops all frames while no
/// process has it open.
///
/// # Errors
///
/// The kernel has no TUN/TAP support, the name is in use, or the process lacks permission.
pub fn make(name: &str, mode: Mode) -> io::Result<()> {
    let file = attach(name, mode)?;
    #[expect(unsafe_code, reason = "no dependency has a safe wrapper for this ioctl")]
    // SAFETY: the descriptor is open, and the request takes a number.
    let kept = unsafe { libc::ioctl(file.as_raw_fd(), TUNSETPERSIST, 1) };
    if kept < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Opens an existing device in the calling thread's network namespace.
///
/// # Errors
///
/// The device does not exist or is already open, or the process lacks permission.
pub fn open(name: &str, mode: Mode) -> io::Result<File> {
    // Check that the TAP exists, because attaching would create a missing one.
    current_netns::index(name)?;
    let file = attach(name, mode)?;
    let mut request = Request { name: [0; 16], flags: 0, _rest: [0; 22] };
    #[expect(unsafe_code, reason = "no dependency has a safe wrapper for this ioctl")]
    // SAFETY: the descriptor is open, and the request writes a `struct ifreq`, which has the size
    // of `Request`.
    let known = unsafe { libc::ioctl(file.as_raw_fd(), TUNGETIFF, &raw mut request) };
    match known {
        0 if request.flags & IFF_PERSIST != 0 => Ok(file),
        // The TAP was just deleted, and attaching created a temporary one. Closing the file removes
        // it.
        0 => Err(io::ErrorKind::NotFound.into()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Attaches to a device. A missing one is created, and is removed when the file is closed.
fn attach(name: &str, mode: Mode) -> io::Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    let flags = if mode == Mode::Tap { IFF_TAP | IFF_VNET_HDR } else { IFF_TUN };
    let mut request = Request { name: [0; 16], flags: flags | IFF_NO_PI, _rest: [0; 22] };
    if name.len() >= request.name.len() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the interface name is too long"));
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    #[expect(unsafe_code, reason = "no dependency has a safe wrapper for this ioctl")]
    // SAFETY: the descriptor is open, and the request reads and writes a `struct ifreq`, which has
    // the size of `Request`.
    let made = unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw mut request) };
    if made < 0 {
        return Err(io::Error::last_os_error());
    }
    if mode == Mode::Tun {
        return Ok(file);
    }
    // UDP segmentation offload needs Linux 6.2.
    let offers = [ALL, ALL & !(TUN_F_USO4 | TUN_F_USO6)];
    let taken = offers.into_iter().any(|offer| {
        #[expect(unsafe_code, reason = "no dependency has a safe wrapper for this ioctl")]
        // SAFETY: the descriptor is open, and the request takes a number.
        let taken = unsafe { libc::ioctl(file.as_raw_fd(), TUNSETOFFLOAD, offer) };
        taken == 0
    });
    if taken { Ok(file) } else { Err(io::Error::last_os_error()) }
}

/// `struct ifreq`.
#[repr(C)]
struct Request {
    name: [u8; 16],
    flags: i16,
    _rest: [u8; 22],
}

const TUNSETIFF: libc::Ioctl = 0x4004_54ca;
const TUNGETIFF: libc::Ioctl = 0x8004_54d2;
const TUNSETPERSIST: libc::Ioctl = 0x4004_54cb;
const TUNSETOFFLOAD: libc::Ioctl = 0x4004_54d0;
const IFF_TUN: i16 = 0x0001;
const IFF_TAP: i16 = 0x0002;
const IFF_NO_PI: i16 = 0x1000;
const IFF_VNET_HDR: i16 = 0x4000;
const IFF_PERSIST: i16 = 0x0800;
const TUN_F_USO4: libc::c_ulong = 0x20;
const TUN_F_USO6: libc::c_ulong = 0x40;
/// All offloads: checksums, TSO for IPv4 and IPv6, TSO with ECN, and UDP segmentation.
const ALL: libc::c_ulong = 0x01 | 0x02 | 0x04 | 0x08 | TUN_F_USO4 | TUN_F_USO6;
