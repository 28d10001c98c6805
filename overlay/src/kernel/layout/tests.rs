//! Against bytes that the kernel gave for sets that `nft` declared.

use nft::canonical;
use proptest::prelude::*;

use super::*;

/// What the kernel says of a set that `nft` declared.
fn set(flags: u32, key: (u32, u32), data: Option<(u32, u32)>, user: &str) -> Vec<u8> {
    let be = |n: u32| n.to_be_bytes();
    let digits = user.as_bytes().chunks(2).map(|d| std::str::from_utf8(d).expect("ASCII"));
    let user: Vec<u8> = digits.map(|d| u8::from_str_radix(d, 16).expect("hexadecimal")).collect();
    let mut set = Attributes::default()
        .put(SET_FLAGS, &be(flags))
        .put(SET_KEY_TYPE, &be(key.0))
        .put(SET_KEY_LEN, &be(key.1))
        .put(SET_USERDATA, &user);
    if let Some((kind, length)) = data {
        set = set.put(SET_DATA_TYPE, &be(kind)).put(SET_DATA_LEN, &be(length));
    }
    set.bytes().to_vec()
}

#[test]
fn a_slot_is_in_the_hosts_order_and_a_payload_in_the_networks() {
    // typeof ip daddr . numgen inc mod 16 : ip daddr
    let slots = "000400000000010402000000033a00040d00000001320014000407000000010c00040c00000001040c000000011a00041700000001120004000000000104100000000204000000000414000407000000010c00040c00000001040c000000060400000000";
    let slots = Layout::read(&set(8, (0x1c4, 8), Some((7, 4)), slots)).expect("known");
    assert_eq!(slots.key, [Part::Ipv4, Part::Native(4)]);
    let key = slots.key("10.0.1.100 . 3").expect("a key").start;
    assert_eq!(key, [&[10, 0, 1, 100], &3_u32.to_ne_bytes()[..]].concat());
    // typeof ip saddr . @th,176,48
    let speaks = "000400000000034600040d000000013e0014000407000000010c00040c00000001040b0000000126000407000000011e0004000000000104000000000204030000000304b0000000040430000000";
    let speaks = Layout::read(&set(0, (0x1c4, 12), None, speaks)).expect("known");
    assert_eq!(speaks.key, [Part::Ipv4, Part::Big(6)]);
    let key = speaks.key("192.0.2.1 . 0x242000005").expect("a key").start;
    assert_eq!(key, [192, 0, 2, 1, 0, 2, 0x42, 0, 0, 5, 0, 0]);
    assert_eq!(speaks.text(&key, None, None).as_deref(), Some("192.0.2.1 . 0x242000005"));
}

#[test]
fn a_zone_is_a_number_of_two_bytes() {
    // typeof meta mark : ct zone
    let zones = "000401000000010401000000030e0004090000000106000403000000041400040c000000010c0004110000000104ffffffff060400000000";
    let zones = Layout::read(&set(8, (19, 4), Some((4, 2)), zones)).expect("known");
    assert_eq!(
        (zones.key, zones.data),
        (vec![Part::Native(4)], Data::Parts(vec![Part::Native(2)]))
    );
}

#[test]
fn a_verdict_names_its_chain() {
    let kinds = Layout::read(&set(8, (7, 4), Some((DATA_VERDICT, 16)), "")).expect("known");
    for text in ["goto by_flow", "jump by_flow", "drop", "accept", "return", "continue"] {
        let data = kinds.data(text).expect("a verdict");
        let element = kinds.text(&[10, 0, 1, 100], None, Some(data.bytes()));
        assert_eq!(element, Some(format!("10.0.1.100 : {text}")));
    }
    for text in ["goto", "goto ", "goto a b", "queue", "", "accept x"] {
        assert_eq!(kinds.data(text), None, "{text}");
    }
}

#[test]
fn what_is_not_known_is_left_to_nft() {
    // An interval set, an integer that nobody describes, another type, and a length that does not fit.
    assert_eq!(Layout::read(&set(INTERVAL, (7, 4), None, "")), None);
    assert_eq!(Layout::read(&set(0, (0x1c4, 8), None, "")), None);
    assert_eq!(Layout::read(&set(0, (30, 4), None, "")), None);
    assert_eq!(Layout::read(&set(0, (7, 8), None, "")), None);
    let names = Layout::read(&set(0, (41, 16), None, "")).expect("known");
    assert_eq!(names.key("ov-*"), None);
    assert_eq!(names.key("sixteen-letters!"), None);
}

