//! Compiles a pcap-filter(7) expression to classic BPF with the host's tcpdump, so that the binary
//! does not link libpcap.

use std::io::{self, Write as _};
use std::process::{Command, Output};

use api::error::{Failure, escape_untrusted};
use overlay::kernel::packet_socket::BpfInstruction;

use super::dns_port;
use super::pcapng::{ARPHRD_ETHER, ARPHRD_LOOPBACK, LinkType, SNAP_LENGTH};
use crate::diagnostics::local_sandbox::LocalSandbox;

/// The program that accepts nothing.
pub(super) const REJECT: [BpfInstruction; 1] = [(RETURN, 0, 0, 0)];

/// The socket filter for an expression. An empty expression accepts every packet, and needs no
/// tcpdump.
pub(super) fn compile(
    expression: &str,
    target: &LocalSandbox,
) -> Result<Vec<BpfInstruction>, Failure> {
    if expression.trim().is_empty() {
        let accept = [(RETURN, 0, 0, SNAP_LENGTH)];
        return Ok(by_link_type(&accept, &accept));
    }
    // tcpdump runs in the sandbox, so that host names in the expression resolve as they do for the
    // endpoint.
    let inside = || -> Result<Vec<BpfInstruction>, Failure> {
        sandbox::enter(&target.netns, target.pid)?;
        let ethernet = compile_for(expression, LinkType::Ethernet)?;
        // An expression such as `arp` is valid only for Ethernet.
        let raw = compile_for(expression, LinkType::RawIp).unwrap_or_else(|_| REJECT.to_vec());
        Ok(by_link_type(&ethernet, &raw))
    };
    let compiled = target.netns.run(inside);
    compiled.map_err(|error| Failure::new("cannot compile the filter").because_of(error))?
}

fn compile_for(expression: &str, link_type: LinkType) -> Result<Vec<BpfInstruction>, Failure> {
    let failure =
        Failure::new(format!("cannot compile the filter `{}`", escape_untrusted(expression)));
    let output = match tcpdump(expression, link_type) {
        Ok(output) => output,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(failure
                .because_of("filters need tcpdump, which is not installed on this host")
                .hint("install tcpdump, or capture without a filter"));
        }
        Err(error) => return Err(failure.because_of(format!("cannot run tcpdump: {error}"))),
    };
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let why = escape_untrusted(stderr.trim().lines().last().unwrap_or("tcpdump failed"));
        return Err(failure.because_of(why).hint("`man pcap-filter` describes the syntax"));
    }
    parse(&String::from_utf8_lossy(&output.stdout))
        .ok_or_else(|| failure.because_of("tcpdump did not print a BPF program"))
}

/// Runs tcpdump to compile `expression`. An empty pcap file supplies the link type, because
/// versions before 4.99 would otherwise open an interface.
fn tcpdump(expression: &str, link_type: LinkType) -> io::Result<Output> {
    const MAGIC: u32 = 0xa1b2_c3d4;
    const VERSION_2_4: u32 = 0x0004_0002;
    let header = [MAGIC, VERSION_2_4, 0, 0, SNAP_LENGTH, link_type as u32];
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(header.map(u32::to_le_bytes).as_flattened())?;
    drop(writer);
    Command::new("tcpdump").args(["-ddd", "-r", "-", "--", expression]).stdin(reader).output()
}

/// Parses the output of `tcpdump -ddd`: a count, then one instruction per line.
fn parse(text: &str) -> Option<Vec<BpfInstruction>> {
    let mut lines = text.lines();
    let length: usize = lines.next()?.trim().parse().ok()?;
    let instruction = |line: &str| -> Option<BpfInstruction> {
        let [code, jt, jf, k] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        Some((code.parse().ok()?, jt.parse().ok()?, jf.parse().ok()?, k.parse().ok()?))
    };
    let program: Vec<_> = lines.map(instruction).collect::<Option<_>>()?;
    (length > 0 && program.len() == length).then_some(program)
}

