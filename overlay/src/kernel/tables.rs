//! Our tables as they stand, read from the kernel without the `nft` program.

use std::collections::{BTreeMap, BTreeSet};

use nft::{Family, TABLE};

use super::error::NetlinkError;
use super::layout::Layout;
use super::netfilter::{Attributes, Message, Netfilter, attribute, attributes, be32, text_of};
use super::netlink::errno;
use super::nf_tables::{
    ELEMENT_DATA, ELEMENT_KEY, ELEMENT_KEY_END, GETSETELEM, IN_TABLE, LIST_ELEMENTS, LIST_SET,
    LIST_TABLE, SET_NAME, SUBSYSTEM, VALUE, number,
};
use super::nft_program::Listed;

/// `linux/netfilter/nf_tables.h` NFT_MSG.
const GETGEN: u16 = (SUBSYSTEM as u16) << 8 | 16;
const GETTABLE: u16 = (SUBSYSTEM as u16) << 8 | 1;
const GETCHAIN: u16 = (SUBSYSTEM as u16) << 8 | 4;
const GETRULE: u16 = (SUBSYSTEM as u16) << 8 | 7;
const GETSET: u16 = (SUBSYSTEM as u16) << 8 | 10;
const GETOBJ: u16 = (SUBSYSTEM as u16) << 8 | 19;
const CHAIN_NAME: u16 = 3;
const RULE_CHAIN: u16 = 2;
const SET_FLAGS: u16 = 3;
const OBJECT_NAME: u16 = 2;
const OBJECT_TYPE: u16 = 3;
const OBJECT_DATA: u16 = 4;
/// NFT_OBJECT_COUNTER, and NFTA_COUNTER.
const COUNTER: u32 = 1;
const COUNTER_BYTES: u16 = 1;
const COUNTER_PACKETS: u16 = 2;
/// NFTA_SET_ELEM and NFTA_EXPR.
const ELEMENT_EXPRESSION: u16 = 7;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
/// NFTA_GEN_ID.
const GENERATION: u16 = 1;
/// NFT_SET_ANONYMOUS: part of a rule.
const ANONYMOUS: u32 = 1;
/// NFT_SET_EVAL: packets add elements.
const DYNAMIC: u32 = 0x20;

/// Packets that rules found an element for, since the element was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Packets.
    pub packets: u64,
    /// Their bytes, from the network layer on.
    pub bytes: u64,
}

/// Names of the sets that are wanted, by family.
pub(crate) type Wanted = BTreeMap<Family, BTreeSet<String>>;

/// Our tables in the socket's namespace, without counters and, but for tests, sets that are not `wanted`; `None` if one has elements whose type only
/// the `nft` program knows.
pub(crate) fn read(
    socket: &mut Netfilter,
    wanted: Option<&Wanted>,
) -> Result<Option<BTreeMap<Family, Listed>>, NetlinkError> {
    let mut tables = BTreeMap::new();
    for family in [Family::Inet, Family::Bridge] {
        match socket.request(&message(GETTABLE, family)) {
            Ok(_) => {
                let Some(listed) = table(socket, family, wanted)? else { return Ok(None) };
                tables.insert(family, listed);
            }
            Err(e) if e.errno == errno::ENOENT => {}
            Err(e) => return Err(e),
        }
    }
    Ok(Some(tables))
}

/// The generation of all rules in the socket's namespace: every transaction makes another one, whoever's it is.
pub(crate) fn generation(socket: &mut Netfilter) -> Result<u32, NetlinkError> {
    let body = Attributes::default();
    let answers = socket.request(&Message { kind: GETGEN, flags: 0, family: 0, body })?;
    let generation = answers.first().and_then(|answer| be32(attribute(answer, GENERATION)?));
    generation.ok_or(NetlinkError { errno: 0, message: None })
}

/// Packets by named counter, of all our tables in the socket's namespace.
pub(crate) fn counters(socket: &mut Netfilter) -> Result<Vec<(String, u64)>, NetlinkError> {
    let mut counters = Vec::new();
    for family in [Family::Inet, Family::Bridge] {
        for object in socket.dump(&message(GETOBJ, family))?.iter().filter(|e| ours(e)) {
            if attribute(object, OBJECT_TYPE).and_then(be32) != Some(COUNTER) {
                continue;
            }
            let data = attribute(object, OBJECT_DATA).unwrap_or_default();
            let packets = attribute(data, COUNTER_PACKETS).and_then(|n| n.try_into().ok());
            let packets = packets.map(u64::from_be_bytes).unwrap_or_default();
            counters.push((name(object, OBJECT_NAME), packets));
        }
    }
    Ok(counters)
}

