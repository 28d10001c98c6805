//! The names by which commands print and select replicas. Docker's container names repeat across
//! hosts, and change with each update.

use std::fmt;

pub use api::compose::ReplicaName;

/// The shortest start of a container's ID that selects it.
const MIN_ID_CHARS: usize = 4;

/// The name for a message, which has no column of IDs. It ends with the container's `id` if several
/// replicas can have it. `mode` is the value of [`MODE_LABEL`](super::MODE_LABEL).
pub(crate) fn unique_name(name: ReplicaName<'_>, mode: &str, id: &str) -> String {
    if !name.is_standby && (name.slot.is_some() || mode.starts_with("global")) {
        name.to_string()
    } else {
        format!("{name}.{id:.12}")
    }
}

/// An argument that selects containers: a [`ReplicaName`], which `.ID` may follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSelector(String);

impl ReplicaSelector {
    /// Parses `SERVICE.REST`, and returns the service too. The names of services and nodes may have
    /// dots, so `find` is asked for each possible `SERVICE`, the longest first. What it finds must be
    /// displayed as the service's full name.
    pub fn parse<S: fmt::Display>(
        text: &str,
        mut find: impl FnMut(&str) -> Option<S>,
    ) -> Option<(S, Self)> {
        text.rmatch_indices('.').find_map(|(dot, _)| {
            let (service, rest) = text.split_at(dot);
            let service = find(service)?;
            let selector = Self(format!("{service}{rest}").to_lowercase());
            Some((service, selector))
        })
    }

    /// Whether the argument means the container with this `name` and `id`.
    pub fn selects(&self, name: ReplicaName<'_>, id: &str) -> bool {
        let Some(rest) = self.0.strip_prefix(&name.to_string().to_lowercase()) else {
            return false;
        };
        match rest.strip_prefix('.') {
            // Records have only the short form of an ID.
            Some(start) if start.len() >= MIN_ID_CHARS && !id.is_empty() => {
                id.starts_with(start) || start.starts_with(id)
            }
            _ => rest.is_empty(),
        }
    }
}

impl fmt::Display for ReplicaSelector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "d82e15aa62a2ffff";

    fn name(slot: Option<u32>, is_standby: bool) -> ReplicaName<'static> {
        ReplicaName { service: "shop_db.v2", slot, is_standby, node: "h1.example" }
    }

    fn parse(text: &str) -> Option<ReplicaSelector> {
        let find = |text: &str| {
            let services = ["shop_db", "shop_db.v2"];
            services.into_iter().find(|full| [*full, &full["shop_".len()..]].contains(&text))
        };
        ReplicaSelector::parse(text, find).map(|(_, selector)| selector)
    }

    #[test]
    fn each_printed_name_selects_its_container() {
        for (name, mode, expected) in [
            (name(Some(2), false), "replicated", "shop_db.v2.2"),
            (name(None, false), "global-job", "shop_db.v2.h1.example"),
            (name(None, false), "replicated", "shop_db.v2.h1.example.d82e15aa62a2"),
            (name(None, true), "replicated", "shop_db.v2.standby.d82e15aa62a2"),
        ] {
            assert_eq!(unique_name(name, mode, ID), expected);
            for text in [expected, &name.to_string()] {
                assert!(parse(text).expect("a replica").selects(name, ID), "{text}");
            }
        }
    }

    #[test]
    fn a_name_selects_no_other_container() {
        let selects = |text| parse(text).is_some_and(|own| own.selects(name(Some(2), false), ID));
        for text in ["db.v2.2", "db.v2.2.D82E"] {
            assert!(selects(text), "{text}");
        }
        for text in ["db.2", "db.v2.20", "db.v2.", "db.v2.2.", "db.v2.2.d82", "db.v2.2.ffff", "db"]
        {
            assert!(!selects(text), "{text}");
        }
    }
}
