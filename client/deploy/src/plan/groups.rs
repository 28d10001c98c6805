//! Groups the services that stay together, because they share a namespace or data.

use std::collections::BTreeSet;

use super::observed::Observed;

/// Services that run on the same nodes.
pub(super) struct Group<'a> {
    pub(super) members: Vec<&'a Observed<'a>>,
    /// The nodes that are eligible for all members.
    pub(super) eligible: BTreeSet<&'a str>,
}

impl<'a> Group<'a> {
    /// The eligible nodes that have each member's CPU and mounts.
    pub(super) fn suited(&self) -> BTreeSet<&'a str> {
        let suits = |node: &&str| self.members.iter().all(|member| member.suits(node));
        self.eligible.iter().copied().filter(suits).collect()
    }
}

/// A partition of the project's services.
pub(super) struct Groups<'a>(Vec<Group<'a>>);

impl<'a> Groups<'a> {
    /// Groups the services. One that is global or has no replicas stays alone.
    pub(super) fn new(services: &[&'a Observed<'a>], notices: &mut Vec<String>) -> Self {
        let alone = |observed: &&'a Observed<'a>| Group {
            members: vec![*observed],
            eligible: observed.eligible.clone(),
        };
        let mut groups = Self(services.iter().map(alone).collect());
        let placed = || {
            services
                .iter()
                .filter(|observed| !observed.service.deploy.global && observed.replicas() > 0)
        };
        let pairs = || placed().flat_map(|a| placed().map(move |b| (a, b)));
        for (a, b) in pairs().filter(|(a, b)| a.service.shares.contains(b.key)) {
            groups.join(a.key, b.key);
        }
        for (a, b) in
            pairs().filter(|(a, b)| a.key < b.key && a.service.common_mount(b.service).is_some())
        {
            // Swarm files often give the members of a database one volume name and a node each.
            if groups.containing(a.key).eligible.is_disjoint(&groups.containing(b.key).eligible) {
                notices.push(format!(
                    "{} and {} mount the same data, but their placement keeps them apart; each host has its own copy",
                    a.key, b.key
                ));
            } else {
                groups.join(a.key, b.key);
            }
        }
        groups
    }

    /// The group of a service.
    pub(super) fn containing(&self, key: &str) -> &Group<'a> {
        &self.0[self.position(key)]
    }

    fn position(&self, key: &str) -> usize {
        let found =
            self.0.iter().position(|group| group.members.iter().any(|member| member.key == key));
        found.expect("every service is in a group")
    }

    fn join(&mut self, a: &str, b: &str) {
        let a = self.position(a);
        let b = self.position(b);
        if a != b {
            let removed = self.0.remove(a.max(b));
            let group = &mut self.0[a.min(b)];
            group.members.extend(removed.members);
            group.eligible.retain(|node| removed.eligible.contains(node));
        }
    }
}
