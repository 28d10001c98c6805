//! The images of saved releases.
//!
//! A name such as `web:latest` belongs to the user, and may refer to a newer image by now. A saved
//! image therefore has a tag of its own, `overlayd.invalid/web:PROJECT-IDENTITY`. That release tag
//! protects the image from `docker image prune`, and transfers and containers use only that tag.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;

use api::error::Failure;
use serde::{Deserialize, Serialize};

use super::architecture::check_delivered;
use super::credentials::Login;
use super::delivery::{Archive, tag_image, transfer};
use super::image_list::ImageList;
use super::reference::{has_digest, repository};
use super::{Choice, Origin, Report, find, is_usable, registry, registry_of, runs_on, variants};
use crate::host::operation::HostOperation;
use crate::host::script::strings;
use crate::host::{Host, StoredImage};
use crate::model::Image;

/// The start of every release tag. No registry can have this domain.
pub(crate) const TAG_PREFIX: &str = "overlayd.invalid/";

/// The image of a service in a release. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedImage {
    /// The name in the project's files.
    pub(crate) name: String,
    /// The identity in the service's version.
    pub(crate) identity: String,
    /// The identity of the chosen copy. The version may have that of another platform.
    source_identity: String,
    /// The registry's reference, if the image is known to be from there.
    pub(crate) digest: Option<String>,
    /// The paths that the image declares as volumes.
    volumes: BTreeSet<String>,
    /// The platform that the service states, or "" for each host's own.
    platform: String,
    /// The Unix time of the deployment that introduced the image. Scaling, a rollback and a
    /// deployment of the same image keep it. A saved release may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since_unix_seconds: Option<i64>,
}

impl SavedImage {
    /// Describes `choice` for a service whose version has `identity`.
    pub(crate) fn new(choice: &Choice, identity: &str) -> Self {
        let Image { name, identity: source_identity, digest, volumes, platform, .. } =
            choice.image.clone();
        let digest = digest.filter(|_| choice.origin != Origin::Unknown || name.contains('@'));
        Self {
            name,
            identity: identity.to_owned(),
            source_identity,
            digest,
            volumes,
            platform,
            since_unix_seconds: None,
        }
    }

    /// Returns the image that gives the service its saved version.
    pub(crate) fn image(&self) -> Image {
        let Self { name, identity, digest, volumes, platform, .. } = self.clone();
        Image { name, identity, volumes, digest, platform, ..Image::default() }
    }

    pub(crate) fn tag(&self, project: &str) -> String {
        let name = repository(&self.name).rsplit('/').next().unwrap_or_default();
        format!("{TAG_PREFIX}{name}:{project}-{:.24}", self.identity)
    }

    /// Returns a host's copy under any name, and whether it has the release tag.
    pub(crate) async fn find_on(
        &self,
        host: &Host,
    ) -> Result<Option<(StoredImage, bool)>, Failure> {
        let is_same = |stored: &StoredImage| self.is(stored, host);
        if let Some(tagged) = find(host, &self.tag(&host.project)).await?.filter(is_same) {
            return Ok(Some((tagged, true)));
        }
        let names = Vec::from_iter([&*self.name].into_iter().chain(self.digest.as_deref()));
        for stored in host.images(&names).await? {
            if is_same(&stored) && is_usable(host, &stored).await? {
                return Ok(Some((stored, false)));
            }
        }
        Ok(None)
    }

    /// Whether the `copy` on `from` has a further variant that `to` needs.
    pub(super) async fn has_variant(
        &self,
        from: &Host,
        copy: &StoredImage,
        to: &Host,
    ) -> io::Result<bool> {
        let platform = variants::needed_platform(&self.platform, &copy.architecture, to.machine());
        Ok(variants::find(&from.shell, &copy.id, platform).await?.is_some())
    }

    /// Whether the image's name refers to another image on a host.
    pub(crate) async fn has_moved_on(&self, host: &Host) -> Result<bool, Failure> {
        Ok(find(host, &self.name).await?.is_some_and(|stored| !self.is(&stored, host)))
    }

