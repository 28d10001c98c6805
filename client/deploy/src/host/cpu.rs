//! A host's processor, and those that it emulates.

use std::collections::BTreeSet;

use api::error::escape_untrusted;

/// The instruction sets that a host executes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cpu {
    /// The output of `uname -m`.
    pub(crate) machine: String,
    /// Docker's names of the emulated architectures.
    pub(crate) emulated: BTreeSet<&'static str>,
}

impl Cpu {
    /// `handlers` has the magic numbers of the host's `binfmt_misc` handlers, in hex. Their names
    /// differ between emulators and distributions.
    pub(super) fn new(machine: &str, handlers: &[&str]) -> Self {
        let emulated = handlers.iter().copied().filter_map(elf_architecture).collect();
        Self { machine: escape_untrusted(machine), emulated }
    }
}

/// Reads `e_machine`, which is in bytes 18 and 19 of an ELF header, in the target's byte order.
fn elf_architecture(header: &str) -> Option<&'static str> {
    if !header.starts_with("7f454c46") {
        return None;
    }
    match header.get(36..40)? {
        "0300" => Some("386"),
        "3e00" => Some("amd64"),
        "2800" => Some("arm"),
        "b700" => Some("arm64"),
        "0201" => Some("loong64"),
        "0800" => Some("mips64le"),
        "1500" => Some("ppc64le"),
        "f300" => Some("riscv64"),
        "0016" => Some("s390x"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emulators_are_recognised_by_their_elf_header() {
        let arm64 = "7f454c460201010000000000000000000200b700";
        let s390x = "7f454c4602020100000000000000000000020016";
        let cpu = Cpu::new("x86_64", &[arm64, s390x, "a70d0d0a", "7f454c46"]);
        assert_eq!(Vec::from_iter(cpu.emulated), ["arm64", "s390x"]);
    }
}
