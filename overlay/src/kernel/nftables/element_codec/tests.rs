//! Tests the codec against descriptions that the kernel gave for sets declared with `nft`.

use nft::element;
use proptest::prelude::*;

use super::*;

/// Builds a layout from the set's flags, and the type and length of its key and value.
fn layout(flags: u32, key: [u32; 2], value: Option<[u32; 2]>) -> Option<Layout> {
    let sides = SET_KEY.into_iter().zip(key);
    let sides = sides.chain(SET_DATA.into_iter().zip(value.into_iter().flatten()));
    let all = sides.chain([(SET_FLAGS, flags)]);
    let set = all.fold(Attributes::default(), |set, (kind, n)| set.put(kind, &n.to_be_bytes()));
    Layout::read(set.bytes())
}

fn comes_back(layout: Option<Layout>, element: &Element) {
    let written = attributes(element.key(), element.value());
    assert_eq!(layout.expect("known").element(written.bytes()).as_ref(), Some(element));
}

/// An element whose key is the range from `first` to `last`.
fn from_to(first: &[u8], last: &[u8]) -> Attributes {
    let [first, last] = [first, last].map(|bytes| Attributes::default().put(VALUE, bytes));
    Attributes::default().nest(ELEMENT_KEY, &first).nest(ELEMENT_KEY_END, &last)
}

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 100));

#[test]
fn slots_use_host_byte_order_and_payloads_network_byte_order() {
    // type ipv4_addr . classid : ipv4_addr
    let slot = element![VIP, 3_u32 => VIP];
    assert_eq!(encode(slot.key(), IpNet::network), [[10, 0, 1, 100], 3_u32.to_ne_bytes()].concat());
    comes_back(layout(MAP, [0x1d7, 8], Some([7, 4])), &slot);
    // typeof @th,96,128 : meta priority
    let raw = element![Value::Raw(5_u128.to_be_bytes()) => 7_u32];
    assert_eq!(encode(raw.key(), IpNet::network), 5_u128.to_be_bytes());
    comes_back(layout(MAP, [4, 16], Some([23, 4])), &raw);
    // typeof meta mark : udp length
    comes_back(layout(MAP, [19, 4], Some([4, 2])), &element![7_u32 => Value::Zone(9)]);
    let goto = element![VIP => Value::Goto("by_flow".into())];
    comes_back(layout(MAP, [7, 4], Some([VERDICT_TYPE, 16])), &goto);
}

#[test]
fn ranges_have_two_ends() {
    // type ifname . ipv4_addr; flags interval
    let subnets = || layout(INTERVAL, [0xa47, 20], None);
    for net in ["10.0.1.0/24", "0.0.0.0/0", "10.0.1.7/32"] {
        comes_back(subnets(), &element!["ov-1", net.parse::<IpNet>().expect("a subnet")]);
    }
    let end = |last| encode(element!["a", IpAddr::from([10, 0, 0, last])].key(), IpNet::network);
    let read = |first, last| subnets()?.element(from_to(&end(first), &end(last)).bytes());
    assert!(read(0, 3).is_some());
    assert_eq!([read(1, 3), read(0, 2), read(3, 0)], [None, None, None]);
}

#[test]
fn unsupported_sets_and_elements_are_not_decoded() {
    // These keys are unsupported: an interval without a concatenation, a concatenated integer, and
    // an unknown type.
    for (flags, key) in [(INTERVAL, [7, 4]), (0, [0x1c4, 16]), (0, [30, 4])] {
        assert!(layout(flags, key, None).is_none(), "{key:?}");
    }
    let names = layout(0, [41, 16], None).expect("known");
    for name in [b"};include\"x\"\0\0\0\0", b"eth0\0hidden\0\0\0\0\0"] {
        assert_eq!(names.element(from_to(name, name).bytes()), None);
    }
}

proptest! {
    #[test]
    fn whatever_is_read_can_be_written(
        flags in prop::sample::select(&[0, INTERVAL][..]),
        kinds in prop::collection::vec(prop::sample::select(&[0, 4, 7, 8, 9, 12, 13, 19, 23, 41, 63][..]), 1..3),
        words in prop::collection::vec(prop::sample::select(&[[0; 4], [b'a', 0, 0, 0], [0xff; 4]][..]), 0..6),
    ) {
        let (kind, key) = (kinds.iter().fold(0, |all, kind| all << 6 | kind), words.concat());
        let layout = || layout(flags, [kind, key.len() as u32], None);
        if let Some(element) = layout().and_then(|of| of.element(from_to(&key, &key).bytes())) {
            comes_back(layout(), &element);
        }
    }
}
