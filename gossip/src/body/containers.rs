//! What an endpoint's record says about its container, on a network with discovery.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::spec::Protocol;

/// The properties of a Docker container that proxies read. They are part of the endpoint's record,
/// so they arrive with its name and are deleted with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerDetails {
    /// The full container ID.
    pub id: String,
    /// The name as Docker spells it, without the leading slash.
    pub name: String,
    /// The image's name.
    pub image: String,
    /// When the container was created, in Unix milliseconds.
    pub created_unix_ms: u64,
    /// When the container last started, in Unix milliseconds.
    pub started_unix_ms: u64,
    /// Whether Docker checks its health. The result is in another record, which may arrive later.
    pub has_health_check: bool,
    /// The exposed ports.
    pub ports: BTreeSet<(u16, Protocol)>,
    /// All labels that the network's discovery shows.
    pub labels: BTreeMap<String, String>,
    /// The environment variables that proxies read.
    pub env: BTreeMap<String, String>,
    /// The limit that the container exceeds, if any. Its record then has no other details.
    pub exceeded: Option<DetailsLimit>,
}

/// A limit that withholds a container from discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DetailsLimit {
    /// [`ContainerDetails::MAX_BYTES`], or the size of a record.
    Container,
    /// [`ContainerDetails::HOST_QUOTA`].
    Host,
}

impl ContainerDetails {
    /// The maximum size of the names and values of a container's labels and variables.
    pub const MAX_BYTES: usize = 16 << 10;
    /// The number of exposed ports that are kept, from the lowest up.
    pub const MAX_PORTS: usize = 256;
    /// The bytes that all containers of a host may [take](Self::charge). This leaves at least half
    /// of a node's quotas of bytes and parts to its endpoints.
    pub const HOST_QUOTA: usize = 8 << 20;

    /// The number of [parts](super::Body::parts).
    pub(super) fn parts(&self) -> usize {
        self.ports.len() + self.labels.len() + self.env.len()
    }

    /// Subtracts the container's [size](Self::size) from `quota`.
    ///
    /// # Errors
    /// The container exceeds a limit. `quota` is then unchanged.
    pub fn charge(&self, quota: &mut usize) -> Result<(), DetailsLimit> {
        *quota = quota.checked_sub(self.size()?).ok_or(DetailsLimit::Host)?;
        Ok(())
    }

    /// The approximate size in memory, in bytes.
    ///
    /// # Errors
    /// The container is too large, or its host has withheld it.
    pub fn size(&self) -> Result<usize, DetailsLimit> {
        self.exceeded.map_or(Ok(()), Err)?;
        let pairs = self.labels.iter().chain(&self.env);
        let bytes: usize = pairs.map(|(key, value)| key.len() + value.len()).sum();
        if bytes > Self::MAX_BYTES {
            return Err(DetailsLimit::Container);
        }
        let names = self.id.len() + self.name.len() + self.image.len();
        Ok(bytes + names + self.parts() * BYTES_PER_PART)
    }
}

const BYTES_PER_PART: usize = 64;
const _: () = assert!(ContainerDetails::HOST_QUOTA / BYTES_PER_PART <= super::MAX_PARTS / 2);