    /// Gives a host's copy the release tag, and returns that copy if there is one.
    pub(crate) async fn protect(&self, host: &Host) -> Result<Option<StoredImage>, Failure> {
        let Some((stored, is_tagged)) = self.find_on(host).await? else { return Ok(None) };
        if !is_tagged {
            self.add_tag(host, &stored.id).await?;
        }
        Ok(Some(stored))
    }

    /// The error for a `node` that cannot get the image.
    pub(crate) fn missing(&self, node: &str) -> Failure {
        Failure::new(format!("cannot get the release's image {} to {node}", self.name))
            .because_of("no reachable manager has it, and images are not sent from a worker")
            .hint(
                "start a manager that has the image, check its registry and `docker login`, or \
                 deploy the project's files again, without --resolve-image",
            )
    }

    /// Whether a host's copy is this image, or its variant for the host's platform.
    pub(super) fn is(&self, stored: &StoredImage, host: &Host) -> bool {
        stored.identity == self.source_identity
            || self.platform.is_empty()
                && has_digest(stored, self.digest.as_deref())
                && runs_on(&self.image(), &stored.architecture, host.machine())
    }

    async fn add_tag(&self, host: &Host, id: &str) -> Result<(), Failure> {
        let tagged = tag_image(host, id, &self.tag(&host.project)).await;
        tagged.map_err(host.cannot(&format!("tag the image {}", self.name)))
    }
}

/// The nodes and registries whose pull has timed out. A run waits for each pair only once.
pub(crate) type Stalled = RefCell<BTreeSet<(String, String)>>;

/// Where the hosts can get a saved image.
pub(crate) struct ImageSources<'a> {
    pub(crate) saved: &'a SavedImage,
    /// The usable hosts, starting with the local one.
    pub(crate) hosts: Vec<&'a Host>,
    pub(crate) login: Option<&'a Login>,
    pub(crate) stalled: &'a Stalled,
    pub(crate) report: Report<'a>,
}

