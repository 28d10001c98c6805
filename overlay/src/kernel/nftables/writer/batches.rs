//! Encodes a change of elements into netlink batches, once for all namespaces that it applies to.
//!
//! Packets flow between batches, so order matters. A verdict sends packets to a chain that looks
//! them up in another map. The verdict may therefore exist only while that map has its elements.
//! Other sets are filled in the order of their names and emptied in reverse, so an element can rely
//! on those of an earlier set.

use std::collections::BTreeMap;
use std::sync::Arc;

use nft::{Element, Family, TABLE, Value};

use super::Tables;
use crate::kernel::netlink::netfilter::{Attributes, CREATE, Message};
use crate::kernel::nftables::constants::{
    DELSETELEM, LIST_ELEMENT, LIST_ELEMENTS, LIST_SET, LIST_TABLE, NEWSETELEM, number,
};
use crate::kernel::nftables::element_codec;
use crate::plan::ElementsChange;

/// The most changes in one batch. They take up to about 100 KiB. A batch must fit the socket's send
/// buffer, 208 KiB by default.
const BATCH: usize = 256;

/// The transactions of a change, in order.
#[derive(Debug)]
pub(crate) struct Batches {
    pub(super) family: Family,
    pub(super) batches: Vec<Batch>,
    /// The memoized results of this change for tables that several namespaces share.
    followed: Vec<(Tables, Option<Tables>)>,
}

/// One transaction.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) changes: Vec<Change>,
    /// The same changes, packed into few messages.
    pub(super) packed: Vec<Message>,
}

/// The change to one key.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) set: String,
    pub(super) element: Element,
    pub(super) remove: bool,
    pub(super) add: bool,
}

impl Batches {
    pub(crate) fn new(family: Family, change: &ElementsChange) -> Self {
        Self::in_table(family, TABLE, change)
    }

    pub(crate) fn in_table(family: Family, table: &str, change: &ElementsChange) -> Self {
        // Group by set and key, so that a key's value is replaced atomically.
        let mut changes = BTreeMap::new();
        for (sets, add) in [(&change.remove, false), (&change.add, true)] {
            for (set, element) in sets.iter().flat_map(|(set, of)| of.iter().map(move |e| (set, e)))
            {
                let at = (set, element.key());
                let remove = !add || changes.contains_key(&at);
                let set = set.clone();
                let element = element.clone();
                changes.insert(at, Change { set, element, remove, add });
            }
        }
        let mut changes: Vec<_> = changes.into_values().collect();
        changes.sort_by_key(Change::turn);
        let removals = changes.partition_point(|change| change.turn() < Change::LAST_TURN);
        changes[removals..].reverse();
        let batches =
            changes.chunks(BATCH).map(|changes| Batch::new(family, table, changes)).collect();
        Self { family, batches, followed: Vec::new() }
    }

    /// The messages of each transaction.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &[Message]> {
        self.batches.iter().map(|batch| batch.packed.as_slice())
    }

    /// The tables after this change; `None` if it does not apply cleanly to them.
    pub(super) fn follow(&mut self, tables: Tables) -> Option<Tables> {
        if let Some((_, then)) = self.followed.iter().find(|(of, _)| Arc::ptr_eq(of, &tables)) {
            return then.clone();
        }
        let shared = (Arc::strong_count(&tables) > 1).then(|| tables.clone());
        let then = self.applied(tables);
        self.followed.extend(shared.map(|of| (of, then.clone())));
        then
    }

    fn applied(&self, mut tables: Tables) -> Option<Tables> {
        let table = Arc::make_mut(&mut tables).get_mut(&self.family)?;
        for change in self.batches.iter().flat_map(|batch| &batch.changes) {
            let elements = table.elements.get_mut(&change.set)?;
            match (change.element.rival_in(elements).cloned(), change.remove) {
                (Some(held), true) => _ = elements.remove(&held),
                (None, false) => {}
                _ => return None,
            }
            if change.add {
                elements.insert(change.element.clone());
            }
        }
        Some(tables)
    }
}

