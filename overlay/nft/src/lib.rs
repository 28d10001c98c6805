#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod element;
mod value;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

pub use element::{Element, Elements, add_element, elements_diff, texts};
pub use value::Value;

/// The name of our tables.
pub const TABLE: &str = "overlayd";

/// The statement that stops a conntrack entry from reporting its changes and its deletion. It only
/// saves time, and is not written to a kernel without conntrack events.
pub const MUTE_EVENTS: &str = "ct event set new";

/// The capacity of a large set that packets fill.
///
/// The kernel sizes a new set's hash table by the low 16 bits of its capacity (`nelem_hint`), and
/// walks that table every second to expire elements. With this value, the table starts small and
/// grows on demand. With 65,535, an empty set would take 2 MiB.
pub const DYNAMIC_SET_SIZE: usize = 65_536;

const SHAPE_PREFIX: &str = "shape_";

/// Families of nft tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4 and IPv6.
    Inet,
    /// Frames that cross a bridge.
    Bridge,
}

impl Family {
    /// Its name in nft's language.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Bridge => "bridge",
        }
    }
}

/// An nft table: its rules, and the elements of its sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// Sets, maps, counters, chains and rules, which are always written together.
    pub shape: Shape,
    /// Elements by set or map, which are changed individually.
    pub elements: Elements,
}

impl Table {
    /// A table without rules or elements.
    pub fn empty() -> Self {
        Self { shape: Shape::Rules(Ruleset::default()), elements: Elements::new() }
    }
}

/// Rules and elements to merge into a table, such as those of services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The declarations. See [`Ruleset::merge`] for names that the table already has.
    pub ruleset: Ruleset,
    /// The elements, by the name of their set or map. Each key has only one value.
    pub elements: Elements,
    /// Elements that several tables share, in parts that change independently. No key has a value
    /// in two parts.
    pub shared: Vec<Arc<Elements>>,
}

impl Rules {
    /// Reduces each value in `both` to the elements that the other lacks. Of the declarations, only
    /// interval sets are kept, because a change of elements needs no other declaration.
    pub fn differences(both: [&Self; 2]) -> [Self; 2] {
        let mut ruleset = Ruleset { sets: both[0].ruleset.sets.clone(), ..Ruleset::default() };
        ruleset.sets.retain(|_, set| set.is_interval());
        // Skip the parts that both share.
        let parts = both.map(|rules| BTreeSet::from_iter(rules.shared.iter().map(Arc::as_ptr)));
        let is_common =
            |part: &&Arc<Elements>| parts.iter().all(|of| of.contains(&Arc::as_ptr(part)));
        let common: Vec<_> = both[0].shared.iter().filter(is_common).collect();
        let [a, b] = both.map(|rules| {
            let mut elements = Elements::new();
            rules.add_to(&mut elements, rules.shared.iter().filter(|part| !is_common(part)));
            elements
        });
        [elements_diff(&a, &b), elements_diff(&b, &a)].map(|mut elements| {
            for (set, stay) in common.iter().flat_map(|part| part.iter()) {
                let Some(differ) = elements.get_mut(set) else { continue };
                if !differ.is_disjoint(stay) {
                    *differ = &*differ - stay;
                }
            }
            Self { ruleset: ruleset.clone(), elements, shared: Vec::new() }
        })
    }