#[test]
fn ranges_have_two_ends() {
    // type ifname . ipv4_addr; flags interval
    let subnets = Layout::read(&set(INTERVAL, (0xa47, 20), None, "")).expect("known");
    for text in
        ["ov-1 . 10.0.1.0/24", "ov-1 . 0.0.0.0/0", "ov-1 . 10.0.1.7", "a-b . 10.0.0.1-10.0.0.3"]
    {
        let Key { start, end } = subnets.key(text).expect(text);
        assert_eq!(subnets.text(&start, end.as_deref(), None).as_deref(), Some(text));
    }
    let Key { start, end } = subnets.key("ov-1 . 10.0.1.0/24").expect("a key");
    assert_eq!((&start[..6], &start[16..]), (&b"ov-1\0\0"[..], &[10, 0, 1, 0][..]));
    assert_eq!(end.map(|end| end[16..].to_vec()), Some(vec![10, 0, 1, 255]));
    for text in ["ov-1 . 10.0.0.3-10.0.0.1", "ov-1 . fd00::/64", "ov-1", "ov-1 . 10.0.1.0/33"] {
        assert_eq!(subnets.key(text), None, "{text}");
    }
    // Numbers of the host's order.
    let marks = "000401000000060400000000";
    assert_eq!(Layout::read(&set(INTERVAL, (19 << 6 | 7, 8), None, marks)), None);
}

fn one() -> impl Strategy<Value = (Part, String)> {
    prop_oneof![
        any::<[u8; 4]>().prop_map(|b| (Part::Ipv4, Ipv4Addr::from(b).to_string())),
        any::<[u8; 16]>().prop_map(|b| (Part::Ipv6, Ipv6Addr::from(b).to_string())),
        any::<[u8; 6]>().prop_map(|b| (Part::Mac, MacAddr(b).to_string())),
        "[a-z][a-z0-9-]{0,14}".prop_map(|name| (Part::Name, name)),
        any::<u8>().prop_map(|n| (Part::Protocol, Part::Protocol.decode(&[n]).expect("a byte"))),
        any::<u16>().prop_map(|n| (Part::Big(2), number(n.into()))),
        any::<u32>().prop_map(|n| (Part::Native(4), number(n.into()))),
        any::<u128>().prop_map(|n| (Part::Big(16), number(n))),
        any::<u16>().prop_map(|n| (Part::Native(2), number(n.into()))),
    ]
}

proptest! {
    #[test]
    fn what_is_encoded_is_decoded(parts in prop::collection::vec(one(), 1..5)) {
        let (parts, texts): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
        let text = canonical(texts);
        let bytes = encode(&parts, &text).expect("valid parts");
        prop_assert_eq!(bytes.len(), bytes_of(&parts));
        prop_assert_eq!(decode(&parts, &bytes, &bytes), Some(text));
    }

    #[test]
    fn no_text_makes_it_panic(parts in prop::collection::vec(one(), 1..5), text in "\\PC{0,60}") {
        let parts: Vec<_> = parts.into_iter().map(|(part, _)| part).collect();
        if let Some(bytes) = encode(&parts, &text) {
            prop_assert_eq!(bytes.len(), bytes_of(&parts));
        }
        for part in &parts {
            part.encode(&text);
        }
        verdict(&text);
    }

    #[test]
    fn no_description_makes_it_panic(
        flags in any::<u32>(),
        kind in any::<u32>(),
        length in 0_u32..64,
        user in prop::collection::vec(any::<u8>(), 0..64),
        key in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        let be = |n: u32| n.to_be_bytes();
        let set = Attributes::default()
            .put(SET_FLAGS, &be(flags))
            .put(SET_KEY_TYPE, &be(kind))
            .put(SET_KEY_LEN, &be(length))
            .put(SET_DATA_TYPE, &be(kind))
            .put(SET_DATA_LEN, &be(length))
            .put(SET_USERDATA, &user);
        if let Some(layout) = Layout::read(set.bytes()) {
            layout.text(&key, None, Some(&key));
            layout.text(&key, Some(&key[key.len() / 2..]), Some(&key));
            layout.text(&key, Some(&user), None);
        }
        Layout::read(&key);
    }
}
