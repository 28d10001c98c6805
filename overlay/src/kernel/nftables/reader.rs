//! Reads overlayd's nftables tables, elements and counters over netlink.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use nft::{Element, Elements, Family, Ruleset, Shape, TABLE, Table};

use super::constants::{
    ELEMENT_KEY, GETSET, GETSETELEM, IN_TABLE, LIST_ELEMENTS, LIST_SET, LIST_TABLE, SET_FLAGS,
    SET_NAME, SUBSYSTEM, VALUE, number,
};
use super::element_codec::Layout;
use crate::kernel::error::NetlinkError;
use crate::kernel::netlink::client::errno;
use crate::kernel::netlink::netfilter::{
    Attributes, Message, Netfilter, attribute, attributes, be32, text_of,
};
use crate::kernel::netlink::retry::retry_interrupted;

/// `linux/netfilter/nf_tables.h` NFT_MSG.
const GETGEN: u16 = (SUBSYSTEM as u16) << 8 | 16;
const GETTABLE: u16 = (SUBSYSTEM as u16) << 8 | 1;
const GETCHAIN: u16 = (SUBSYSTEM as u16) << 8 | 4;
const GETRULE: u16 = (SUBSYSTEM as u16) << 8 | 7;
const GETOBJ: u16 = (SUBSYSTEM as u16) << 8 | 19;
const TABLE_HANDLE: u16 = 4;
const CHAIN_NAME: u16 = 3;
const RULE_CHAIN: u16 = 2;
const OBJECT_NAME: u16 = 2;
const OBJECT_TYPE: u16 = 3;
const OBJECT_DATA: u16 = 4;
/// NFT_OBJECT_COUNTER, and NFTA_COUNTER.
const COUNTER: u32 = 1;
const COUNTER_BYTES: u16 = 1;
const COUNTER_PACKETS: u16 = 2;
/// NFTA_SET_ELEM and NFTA_EXPR.
const ELEMENT_EXPIRATION: u16 = 5;
const ELEMENT_EXPRESSION: u16 = 7;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
/// NFTA_GEN_ID.
const GENERATION: u16 = 1;
/// NFT_SET_ANONYMOUS: part of a rule.
const ANONYMOUS: u32 = 1;
/// NFT_SET_EVAL: packets add elements.
const DYNAMIC: u32 = 0x20;

/// The packets that have matched an element since it was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Packets.
    pub packets: u64,
    /// Their bytes, from the network layer on.
    pub bytes: u64,
}

/// A table as listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableDump {
    /// Number of rules, by chain.
    pub(crate) chains: BTreeMap<String, usize>,
    /// Elements of sets and maps.
    pub(crate) elements: Elements,
    /// Whether it has unexpected sets or elements, which were skipped.
    pub(crate) has_others: bool,
}

impl TableDump {
    /// Converts the dump to a table, if it has the wanted shape. Rules are only counted, which
    /// detects flushed, added and removed ones. Any other dump becomes an empty table of unknown
    /// shape, because its names and elements are untrusted.
    pub(crate) fn as_table(&self, wanted: Option<&Shape>) -> Table {
        let Some(shape) = wanted.filter(|wanted| self.is(wanted)) else {
            return Table { shape: Shape::Unknown, elements: Elements::new() };
        };
        let mut elements = self.elements.clone();
        elements.retain(|_, of| !of.is_empty());
        Table { shape: shape.clone(), elements }
    }

    fn is(&self, wanted: &Shape) -> bool {
        let Shape::Rules(rules) = wanted else { return false };
        let mut chains: BTreeMap<String, usize> =
            rules.chains.iter().map(|(name, c)| (name.clone(), c.rules.len())).collect();
        chains.insert(rules.mark(), 0);
        !self.has_others && chains == self.chains && rules.sets.keys().eq(self.elements.keys())
    }
}

/// The names that a table should contain.
pub(crate) struct WantedNames {
    sets: BTreeSet<String>,
    /// Chains without rules, including the ruleset's mark.
    empty_chains: Vec<String>,
}

impl WantedNames {
    pub(crate) fn for_ruleset(rules: &Ruleset) -> Self {
        let empty = rules.chains.iter().filter(|(_, chain)| chain.rules.is_empty());
        let mut empty_chains: Vec<_> = empty.map(|(name, _)| name.clone()).collect();
        empty_chains.push(rules.mark());
        Self { sets: rules.sets.keys().cloned().collect(), empty_chains }
    }
}

