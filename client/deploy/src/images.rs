//! Chooses the image of a service once, and gives that same image to each of its hosts.
//!
//! An image comes from its registry or from a manager. It is never sent from a worker, which could
//! otherwise choose the code that other hosts run.

mod architecture;
mod choice;
mod credentials;
pub(crate) mod delivery;
mod downgrade;
pub(crate) mod history;
pub(crate) mod image_list;
mod platforms;
mod reference;
pub(crate) mod registry;
pub(crate) mod saved;
mod survey;
pub(crate) mod unused;
mod variants;
mod workstation;

use std::collections::BTreeMap;

use api::error::Failure;

pub(crate) use self::architecture::{check_architecture, check_unsent, runs_on};
pub(crate) use self::choice::{Search, uses_registry};
pub(crate) use self::credentials::Login;
pub(crate) use self::delivery::deliver;
pub(crate) use self::downgrade::Released;
pub(crate) use self::platforms::PlatformSearch;
pub(crate) use self::reference::{registry as registry_of, repository};
pub(crate) use self::saved::SavedImage;
pub(crate) use self::workstation::Workstation;
use crate::host::operation::HostOperation;
use crate::host::{Host, StoredImage};
use crate::model::Image;

/// Receives the lines of progress, notices and warnings.
pub(crate) type Report<'a> = &'a dyn Fn(&str);

/// The image that a run deploys under one name, and what is known about it.
#[derive(Debug, Default)]
pub(crate) struct Choice {
    pub(crate) image: Image,
    /// The architecture of the copy on [`Image::source`], as in `amd64`.
    pub(crate) architecture: String,
    /// The identities of the same registry image on hosts of other architectures.
    pub(crate) other_identities: Vec<String>,
    /// Whether the registry may have a newer image, which the run does not deploy.
    pub(crate) may_be_outdated: bool,
    /// The copy on the [`Workstation`], if [`Image::source`] must first receive it from there.
    pub(crate) unsent: Option<StoredImage>,
    /// The variants that [`Image::source`] has for hosts that need another one, by `uname -m`.
    pub(crate) variants: BTreeMap<String, StoredImage>,
    /// Why this copy must not run: it would replace a later image.
    pub(crate) refusal: Option<Failure>,
    /// The ID of the copy on [`Image::source`].
    id: String,
    /// The value of [`StoredImage::lacks_details`].
    lacks_details: bool,
    /// The Unix time of the build, unless only a worker reports it.
    built: Option<i64>,
    /// The digest or ID that names the image in messages.
    label: String,
    origin: Origin,
}

/// How an image relates to its registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Origin {
    /// It may have been built, tagged or loaded manually.
    #[default]
    Unknown,
    /// It was pulled earlier.
    Registry,
    /// This run has pulled it, so its tag refers to it.
    Pulled,
}

/// Returns a host's copy of the chosen image.
pub(crate) async fn find_chosen(
    choice: &Choice,
    host: &Host,
) -> Result<Option<StoredImage>, Failure> {
    let stored = find(host, &choice.image.name).await?;
    Ok(stored.filter(|stored| delivery::is_chosen(choice, stored, host)))
}

/// Returns a host's copy of an image. One from which no container can be created counts as absent.
async fn find(host: &Host, name: &str) -> Result<Option<StoredImage>, Failure> {
    let Some(stored) = host.images(&[name]).await?.pop() else { return Ok(None) };
    Ok(is_usable(host, &stored).await?.then_some(stored))
}

async fn is_usable(host: &Host, stored: &StoredImage) -> Result<bool, Failure> {
    if !stored.lacks_details {
        return Ok(true);
    }
    let output =
        host.shell.query(&HostOperation::HasImageConfig { image: stored.id.clone() }).await;
    Ok(!output.map_err(host.cannot("inspect images"))?.is_empty())
}