    /// Adds its own elements and those of `parts` to `all`. Elements with an unsafe interface name
    /// are skipped, because a container controls its interface names.
    fn add_to<'a>(&'a self, all: &mut Elements, parts: impl Iterator<Item = &'a Arc<Elements>>) {
        for (set, elements) in self.elements.iter().filter(|(_, of)| !of.is_empty()) {
            let plain = elements.iter().filter(|element| element.is_plain()).cloned();
            all.entry(set.clone()).or_default().extend(plain);
        }
        let mut parts: Vec<_> = parts.flat_map(|part| part.iter()).collect();
        parts.retain(|(_, elements)| !elements.is_empty());
        // Building a set from nearly sorted elements is much faster than inserting them one by one.
        parts.sort_by_key(|(set, elements)| (*set, elements.first()));
        for of_set in parts.chunk_by(|(a, _), (b, _)| a == b) {
            let elements = of_set.iter().flat_map(|(_, elements)| *elements).cloned();
            all.entry(of_set[0].0.clone()).or_default().append(&mut elements.collect());
        }
    }

    /// Declares a set.
    pub fn set(&mut self, name: impl Into<String>, spec: impl Into<String>) {
        self.ruleset.sets.insert(name.into(), Set::from_spec(spec));
    }

    /// Declares a map.
    pub fn map(&mut self, name: impl Into<String>, spec: impl Into<String>) {
        self.ruleset.sets.insert(name.into(), Set::map(spec));
    }

    /// Declares a base chain, or a regular chain if there is no hook.
    pub fn chain<R: Into<String>>(
        &mut self,
        name: &str,
        hook: Option<&str>,
        rules: impl IntoIterator<Item = R>,
    ) {
        let chain = Chain { hook: hook.map(Into::into), ..Chain::jumped_to(rules) };
        self.ruleset.chains.insert(name.into(), chain);
    }

    /// Adds rules to a shared base chain. Other rules may follow, so these should not accept.
    pub fn share<R: Into<String>>(
        &mut self,
        chain: SharedChain,
        rules: impl IntoIterator<Item = R>,
    ) {
        let shared = self.ruleset.chains.entry(chain.name.into());
        let shared = shared.or_insert_with(|| Chain::base(chain.hook, [""; 0]));
        shared.rules.extend(rules.into_iter().map(Into::into));
    }

    /// As [`add_element`].
    pub fn element(&mut self, set: impl Into<String>, element: Element) {
        add_element(&mut self.elements, set, element);
    }
}

/// A base chain that several features add rules to, because each base chain costs time for every
/// packet.
#[derive(Clone, Copy, Debug)]
pub struct SharedChain {
    /// Its name.
    pub name: &'static str,
    /// As [`Chain::hook`].
    pub hook: &'static str,
}

impl SharedChain {
    /// Received packets, before conntrack.
    pub const RAW: Self = Self { name: "raw_in", hook: "type filter hook prerouting priority raw" };
    /// Forwarded packets that the filters have accepted.
    pub const FORWARDED: Self =
        Self { name: "forwarded", hook: "type filter hook forward priority 10" };
}

/// Additional rules for one namespace, by family. Most sandboxes share one value.
pub type Tables = Arc<BTreeMap<Family, Rules>>;

/// The declarations of a table, without its elements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// Sets and maps, by name. Elements that packets add to sets with `flags dynamic` are not
    /// managed.
    pub sets: BTreeMap<String, Set>,
    /// Named counters. Each counts dropped packets, and its name is reported as the reason.
    pub counters: BTreeSet<String>,
    /// Chains, by name.
    pub chains: BTreeMap<String, Chain>,
}

/// A declared set or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// Whether its keys have values.
    pub map: bool,
    /// The text between the braces, such as `type ipv4_addr` or
    /// `type ipv4_addr . classid : ipv4_addr`.
    pub spec: String,
}

/// A chain and its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Type, hook and priority, such as `type nat hook output priority -110`; `None` for one that
    /// is jumped to. The policy is accept.
    pub hook: Option<String>,
    /// The rules, in order.
    pub rules: Vec<String>,
}

/// The rules of a table, as far as they are known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Exactly this ruleset.
    Rules(Ruleset),
    /// An unrecognised ruleset, written by another version or changed manually.
    Unknown,
}

impl Set {
    /// A set of keys.
    pub fn from_spec(spec: impl Into<String>) -> Self {
        Self { map: false, spec: spec.into() }
    }

    /// A map from keys to values.
    pub fn map(spec: impl Into<String>) -> Self {
        Self { map: true, spec: spec.into() }
    }

    fn is_interval(&self) -> bool {
        self.spec.contains("interval")
    }
}

impl Chain {
    /// A base chain, attached to a netfilter hook.
    pub fn base<R: Into<String>>(
        hook: impl Into<String>,
        rules: impl IntoIterator<Item = R>,
    ) -> Self {
        Self { hook: Some(hook.into()), ..Self::jumped_to(rules) }
    }

    /// A regular chain, the target of jumps and verdict maps.
    pub fn jumped_to<R: Into<String>>(rules: impl IntoIterator<Item = R>) -> Self {
        Self { hook: None, rules: rules.into_iter().map(Into::into).collect() }
    }
}

