//! Removes the cluster's networks from Docker, when this host leaves the cluster or is torn down.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use api::error::Chain;
use bollard::query_parameters::ListNetworksOptions;
use keeper::docker::DRIVER;
use tokio::time::timeout;

use super::{connect, may_connect};

/// Removes all networks of the overlayd driver from Docker, and returns a message for each failure.
/// If Docker is not running, they stay until the next agent that is a cluster member removes them.
pub async fn withdraw(socket: &Path) -> Vec<String> {
    if !may_connect(socket) {
        return Vec::new();
    }
    let removed = timeout(TIMEOUT, remove(socket)).await;
    let failed = removed.unwrap_or_else(|_| Ok(vec!["Docker did not respond in time".into()]));
    failed.unwrap_or_else(|error| vec![format!("Docker is not responding: {}", Chain(&error))])
}

async fn remove(socket: &Path) -> Result<Vec<String>, bollard::errors::Error> {
    let docker = connect(socket).await?;
    let filters = HashMap::from([("driver".to_owned(), vec![DRIVER.to_owned()])]);
    let options = ListNetworksOptions { filters: Some(filters) };
    let mut stay = Vec::new();
    for network in docker.list_networks(Some(options)).await? {
        let id = network.id.unwrap_or_default();
        let name = network.name.unwrap_or_default();
        if let Err(error) = docker.remove_network(&id).await {
            stay.push(format!("cannot remove network {name} from Docker: {}", Chain(&error)));
        }
    }
    Ok(stay)
}

/// The timeout for the whole removal.
const TIMEOUT: Duration = Duration::from_secs(30);
