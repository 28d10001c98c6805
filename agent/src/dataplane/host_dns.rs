//! DNS for the host's own programs: `web.app.overlay.internal` resolves to `web` on network `app`.
//!
//! The keeper serves the zones of all networks on `dns.listen`, and systemd-resolved is configured
//! to forward this host's networks there. This task is separate from the reconciler, so that
//! networks without local endpoints do not slow its passes.

mod redirect;
mod resolved;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use desired::addresses::families;
use dns::TransferKey;
use dns::server::DomainSettings;
use keeper::client::{HostNames, KeeperIntent};
use overlay::kernel::Kernel;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::dataplane::reconcile::Handle;

use resolved::ResolvedConfig;

/// Publishes the host DNS zones.
#[derive(Debug)]
pub(crate) struct HostDns {
    /// The source of the cluster state and reachability.
    pub(crate) reconcile: Handle,
    /// Access to the host's conntrack table.
    pub(crate) kernel: Kernel,
    /// What the keeper should hold.
    pub(crate) keeper: watch::Sender<Option<Arc<KeeperIntent>>>,
    /// The address on which the keeper serves the host.
    pub(crate) listen: SocketAddr,
    /// TSIG keys of the DNS servers that may transfer the zone.
    pub(crate) transfer_keys: Vec<TransferKey>,
}

impl HostDns {
    /// Runs for the life of a membership.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let redirect = redirect::follow(self.listen, &self.kernel, &self.reconcile);
        // These run concurrently, so that a slow or missing systemd-resolved does not delay the
        // zones.
        tokio::join!(self.publish_zones(), self.configure_resolved(), redirect);
        Ok(())
    }

    /// Sends the zones to the keeper.
    async fn publish_zones(&self) -> Option<()> {
        let mut views = self.reconcile.targets();
        let mut names = desired::HostZonesCache::default();
        // The zones are added to the keeper's intent, which exists only after the first reconcile
        // pass.
        self.keeper.subscribe().wait_for(Option::is_some).await.ok()?;
        loop {
            let view = views.wait_for(Option::is_some).await.ok()?.clone()?;
            let begun = Instant::now();
            let zones = names.compute(&view.inputs, &view.endpoint_zones);
            let subnets = view.inputs.state.networks.values().flat_map(families);
            let subnets = subnets.map(|(_, subnet)| subnet).collect();
            let settings = DomainSettings { subnets, keys: self.transfer_keys.clone() };
            self.update_keeper(HostNames { listen: self.listen, zones, settings });
            // A large cluster changes constantly, so limit the fraction of time spent on updates.
            sleep((begun.elapsed() * SHARE).clamp(PAUSE, LONGEST)).await;
            views.changed().await.ok()?;
        }
    }

    /// Routes the networks' domains to the keeper in systemd-resolved.
    async fn configure_resolved(&self) -> Option<()> {
        let mut views = self.reconcile.targets();
        let mut resolved = ResolvedConfig::new(self.listen);
        loop {
            let view = views.wait_for(Option::is_some).await.ok()?.clone()?;
            let is_pending =
                resolved.follow(&view.inputs.state, &view.inputs.local.persisted).await;
            sleep(PAUSE).await;
            // Poll quickly while an uplink is missing: the reconciler publishes its target before
            // it creates the uplinks.
            let poll = if is_pending { PAUSE } else { POLL_INTERVAL };
            tokio::select! {
                changed = views.changed() => changed.ok()?, // cancel-safe: a watch
                () = sleep(poll) => {} // systemd-resolved may have started
            }
        }
    }

    fn update_keeper(&self, names: HostNames) {
        self.keeper.send_if_modified(|intent| {
            let Some(intent) = intent else { return false };
            let differs = intent.host.as_deref() != Some(&names);
            if differs {
                Arc::make_mut(intent).host = Some(Arc::new(names));
            }
            differs
        });
    }
}

/// The shortest pause after an update, which batches bursts of changes.
const PAUSE: Duration = Duration::from_millis(200);
/// The pause after an update, as a multiple of the time that the update took.
const SHARE: u32 = 10;
/// The longest pause after an update.
const LONGEST: Duration = Duration::from_secs(2);
/// How often systemd-resolved is checked without a change.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