impl Ruleset {
    /// Adds the declarations of `other`. On a name clash, a set keeps its type, and a chain keeps
    /// its hook and gets the other's rules appended.
    pub fn merge(&mut self, other: &Self) {
        for (name, set) in &other.sets {
            self.sets.entry(name.clone()).or_insert_with(|| set.clone());
        }
        self.counters.extend(other.counters.iter().cloned());
        for (name, chain) in &other.chains {
            match self.chains.get_mut(name) {
                Some(ours) => ours.rules.extend(chain.rules.iter().cloned()),
                None => _ = self.chains.insert(name.clone(), chain.clone()),
            }
        }
    }

    /// The name of the empty chain that identifies this ruleset in the kernel. It contains the
    /// 64-bit FNV-1a hash of the text.
    pub fn mark(&self) -> String {
        let mut text = String::new();
        self.write(&mut text, &Elements::new());
        let digest = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |h, b| {
            (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3)
        });
        format!("{SHAPE_PREFIX}{digest:016x}")
    }

    fn write(&self, out: &mut String, elements: &Elements) {
        for (name, set) in &self.sets {
            let kind = if set.map { "map" } else { "set" };
            let _ = writeln!(out, "\t{kind} {name} {{\n\t\t{}", set.spec);
            if let Some(e) = elements.get(name).filter(|e| !e.is_empty()) {
                let _ = writeln!(out, "\t\telements = {{ {} }}", texts(e).join(", "));
            }
            out.push_str("\t}\n");
        }
        for name in &self.counters {
            let _ = writeln!(out, "\tcounter {name} {{\n\t}}");
        }
        for (name, chain) in &self.chains {
            let _ = writeln!(out, "\tchain {name} {{");
            if let Some(hook) = &chain.hook {
                let _ = writeln!(out, "\t\t{hook}; policy accept;");
            }
            for rule in &chain.rules {
                let _ = writeln!(out, "\t\t{rule}");
            }
            out.push_str("\t}\n");
        }
    }
}

impl Table {
    /// The elements to remove before `add` can be added: old values of the same keys, and intervals
    /// that may overlap.
    pub fn displaced(&self, add: &Elements, current: &Elements) -> Elements {
        let is_interval = |set| matches!(&self.shape, Shape::Rules(rules) if rules.sets.get(set).is_some_and(Set::is_interval));
        let mut gone = Elements::new();
        for (set, new) in add {
            let Some(present) = current.get(set) else { continue };
            let old = match self.elements.get(set) {
                Some(wanted) if is_interval(set) => present - wanted,
                _ => new.iter().filter_map(|one| one.rival_in(present)).cloned().collect(),
            };
            if !old.is_empty() {
                gone.insert(set.clone(), old);
            }
        }
        gone
    }

    /// Adds rules and elements. Elements whose interface name is unsafe in a script are skipped.
    pub fn merge(&mut self, rules: &Rules) {
        match &mut self.shape {
            Shape::Rules(ours) => ours.merge(&rules.ruleset),
            Shape::Unknown => self.shape = Shape::Rules(rules.ruleset.clone()),
        }
        rules.add_to(&mut self.elements, rules.shared.iter());
    }
}

/// The script that replaces a table whole, in one transaction.
pub fn table_script(family: Family, table: &Table) -> String {
    named_table_script(family, TABLE, table)
}

/// As [`table_script`], for a table with another name.
pub fn named_table_script(family: Family, name: &str, table: &Table) -> String {
    let f = family.as_str();
    // Add the table first, so that deleting it cannot fail. `nft` 1.0.6 has no `destroy`.
    let mut out = format!("add table {f} {name}\ndelete table {f} {name}\ntable {f} {name} {{\n");
    if let Shape::Rules(ruleset) = &table.shape {
        let _ = writeln!(out, "\tchain {} {{\n\t}}", ruleset.mark());
        ruleset.write(&mut out, &table.elements);
    }
    out.push_str("}\n");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_in_a_shared_part_are_not_differences() {
        let part = |numbers: &[u32]| {
            Arc::new(Elements::from([("s".into(), numbers.iter().map(|n| element![*n]).collect())]))
        };
        let common = part(&[1, 2]);
        let [a, b] = [part(&[2, 3, 4]), part(&[1, 4, 5])]
            .map(|own| Rules { shared: vec![common.clone(), own], ..Rules::default() });
        let differ = Rules::differences([&a, &b]).map(|rules| texts(&rules.elements["s"]));
        assert_eq!(differ, [["3"], ["5"]]);
    }
}
