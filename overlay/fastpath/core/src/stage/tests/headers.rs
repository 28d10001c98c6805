use std::net::SocketAddr;

use proptest::prelude::*;

use crate::stage::fuzz::packets::{Packet, SYN, padding_header};
use crate::stage::headers::{Headers, Kind, MAX_EXTENSIONS, Source};
use crate::wire::{End, Family, TCP, UDP};

fn parse(frame: &[u8]) -> Option<Headers> {
    parse_source(&frame)
}

fn parse_source(source: &impl Source) -> Option<Headers> {
    let mut ether_type = [0; 2];
    source.load(12, &mut ether_type);
    let family = if ether_type == [8, 0] { Family::V4 } else { Family::V6 };
    let mut headers = Headers::default();
    headers.parse(source, family, 14).then_some(headers)
}

fn ends(headers: &Headers) -> [SocketAddr; 2] {
    [End::Source, End::Destination]
        .map(|end| SocketAddr::new((*headers.address(end)).into(), headers.port(end).get()))
}

fn both_families() -> [[SocketAddr; 2]; 2] {
    [["10.0.0.1:1000", "10.0.0.2:80"], ["[fd00::1]:1000", "[fd00::2]:80"]]
        .map(|ends| ends.map(|end| end.parse().expect("an address and a port")))
}

fn packets() -> impl Strategy<Value = ([SocketAddr; 2], Packet)> {
    (0..2_usize, any::<[u16; 2]>(), any::<[bool; 2]>(), any::<u8>(), 0..200_usize).prop_map(
        |(family, ports, [is_tcp, has_options], flags, len)| {
            let mut ends = both_families()[family];
            ends[0].set_port(ports[0]);
            ends[1].set_port(ports[1]);
            let data = vec![0xee; len];
            let packet = if is_tcp {
                Packet::tcp(ends, flags, [0; 2], &data)
            } else {
                Packet::udp(ends, &data)
            };
            (ends, Packet { has_options, ..packet })
        },
    )
}

proptest! {
    #[test]
    fn options_and_padding_hide_no_port((expected, packet) in packets(), padding in 0..20_usize) {
        let headers = parse(&[packet.frame(), vec![0; padding]].concat()).expect("accepted");
        prop_assert_eq!(ends(&headers), expected);
        prop_assert_eq!(headers.protocol, packet.protocol);
        prop_assert_eq!(headers.tcp_flags, if packet.protocol == TCP { packet.segment[13] } else { 0 });
    }

    #[test]
    fn a_truncated_packet_is_refused((_, packet) in packets(), cut in any::<prop::sample::Index>()) {
        let frame = packet.frame();
        prop_assert_eq!(parse(&frame[..cut.index(frame.len())]), None);
    }

    #[test]
    fn fragments_share_an_id_and_only_the_first_has_ports((expected, packet) in packets(), id: u16) {
        let fragments = packet.fragments(id, 32);
        let first = parse(&fragments[0]).expect("accepted");
        prop_assert_eq!(ends(&first), expected);
        for frame in &fragments[1..] {
            let later = parse(frame).expect("accepted");
            prop_assert!(first.is_fragment);
            prop_assert_eq!((later.kind, later.fragment_id), (Kind::LaterFragment, first.fragment_id));
        }
        for frame in &packet.fragments(id.wrapping_add(1), 32)[1..] {
            prop_assert_ne!(parse(frame).expect("accepted").fragment_id, first.fragment_id);
        }
    }

    #[test]
    fn an_error_quotes_its_flow((expected, packet) in packets()) {
        let frame = packet.error_from(expected[1].ip()).frame();
        let error = parse(&frame).expect("accepted");
        prop_assert_eq!(error.kind, Kind::Error);
        let family = if expected[0].is_ipv4() { Family::V4 } else { Family::V6 };
        let mut quote = Headers::default();
        prop_assert!(quote.parse_quote(&&frame[..], family, &error));
        prop_assert_eq!((ends(&quote), quote.protocol), (expected, packet.protocol));

        let frame = packet.error_from(expected[1].ip()).error_from(expected[0].ip()).frame();
        let error = parse(&frame).expect("accepted");
        prop_assert!(!Headers::default().parse_quote(&&frame[..], family, &error), "about an error");
    }
}

