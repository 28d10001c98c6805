//! The table of the addresses that restricted endpoints have resolved.
//!
//! The keeper writes it, so it is separate from the table that the reconciler replaces. It only marks
//! connections. Without it, names allow no new connection.

use std::net::IpAddr;

use nft::{Element, Elements, Rules, Shape, Table, Value, add_element, element};
use types::{Hash, MacAddr};

use crate::policies::{FAMILIES, MARK_PREFIX, NAME_MARKS, digit};

/// The table's name.
pub const NAME: &str = "overlayd-learned";
/// For entries with a port and without one: a set's name, the end of its key, and that end's type.
pub(super) const PORT_KEYS: [(&str, &str, &str); 2] =
    [("ports", " . meta l4proto . th dport", " . inet_proto . inet_service"), ("hosts", "", "")];

/// An address, with an IP protocol number and a port unless all are allowed.
pub type Server = (IpAddr, Option<(u8, u16)>);

/// The conntrack mark of a list's entry. It differs between sandboxes, so that a container inherits
/// nothing from an earlier one with the same MAC.
pub fn mark(sandbox: &str, entry: &str) -> u32 {
    let [a, b, c, d, ..] = *Hash::of(&[sandbox.as_bytes(), b" ", entry.as_bytes()]).as_bytes();
    NAME_MARKS | (u32::from_be_bytes([a, b, c, d]) & !MARK_PREFIX).max(1)
}

/// The table, without elements.
pub fn table() -> Table {
    let mut table = Rules::default();
    // A connection from another host's published port keeps the routing mesh's mark.
    let mut rules =
        vec![r#"iifname != "br0" accept"#.to_string(), "ct mark & 0x80000000 != 0 accept".into()];
    for (ip, address, digit) in FAMILIES {
        for (map, key, types) in PORT_KEYS {
            rules.push(format!(
                "ct mark set ether saddr . {ip} daddr{key} map @{map}{digit} accept"
            ));
            table
                .map(format!("{map}{digit}"), format!("type ether_addr . {address}{types} : mark"));
        }
    }
    table.chain("forward", Some("type filter hook forward priority -10"), rules);
    Table { shape: Shape::Rules(table.ruleset), elements: Elements::new() }
}

/// Adds the element that marks an endpoint's connections to a server.
pub fn add(elements: &mut Elements, mac: MacAddr, (address, port): Server, mark: u32) {
    let (map, element) = match port {
        Some((protocol, port)) => {
            ("ports", element![mac, address, Value::Protocol(protocol), port => mark])
        }
        None => ("hosts", element![mac, address => mark]),
    };
    add_element(elements, format!("{map}{}", digit(address)), element);
}

/// The inverse of [`add`].
pub fn parse(element: &Element) -> Option<(MacAddr, Server, u32)> {
    let [Value::Mac(mac), Value::Address(address), rest @ ..] = element.key() else { return None };
    let [Value::Number(mark)] = element.value() else { return None };
    let port = match rest {
        [Value::Protocol(protocol), Value::Port(port)] => Some((*protocol, *port)),
        _ => None,
    };
    Some((*mac, (*address, port), *mark))
}