fn ours(entry: &[u8]) -> bool {
    attribute(entry, IN_TABLE).map(text_of).as_deref() == Some(TABLE)
}

fn name(entry: &[u8], kind: u16) -> String {
    attribute(entry, kind).map(text_of).unwrap_or_default()
}

fn table(
    socket: &mut Netfilter,
    family: Family,
    wanted: Option<&Wanted>,
) -> Result<Option<Listed>, NetlinkError> {
    let mut listed = Listed::default();
    for chain in socket.dump(&message(GETCHAIN, family))?.iter().filter(|e| ours(e)) {
        listed.chains.entry(name(chain, CHAIN_NAME)).or_default();
    }
    for rule in socket.dump(&message(GETRULE, family))?.iter().filter(|e| ours(e)) {
        *listed.chains.entry(name(rule, RULE_CHAIN)).or_default() += 1;
    }
    for set in socket.dump(&message(GETSET, family))?.iter().filter(|e| ours(e)) {
        let flags = attribute(set, SET_FLAGS).and_then(be32).unwrap_or_default();
        if flags & ANONYMOUS != 0 {
            continue;
        }
        let name = name(set, SET_NAME);
        if wanted.is_some_and(|all| !all.get(&family).is_some_and(|sets| sets.contains(&name))) {
            listed.has_others = true;
            continue;
        }
        let listed_elements = match Layout::read(set) {
            _ if flags & DYNAMIC != 0 => Some(BTreeSet::new()),
            Some(layout) => elements(socket, family, &name, &layout)?,
            None => None,
        };
        let Some(elements) = listed_elements else { return Ok(None) };
        listed.elements.insert(name, elements);
    }
    Ok(Some(listed))
}

/// All elements of a set; `None` if one is not as the layout says.
pub(crate) fn elements(
    socket: &mut Netfilter,
    family: Family,
    set: &str,
    layout: &Layout,
) -> Result<Option<BTreeSet<String>>, NetlinkError> {
    let answers = dump_elements(socket, family, set)?;
    Ok(each(&answers).map(|element| text(element, layout)).collect())
}

/// Elements of a set with what its counters say; `None` if one is not as the layout says. Those without a counter are left out.
pub(crate) fn counted(
    socket: &mut Netfilter,
    family: Family,
    set: &str,
    layout: &Layout,
) -> Result<Option<BTreeMap<String, Count>>, NetlinkError> {
    let answers = dump_elements(socket, family, set)?;
    let counted = each(&answers).filter_map(|element| Some((element, count(element)?)));
    Ok(counted.map(|(element, count)| Some((text(element, layout)?, count))).collect())
}

fn dump_elements(
    socket: &mut Netfilter,
    family: Family,
    set: &str,
) -> Result<Vec<Vec<u8>>, NetlinkError> {
    let body = Attributes::default().text(LIST_TABLE, TABLE).text(LIST_SET, set);
    socket.dump(&Message { kind: GETSETELEM, flags: 0, family: number(family), body })
}

fn each(answers: &[Vec<u8>]) -> impl Iterator<Item = &[u8]> {
    answers.iter().flat_map(|answer| {
        attributes(attribute(answer, LIST_ELEMENTS).unwrap_or_default()).map(|(_, e)| e)
    })
}

fn text(element: &[u8], layout: &Layout) -> Option<String> {
    let key = |kind| attribute(attribute(element, kind)?, VALUE);
    let (start, end) = (key(ELEMENT_KEY)?, key(ELEMENT_KEY_END));
    layout.text(start, end, attribute(element, ELEMENT_DATA))
}

fn count(element: &[u8]) -> Option<Count> {
    let expression = attribute(element, ELEMENT_EXPRESSION)?;
    if attribute(expression, EXPRESSION_NAME).map(text_of).as_deref() != Some("counter") {
        return None;
    }
    let data = attribute(expression, EXPRESSION_DATA)?;
    let number = |kind| Some(u64::from_be_bytes(attribute(data, kind)?.try_into().ok()?));
    Some(Count { packets: number(COUNTER_PACKETS)?, bytes: number(COUNTER_BYTES)? })
}

