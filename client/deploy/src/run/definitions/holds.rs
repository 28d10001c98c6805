//! Holds: weight rules that keep all traffic from single containers.
//!
//! Unlike a drain, a hold can exist before its container starts. It is part of the definition, so
//! any later run that applies the files removes it.

use api::error::Failure;
use api::types::{Selector, ServiceRequest, Weight};

use super::{Definitions, Extra};
use crate::model::{Container, REPLICA_LABEL, World};

impl Definitions<'_> {
    /// Holds the container whose [`REPLICA_LABEL`] is `tag`, and waits until all hosts know.
    pub(in crate::run) async fn hold(&self, key: &str, tag: &str) -> Result<(), Failure> {
        let rule = hold_rule(tag);
        self.edit(key, |definition| {
            if !definition.weights.contains(&rule) {
                definition.weights.insert(0, rule);
            }
        })
        .await?;
        self.cluster.settle().await
    }

    pub(in crate::run) async fn release(&self, key: &str, tag: &str) -> Result<(), Failure> {
        let rule = hold_rule(tag);
        self.edit(key, |definition| definition.weights.retain(|other| *other != rule)).await
    }

    pub(in crate::run) async fn release_all(&self, key: &str) -> Result<(), Failure> {
        self.edit(key, remove_all).await
    }

    /// Replaces the restrictions that an unfinished rollback has retained for a service's containers.
    /// The agent does that only when the definition changes, so this adds a hold that matches nothing.
    pub(in crate::run) async fn replace_retained(&self, key: &str) -> Result<(), Failure> {
        if !self.cluster.has_retained(key).await? {
            return Ok(());
        }
        self.hold(key, &self.run_id).await?;
        self.release(key, &self.run_id).await
    }

    /// Whether this run or an interrupted one holds any container of a service.
    pub(in crate::run) async fn has_holds(&self, key: &str) -> bool {
        let live = self.live.lock().await;
        live.get(key).is_some_and(|service| service.weights.iter().any(is_hold))
    }

    /// Undoes the drains that an interrupted restart has left, while their holds still mark them.
    pub(in crate::run) async fn undrain_held(&self, world: &World) -> Result<(), Failure> {
        for container in world.all_containers() {
            let live = self.live(&container.service).await;
            if live.is_some_and(|live| is_held(container, &live.weights)) {
                self.cluster.set_draining(container, false).await?;
            }
        }
        Ok(())
    }

    /// Changes the live definition of a service, if it has one.
    pub(super) async fn edit(
        &self,
        key: &str,
        change: impl FnOnce(&mut ServiceRequest),
    ) -> Result<(), Failure> {
        let mut live = self.live.lock().await;
        let mut next = live.clone();
        if let Some(definition) = next.get_mut(key) {
            change(definition);
        }
        if next == *live { Ok(()) } else { self.apply(&mut live, next, Extra::None).await }
    }
}

pub(in crate::run) fn is_held(container: &Container, weights: &[Weight]) -> bool {
    container.tag().is_some_and(|tag| weights.contains(&hold_rule(tag)))
}

/// Gives `to` the holds of `from`. They come first, because the first matching rule applies.
pub(super) fn copy(from: &ServiceRequest, to: &mut ServiceRequest) {
    to.weights.splice(..0, from.weights.iter().filter(|rule| is_hold(rule)).cloned());
}

pub(super) fn remove_all(definition: &mut ServiceRequest) {
    definition.weights.retain(|rule| !is_hold(rule));
}

pub(super) fn hold_rule(tag: &str) -> Weight {
    let labels = [(REPLICA_LABEL.to_owned(), tag.to_owned())].into();
    Weight { backends: Selector { labels, ..Selector::default() }, weight: 0 }
}

fn is_hold(rule: &Weight) -> bool {
    rule.backends.labels.contains_key(REPLICA_LABEL)
}