impl Batch {
    fn new(family: Family, table: &str, changes: &[Change]) -> Self {
        let places = in_order(changes);
        let runs = places.chunk_by(|a, b| a.1 == b.1 && changes[a.0].set == changes[b.0].set);
        let pack = |run: &[(usize, bool)]| {
            let these: Vec<_> = run.iter().map(|(n, _)| &changes[*n]).collect();
            message(family, table, run[0].1, &these)
        };
        let packed = runs.map(pack).collect();
        Self { changes: changes.to_vec(), packed }
    }
}

impl Change {
    const LAST_TURN: u8 = 3;

    fn turn(&self) -> u8 {
        let is_range = self.element.key().iter().any(|part| matches!(part, Value::Prefix(_)));
        match (self.add, self.element.value()) {
            // Remove intervals first, because a new one may overlap them.
            (false, _) if is_range => 0,
            (_, [Value::Goto(_)]) => 2,
            (true, _) => 1,
            (false, _) => Self::LAST_TURN,
        }
    }
}

/// The operations of a transaction, as (index of the change, whether it adds). An old value is
/// removed before the new one is added.
pub(super) fn in_order(changes: &[Change]) -> Vec<(usize, bool)> {
    let removals = changes.iter().enumerate().filter(|(_, change)| change.remove);
    let additions = changes.iter().enumerate().filter(|(_, change)| change.add);
    removals.map(|(n, _)| (n, false)).chain(additions.map(|(n, _)| (n, true))).collect()
}

/// Builds the message that adds or removes elements of one set. `changes` must not be empty.
pub(super) fn message(family: Family, table: &str, adds: bool, changes: &[&Change]) -> Message {
    let list = changes.iter().fold(Attributes::default(), |list, Change { element, .. }| {
        let value = if adds { element.value() } else { &[] };
        list.nest(LIST_ELEMENT, &element_codec::attributes(element.key(), value))
    });
    let body = Attributes::default()
        .text(LIST_TABLE, table)
        .text(LIST_SET, &changes[0].set)
        .nest(LIST_ELEMENTS, &list);
    let (kind, flags) = if adds { (NEWSETELEM, CREATE) } else { (DELSETELEM, 0) };
    Message { kind, flags, family: number(family), body }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use nft::{Elements, add_element, element};

    use super::*;

    /// The elements of a service with `slots` slots, under the map names that `loadbalancer` uses.
    fn service(slots: u32) -> Elements {
        let (mut elements, vip) = (Elements::new(), IpAddr::from([10, 0, 0, 1]));
        for slot in 0..slots {
            add_element(&mut elements, "vip_slot", element![vip, slot => slots]);
            let pick = Value::Goto(slots.to_string().into());
            add_element(&mut elements, "vip_pick", element![vip => pick]);
        }
        elements
    }

    #[test]
    fn sets_are_filled_in_order_and_then_emptied_in_reverse() {
        let sets =
            |n: u32| Elements::from(["a", "b"].map(|set| (set.into(), [element![n]].into())));
        let change = Batches::new(Family::Inet, &ElementsChange::between(&sets(1), &sets(2)));
        let order: Vec<_> =
            change.batches[0].changes.iter().map(|change| (&*change.set, change.add)).collect();
        assert_eq!(order, [("a", true), ("b", true), ("b", false), ("a", false)]);
    }

    #[test]
    fn no_verdict_points_to_a_missing_slot_between_batches() {
        for (before, after) in [(256, 1024), (1024, 256), (0, 1024), (1024, 0)] {
            let change = ElementsChange::between(&service(before), &service(after));
            let Batches { batches, .. } = Batches::new(Family::Inet, &change);
            assert!(batches.len() > 1);
            let (mut picked, mut slots) = (before, before);
            for batch in batches {
                for change in batch.changes {
                    match &*change.set {
                        "vip_pick" => picked = after,
                        _ => slots = slots + u32::from(change.add) - u32::from(change.remove),
                    }
                }
                assert!(picked <= slots, "from {before} to {after}: {slots} of {picked}");
            }
            assert_eq!((picked, slots), (after, after));
        }
    }
}
