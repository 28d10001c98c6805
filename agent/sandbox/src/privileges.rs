//! Enters the namespaces of a sandbox's command and drops privileges to match it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;

use rustix::process::{Gid, Uid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, capabilities, capability_is_in_bounding_set,
    move_into_link_name_space, remove_capability_from_bounding_set, set_capabilities,
    set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

/// Moves the calling process, which must be single-threaded, into the namespaces of the sandbox
/// process `pid`. It takes on that process's user and at most its capabilities. The working
/// directory is kept if possible.
///
/// # Errors
/// The process has exited, or a system call fails.
pub(super) fn join(pid: u32) -> io::Result<()> {
    let directory = std::env::current_dir();
    let namespaces = [
        ("net", LinkNameSpaceType::Network),
        ("uts", LinkNameSpaceType::HostNameAndNISDomainName),
        ("mnt", LinkNameSpaceType::Mount),
    ];
    let open = |(name, flag)| Ok((File::open(format!("/proc/{pid}/ns/{name}"))?, flag));
    let namespaces: Vec<_> = namespaces.into_iter().map(open).collect::<io::Result<_>>()?;
    // Read this after opening the namespaces: a process only drops privileges, so a later read is
    // safer.
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let privileges = Privileges::from_status(&status)
        .ok_or_else(|| io::Error::other("the status of the sandbox's process is malformed"))?;
    for (namespace, flag) in &namespaces {
        move_into_link_name_space(namespace.as_fd(), Some(*flag))?;
    }
    // Entering the mount namespace has reset the working directory to `/`.
    let _ = directory.and_then(std::env::set_current_dir);
    privileges.take()
}

/// A process's credentials and capabilities.
#[derive(Debug, PartialEq, Eq)]
struct Privileges {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
    /// The capability bounding set.
    bounding: CapabilitySet,
    no_new_privs: bool,
}

impl Privileges {
    /// Reads `/proc/PID/status` (`proc_pid_status(5)`); the second of the user and group ids is the
    /// effective one.
    fn from_status(status: &str) -> Option<Self> {
        let field = |name: &str| {
            let mut lines = status.lines().filter_map(|line| line.split_once(':'));
            lines.find(|(found, _)| *found == name).map(|(_, value)| value.trim())
        };
        let second = |value: &str| value.split_whitespace().nth(1)?.parse().ok();
        let groups = field("Groups")?.split_whitespace();
        let groups = groups.map(|id| Some(Gid::from_raw(id.parse().ok()?)));
        let capabilities = |name| {
            let bits = u64::from_str_radix(field(name)?, 16).ok()?;
            Some(CapabilitySet::from_bits_retain(bits))
        };
        let uid = Uid::from_raw(second(field("Uid")?)?);
        // Root regains its bounding set on exec, unless securebits prevent that. Securebits are not
        // visible in `/proc`, so use root's permitted set as the bounding set.
        let bounding = capabilities(if uid.is_root() { "CapPrm" } else { "CapBnd" })?;
        Some(Self {
            uid,
            gid: Gid::from_raw(second(field("Gid")?)?),
            groups: groups.collect::<Option<_>>()?,
            bounding,
            no_new_privs: field("NoNewPrivs")? == "1",
        })
    }

    /// Applies these privileges to the calling thread permanently.
    fn take(self) -> io::Result<()> {
        for bit in 0..u64::BITS {
            let capability = CapabilitySet::from_bits_retain(1 << bit);
            // An error marks the end of the capabilities that this kernel supports.
            let Ok(held) = capability_is_in_bounding_set(capability) else { break };
            if held && !self.bounding.contains(capability) {
                remove_capability_from_bounding_set(capability)?;
            }
        }
        let own = capabilities(None)?;
        set_capabilities(None, CapabilitySets { inheritable: CapabilitySet::empty(), ..own })?;
        set_thread_groups(&self.groups)?;
        set_thread_res_gid(self.gid, self.gid, self.gid)?;
        set_thread_res_uid(self.uid, self.uid, self.uid)?;
        if self.no_new_privs {
            set_no_new_privs(true)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_limited_to_its_permitted_set_and_others_to_their_bounding_set() {
        let status = "Name:\tx\nUid:\t1\t0\t0\t0\nGid:\t5\t6\t6\t6\nGroups:\t7 8 \n\
                      CapPrm:\t0000000000000001\nCapBnd:\t0000000000000003\nNoNewPrivs:\t1\n";
        let root = Privileges::from_status(status).expect("complete");
        assert_eq!((root.uid, root.gid), (Uid::ROOT, Gid::from_raw(6)));
        assert_eq!(root.groups, [Gid::from_raw(7), Gid::from_raw(8)]);
        assert!(root.bounding.bits() == 1 && root.no_new_privs);
        let user = Privileges::from_status(&status.replace("1\t0\t0", "1\t9\t9"));
        assert_eq!(user.expect("complete").bounding.bits(), 3);
        assert_eq!(Privileges::from_status("Uid:\t1\t0\t0\t0\n"), None);
    }
}
