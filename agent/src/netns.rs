//! The namespace of a sandbox, whoever made it.

use std::io;

use overlay::NetnsKey;
use overlay::kernel::netns::{Netns, NetnsError};
use overlay::kernel::{Kernel, here};

/// Whether a sandbox has a default route, whoever made it.
///
/// # Errors
/// The namespace is gone, or cannot be entered.
pub(crate) async fn has_default_route(kernel: &Kernel, sandbox: &str) -> io::Result<bool> {
    open(kernel, sandbox)
        .map_err(io::Error::other)?
        .spawn(|| here::default_routes().next().is_some())
        .await
}

/// The namespace of a sandbox.
///
/// # Errors
/// It is not mounted.
pub(crate) fn open(kernel: &Kernel, sandbox: &str) -> Result<Netns, NetnsError> {
    Netns::open(&kernel.mounts().path(&NetnsKey::Sandbox(sandbox.to_owned()))?)
}
