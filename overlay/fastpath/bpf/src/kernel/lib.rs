//! The programs' interface to the kernel, and all of their unsafe code.
//!
//! The verifier checks each pointer and length that a helper gets before it loads a program.

#![no_std]
// The target has no stable atomic addition.
#![feature(core_intrinsics)]
#![expect(internal_features)]
#![expect(clippy::len_without_is_empty, reason = "no packet is empty")]

mod packet;
mod value;

use core::panic::PanicInfo;

use aya_ebpf::helpers::{bpf_jiffies64, bpf_ktime_get_boot_ns, bpf_ktime_get_coarse_ns};
use fastpath_core::flow;

pub use self::packet::{Action, Packet, Route};
pub use self::value::{Value, add_atomically};

/// The current tick of the flows.
pub fn tick() -> u32 {
    // SAFETY: the helper has no arguments.
    flow::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// The time since the boot, including suspensions.
pub fn uptime_ns() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_boot_ns() }
}

/// The kernel's timer interrupts since the boot.
pub fn jiffies() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_jiffies64() }
}

/// The verifier refuses a program that can reach this loop.
#[panic_handler]
fn panic(_: &PanicInfo<'_>) -> ! {
    loop {}
}

#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual BSD/GPL\0";
