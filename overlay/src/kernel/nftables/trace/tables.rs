//! Creates the tables that set `meta nftrace`. The `nft` program cannot, because a table that it
//! owns is deleted when it exits.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU32, Ordering};

use nft::{Family, TABLE};

use crate::kernel::error::NetlinkError;
use crate::kernel::host::port_owners::Transport;
use crate::kernel::netlink::netfilter::{
    Attributes, CREATE, Message, Netfilter, attribute, attributes,
};
use crate::kernel::nftables::constants::{IN_TABLE, LIST_ELEMENT, SUBSYSTEM, VALUE, number};
use crate::kernel::nftables::reader::read_consistently;

/// Matches one direction of a probe by two 16-bit fields of the transport header.
#[derive(Debug)]
pub(super) struct Pattern {
    protocol: u8,
    /// The offset and values of the client's port, then of the server's port or the ICMP type.
    fields: [(usize, RangeInclusive<u16>); 2],
    pub(super) is_reply: bool,
}

impl Pattern {
    pub(super) fn all(
        transport: Option<Transport>,
        clients: &RangeInclusive<u16>,
        servers: &[u16],
    ) -> Vec<Self> {
        let new = |protocol: i32, client_at, other, is_reply| Self {
            protocol: protocol as u8,
            fields: [(client_at, clients.clone()), other],
            is_reply,
        };
        let echo = |(protocol, kind, is_reply)| new(protocol, 4, (0, kind..=kind), is_reply);
        let protocol = match transport {
            Some(Transport::Tcp) => libc::IPPROTO_TCP,
            Some(Transport::Udp) => libc::IPPROTO_UDP,
            None => return ECHOES.map(echo).into(),
        };
        let ranges = servers.iter().take(MAX_SERVER_PORTS).map(|port| *port..=*port);
        let both = |ports: RangeInclusive<u16>| {
            [new(protocol, 0, (2, ports.clone()), false), new(protocol, 2, (0, ports), true)]
        };
        ranges.chain(servers.is_empty().then_some(0..=u16::MAX)).flat_map(both).collect()
    }

    pub(super) fn matches(&self, header: &[u8]) -> bool {
        self.fields.iter().all(|(at, values)| {
            let field = header.get(*at..).and_then(<[u8]>::first_chunk);
            field.is_some_and(|field| values.contains(&u16::from_be_bytes(*field)))
        })
    }

    /// Encodes the rule. Each expression's attributes are numbered from 1, in the order given.
    fn expressions(&self) -> Attributes {
        let numbers = |values: &[i32]| {
            let put = |all: Attributes, (kind, n): (u16, &i32)| all.put(kind, &n.to_be_bytes());
            (1..).zip(values).fold(Attributes::default(), put)
        };
        let data = |bytes: &[u8]| Attributes::default().put(VALUE, bytes);
        let compare = |op, bytes: &[u8]| ("cmp", numbers(&[REGISTER, op]).nest(3, &data(bytes)));
        let mut list =
            vec![("meta", numbers(&[REGISTER, L4PROTO])), compare(EQUAL, &[self.protocol])];
        for (at, values) in &self.fields {
            list.extend([
                ("payload", numbers(&[REGISTER, TRANSPORT_HEADER, *at as i32, 2])),
                compare(AT_LEAST, &values.start().to_be_bytes()),
                compare(AT_MOST, &values.end().to_be_bytes()),
            ]);
        }
        let key = Attributes::default().put(META_KEY, &NFTRACE.to_be_bytes());
        list.push(("immediate", numbers(&[REGISTER]).nest(2, &data(&[1]))));
        list.push(("meta", key.put(META_SOURCE, &REGISTER.to_be_bytes())));
        list.iter().fold(Attributes::default(), |all, (name, body)| {
            all.nest(LIST_ELEMENT, &Attributes::default().text(1, name).nest(2, body))
        })
    }
}

