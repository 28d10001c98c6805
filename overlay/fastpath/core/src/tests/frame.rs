use std::net::IpAddr;

use proptest::prelude::*;

use super::packets::*;
use crate::tables::{Addressing, Endpoint, Network};
use crate::wire::{Address, End, ICMP, ICMPV6, TCP, UDP};

fn ipv4() -> Sample {
    Sample::tcp("10.0.0.2:40000", "10.0.0.3:80")
}

fn ipv6() -> Sample {
    Sample::tcp("[fd00::2]:40000", "[fd00::3]:80")
}

proptest! {
    #[test]
    fn a_parsed_frame_has_the_fields_of_its_packet(sample in samples()) {
        let frame = sample.frame();
        for (end, expected) in [(End::Source, sample.source), (End::Destination, sample.destination)] {
            prop_assert_eq!(frame.address(end), Address::from(expected.ip()));
            prop_assert_eq!(frame.port(end).get(), expected.port());
        }
        prop_assert_eq!(frame.payload_len as usize, sample.payload.len());
        prop_assert_eq!(frame.segment_len as usize, sample.bytes().len() - ETHERNET_LEN);
        prop_assert_eq!(frame.tcp_flags, if sample.protocol == TCP { sample.flags } else { 0 });
        prop_assert_eq!((frame.protocol, frame.ecn), (sample.protocol, sample.ecn));
    }

    #[test]
    fn a_truncated_or_padded_frame_is_refused(sample in samples(), len in 0..200_usize) {
        let mut bytes = sample.bytes();
        let is_whole = len == bytes.len();
        bytes.resize(len, 0);
        prop_assert_eq!(parse(&bytes).1, is_whole);
    }

    #[test]
    fn a_changed_frame_is_refused_or_has_consistent_lengths(
        sample in samples(),
        changes in proptest::collection::vec((12..74_usize, any::<u8>()), 1..4),
    ) {
        let mut bytes = sample.bytes();
        for (offset, value) in changes {
            let offset = offset % bytes.len();
            bytes[offset] = value;
        }
        if sample.source.is_ipv4() {
            fill_ipv4_checksum(&mut bytes);
        }
        let (frame, is_parsed) = parse(&bytes);
        if is_parsed {
            let header_len = if frame.protocol == UDP { 8 } else { 20 };
            prop_assert!(frame.transport_offset() + header_len + frame.payload_len <= bytes.len() as u32);
        }
    }

    #[test]
    fn a_hop_changes_only_the_ttl_and_the_checksum(sample in samples()) {
        let mut frame = sample.frame();
        frame.take_hop();
        let mut expected = sample.bytes();
        if sample.source.is_ipv4() {
            expected[ETHERNET_LEN + 8] -= 1;
            fill_ipv4_checksum(&mut expected);
        } else {
            expected[ETHERNET_LEN + 7] -= 1;
        }
        let len = frame.transport_offset() as usize;
        prop_assert_eq!(&frame.bytes()[..len], &expected[..len]);
    }
}

#[test]
fn what_the_bridge_must_see_is_refused() {
    let udp = Sample { protocol: UDP, ..ipv4() };
    for port in [67, 68, 546, 547] {
        let mut dhcp = udp.clone();
        dhcp.source.set_port(port);
        assert!(!parse(&dhcp.bytes()).1 && !parse(&dhcp.reversed().bytes()).1, "{port}");
    }
    for (what, sample, offset, values) in [
        ("another EtherType", ipv6(), 12, &[0x88, 0x47][..]),
        ("options", ipv4(), 14, &[0x46]),
        ("a first fragment", ipv4(), 20, &[0x20, 0]),
        ("a last fragment", ipv4(), 20, &[0, 1]),
        ("SCTP", ipv4(), 23, &[132]),
        ("an extension header", ipv6(), 20, &[60]),
        ("another IP version", ipv6(), 14, &[0x40]),
        ("a short TCP header", ipv4(), 46, &[4 << 4]),
        ("a TCP header beyond the packet", ipv4(), 46, &[6 << 4]),
        ("a wrong UDP length", udp.clone(), 38, &[0, 9]),
        ("no UDP checksum", udp, 40, &[0, 0]),
    ] {
        let mut bytes = sample.bytes();
        bytes[offset..][..values.len()].copy_from_slice(values);
        if sample.source.is_ipv4() {
            fill_ipv4_checksum(&mut bytes);
        }
        assert!(!parse(&bytes).1, "{what}");
    }
    let mut damaged = ipv4().bytes();
    damaged[ETHERNET_LEN + 10] ^= 1;
    assert!(!parse(&damaged).1);
}