/// The wanted tables, by family.
pub(crate) type WantedTables = BTreeMap<Family, WantedNames>;

/// Our tables at one point in time.
pub(crate) struct Snapshot {
    pub(crate) tables: BTreeMap<Family, TableDump>,
    /// Their ruleset generation; `None` if it changed during the read.
    pub(crate) generation: Option<u32>,
}

/// Reads our tables consistently, although that takes many dumps.
pub(crate) fn snapshot(
    socket: &mut Netfilter,
    wanted: Option<&WantedTables>,
) -> Result<Snapshot, NetlinkError> {
    let (tables, generation) = read_consistently(socket, |socket| read(socket, wanted))?;
    Ok(Snapshot { tables, generation })
}

/// Repeats `read` until its result is consistent. Also returns the generation, unless it changed.
///
/// A read is consistent if the generation did not change during it. That alone would starve a long
/// read on a host where other programs commit often, because all tables of a namespace share the
/// generation. Two consecutive reads with equal results are therefore accepted too.
pub(super) fn read_consistently<T: PartialEq>(
    socket: &mut Netfilter,
    read: impl Fn(&mut Netfilter) -> Result<T, NetlinkError>,
) -> Result<(T, Option<u32>), NetlinkError> {
    let mut previous = None;
    retry_interrupted(|| {
        let before = generation(socket)?;
        let result = match read(socket) {
            // A table or set was deleted after it was listed.
            Err(error) if error.errno == errno::ENOENT => return Err(NetlinkError::interrupted()),
            result => result?,
        };
        let generation = (generation(socket)? == before).then_some(before);
        if generation.is_some() || previous.as_ref() == Some(&result) {
            return Ok((result, generation));
        }
        previous = Some(result);
        Err(NetlinkError::interrupted())
    })
}

/// Reads our tables in the socket's namespace, without counters. Only the `wanted` sets are read,
/// or all sets if `wanted` is `None`. A concurrent transaction can make the result inconsistent:
/// see [`snapshot`].
pub(super) fn read(
    socket: &mut Netfilter,
    wanted: Option<&WantedTables>,
) -> Result<BTreeMap<Family, TableDump>, NetlinkError> {
    let mut tables = BTreeMap::new();
    for family in [Family::Inet, Family::Bridge] {
        tables.extend(table(socket, family, TABLE, wanted)?.map(|table| (family, table)));
    }
    Ok(tables)
}

/// The ruleset generation of the socket's namespace. Every transaction by any program increments
/// it.
pub(crate) fn generation(socket: &mut Netfilter) -> Result<u32, NetlinkError> {
    let body = Attributes::default();
    let answers = socket.request(&Message { kind: GETGEN, flags: 0, family: 0, body })?;
    let generation = answers.first().and_then(|answer| be32(attribute(answer, GENERATION)?));
    generation.ok_or(NetlinkError { errno: 0, message: None })
}

/// Packets by named counter, of all our tables in the socket's namespace.
///
/// Transactions in other tables flag the dump as interrupted, and can make it repeat a counter.
/// No counter is skipped, because a table's few counters fit in one datagram.
pub(crate) fn counters(socket: &mut Netfilter) -> Result<Vec<(String, u64)>, NetlinkError> {
    let mut counters = Vec::new();
    for family in [Family::Inet, Family::Bridge] {
        let mut by_name = BTreeMap::new();
        for object in socket.dump_unchecked(&message(GETOBJ, family))?.iter().filter(|e| ours(e)) {
            if attribute(object, OBJECT_TYPE).and_then(be32) != Some(COUNTER) {
                continue;
            }
            let data = attribute(object, OBJECT_DATA).unwrap_or_default();
            let packets = be64(data, COUNTER_PACKETS).unwrap_or_default();
            by_name.insert(name(object, OBJECT_NAME), packets);
        }
        counters.extend(by_name);
    }
    Ok(counters)
}

fn ours(entry: &[u8]) -> bool {
    attribute(entry, IN_TABLE).map(text_of).as_deref() == Some(TABLE)
}

