//! Selects one platform of a multi-platform image.
//!
//! The containerd store holds several platforms under one name. Unless told otherwise, a daemon
//! describes its own, and a receiver with the classic store loads the sender's.

use std::io;

use super::architecture::{docker_name, is_for_platform, runs_natively};
use crate::host::StoredImage;
use crate::host::operation::HostOperation;
use crate::host::shell::Shell;

/// The platform to send to a `machine`, unless the sender's default `architecture` suits it.
/// `stated` is the service's platform, or "".
pub(super) fn needed_platform(stated: &str, architecture: &str, machine: &str) -> Option<String> {
    if is_for_platform(architecture, stated) && runs_natively(architecture, machine) {
        None
    } else if stated.is_empty() {
        Some(format!("linux/{}", docker_name(machine)))
    } else {
        Some(stated.to_owned())
    }
}

/// Returns the variant of the image `name` for a `platform`, if the daemon has one.
pub(super) async fn find(
    shell: &Shell,
    name: &str,
    platform: Option<String>,
) -> io::Result<Option<StoredImage>> {
    let Some(platform) = platform else { return Ok(None) };
    let inspect =
        HostOperation::InspectImageVariant { name: name.to_owned(), platform: platform.clone() };
    let found = StoredImage::parse_all(&shell.query(&inspect).await?)?.pop();
    // An index also lists the platforms that were not pulled.
    let found = found.filter(|variant| {
        !variant.lacks_details && is_for_platform(&variant.architecture, &platform)
    });
    Ok(found.map(|variant| StoredImage { platform, ..variant }))
}
