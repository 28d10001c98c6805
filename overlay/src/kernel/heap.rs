//! Returns free heap memory to the kernel.
//!
//! Reading or programming a large network briefly needs more memory than the agent otherwise holds.
//! By default glibc keeps that memory, once for each thread that has needed it. With another C
//! library, these functions do nothing.

/// Makes large blocks and the top of each arena go back to the kernel when they are freed. glibc
/// otherwise raises these thresholds up to 32 and 64 MiB, and [`release_free`] does not shrink the
/// arenas of other threads (mallopt(3)). Call it before other threads start.
pub fn fix_thresholds() {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        #[expect(unsafe_code, reason = "no dependency has a safe wrapper for mallopt")]
        // SAFETY: `mallopt` takes no pointers, and both parameters accept this value.
        let _ = unsafe { libc::mallopt(parameter, 1 << 20) };
    }
}

/// Releases the free pages between live blocks, in all arenas.
pub fn release_free() {
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "no dependency has a safe wrapper for malloc_trim")]
    // SAFETY: `malloc_trim` takes no pointers, and locks each arena.
    let _ = unsafe { libc::malloc_trim(0) };
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    /// Reads the "present" bit of the page's entry in `/proc/self/pagemap` (proc_pid_pagemap(5)).
    fn is_resident(pagemap: &File, address: usize) -> bool {
        let mut entry = [0; 8];
        #[expect(unsafe_code, reason = "the safe wrappers need features that nothing else does")]
        // SAFETY: `sysconf` takes no pointers.
        let page = address / unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        pagemap.read_exact_at(&mut entry, page as u64 * 8).expect("an entry for each page");
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn free_pages_between_live_blocks_are_released() {
        let pagemap = File::open("/proc/self/pagemap").expect("procfs");
        let mut blocks: Vec<_> = (0..8_192).map(|_| vec![1_u8; 2_048]).collect();
        let addresses: Vec<_> = blocks.iter().map(|block| block.as_ptr().addr()).collect();
        let live: Vec<_> = blocks.drain(..).skip(1_023).step_by(1_024).collect();
        release_free();
        let resident = addresses.iter().filter(|at| is_resident(&pagemap, **at)).count();
        assert!(resident < addresses.len() / 2, "{resident} blocks are resident");
        drop(live);
    }
}