fn message(kind: u16, family: Family) -> Message {
    let body = Attributes::default().text(IN_TABLE, TABLE);
    Message { kind, flags: 0, family: number(family), body }
}

#[cfg(test)]
mod tests {
    use super::super::netns::Mounts;
    use super::super::nft_program;
    use super::*;
    use crate::build::rules::{guards, host};
    use crate::intent::{Ports, Underlay};
    use crate::state::NetnsKey;
    use nft::Table;
    use nft::{Chain, Elements, Rules, Set, Shape, table_script};

    type Counters = BTreeMap<String, u64>;

    fn services() -> Rules {
        let mut rules = Rules::default();
        let slots = Set::map("typeof ip daddr . numgen inc mod 16 : ip daddr");
        rules.ruleset.sets.insert("slots".into(), slots);
        rules.ruleset.sets.insert("kind".into(), Set::map("type ipv4_addr : verdict"));
        rules.ruleset.sets.insert("seen".into(), Set::of("type ipv4_addr; flags dynamic"));
        rules.ruleset.sets.insert("counted".into(), Set::of("type ipv6_addr; counter"));
        let pick = Chain::jumped_to(["tcp dport { 80, 443 } accept", "counter"]);
        rules.ruleset.chains.insert("pick".into(), pick);
        // More than one answer takes.
        let slot = |n: u32| format!("10.0.{}.{} . {} : 10.1.0.1", n / 256, n % 256, n % 16);
        rules.elements = Elements::from([
            ("slots".into(), (0..3000).map(slot).collect()),
            ("kind".into(), ["10.0.0.1 : goto pick", "10.0.0.2 : drop"].map(String::from).into()),
            ("counted".into(), ["fd00::1".to_string()].into()),
        ]);
        rules
    }

    #[tokio::test]
    async fn tables_are_read_as_nft_lists_them() {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("skipped: needs root");
            return;
        }
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let key = NetnsKey::Network(1);
        let ns = mounts.create(&key).expect("a namespace");
        // It lives on as long as it is open.
        mounts.unmount(&key).expect("unmounted");

        let underlay = Underlay {
            address: [192, 0, 2, 1].into(),
            gossip: 7947,
            ports: Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 },
        };
        for (family, ours) in [(Family::Inet, host(&underlay)), (Family::Bridge, guards())] {
            let mut table = Table { shape: Shape::Rules(ours), elements: Elements::new() };
            table.merge(&services());
            let sets = [("members4", "192.0.2.1"), ("port_mac", "p1 . 02:42:00:00:01:05")];
            for (set, element) in sets {
                if matches!(&table.shape, Shape::Rules(rules) if rules.sets.contains_key(set)) {
                    table.elements.insert(set.into(), [element.to_string()].into());
                }
            }
            nft_program::run(&ns, table_script(family, &table)).await.expect("written");
        }
        nft_program::run(&ns, "table inet theirs { chain a { counter; }; }".into())
            .await
            .expect("written");

        let listed = nft_program::list(&ns, &key).await.expect("listed");
        let mut socket = Netfilter::open(&ns).await.expect("a socket");
        let read = read(&mut socket, None).expect("read").expect("known types");
        assert_eq!(read.keys().collect::<Vec<_>>(), [&Family::Inet, &Family::Bridge]);
        let mut counted = Counters::new();
        for (family, listed) in listed {
            assert_eq!(read[&family].chains, listed.chains);
            assert_eq!(read[&family].elements, listed.elements);
            assert_eq!(listed.elements["slots"].len(), 3000);
            counted.extend(listed.counters);
        }
        assert_eq!(counters(&mut socket).expect("read").into_iter().collect::<Counters>(), counted);
        assert_eq!(counted["source_mac"], 0);

        let blocks = "add set inet overlayd blocks { type ipv4_addr; flags interval; }";
        nft_program::run(&ns, blocks.into()).await.expect("written");
        assert!(super::read(&mut socket, None).expect("read").is_none(), "left to nft");
        let read = super::read(&mut socket, Some(&Wanted::new())).expect("read").expect("nothing");
        assert!(read.values().all(|table| table.has_others && table.elements.is_empty()));
    }
}
