//! Elements as text: `KEY`, or `KEY : VALUE` in a map, parts joined by ` . `.
//!
//! One element has one text, so that what is wanted and what is listed can be compared: numbers to 65,535 are decimal and larger ones hexadecimal,
//! addresses are in their canonical form, MACs in lower case, names without quotes. `nft` takes all of these.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use words::MacAddr;

/// Elements by set or map.
pub type Elements = BTreeMap<String, BTreeSet<String>>;

/// Separates the key of a map's element from its value.
const MAPS_TO: &str = " : ";

/// A MAC as an element of a raw payload match.
pub fn raw_mac(mac: MacAddr) -> String {
    let n = mac.0.iter().fold(0_u64, |n, b| n << 8 | u64::from(*b));
    format!("{n:#x}")
}

/// An IPv6 address as an element of a raw payload match.
pub fn raw_v6(address: Ipv6Addr) -> String {
    format!("{:#x}", u128::from(address))
}

/// The parts of a key or a value, as we write them.
pub fn canonical(parts: impl IntoIterator<Item = String>) -> String {
    parts.into_iter().map(|part| canonical_part(&part)).collect::<Vec<_>>().join(" . ")
}

/// A key and its value, both canonical.
pub fn entry(key: &str, value: &str) -> String {
    format!("{key}{MAPS_TO}{value}")
}

/// Adds an element of a set.
pub fn add_element(elements: &mut Elements, set: impl Into<String>, element: String) {
    elements.entry(set.into()).or_default().insert(element);
}

/// Adds an element of a map. Of two with one key the first stands: the kernel would refuse the whole transaction.
pub fn add_entry(elements: &mut Elements, map: impl Into<String>, key: &str, value: impl Display) {
    let elements = elements.entry(map.into()).or_default();
    let key = entry(key, "");
    if !elements.range(key.clone()..).next().is_some_and(|next| next.starts_with(&key)) {
        elements.insert(format!("{key}{value}"));
    }
}

/// A whole element, as we write it.
pub fn canonical_element(element: &str) -> String {
    let parts = |side: &str| canonical(side.split(" . ").map(|part| part.trim().to_string()));
    match split(element) {
        (key, Some(value)) => entry(&parts(key), &parts(value)),
        (key, None) => parts(key),
    }
}

/// Key and value; a set's element has no value.
pub fn split(element: &str) -> (&str, Option<&str>) {
    match element.split_once(MAPS_TO) {
        Some((key, value)) => (key, Some(value)),
        None => (element, None),
    }
}

/// Whether an element is made of nothing but what ours are made of: what says more than that to `nft` becomes no part of a script.
pub fn is_plain(element: &str) -> bool {
    element.bytes().all(|b| b.is_ascii_alphanumeric() || b" .:/-_".contains(&b))
}

/// What of `current` must go so that `add` can come: a key has one value.
pub(crate) fn displaced(add: &Elements, current: &Elements) -> Elements {
    let mut displaced = Elements::new();
    for (set, elements) in add {
        let keys: BTreeSet<&str> =
            elements.iter().map(|e| split(e)).filter(|e| e.1.is_some()).map(|e| e.0).collect();
        let Some(present) = current.get(set).filter(|_| !keys.is_empty()) else { continue };
        let old = present.iter().filter(|e| keys.contains(split(e).0) && !elements.contains(*e));
        let old: BTreeSet<String> = old.cloned().collect();
        if !old.is_empty() {
            displaced.insert(set.clone(), old);
        }
    }
    displaced
}

/// What of `desired` is not in `current`.
pub fn elements_diff(desired: &Elements, current: &Elements) -> Elements {
    let none = BTreeSet::new();
    desired
        .iter()
        .map(|(set, elements)| {
            let present = current.get(set).unwrap_or(&none);
            (set.clone(), elements.difference(present).cloned().collect::<BTreeSet<_>>())
        })
        .filter(|(_, elements)| !elements.is_empty())
        .collect()
}

/// A number, as we write it.
pub fn number(n: u128) -> String {
    if n <= 0xffff { n.to_string() } else { format!("{n:#x}") }
}

/// The number that a part is, if it is one.
pub fn parse_number(part: &str) -> Option<u128> {
    match part.strip_prefix("0x") {
        Some(hex) => u128::from_str_radix(hex, 16).ok(),
        None if part.bytes().all(|b| b.is_ascii_digit()) => part.parse().ok(),
        None => None,
    }
}

/// The MAC that a part is, if it is one.
pub fn parse_mac(part: &str) -> Option<MacAddr> {
    let mut bytes = [0; 6];
    let mut groups = part.split(':');
    for byte in &mut bytes {
        let group = groups.next().filter(|g| g.len() == 2)?;
        *byte = u8::from_str_radix(group, 16).ok()?;
    }
    groups.next().is_none().then_some(MacAddr(bytes))
}

fn canonical_part(part: &str) -> String {
    if let Some(name) = part.strip_prefix('"').and_then(|p| p.strip_suffix('"')) {
        return name.into();
    }
    if let Some(n) = parse_number(part) {
        return number(n);
    }
    if let Some(mac) = parse_mac(part) {
        return mac.to_string();
    }
    if let Ok(address) = part.parse::<IpAddr>() {
        return address.to_string();
    }
    match part.parse::<IpNet>() {
        // A whole address is listed as one.
        Ok(net) if net.prefix_len() == net.max_prefix_len() => net.addr().to_string(),
        Ok(net) => net.trunc().to_string(),
        Err(_) => part.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_element_has_one_text() {
        for (written, canonical) in [
            ("10.0.1.100 . 0x3 : 10.0.1.11", "10.0.1.100 . 3 : 10.0.1.11"),
            ("FD01:0::100 . 15 : fd01::0009", "fd01::100 . 15 : fd01::9"),
            ("tcp . 8080 : 169.254.1.2 . 0x4e70", "tcp . 8080 : 169.254.1.2 . 20080"),
            ("02:AA:00:00:00:01 : 65537", "02:aa:00:00:00:01 : 0x10001"),
            ("\"ov-1\" . 10.0.1.7/24", "ov-1 . 10.0.1.0/24"),
            ("\"ov-1\" . 10.0.1.7/32", "ov-1 . 10.0.1.7"),
            ("10.0.1.100 : goto by_flow", "10.0.1.100 : goto by_flow"),
            ("0x00ffff", "65535"),
            ("0x010000", "0x10000"),
        ] {
            assert_eq!(canonical_element(written), canonical);
            assert_eq!(canonical_element(canonical), canonical);
        }
    }

    #[test]
    fn what_says_more_to_nft_than_a_word_is_not_plain() {
        for ours in
            ["tcp . 8080 : 169.254.1.2 . 0x4e70", "ov-1 . 10.0.1.0/24", "fd00::1 : goto a_b"]
        {
            assert!(is_plain(ours), "{ours}");
        }
        for odd in ["a\ninclude", "a;b", "a}", "\"a", "$a", "@a", "#a", "a,b", "a\\", "é"] {
            assert!(!is_plain(odd), "{odd:?}");
        }
    }

    #[test]
    fn a_key_that_gets_another_value_displaces_the_old_one() {
        let of = |elements: &[&str]| {
            Elements::from([("m".to_string(), elements.iter().map(ToString::to_string).collect())])
        };
        let now = of(&["a : 1", "b : 1", "c"]);
        assert_eq!(displaced(&of(&["a : 2", "d : 1"]), &now), of(&["a : 1"]));
        assert_eq!(displaced(&of(&["a : 1", "c"]), &now), Elements::new());
    }
}