/// Selects a program by the interface's type. Loopback shows each packet twice, so the outbound
/// copy is rejected. DNS queries are filtered by a variant of `ethernet` in which the destination
/// port reads as 53; see [`dns_port`].
fn by_link_type(ethernet: &[BpfInstruction], raw: &[BpfInstruction]) -> Vec<BpfInstruction> {
    let dispatch = [
        (LOAD, 0, 0, HARDWARE_TYPE),
        (JUMP_IF_EQUAL, 12, 0, u32::from(ARPHRD_ETHER)), // to `ethernet`
        (JUMP_IF_EQUAL, 1, 0, u32::from(ARPHRD_LOOPBACK)),
        (JUMP, 0, 0, 10 + ethernet.len() as u32), // to `raw`
        (LOAD, 0, 0, PACKET_TYPE),
        (JUMP_IF_EQUAL, 0, 1, PACKET_OUTGOING),
        (RETURN, 0, 0, 0),
        (LOAD_HALF, 0, 0, dns_port::ETHER_TYPE_AT as u32),
        (JUMP_IF_EQUAL, 0, 5, ETHER_TYPE_IPV4), // or to `ethernet`, as are the next two
        (LOAD, 0, 0, dns_port::DESTINATION_AT as u32),
        (JUMP_IF_EQUAL, 0, 3, dns_port::RESOLVER.to_bits()),
        (LOAD_HALF, 0, 0, dns_port::PORT_AT as u32),
        (JUMP_IF_EQUAL, 0, 1, u32::from(dns_port::NAT_PORT)),
        (JUMP, 0, 0, (ethernet.len() + raw.len()) as u32), // to `query`
    ];
    let query = ethernet.iter().map(|&instruction| match instruction {
        LOAD_DESTINATION_PORT => (LOAD_CONSTANT, 0, 0, u32::from(dns_port::PORT)),
        other => other,
    });
    dispatch.iter().chain(ethernet).chain(raw).copied().chain(query).collect()
}

// Opcodes and ancillary data offsets of `linux/filter.h`.
const LOAD: u16 = 0x20;
const LOAD_HALF: u16 = 0x28;
const LOAD_CONSTANT: u16 = 0x00;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
const PACKET_TYPE: u32 = 0xffff_f000 + 4;
const HARDWARE_TYPE: u32 = 0xffff_f000 + 28;
const PACKET_OUTGOING: u32 = 4;
const ETHER_TYPE_IPV4: u32 = 0x0800;
/// `ldh [x + 16]`, where libpcap has put the length of the IPv4 header in `x`.
const LOAD_DESTINATION_PORT: BpfInstruction = (0x48, 0, 0, 16);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_program_is_accepted() {
        assert_eq!(parse("2\n40 0 0 12\n6 0 0 9\n"), Some(vec![(40, 0, 0, 12), (6, 0, 0, 9)]));
        for text in ["", "0\n", "2\n6 0 0 0\n", "1\n6 0 0\n", "1\n6 256 0 0\n"] {
            assert_eq!(parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn each_interface_type_reaches_its_program() {
        let program = by_link_type(&[(JUMP, 0, 0, 0), (RETURN, 0, 0, 1)], &[(RETURN, 0, 0, 2)]);
        let verdict = |hardware_type: u32, packet_type: u32| {
            let (mut next, mut value) = (0, 0);
            loop {
                let (code, jt, jf, k) = program[next];
                next += 1;
                match code {
                    LOAD => value = if k == HARDWARE_TYPE { hardware_type } else { packet_type },
                    LOAD_HALF => value = 0,
                    JUMP => next += k as usize,
                    JUMP_IF_EQUAL => next += usize::from(if value == k { jt } else { jf }),
                    _ => return k,
                }
            }
        };
        let cases = [(1, 0), (1, 4), (772, 0), (772, 4), (65534, 4)];
        assert_eq!(cases.map(|(hardware, packet)| verdict(hardware, packet)), [1, 1, 1, 0, 2]);
    }
}
