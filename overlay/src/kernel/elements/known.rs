//! What stands in our tables without reading it again.
//!
//! The kernel numbers the generations of a namespace's rules, one for each transaction that changed something. A batch of ours names the generation
//! that it was made for, and is refused if it is another: so after it, what stands is what stood and our changes, at the next generation.

use std::sync::Arc;

use nft::Family;

use super::{Change, Tables};

/// Our tables at a generation of the rules.
#[derive(Debug)]
pub(super) struct Known {
    generation: u32,
    tables: Tables,
}

impl Known {
    pub(super) fn new(generation: u32, tables: Tables) -> Self {
        Self { generation, tables }
    }

    pub(super) fn generation(&self) -> u32 {
        self.generation
    }

    pub(super) fn tables(&self) -> Tables {
        self.tables.clone()
    }

    /// Takes changes that the kernel made at this generation. `false` if something is not as it was known: then it is of no use any more.
    pub(super) fn follow(&mut self, family: Family, changes: &[Change<'_>]) -> bool {
        let tables = Arc::make_mut(&mut self.tables);
        let Some(table) = tables.get_mut(&family) else { return false };
        let mut changed = false;
        for change in changes {
            let Some(elements) = table.elements.get_mut(change.set) else { return false };
            let held = change.element.rival_in(elements).cloned();
            if change.remove {
                changed |= held.as_ref().is_some_and(|held| elements.remove(held));
            } else if held.as_ref().is_some_and(|held| held != change.element) {
                // The kernel refuses a second value for a key.
                return false;
            }
            if change.add {
                changed |= elements.insert(change.element.clone());
            }
        }
        if changed {
            // 0 is no generation.
            self.generation = self.generation.checked_add(1).unwrap_or(1);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::lists::Allowance;
    use super::super::super::netfilter::Netfilter;
    use super::super::super::netns::{Mounts, Netns};
    use super::super::super::{nft_program, tables};
    use super::super::Writer;
    use super::*;
    use crate::state::NetnsKey;
    use nft::Table;
    use nft::{Element, Elements, Ruleset, Set, Shape, element, table_script};
    use std::net::IpAddr;

    fn of(set: &str, elements: &[Element]) -> Elements {
        [(set.to_string(), elements.iter().cloned().collect())].into()
    }

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// What the writer says is what another socket reads; whether it knew without reading.
    fn agree(writer: &mut Writer, other: &mut Netfilter, after: &str) -> bool {
        let generation = tables::generation(other).expect("a generation");
        let knew = writer.known.as_ref().is_some_and(|k| k.generation() == generation);
        let said = writer.tables(None, Allowance::ALL).expect("tables");
        let read = tables::read(other, None).expect("tables");
        assert_eq!(*said, read, "after {after}");
        knew
    }

    async fn by_hand(ns: &Netns, script: &str) {
        nft_program::run(ns, script.into()).await.expect("written");
    }

    #[tokio::test]
    async fn what_is_known_without_reading_is_what_stands() {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("skipped: needs root");
            return;
        }
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mounts = Mounts::new(dir.path()).expect("a directory for mounts");
        let key = NetnsKey::Network(1);
        let ns = mounts.create(&key).expect("a namespace");
        mounts.unmount(&key).expect("unmounted");
        let mut ruleset = Ruleset::default();
        ruleset.sets.insert("slots".into(), Set::map("type ipv4_addr . mark : ipv4_addr"));
        ruleset.sets.insert("hosts".into(), Set::of("type ipv4_addr; counter"));
        let spec = "type ifname . ipv4_addr; flags interval";
        ruleset.sets.insert("ranges".into(), Set::of(spec));
        let table = Table { shape: Shape::Rules(ruleset), elements: Elements::new() };
        nft_program::run(&ns, table_script(Family::Inet, &table)).await.expect("written");

        let mut other = Netfilter::open(&ns).await.expect("a socket");
        let mut writer = Writer::open(&ns).await.expect("a writer");
        assert!(!agree(&mut writer, &mut other, "nothing"));
        let none = Elements::new();
        let many: Vec<_> = (0..3000_u32).map(|n| element![ip(2), n => ip(1)]).collect();
        let net: ipnet::IpNet = "10.0.1.7/24".parse().expect("a subnet");
        let mut ours = async |add: &Elements, remove: &Elements, known: bool| {
            let after = format!("+{add:?} -{remove:?}");
            let _ = writer.change(Family::Inet, add, remove).await;
            assert_eq!(agree(&mut writer, &mut other, &after), known, "after {after}");
        };
        ours(
            &of("slots", &[element![ip(1), 1_u32 => ip(9)], element![ip(1), 2_u32 => ip(9)]]),
            &none,
            true,
        )
        .await;
        ours(&of("slots", &many), &none, true).await;
        ours(
            &of("slots", &[element![ip(1), 1_u32 => ip(8)]]),
            &of("slots", &[element![ip(1), 1_u32 => ip(9)]]),
            true,
        )
        .await;
        ours(&none, &of("slots", &many), true).await;
        ours(&of("hosts", &[element![ip(1)], element![ip(10)]]), &none, true).await;
        ours(&of("ranges", &[element!["ov-1", net]]), &none, true).await;
        ours(&none, &of("hosts", &[element![ip(1)]]), true).await;
        // What stands already makes no generation.
        ours(&of("hosts", &[element![ip(10)]]), &none, true).await;
        ours(&of("hosts", &[element![ip(11)]]), &none, true).await;
        // What is refused as well: a second value for a key, and what nothing is known of.
        ours(&of("slots", &[element![ip(1), 1_u32 => ip(7)]]), &none, true).await;
        ours(&of("no_such", &[element![ip(1)]]), &none, true).await;
        ours(&none, &of("hosts", &[element![ip(77)]]), true).await;

        for change in [
            "add element inet overlayd hosts { 10.0.0.20 }",
            "add table inet theirs",
            "flush map inet overlayd slots",
            "add element inet overlayd slots { 10.0.0.1 . 1 : 10.0.0.3 }",
        ] {
            by_hand(&ns, change).await;
            // Ours is made on top of it, and what it says of the rest is not believed.
            ours(&of("hosts", &[element![ip(12)]]), &of("hosts", &[element![ip(20)]]), false).await;
            ours(&none, &of("hosts", &[element![ip(12)]]), true).await;
        }
        by_hand(&ns, &table_script(Family::Inet, &table)).await;
        ours(&none, &none, false).await;
        by_hand(&ns, "delete table inet overlayd").await;
        ours(&of("hosts", &[element![ip(12)]]), &none, false).await;
    }
}
