//! Opens and inspects the network namespaces of mounted sandboxes.

use std::io;

use anyhow::Context as _;
use overlay::NetnsKey;
use overlay::kernel::netns::{Netns, NetnsError};
use overlay::kernel::{Kernel, current_netns};

/// Whether a sandbox has a default route, from overlayd or any other source.
///
/// # Errors
/// The namespace is gone, or cannot be entered.
pub(crate) async fn has_default_route(kernel: &Kernel, sandbox: &str) -> io::Result<bool> {
    open(kernel, sandbox)
        .map_err(io::Error::other)?
        .spawn(|| current_netns::default_routes().next().is_some())
        .await
}

/// The sandboxes whose namespaces are mounted in the run directory.
///
/// # Errors
/// The directory cannot be listed.
pub(crate) fn mounted_sandboxes(kernel: &Kernel) -> anyhow::Result<Vec<String>> {
    let keys = kernel.mounts().list().context("cannot list mounted namespaces")?;
    let sandboxes = keys.into_iter().filter_map(|key| match key {
        NetnsKey::Sandbox(name) if open(kernel, &name).is_ok() => Some(name),
        _ => None,
    });
    Ok(sandboxes.collect())
}

/// The namespace of a sandbox.
///
/// # Errors
/// It is not mounted.
pub(crate) fn open(kernel: &Kernel, sandbox: &str) -> Result<Netns, NetnsError> {
    Netns::open(&kernel.mounts().path(&NetnsKey::Sandbox(sandbox.to_owned()))?)
}
