//! Caches a namespace's tables by ruleset generation.
//!
//! The kernel increments the generation for each transaction that changes something. A batch names
//! the generation that it expects, and is rejected if that differs. After a successful batch, the
//! tables are therefore the cached ones plus the change, at the next generation.

use super::Tables;

/// Our tables at a generation of the rules.
#[derive(Debug)]
pub(super) struct TableCache {
    pub(super) generation: u32,
    pub(super) tables: Tables,
}

impl TableCache {
    /// The cache after one of our transactions. The kernel skips generation 0.
    pub(super) fn next(self) -> Self {
        Self { generation: self.generation.checked_add(1).unwrap_or(1), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Batches, Writer, Writers};
    use crate::kernel::netlink::blocking::ReadBudget;
    use crate::kernel::netlink::netfilter::Netfilter;
    use crate::kernel::netns::{Mounts, Netns};
    use crate::kernel::nftables::nft_program;
    use crate::kernel::nftables::reader;
    use crate::plan::ElementsChange;
    use crate::state::NetnsKey;
    use nft::{Element, Elements, Ruleset, Set, Shape, element, table_script};
    use nft::{Family, Table};
    use std::net::IpAddr;
    use std::sync::Arc;

    fn set_elements(set: &str, elements: &[Element]) -> Elements {
        [(set.to_string(), elements.iter().cloned().collect())].into()
    }

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// Asserts that the writer's tables match a read from another socket. Returns whether they came
    /// from the cache.
    fn agree(writer: &mut Writer, other: &mut Netfilter, after: &str) -> bool {
        let generation = reader::generation(other).expect("a generation");
        let knew = writer.cache.as_ref().is_some_and(|k| k.generation == generation);
        let said = writer.tables(None, ReadBudget::ALL).expect("tables");
        let read = reader::read(other, None).expect("tables");
        assert_eq!(*said, read, "after {after}");
        knew
    }

    fn namespace() -> Netns {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let key = NetnsKey::Network(1);
        let ns = mounts.create(&key).expect("a namespace");
        mounts.unmount(&key).expect("unmounted");
        ns
    }

    async fn by_hand(ns: &Netns, script: &str) {
        nft_program::run(ns, script.into()).await.expect("written");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn cached_tables_match_the_kernel() {
        assert!(rustix::process::geteuid().is_root(), "needs root to create network namespaces");
        let ns = namespace();
        let mut ruleset = Ruleset::default();
        ruleset.sets.insert("slots".into(), Set::map("type ipv4_addr . mark : ipv4_addr"));
        ruleset.sets.insert("hosts".into(), Set::from_spec("type ipv4_addr; counter"));
        let spec = "type ifname . ipv4_addr; flags interval";
        ruleset.sets.insert("ranges".into(), Set::from_spec(spec));
        let table = Table { shape: Shape::Rules(ruleset), elements: Elements::new() };
        nft_program::run(&ns, table_script(Family::Inet, &table)).await.expect("written");

        let mut other = Netfilter::open(&ns).await.expect("a socket");
        let mut writer = Writer::open(&ns).await.expect("a writer");
        assert!(!agree(&mut writer, &mut other, "nothing"));
        let none = Elements::new();
        let many: Vec<_> = (0..3000_u32).map(|n| element![ip(2), n => ip(1)]).collect();
        let net: ipnet::IpNet = "10.0.1.7/24".parse().expect("a subnet");
        let mut ours = async |add: &Elements, remove: &Elements, cache: bool| {
            let after = format!("+{add:?} -{remove:?}");
            let change = ElementsChange { add: add.clone(), remove: remove.clone() };
            let _ = writer.change(&mut Batches::new(Family::Inet, &change)).await;
            assert_eq!(agree(&mut writer, &mut other, &after), cache, "after {after}");
        };
        ours(
            &set_elements(
                "slots",
                &[element![ip(1), 1_u32 => ip(9)], element![ip(1), 2_u32 => ip(9)]],
            ),
            &none,
            true,
        )
        .await;
        ours(&set_elements("slots", &many), &none, true).await;
        ours(
            &set_elements("slots", &[element![ip(1), 1_u32 => ip(8)]]),
            &set_elements("slots", &[element![ip(1), 1_u32 => ip(9)]]),
            true,
        )
        .await;
        ours(&none, &set_elements("slots", &many), true).await;
        ours(&set_elements("hosts", &[element![ip(1)], element![ip(10)]]), &none, true).await;
        ours(&set_elements("ranges", &[element!["ov-1", net]]), &none, true).await;
        ours(&none, &set_elements("hosts", &[element![ip(1)]]), true).await;
        // Adding an existing element does not increment the generation.
        ours(&set_elements("hosts", &[element![ip(10)]]), &none, false).await;
        ours(&set_elements("hosts", &[element![ip(11)]]), &none, true).await;
        // A rejected change does not increment the generation: a second value for a key, an unknown
        // set, or an unknown element.
        ours(&set_elements("slots", &[element![ip(1), 1_u32 => ip(7)]]), &none, false).await;
        ours(&set_elements("no_such", &[element![ip(1)]]), &none, false).await;
        ours(&none, &set_elements("hosts", &[element![ip(77)]]), false).await;

        for change in [
            "add element inet overlayd hosts { 10.0.0.20 }",
            "add table inet theirs",
            "flush map inet overlayd slots",
            "add element inet overlayd slots { 10.0.0.1 . 1 : 10.0.0.3 }",
        ] {
            by_hand(&ns, change).await;
            // After an external change, ours still succeeds, but the cache is discarded.
            ours(
                &set_elements("hosts", &[element![ip(12)]]),
                &set_elements("hosts", &[element![ip(20)]]),
                false,
            )
            .await;
            ours(&none, &set_elements("hosts", &[element![ip(12)]]), true).await;
        }
        by_hand(&ns, &table_script(Family::Inet, &table)).await;
        ours(&none, &none, false).await;
        by_hand(&ns, "delete table inet overlayd").await;
        ours(&set_elements("hosts", &[element![ip(12)]]), &none, false).await;
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn equal_tables_share_one_cache_entry_after_a_change() {
        assert!(rustix::process::geteuid().is_root(), "needs root to create network namespaces");
        let (writers, mut all) = (Writers::default(), Vec::new());
        for (vni, last) in [(1, 1), (2, 2), (3, 1)] {
            let set = format!("set hosts {{ type ipv4_addr; elements = {{ 10.0.0.{last} }}; }};");
            let (ns, key) = (namespace(), NetnsKey::Network(vni));
            by_hand(&ns, &format!("table inet overlayd {{ {set} }}")).await;
            let mut writer = Writer::open(&ns).await.expect("a writer");
            writer.tables(None, ReadBudget::ALL).expect("tables");
            writers.share(&mut writer);
            writers.give_back(key.clone(), writer);
            all.push((key, ns));
        }
        let add = set_elements("hosts", &[element![ip(9)]]);
        let mut change = Batches::new(Family::Inet, &ElementsChange { add, ..Default::default() });
        let mut cache = Vec::new();
        for (key, ns) in all {
            let mut writer = writers.take_cached(&key).expect("given back");
            writer.change(&mut change).await.expect("changed");
            assert!(agree(&mut writer, &mut Netfilter::open(&ns).await.expect("a socket"), "it"));
            cache.push(writer.tables(None, ReadBudget::ALL).expect("tables"));
        }
        assert!(Arc::ptr_eq(&cache[0], &cache[2]) && cache[0] != cache[1]);
    }
}
