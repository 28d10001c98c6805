use std::net::IpAddr;

use proptest::prelude::*;

use super::packets::*;
use crate::tables::{Endpoint, Network};
use crate::vxlan::{Outer, Outgoing, overhead, portable_hash, source_port};
use crate::wire::{ACK, Be16, Family, PSH, UDP};

const VNI: u32 = 0x12_3456;

/// The sending and the receiving host.
fn hosts(family: Family) -> [IpAddr; 2] {
    let texts = match family {
        Family::V4 => ["192.0.2.1", "192.0.2.2"],
        Family::V6 => ["2001:db8::1", "2001:db8::2"],
    };
    texts.map(|text| text.parse().expect("an address"))
}

/// An endpoint on `host`, as `own` has it in its map.
fn remote(host: IpAddr, own: IpAddr) -> Endpoint {
    Endpoint { vtep: host.into(), source: own.into(), ..Endpoint::default() }
}

fn encapsulated(sample: &Sample, family: Family) -> Vec<u8> {
    let [sender, recipient] = hosts(family);
    let inner = sample.bytes();
    let outgoing = Outgoing {
        frame: &sample.frame(),
        len: inner.len() as u32,
        network: &Network { vni: VNI, udp_port: Be16::new(7948), ..Network::default() },
        to: &remote(recipient, sender),
        source_port: Be16::new(50000),
    };
    let mut outer = Outer::default();
    outer.encapsulate(family, &outgoing, Be16(0));
    [outer.bytes(family), &inner[ETHERNET_LEN..]].concat()
}

fn received(bytes: &[u8], family: Family) -> Outer {
    let mut outer = Outer::default();
    let place = outer.received_mut(family);
    place.copy_from_slice(&bytes[ETHERNET_LEN..][..place.len()]);
    outer
}

fn families() -> impl Strategy<Value = Family> {
    prop_oneof![Just(Family::V4), Just(Family::V6)]
}

proptest! {
    #[test]
    fn the_outer_headers_are_those_of_rfc_7348(sample in samples(), family in families()) {
        let inner = sample.bytes();
        let mut datagram = [50000, 7948, 16 + inner.len() as u16, 0].map(u16::to_be_bytes).concat();
        datagram.extend([8, 0, 0, 0, 0x12, 0x34, 0x56, 0]);
        datagram.extend(inner);
        let sum = transport_checksum(hosts(family), UDP, &datagram);
        datagram[6..8].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
        let ecn = if sample.ecn == 3 { 2 } else { sample.ecn };
        let expected = ethernet_frame(hosts(family), UDP, ecn, &datagram);
        // The route lookup supplies the MACs.
        prop_assert_eq!(&encapsulated(&sample, family)[12..], &expected[12..]);
    }

    #[test]
    fn a_changed_bit_in_the_outer_headers_is_noticed(
        sample in samples(),
        family in families(),
        place in any::<prop::sample::Index>(),
        bit in 0..8_u8,
    ) {
        let [sender, recipient] = hosts(family);
        let is_accepted = |bytes: &[u8]| {
            let outer = received(bytes, family);
            let (frame, is_parsed) = parse(&bytes[overhead(family) as usize..]);
            is_parsed
                && outer.is_vxlan(family, bytes.len() as u32)
                && outer.vni(family) == VNI
                && outer.is_from_host_of(family, &remote(sender, recipient))
                && outer.has_valid_checksum(family, &frame, false)
        };
        let mut bytes = encapsulated(&sample, family);
        prop_assert!(is_accepted(&bytes));

        // Nothing protects an IPv6 header's traffic class, flow label and hop limit.
        let start = ETHERNET_LEN + if family == Family::V4 { 0 } else { 8 };
        let end = ETHERNET_LEN + overhead(family) as usize;
        bytes[start + place.index(end - start)] ^= 1_u8 << bit;
        let checksum_offset = ETHERNET_LEN + family.header_len() as usize + 6;
        prop_assume!(bytes[checksum_offset..][..2] != [0, 0]);
        prop_assert!(!is_accepted(&bytes));
    }

    #[test]
    fn all_kernels_choose_one_source_port_for_a_portable_hash(flow_hash: u32) {
        let hash = portable_hash(flow_hash);
        prop_assert_eq!(source_port(hash), source_port(flow_hash));
        let with_last_port = 32768 + ((u64::from(hash ^ hash << 16) * (60999 - 32768 + 1)) >> 32);
        prop_assert_eq!(u64::from(source_port(hash).get()), with_last_port);
    }
}

#[test]
fn only_ipv4_may_omit_the_outer_checksum() {
    let sample = Sample::tcp("10.0.0.2:40000", "10.0.0.3:80");
    for family in [Family::V4, Family::V6] {
        let mut bytes = encapsulated(&sample, family);
        bytes[ETHERNET_LEN + family.header_len() as usize + 6..][..2].fill(0);
        let is_valid = received(&bytes, family).has_valid_checksum(family, &sample.frame(), false);
        assert_eq!(is_valid, family == Family::V4);
    }
}

#[test]
fn a_packet_is_accepted_only_from_the_host_of_its_endpoint() {
    let sample = Sample::tcp("10.0.0.2:40000", "10.0.0.3:80");
    for (family, other_family) in [(Family::V4, Family::V6), (Family::V6, Family::V4)] {
        let outer = received(&encapsulated(&sample, family), family);
        let [sender, recipient] = hosts(family);
        let [other_sender, other_recipient] = hosts(other_family);
        assert!(outer.is_from_host_of(family, &remote(sender, recipient)));
        for from in [
            remote(recipient, recipient),
            remote(sender, sender),
            remote(other_sender, other_recipient),
        ] {
            assert!(!outer.is_from_host_of(family, &from), "{from:?}");
        }
    }
}

#[test]
fn a_merged_packet_needs_no_check_of_its_checksum() {
    let sample = Sample::tcp("10.0.0.2:40000", "10.0.0.3:80");
    let mut bytes = encapsulated(&sample, Family::V6);
    bytes[ETHERNET_LEN + 40] ^= 1;
    let outer = received(&bytes, Family::V6);
    for is_merged in [false, true] {
        assert_eq!(outer.has_valid_checksum(Family::V6, &sample.frame(), is_merged), is_merged);
    }
}

#[test]
fn the_vxlan_device_gets_congestion_marks_and_segments_to_merge() {
    let ack = Sample { ecn: 2, ..Sample::tcp("10.0.0.2:40000", "10.0.0.3:80") };
    let data = |flags| Sample { flags, payload: vec![0], ..ack.clone() };
    for (sample, outer_ecn, is_merged, expected) in [
        (ack.clone(), 2, false, false),
        (ack.clone(), 0, false, false),
        (ack.clone(), 3, true, true),
        (data(ACK), 2, false, true),
        (data(ACK), 2, true, false),
        (data(ACK | PSH), 2, false, false),
    ] {
        let mut bytes = encapsulated(&sample, Family::V4);
        bytes[ETHERNET_LEN + 1] = outer_ecn;
        let outer = received(&bytes, Family::V4);
        let found = outer.is_for_vxlan_device(Family::V4, &sample.frame(), is_merged);
        assert_eq!(found, expected, "{sample:?}, {outer_ecn}, {is_merged}");
    }
}
