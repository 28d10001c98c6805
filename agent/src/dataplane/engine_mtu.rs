//! Passes a change of a network's MTU on to the interfaces of running Docker containers. The
//! reconciler changes only the bridge's end of such a veth pair, and each end drops frames above
//! its own MTU.

use std::collections::BTreeMap;

use overlay::Engine;
use overlay::kernel::Kernel;
use tracing::debug;

use super::reconcile;

/// Runs for the life of a membership. It starts with all networks, because an MTU may have changed
/// while no agent ran.
pub(crate) async fn run(kernel: Kernel, reconcile: reconcile::Handle) -> anyhow::Result<()> {
    let mut targets = reconcile.targets();
    let mut applied: BTreeMap<u32, u32> = BTreeMap::new();
    loop {
        let target = targets.borrow_and_update().clone();
        if let Some(target) = target {
            let networks = &target.desired.intent.networks;
            applied.retain(|vni, _| networks.contains_key(vni));
            for (vni, network) in networks {
                if applied.insert(*vni, network.mtu) == Some(network.mtu) {
                    continue;
                }
                let mounted = Some(Engine { sandbox_mounted: true });
                for endpoint in network.endpoints.values() {
                    let sandbox = &endpoint.sandbox;
                    let mac = endpoint.mac;
                    if endpoint.engine == mounted
                        && let Err(error) = kernel.set_engine_mtu(sandbox, mac, network.mtu).await
                    {
                        debug!(sandbox, %error, "cannot set the MTU of a container's interface");
                    }
                }
            }
        }
        targets.changed().await?;
    }
}