impl ImageSources<'_> {
    /// Makes the release tag on `to` refer to a copy that the host can run.
    pub(crate) async fn deliver(&self, to: &Host) -> Result<(), Failure> {
        let stored = self.store(to).await?;
        check_delivered(&self.saved.image(), &stored.architecture, to, self.report)
    }

    /// Makes the release tag on `to` refer to a copy, which may be of another architecture.
    pub(crate) async fn store(&self, to: &Host) -> Result<StoredImage, Failure> {
        let _receiving = to.receiving.lock().await;
        if let Some(stored) = self.saved.protect(to).await? {
            return Ok(stored);
        }
        let mut missing = self.saved.missing(&to.name);
        if let Some(pulled) = self.pull(to, &mut missing.causes).await? {
            return Ok(pulled);
        }
        let Some((from, copy)) = self.source(to, &mut missing.causes).await? else {
            return Err(missing);
        };
        let tag = self.saved.tag(&to.project);
        let platform =
            variants::needed_platform(&self.saved.platform, &copy.architecture, to.machine());
        let variant = variants::find(&from.shell, &tag, platform).await;
        let copy = variant.map_err(from.cannot("inspect images"))?.unwrap_or(copy);
        // A release has the identity of one variant, so `protect` does not recognise the others.
        if !copy.platform.is_empty() {
            let mut present = to.images(&[&tag, &self.saved.name]).await?.into_iter();
            if let Some(stored) = present.find(|stored| stored.identity == copy.identity) {
                self.saved.add_tag(to, &stored.id).await?;
                return Ok(stored);
            }
        }
        let before = ImageList::read(to).await?;
        let failure = Failure::new(missing.message);
        let archive = Archive {
            name: &tag,
            platform: &copy.platform,
            shell: &from.shell,
            sender: &from.name,
        };
        let loaded = transfer(&archive, to, failure.clone(), self.report).await?;
        let Some(stored) = loaded.filter(|sent| sent.identity == copy.identity) else {
            return Err(failure.because_of("its tag has changed").hint("run this command again"));
        };
        before.record_delivery(to, &stored, &tag).await;
        Ok(stored)
    }

    /// Returns a manager with its copy, preferably one that `to` can run. If none has a copy, the
    /// local one tries the registry, for which it may have the only login.
    pub(super) async fn source(
        &self,
        to: &Host,
        errors: &mut Vec<String>,
    ) -> Result<Option<(&Host, StoredImage)>, Failure> {
        let managers = || self.hosts.iter().filter(|host| host.is_manager && host.name != to.name);
        let mut foreign = Vec::new();
        for &manager in managers() {
            match self.saved.protect(manager).await {
                Ok(Some(copy))
                    if runs_on(&self.saved.image(), &copy.architecture, to.machine()) =>
                {
                    return Ok(Some((manager, copy)));
                }
                Ok(Some(copy)) => foreign.push((manager, copy)),
                Ok(None) => {}
                Err(failure) => errors.push(failure.to_string()),
            }
        }
        let mut fallback = None;
        for (manager, copy) in foreign {
            if self.saved.has_variant(manager, &copy, to).await.unwrap_or(false) {
                return Ok(Some((manager, copy)));
            }
            fallback = fallback.or(Some((manager, copy)));
        }
        match (fallback, managers().next()) {
            (None, Some(&first)) => Ok(self.pull(first, errors).await?.map(|copy| (first, copy))),
            (fallback, _) => Ok(fallback),
        }
    }

    /// Pulls the image by its digest, which moves no tag. A failed pull is added to `errors`.
    async fn pull(
        &self,
        host: &Host,
        errors: &mut Vec<String>,
    ) -> Result<Option<StoredImage>, Failure> {
        let SavedImage { digest: Some(digest), platform, .. } = self.saved else { return Ok(None) };
        let route = (host.name.clone(), registry_of(digest).to_owned());
        if self.stalled.borrow().contains(&route) {
            errors.push(format!("an earlier pull on {} has timed out", host.name));
            return Ok(None);
        }
        let before = ImageList::read(host).await?;
        if let Err(error) = registry::pull(host, digest, platform, self.login, self.report).await {
            if error.kind() == io::ErrorKind::TimedOut {
                self.stalled.borrow_mut().insert(route);
            }
            errors.push(format!("the pull on {} failed: {error}", host.name));
            return Ok(None);
        }
        let Some(pulled) = find(host, digest).await? else { return Ok(None) };
        self.saved.add_tag(host, &pulled.id).await?;
        before.record_delivery(host, &pulled, &self.saved.tag(&host.project)).await;
        Ok(Some(pulled))
    }
}

/// Returns the project of a release tag, or `None` for any other name.
pub(crate) fn project_of_tag(tag: &str) -> Option<&str> {
    Some(tag.strip_prefix(TAG_PREFIX)?.split_once(':')?.1.rsplit_once('-')?.0)
}

/// Removes a host's release tags of the project, except those of the `kept` images.
pub(crate) async fn untag_others(host: &Host, kept: &[&SavedImage]) -> Result<(), Failure> {
    let image_list = ImageList::read(host).await?;
    let project = host.project.as_str();
    let own = image_list.tags().filter(|tag| project_of_tag(tag) == Some(project));
    let others = own.filter(|tag| kept.iter().all(|image| image.tag(project) != *tag));
    untag(host, &Vec::from_iter(others)).await
}

pub(super) async fn untag(host: &Host, tags: &[&str]) -> Result<(), Failure> {
    if tags.is_empty() {
        return Ok(());
    }
    let removed = host.change(&HostOperation::UntagImages { tags: strings(tags) }, &[]).await;
    removed.map_err(host.cannot("remove the image tags of deleted releases"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_image_keeps_its_tag() -> serde_json::Result<()> {
        let stored = r#"{"name": "registry:5000/team/web:1@sha256:2", "digest": null,
            "identity": "0123456789abcdef0123456789abcdef", "source_identity": "a",
            "volumes": ["/data"], "platform": ""}"#;
        let tag = serde_json::from_str::<SavedImage>(stored)?.tag("my-shop");
        assert_eq!(tag, "overlayd.invalid/web:my-shop-0123456789abcdef01234567");
        assert_eq!(project_of_tag(&tag), Some("my-shop"));
        assert_eq!(project_of_tag("web:my-shop-0123"), None);
        Ok(())
    }
}