#[test]
fn the_last_hop_is_left_to_the_router() {
    for mut frame in [ipv4().frame(), ipv6().frame()] {
        for _ in 2..=64 {
            assert!(frame.has_hops_left());
            frame.take_hop();
        }
        assert!(!frame.has_hops_left());
    }
}

#[test]
fn a_gso_packet_has_the_length_of_one_segment() {
    let sample = Sample { payload: vec![0; 5000], ..ipv6() };
    let mut frame = sample.frame();
    assert!(frame.parse(sample.bytes().len() as u32, 1000));
    assert_eq!(frame.segment_len, 1060);
}

#[test]
fn an_endpoint_without_an_address_owns_no_packet() {
    let own = Endpoint {
        ipv4: address("10.0.0.2").ipv4(),
        ipv6: address("fd00::2"),
        ..Endpoint::default()
    };
    for frame in [ipv4().frame(), ipv6().frame()] {
        assert!(frame.has_address_of(End::Source, &own));
        assert!(!frame.has_address_of(End::Destination, &own));
        assert!(!frame.is_between(&own, &own));
    }
    for sample in [Sample::tcp("0.0.0.0:1", "10.0.0.3:80"), Sample::tcp("[::]:1", "[fd00::3]:80")] {
        assert!(!sample.frame().has_address_of(End::Source, &Endpoint::default()));
    }
}

#[test]
fn only_unicast_beyond_the_subnet_and_the_uplink_is_external() {
    let addressing = |[subnet, mask, uplink]: [&str; 3]| Addressing {
        subnet: address(subnet),
        mask: address(mask),
        uplink: address(uplink),
    };
    let network = Network {
        ipv4: addressing(["10.0.0.0", "255.255.255.0", "100.64.0.2"]),
        ipv6: addressing(["fd00::", "ffff:ffff:ffff:ffff::", "fd64::2"]),
        ..Network::default()
    };
    let is_external = |text: &str, network: &Network| {
        let end = format!("{text}:80");
        Sample::tcp(&end, &end).frame().is_external(End::Destination, network)
    };
    for text in ["10.0.1.1", "126.0.0.1", "128.0.0.1", "223.0.0.1", "[2001:db8::1]", "[fd01::1]"] {
        assert!(is_external(text, &network), "{text}");
        assert!(!is_external(text, &Network::default()), "{text}");
    }
    let of_ipv4 = ["10.0.0.9", "100.64.0.2", "0.0.0.1", "127.0.0.1", "224.0.0.1"];
    let of_ipv6 = ["[fd00::9]", "[fd64::2]", "[::1]", "[fe80::1]", "[ff02::1]"];
    for text in of_ipv4.into_iter().chain(of_ipv6) {
        assert!(!is_external(text, &network), "{text}");
    }
}

#[test]
fn an_icmp_error_is_accepted_only_between_the_ends_of_the_quoted_packet() {
    for (quoted, protocol, kinds, other) in
        [(ipv4(), ICMP, &[3][..], "10.0.0.9"), (ipv6(), ICMPV6, &[1, 2], "fd00::9")]
    {
        let error = |kind: u8, ends: [IpAddr; 2]| {
            let message = [&[kind, 0, 0, 0, 0, 0, 0, 0], &quoted.bytes()[ETHERNET_LEN..]].concat();
            let bytes = ethernet_frame(ends, protocol, 0, &message);
            let (mut frame, is_parsed) = parse(&bytes);
            assert!(!is_parsed);
            let read = |offset: u32, buffer: &mut [u8]| {
                buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
                true
            };
            let is_accepted = frame.parse_error(bytes.len() as u32, read);
            is_accepted.then(|| (frame.protocol, frame.ports.map(|port| port.get())))
        };
        let [client, server] = [quoted.source.ip(), quoted.destination.ip()];
        let other = other.parse().expect("an address");
        for kind in 0..=u8::MAX {
            let expected = kinds.contains(&kind).then_some((TCP, [80, 40000]));
            assert_eq!(error(kind, [server, client]), expected, "{kind}");
        }
        for ends in [[other, client], [server, other], [client, server]] {
            assert_eq!(error(kinds[0], ends), None, "{ends:?}");
        }
    }
}