#[test]
fn padding_is_not_taken_for_a_header() {
    for ends in both_families() {
        let whole = Packet::udp(ends, b"");
        let empty = Packet { segment: Vec::new(), ..whole.clone() };
        assert_eq!(parse(&[empty.frame(), whole.segment].concat()), None);
    }
}

#[test]
fn a_first_fragment_must_hold_the_transport_header() {
    for ends in both_families() {
        let packet = Packet::tcp(ends, SYN, [0; 2], &[0; 40]);
        // Linux cuts the fragment of 20 bytes to 16, or drops it in IPv6.
        let accepted = [8, 16, 20, 24].map(|len| parse(&packet.fragments(1, len)[0]).is_some());
        assert_eq!(accepted, [false, false, false, true]);
    }
}

#[test]
fn each_kind_of_extension_header_is_skipped() {
    let expected = both_families()[1];
    let datagram = Packet::udp(expected, b"");
    let with = |protocol, headers: &[u8]| {
        let segment = [headers, &datagram.segment].concat();
        parse(&Packet { protocol, segment, ..datagram.clone() }.frame()).map(|found| ends(&found))
    };
    let long = |units, len: usize| [vec![UDP, units], vec![0; len - 2]].concat();
    assert_eq!(with(43, &long(2, 24)), Some(expected), "routing");
    let without_ports = expected.map(|end| SocketAddr::new(end.ip(), 0));
    assert_eq!(with(51, &long(2, 16)), Some(without_ports), "authentication is a protocol");
    assert_eq!(with(44, &long(0, 8)), Some(expected), "an atomic fragment");
    assert_eq!(with(44, &[vec![44; 1], vec![0; 7], long(0, 8)].concat()), None, "two of those");
    assert_eq!(with(60, &long(2, 8)), None, "longer than the packet");

    let chain = |count| [padding_header(60).repeat(count - 1), padding_header(UDP).into()].concat();
    assert_eq!(with(60, &chain(MAX_EXTENSIONS)), Some(expected));
    assert_eq!(with(60, &chain(MAX_EXTENSIONS + 1)), None);
}

#[test]
fn a_mapped_address_is_refused_in_ipv6() {
    let mapped: SocketAddr = "[::ffff:10.0.0.1]:1".parse().expect("an address and a port");
    let [other, _] = both_families()[1];
    for ends in [[mapped, other], [other, mapped]] {
        assert_eq!(parse(&Packet::udp(ends, b"").frame()), None);
    }
}

#[test]
fn only_a_gso_packet_may_lack_its_length() {
    struct Gso<'a>(&'a [u8]);

    impl Source for Gso<'_> {
        fn frame_len(&self) -> u32 {
            self.0.frame_len()
        }

        fn is_gso(&self) -> bool {
            true
        }

        fn load(&self, offset: u32, bytes: &mut [u8]) -> bool {
            self.0.load(offset, bytes)
        }
    }

    for (expected, length_offset) in both_families().into_iter().zip([16, 18]) {
        let mut frame = Packet::tcp(expected, SYN, [0; 2], b"").frame();
        frame[length_offset..][..2].fill(0);
        assert_eq!(parse(&frame), None);
        assert_eq!(parse_source(&Gso(&frame)).map(|found| ends(&found)), Some(expected));
    }
}

#[test]
fn icmp_without_a_flow_is_refused() {
    for ends in both_families() {
        let addresses = ends.map(|end| end.ip());
        // Redirects, router advertisements, and an unassigned type and neighbour discovery.
        for types in [[5, 137], [9, 134], [200, 135]] {
            assert_eq!(parse(&Packet::icmp(addresses, types, 0, &[0; 48]).frame()), None);
        }
    }
}