fn name(entry: &[u8], kind: u16) -> String {
    attribute(entry, kind).map(text_of).unwrap_or_default()
}

/// Reads the `inet` table with this name, if it exists.
pub(super) fn named(
    socket: &mut Netfilter,
    name: &str,
    shape: &Shape,
) -> Result<Option<TableDump>, NetlinkError> {
    let mut wanted = WantedTables::new();
    if let Shape::Rules(rules) = shape {
        wanted.insert(Family::Inet, WantedNames::for_ruleset(rules));
    }
    let (found, _) =
        read_consistently(socket, |socket| table(socket, Family::Inet, name, Some(&wanted)))?;
    Ok(found)
}

/// Ignores the dumps' interruption flag, because transactions in other tables set it too. See
/// [`read_consistently`].
fn table(
    socket: &mut Netfilter,
    family: Family,
    table: &str,
    wanted: Option<&WantedTables>,
) -> Result<Option<TableDump>, NetlinkError> {
    let body = || Attributes::default().text(IN_TABLE, table);
    let message = |kind, family| Message { body: body(), ..message(kind, family) };
    let ours = |entry: &[u8]| name(entry, IN_TABLE) == table;
    match socket.request(&message(GETTABLE, family)) {
        Err(error) if error.errno == errno::ENOENT => return Ok(None),
        found => found?,
    };
    let mut listed = TableDump::default();
    for chain in socket.dump_unchecked(&message(GETCHAIN, family))?.iter().filter(|e| ours(e)) {
        listed.chains.entry(name(chain, CHAIN_NAME)).or_default();
    }
    for rule in socket.dump_unchecked(&message(GETRULE, family))?.iter().filter(|e| ours(e)) {
        *listed.chains.entry(name(rule, RULE_CHAIN)).or_default() += 1;
    }
    let names = wanted.and_then(|all| all.get(&family));
    add_skipped_chains(socket, family, table, names, &mut listed)?;
    for set in socket.dump_unchecked(&message(GETSET, family))?.iter().filter(|e| ours(e)) {
        let flags = attribute(set, SET_FLAGS).and_then(be32).unwrap_or_default();
        if flags & ANONYMOUS != 0 {
            continue;
        }
        let name = name(set, SET_NAME);
        if wanted.is_some() && !names.is_some_and(|names| names.sets.contains(&name)) {
            listed.has_others = true;
            continue;
        }
        let elements = match Layout::read(set) {
            _ if flags & DYNAMIC != 0 => Some(BTreeSet::new()),
            Some(layout) => {
                let answers = socket.dump_unchecked(&get_elements(family, table, &name))?;
                if has_duplicates(&answers) {
                    return Err(NetlinkError::interrupted());
                }
                each(&answers).map(|e| layout.element(e)).collect()
            }
            None => None,
        };
        listed.has_others |= elements.is_none();
        listed.elements.extend(elements.map(|elements| (name, elements)));
    }
    Ok(Some(listed))
}

