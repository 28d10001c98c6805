//! Keeps the programs' allow rules equal to the router's.
//!
//! Rules are removed before a reconcile pass and added after it, so the programs never allow more
//! than either the old or the new policies.

use std::collections::BTreeSet;

use fastpath_core::tables::{MAX_RULES, Rule};
use overlay::NetnsKey;

use super::Pass;
use crate::error::Error;
use crate::layout;

impl Pass<'_> {
    fn desired_rules(&self, vni: u32) -> BTreeSet<Rule> {
        self.state.desired.rules(vni).map(|rule| layout::rule(vni, rule)).collect()
    }

    pub(super) fn remove_rules(&mut self, vni: u32) -> Result<(), Error> {
        let installed: BTreeSet<_> =
            self.state.rules.range(layout::rules_of(vni)).copied().collect();
        let extra = &installed - &self.desired_rules(vni);
        let applies = !extra.is_empty()
            && self.step(
                &NetnsKey::Network(vni),
                format_args!("remove {} fast path allow rules", extra.len()),
            );
        for rule in extra {
            if applies {
                self.object.remove_rule(rule)?;
            }
            self.state.rules.remove(&rule);
        }
        Ok(())
    }

    /// Adds as many rules as fit, and returns whether those were all. The router forwards the
    /// traffic that the others allow.
    pub(super) fn add_rules(&mut self, vni: u32) -> Result<bool, Error> {
        let missing = &self.desired_rules(vni) - &self.state.rules;
        let count = missing.len().min((MAX_RULES as usize).saturating_sub(self.state.rules.len()));
        let applies = count > 0
            && self
                .step(&NetnsKey::Network(vni), format_args!("write {count} fast path allow rules"));
        // The lease has not been renewed while there were no rules.
        if applies && !self.state.needs_lease() {
            self.renew_lease();
        }
        for rule in missing.iter().take(count) {
            if applies {
                self.object.add_rule(*rule)?;
            }
            self.state.rules.insert(*rule);
        }
        Ok(count == missing.len())
    }
}