/// Creates tables that `socket` owns, with chains that run before all others.
pub(super) fn create(socket: &mut Netfilter, patterns: &[Pattern]) -> Result<(), NetlinkError> {
    static CREATED: AtomicU32 = AtomicU32::new(0);
    let name = format!("{TABLE}-trace-{}", CREATED.fetch_add(1, Ordering::Relaxed));
    let in_table = || Attributes::default().text(IN_TABLE, &name);
    let ip_hooks = [libc::NF_INET_PRE_ROUTING, libc::NF_INET_LOCAL_OUT]
        .map(|hook| Attributes::default().put(HOOK_NUMBER, &hook.to_be_bytes()));
    let bridge = number(Family::Bridge);
    let (tables, _) = read_consistently(socket, |socket| {
        Ok([
            (number(Family::Inet), ip_hooks.to_vec()),
            (bridge, used_hooks(socket, bridge)?),
            (NETDEV, used_hooks(socket, NETDEV)?),
        ])
    })?;
    let mut batch = Vec::new();
    for (family, hooks) in tables.into_iter().filter(|(_, hooks)| !hooks.is_empty()) {
        let mut add = |kind, body| batch.push(Message { kind, flags: CREATE, family, body });
        add(NEWTABLE, in_table().put(TABLE_FLAGS, &OWNER.to_be_bytes()));
        for (n, hook) in hooks.into_iter().enumerate() {
            let chain = format!("c{n}");
            let hook = hook.put(HOOK_PRIORITY, &PRIORITY.to_be_bytes());
            add(NEWCHAIN, in_table().text(CHAIN_NAME, &chain).nest(CHAIN_HOOK, &hook));
            for rule in patterns.iter().map(Pattern::expressions) {
                add(NEWRULE, in_table().text(RULE_CHAIN, &chain).nest(RULE_EXPRESSIONS, &rule));
            }
        }
    }
    let refusals = socket.batch(SUBSYSTEM, &batch, None).err().unwrap_or_default();
    refusals.into_iter().next().map_or(Ok(()), |refusal| Err(refusal.error))
}

/// The hooks and devices of a family's base chains. They can drop a packet before the IP hooks.
///
/// A hook is missed only if concurrent deletions make two consecutive dumps skip its chains.
fn used_hooks(socket: &mut Netfilter, family: u8) -> Result<Vec<Attributes>, NetlinkError> {
    let chains = Message { kind: GETCHAIN, flags: 0, family, body: Attributes::default() };
    let mut hooks = Vec::new();
    for hook in
        socket.dump_unchecked(&chains)?.iter().filter_map(|chain| attribute(chain, CHAIN_HOOK))
    {
        let copy = attributes(hook).fold(Attributes::default(), |all, (kind, value)| match kind {
            HOOK_NUMBER => all.put(kind, value),
            HOOK_DEVICES => all.copy_nested(kind, value),
            _ => all,
        });
        if !hooks.contains(&copy) {
            hooks.push(copy);
        }
        if hooks.len() > MAX_HOOKS {
            return Err(NetlinkError::too_many_entries());
        }
    }
    Ok(hooks)
}

const MAX_SERVER_PORTS: usize = 4;
const MAX_HOOKS: usize = 16;
const PRIORITY: i32 = -i32::MAX;
/// The protocol, the type and code, and whether it is a reply (RFC 792, RFC 4443).
const ECHOES: [(i32, u16, bool); 4] = [
    (libc::IPPROTO_ICMP, 8 << 8, false),
    (libc::IPPROTO_ICMP, 0, true),
    (libc::IPPROTO_ICMPV6, 128 << 8, false),
    (libc::IPPROTO_ICMPV6, 129 << 8, true),
];

/// `linux/netfilter.h` NFPROTO_NETDEV.
pub(super) const NETDEV: u8 = 5;
/// `linux/netfilter/nf_tables.h` NFT_MSG and NFTA.
const NEWTABLE: u16 = (SUBSYSTEM as u16) << 8;
const NEWCHAIN: u16 = NEWTABLE | 3;
const GETCHAIN: u16 = NEWTABLE | 4;
const NEWRULE: u16 = NEWTABLE | 6;
const TABLE_FLAGS: u16 = 2;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const HOOK_NUMBER: u16 = 1;
const HOOK_PRIORITY: u16 = 2;
const HOOK_DEVICES: u16 = 4;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const META_KEY: u16 = 2;
const META_SOURCE: u16 = 3;
/// NFT_TABLE_F_OWNER, NFT_REG_1, NFT_META, NFT_PAYLOAD and NFT_CMP.
const OWNER: u32 = 2;
const REGISTER: i32 = 1;
const NFTRACE: i32 = 12;
const L4PROTO: i32 = 16;
const TRANSPORT_HEADER: i32 = 2;
const EQUAL: i32 = 0;
const AT_MOST: i32 = 3;
const AT_LEAST: i32 = 5;
