//! The programs' interface to the kernel, and all of their unsafe code.
//!
//! The verifier checks each pointer and length that a helper gets before it loads a program.

pub(crate) mod maps;
mod packet;

use core::panic::PanicInfo;

use aya_ebpf::helpers::{bpf_ktime_get_boot_ns, bpf_ktime_get_coarse_ns};
use fastpath_core::flow;

pub(crate) use self::packet::{Action, Packet, Route};

/// The current tick of the flow cache.
pub(crate) fn tick() -> u32 {
    // SAFETY: the helper has no arguments.
    flow::tick(unsafe { bpf_ktime_get_coarse_ns() })
}

/// The time since the boot, including suspensions.
pub(crate) fn uptime_ns() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_boot_ns() }
}

/// The verifier refuses a program that can reach this loop.
#[panic_handler]
fn panic(_: &PanicInfo<'_>) -> ! {
    loop {}
}

#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual BSD/GPL\0";