/// Looks up the wanted chains that are not listed yet. The kernel dumps the chains of all tables as
/// one list and resumes by position, so a deletion in another table can make it skip ours.
fn add_skipped_chains(
    socket: &mut Netfilter,
    family: Family,
    table: &str,
    names: Option<&WantedNames>,
    listed: &mut TableDump,
) -> Result<(), NetlinkError> {
    for chain in names.into_iter().flat_map(|names| &names.empty_chains) {
        if listed.chains.contains_key(chain) {
            continue;
        }
        let body = Attributes::default().text(IN_TABLE, table).text(CHAIN_NAME, chain);
        match socket.request(&Message { body, ..message(GETCHAIN, family) }) {
            Ok(_) => {
                listed.chains.insert(chain.clone(), 0);
            }
            Err(error) if error.errno == errno::ENOENT => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The elements of a set with their counters. Elements that have no counter or cannot be decoded
/// are omitted.
pub(crate) fn counted(
    socket: &mut Netfilter,
    family: Family,
    set: &str,
) -> Result<BTreeMap<Element, Count>, NetlinkError> {
    let body = Attributes::default().text(IN_TABLE, TABLE).text(SET_NAME, set);
    let described = socket.request(&Message { body, ..message(GETSET, family) })?;
    let layout = described.first().and_then(|set| Layout::read(set));
    let counted = |element| Some((layout.as_ref()?.element(element)?, count(element)?));
    Ok(each(&socket.dump(&get_elements(family, TABLE, set))?).filter_map(counted).collect())
}

/// The handle of our table, if it exists. Each new table in a namespace gets a higher one.
pub(crate) fn table_handle(
    socket: &mut Netfilter,
    family: Family,
) -> Result<Option<u64>, NetlinkError> {
    match socket.request(&message(GETTABLE, family)) {
        Ok(tables) => Ok(tables.first().and_then(|table| be64(table, TABLE_HANDLE))),
        Err(error) if error.errno == errno::ENOENT => Ok(None),
        Err(error) => Err(error),
    }
}

/// The raw key, counter and remaining lifetime of each element of a dynamic set. This never sleeps
/// to retry a dump.
pub(crate) fn expiring(
    socket: &mut Netfilter,
    family: Family,
    set: &str,
) -> Result<Vec<(Vec<u8>, Count, Duration)>, NetlinkError> {
    let read = |element| {
        let key = attribute(attribute(element, ELEMENT_KEY)?, VALUE)?.to_vec();
        Some((key, count(element)?, Duration::from_millis(be64(element, ELEMENT_EXPIRATION)?)))
    };
    Ok(each(&socket.dump_unchecked(&get_elements(family, TABLE, set))?).filter_map(read).collect())
}

/// The keys of a set, as the kernel has them. An interrupted dump is not retried, so this never
/// pauses.
pub(crate) fn keys(
    socket: &mut Netfilter,
    family: Family,
    set: &str,
) -> Result<Vec<Vec<u8>>, NetlinkError> {
    let key = |element| Some(attribute(attribute(element, ELEMENT_KEY)?, VALUE)?.to_vec());
    Ok(each(&socket.dump_once(&get_elements(family, TABLE, set))?).filter_map(key).collect())
}

fn get_elements(family: Family, table: &str, set: &str) -> Message {
    let body = Attributes::default().text(LIST_TABLE, table).text(LIST_SET, set);
    Message { kind: GETSETELEM, flags: 0, family: number(family), body }
}

/// Whether a dump repeats an element, which shows that it skipped another. This happens when the
/// kernel resizes a hash set in the background, which reorders the set without a new generation or
/// an interruption flag.
fn has_duplicates(answers: &[Vec<u8>]) -> bool {
    let mut seen = HashSet::new();
    !each(answers).all(|element| seen.insert(element))
}

fn each(answers: &[Vec<u8>]) -> impl Iterator<Item = &[u8]> {
    answers.iter().flat_map(|answer| {
        attributes(attribute(answer, LIST_ELEMENTS).unwrap_or_default()).map(|(_, e)| e)
    })
}

fn count(element: &[u8]) -> Option<Count> {
    let expression = attribute(element, ELEMENT_EXPRESSION)?;
    if attribute(expression, EXPRESSION_NAME).map(text_of).as_deref() != Some("counter") {
        return None;
    }
    let data = attribute(expression, EXPRESSION_DATA)?;
    Some(Count { packets: be64(data, COUNTER_PACKETS)?, bytes: be64(data, COUNTER_BYTES)? })
}

fn be64(attributes: &[u8], kind: u16) -> Option<u64> {
    Some(u64::from_be_bytes(attribute(attributes, kind)?.try_into().ok()?))
}

fn message(kind: u16, family: Family) -> Message {
    let body = Attributes::default().text(IN_TABLE, TABLE);
    Message { kind, flags: 0, family: number(family), body }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::rules::{guards, host};
    use crate::intent::{Ports, Underlay};
    use crate::kernel::netns::{Mounts, Netns};
    use crate::kernel::nftables::nft_program;
    use crate::state::NetnsKey;
    use nft::{Chain, Rules, Set, Value, element, table_script};
    use std::net::IpAddr;

    fn services() -> Rules {
        let mut rules = Rules::default();
        let slots = Set::map("type ipv4_addr . classid : ipv4_addr");
        rules.ruleset.sets.insert("slots".into(), slots);
        rules.ruleset.sets.insert("kinds".into(), Set::map("type ipv4_addr : verdict"));
        rules.ruleset.sets.insert("seen".into(), Set::from_spec("type ipv4_addr; flags dynamic"));
        rules.ruleset.sets.insert("counted".into(), Set::from_spec("type ipv6_addr; counter"));
        let pick = Chain::jumped_to(["tcp dport { 80, 443 } accept", "counter"]);
        rules.ruleset.chains.insert("pick".into(), pick);
        // Enough elements to need several replies.
        let ip = |n: u32| IpAddr::from(n.to_be_bytes());
        (0..3000).for_each(|n| rules.element("slots", element![ip(n), n % 16 => ip(1)]));
        rules.element("kinds", element![ip(1) => Value::Goto("pick".into())]);
        rules.element("counted", element![IpAddr::from([0xfd_u8; 16])]);
        rules
    }

    #[test]
    fn element_repeated_in_a_later_datagram_is_detected() {
        let answer = |keys: &[u8]| {
            let list = keys.iter().fold(Attributes::default(), |list, key| list.put(1, &[*key]));
            Attributes::default().nest(LIST_ELEMENTS, &list).bytes().to_vec()
        };
        assert!(!has_duplicates(&[answer(&[1, 2]), answer(&[3, 4])]));
        assert!(has_duplicates(&[answer(&[1, 2]), answer(&[3, 1])]));
    }

    fn namespace() -> Netns {
        assert!(rustix::process::geteuid().is_root(), "needs root to create network namespaces");
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let key = NetnsKey::Network(1);
        let ns = mounts.create(&key).expect("a namespace");
        // The open descriptor keeps the namespace alive.
        mounts.unmount(&key).expect("unmounted");
        ns
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn empty_chains_that_a_dump_skipped_are_found_by_name() {
        let ns = namespace();
        let mut rules = Ruleset::default();
        for name in ["kept", "deleted"] {
            rules.chains.insert(name.into(), Chain::jumped_to::<&str>([]));
        }
        let table = Table { shape: Shape::Rules(rules.clone()), elements: Elements::new() };
        let script = table_script(Family::Inet, &table) + "delete chain inet overlayd deleted\n";
        nft_program::run(&ns, script).await.expect("written");

        let mut socket = Netfilter::open(&ns).await.expect("a socket");
        let mut listed = TableDump::default();
        add_skipped_chains(
            &mut socket,
            Family::Inet,
            TABLE,
            Some(&WantedNames::for_ruleset(&rules)),
            &mut listed,
        )
        .expect("read");
        assert_eq!(listed.chains, BTreeMap::from([("kept".into(), 0), (rules.mark(), 0)]));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn tables_are_read_as_nft_has_written_them() {
        let ns = namespace();
        let underlay = Underlay {
            address: [192, 0, 2, 1].into(),
            vpn_peers: Default::default(),
            trusted_routes: Default::default(),
            privileged_ports: None,
            trusted: None,
            gossip_port: 7947,
            ports: Ports { vxlan: 7948, wireguard: 7949, encrypted: 7950 },
        };
        let run = async |script: &str| nft_program::run(&ns, script.into()).await.expect("written");
        run("table inet theirs { chain a { counter; }; }").await;
        let mut socket = Netfilter::open(&ns).await.expect("a socket");
        for (family, ours) in
            [(Family::Inet, host(&underlay)), (Family::Bridge, guards(crate::TUNNEL))]
        {
            let mut table = Table { shape: Shape::Rules(ours), elements: Elements::new() };
            table.merge(&services());
            let mut seen =
                || read(&mut socket, None).expect("read")[&family].as_table(Some(&table.shape));
            for (verb, what) in [
                ("add set", "blocks { type ipv4_addr; flags interval; }"),
                ("add element", "kinds { 10.0.0.2 : drop }"),
            ] {
                run(&table_script(family, &table)).await;
                assert_eq!(seen(), table);
                run(&format!("{verb} {} overlayd {what}", family.as_str())).await;
                assert_eq!(seen(), Table { shape: Shape::Unknown, elements: Elements::new() });
            }
        }
        assert!(counters(&mut socket).expect("read").contains(&("source_mac".into(), 0)));
        let read = read(&mut socket, Some(&WantedTables::new())).expect("read");
        assert!(read.values().all(|table| table.has_others && table.elements.is_empty()));
    }
}
