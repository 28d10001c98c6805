//! Changes the listed standbys in the middle of an update, so that a run can be killed at any step
//! and still leave standbys that suit the live definition.

use api::error::Failure;
use api::types::{Deployment, Failover, ServiceRequest};

use super::Update;
use crate::run::definitions::{Extra, Transition};
use crate::run::replica::targets;

/// Which standbys the service's record lists while containers change.
pub(super) enum Listing {
    /// Those of the plan's interim record.
    Original,
    /// Other standbys, which the run has listed in place of the original ones.
    Replaced(Failover),
    /// A request to list these together with a definition has not succeeded, and may still have
    /// taken effect. Either definition may be live, so other writes list no standby.
    Unconfirmed(Failover),
}

impl Listing {
    fn replaced_by(listing: Option<Failover>) -> Self {
        listing.map_or(Self::Original, Self::Replaced)
    }
}

impl Update<'_> {
    /// The failover settings of the interim record, once the old standbys were taken off the list.
    pub(super) fn replaced_listing(&self) -> Option<Failover> {
        match &*self.listing.borrow() {
            Listing::Original => None,
            Listing::Replaced(listing) => Some(listing.clone()),
            Listing::Unconfirmed(_) => self.empty_listing(),
        }
    }

    /// Sets the standbys of the next interim records. `None` stands for the original ones.
    pub(super) fn set_listing(&self, listing: Option<Failover>) {
        self.listing.replace(Listing::replaced_by(listing));
    }

    pub(super) fn has_replaced_listing(&self) -> bool {
        !matches!(*self.listing.borrow(), Listing::Original)
    }

    fn unconfirmed_listing(&self) -> Option<Failover> {
        match &*self.listing.borrow() {
            Listing::Unconfirmed(listing) => Some(listing.clone()),
            Listing::Original | Listing::Replaced(_) => None,
        }
    }

    pub(in crate::run) async fn switch_to_new(
        &self,
        transition: Transition<'_>,
    ) -> Result<(), Failure> {
        let listing = self.new_listing(transition.new).await?;
        self.define_and_list(&transition.only_new(), listing).await
    }

    pub(in crate::run) async fn switch_to_old(
        &self,
        transition: Transition<'_>,
    ) -> Result<(), Failure> {
        let mut listing = self.old_listing();
        if let Some(listing) = &mut listing {
            self.unpark_standbys(listing).await;
        }
        let before = self.replaced_listing();
        let switched = self.define_and_list(&transition.only_old(), listing).await;
        if switched.is_err() {
            // If this fails too, the end of the run lists the standbys.
            let _ = Box::pin(self.relist_new(before)).await;
        }
        switched
    }

    /// Applies the new definition and its `listing` again, after a request to switch back whose
    /// effect is unknown.
    async fn relist_new(&self, listing: Option<Failover>) -> Result<(), Failure> {
        let key = &self.plan.key;
        let Some(definitions) = &self.run.definitions else { return Ok(()) };
        let Some(live) = definitions.live(key).await else { return Ok(()) };
        if listing.is_none() || !definitions.has_wanted_contract(key).await {
            return Ok(());
        }
        self.expect_other_write();
        let record = self.record_with(listing.clone());
        definitions.define_all([&live], Extra::Record(&record)).await?;
        self.list(listing).await
    }

    /// The record to send together with a definition.
    fn record_with(&self, failover: Option<Failover>) -> Deployment {
        let job_versions = self.job_history().versions();
        Deployment { failover, job_versions, ..self.interim_record() }
    }

    /// Applies a definition and lists its standbys in one write.
    pub(super) async fn define_and_list(
        &self,
        definition: &ServiceRequest,
        listing: Option<Failover>,
    ) -> Result<(), Failure> {
        let (Some(definitions), Some(listing)) = (&self.run.definitions, listing) else {
            return self.run.define(definition).await;
        };
        self.listing.replace(Listing::Unconfirmed(listing.clone()));
        self.expect_other_write();
        let record = self.record_with(Some(listing.clone()));
        definitions.define_with(definition, Extra::Record(&record)).await?;
        self.list(Some(listing)).await
    }

    /// Lists other standbys, and waits until no agent starts one of those before.
    pub(super) async fn list(&self, listing: Option<Failover>) -> Result<(), Failure> {
        self.set_listing(listing);
        self.announce_update().await
    }

    /// Lists the old standbys again, unless a switch back will do that.
    pub(in crate::run) async fn announce_rollback(&self) -> Result<(), Failure> {
        // After a failed switch, the live record suits the live definition, until another request
        // sends the old definition again.
        let last = self.run.definitions.as_ref().and_then(|all| all.last_recorded.borrow().clone());
        if self.unconfirmed_listing().is_some() && last.as_ref() == Some(&self.plan.after.service) {
            return Ok(());
        }
        if !self.has_switched_standbys() && self.has_replaced_listing() {
            self.set_listing(self.old_listing());
        }
        self.announce_update().await
    }

    /// Whether the listed standbys may have another contract than the old ones.
    pub(in crate::run) fn has_switched_standbys(&self) -> bool {
        self.has_replaced_listing() && self.transition().is_some_and(Transition::changes_contract)
    }

    /// Applies a definition under which old containers can start, while the new ones serve.
    pub(in crate::run) async fn admit_old_containers(
        &self,
        transition: Transition<'_>,
    ) -> Result<(), Failure> {
        let definition = transition.on_both_networks(transition.only_new());
        self.define_and_list(&definition, self.unconfirmed_listing()).await?;
        self.run.cluster.settle().await
    }

    /// Creates the new standbys, and returns their settings. `None` unless the service had failover.
    pub(super) async fn new_listing(
        &self,
        definition: &ServiceRequest,
    ) -> Result<Option<Failover>, Failure> {
        let Some(old) = &self.plan.during.failover else { return Ok(None) };
        self.forget_pruned_standbys().await?;
        let Some(new) = self.prepare_failover(&[]).await? else { return Ok(self.empty_listing()) };
        Ok(Some(Failover {
            receives_connections: old.receives_connections,
            ports: targets(Some(definition)).into_iter().take(Failover::MAX_PORTS).collect(),
            ..self.while_updating(new)
        }))
    }

    pub(super) fn empty_listing(&self) -> Option<Failover> {
        self.plan.during.failover.clone().map(|old| Failover { standbys: Vec::new(), ..old })
    }

    fn old_listing(&self) -> Option<Failover> {
        self.plan.during.failover.clone().map(|old| self.while_updating(old))
    }

    fn while_updating(&self, mut failover: Failover) -> Failover {
        failover.updating = true;
        if self.plan.standbys.removes_running() {
            failover.delay_ms = Failover::TAKE_OVER_DELAY_MS;
        }
        failover
    }
}
