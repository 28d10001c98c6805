//! The CNI STATUS command: reports whether an ADD can succeed.

use api::client::Client;
use api::types::{NetworkDetail, NetworkState, Status};

use super::config::Config;
use super::error::{self, CniError};

/// Whether an ADD can work now.
pub(super) async fn status(client: &Client, config: &Config) -> Result<(), CniError> {
    let not_available = |error: api::client::ClientError| {
        let mut error = CniError::from(error);
        error.code = error::NOT_AVAILABLE;
        error
    };
    let status = client.status().await.map_err(not_available)?;
    if status.phase != "joined" {
        let message = format!("this host is not a cluster member (state: {})", status.phase);
        return Err(CniError::new(error::NOT_AVAILABLE, message).details("overlayd status"));
    }
    let network = client.network(&config.network()?).await.map_err(not_available)?;
    check_available(&status, &network)
}

/// Fails with CNI code 50 if no container can be added, or with code 51 if existing containers may
/// also have limited connectivity.
pub(super) fn check_available(status: &Status, network: &NetworkDetail) -> Result<(), CniError> {
    let name = &network.network.name;
    if network.network.state() != NetworkState::Active {
        let message = format!("network {name} is {}", network.network.state);
        return Err(CniError::new(error::NOT_AVAILABLE, message));
    }
    if !status.data_plane.failed.is_empty() {
        let details = status.data_plane.failed.join("; ");
        return Err(CniError::new(error::LIMITED, "the data plane is not in sync").details(details));
    }
    // Endpoints that are not up still use an address.
    let used = network.attached.iter().flat_map(|e| &e.ips).filter(|ip| ip.is_ipv4()).count();
    for subnet in network.network.subnets.iter().filter(|subnet| subnet.addr().is_ipv4()) {
        // The network, gateway and broadcast addresses are reserved.
        let usable = (1u64 << (subnet.max_prefix_len() - subnet.prefix_len())).saturating_sub(3);
        if used as u64 >= usable {
            let message = format!("network {name} has no address left in {subnet}");
            return Err(CniError::new(error::NOT_AVAILABLE, message));
        }
    }
    Ok(())
}
