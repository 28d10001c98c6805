//! Finds and removes the delivered images that nothing uses, on one host.
//!
//! A deployment needs its images before any container uses them, so the two exclude each other. A
//! prune takes the lock of [`PRUNE_PROJECT`], and then leaves out the hosts where another project is
//! locked. A deployment takes its project's lock, and then waits until no prune has that lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::error::{Failure, escape_untrusted};

use super::image_list::{ImageList, ListedImage, is_image_id, records_directory};
use super::saved::{SavedImage, project_of_tag, untag};
use crate::host::Host;
use crate::host::docker_error::DockerError;
use crate::host::operation::HostOperation;
use crate::host::shell::within;
use crate::supervisor::waiting_for;

/// The name under which a prune locks the hosts. No real project can have it.
pub(crate) const PRUNE_PROJECT: &str = ".images";
const PRUNE_TIMEOUT: Duration = Duration::from_secs(600);

/// The images of each project's releases, or `None` if they could not all be read.
pub(crate) type Released = BTreeMap<String, Option<Vec<SavedImage>>>;

/// The images of a host, and what uses them there.
#[derive(Default)]
pub(crate) struct Usage {
    image_list: ImageList,
    /// The names that deliveries gave each image, by ID.
    delivered: BTreeMap<String, BTreeSet<String>>,
    /// The IDs of the images of all containers, whoever created them.
    used: BTreeSet<String>,
    /// The identities of the delivered and the used images, by ID.
    identities: BTreeMap<String, String>,
}

impl Usage {
    /// Reads a host's images, unless a deployment is running there.
    pub(crate) async fn read(host: &Host) -> Result<Self, Failure> {
        let list = HostOperation::ListLockedProjects { stem: lock_stem(host).to_owned() };
        let locked = host.shell.query(&list).await;
        if let Some(project) = locked.map_err(host.cannot("inspect the locks"))?.lines().next() {
            return Err(Failure::new(format!(
                "another command is changing {}",
                escape_untrusted(project)
            )));
        }
        let mut usage = Self { image_list: ImageList::read(host).await?, ..Self::default() };
        let read = HostOperation::ReadImageUsage {
            records: records_directory(host),
            projects: host.state_directory(),
        };
        let output = host.shell.query(&read).await;
        for line in output.map_err(host.cannot("find the images in use"))?.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["delivered", id, name] if is_image_id(id) => {
                    usage.delivered.entry(id.into()).or_default().insert(name.into());
                }
                ["used", id] if is_image_id(id) => _ = usage.used.insert(id.into()),
                _ => {}
            }
        }
        let ids = Vec::from_iter(usage.delivered.keys().chain(&usage.used).map(String::as_str));
        // A remote command is a single argument, which Linux limits to 128 KiB.
        for batch in ids.chunks(500) {
            let images = host.images(batch).await?.into_iter();
            usage.identities.extend(images.map(|image| (image.id, image.identity)));
        }
        Ok(usage)
    }

    pub(crate) fn used_identities(&self) -> impl Iterator<Item = &String> {
        self.used.iter().filter_map(|id| self.identities.get(id))
    }

    /// Returns the images to remove, by ID. Those with an identity in `needed` stay.
    pub(crate) fn unused(
        &self,
        released: &Released,
        needed: &BTreeSet<&String>,
    ) -> Vec<(&String, &ListedImage)> {
        let is_needed = |identity: &String| {
            let mut saved = released.values().flatten().flatten();
            needed.contains(identity) || saved.any(|image| image.identity == *identity)
        };
        let unused = self.image_list.0.iter().filter(|(id, image)| {
            let Some(names) = self.delivered.get(*id) else { return false };
            let is_disposable = |tag: &String| match project_of_tag(tag) {
                Some(_) => is_stale(tag, released),
                None => names.contains(tag),
            };
            !self.used.contains(*id)
                && self.identities.get(*id).is_some_and(|identity| !is_needed(identity))
                && image.tags.iter().all(is_disposable)
        });
        unused.collect()
    }

    /// Removes the tags of the releases that no longer exist.
    pub(crate) async fn untag_stale(
        &self,
        host: &Host,
        released: &Released,
    ) -> Result<(), Failure> {
        untag(host, &Vec::from_iter(self.image_list.tags().filter(|tag| is_stale(tag, released))))
            .await
    }
}

/// Removes an image. Returns `false` if it has come into use, or another image is built on it.
pub(crate) async fn remove(host: &Host, id: &str) -> Result<bool, Failure> {
    let remove =
        HostOperation::RemoveImage { records: records_directory(host), image: id.to_owned() };
    let Err(error) = host.change(&remove, &[]).await else {
        return Ok(true);
    };
    if DockerError::ImageInUse.matches(&error) {
        Ok(false)
    } else {
        Err(host.cannot(&format!("remove the image {id:.19}"))(error))
    }
}

/// Deletes the records whose images are gone.
pub(crate) async fn forget_removed(host: &Host) -> Result<(), Failure> {
    let forget = HostOperation::ForgetImages { records: records_directory(host) };
    let result = host.change(&forget, &[]).await;
    result.map_err(host.cannot("delete the records of removed images"))
}

/// Returns once no prune can remove an image from a host whose project is locked.
pub(crate) async fn await_prune(host: &Host) -> Result<(), Failure> {
    let prefix = format!("{}{PRUNE_PROJECT}", lock_stem(host));
    let operation = HostOperation::AwaitUnlocked { prefix };
    let attempt = async || host.shell.spawn(&operation).await?.wait().await;
    let wait = within(PRUNE_TIMEOUT, host.shell.repeat(attempt));
    let waited = waiting_for(|| format!("`overlayd image prune` on {}", host.name), wait).await;
    waited.map_err(host.cannot("wait for `overlayd image prune`"))
}

/// Whether `tag` is a release tag that no release has.
fn is_stale(tag: &str, released: &Released) -> bool {
    project_of_tag(tag).is_some_and(|project| match released.get(project) {
        None => true,
        Some(None) => false,
        Some(Some(images)) => images.iter().all(|image| image.tag(project) != tag),
    })
}

/// Returns what the paths of all projects' locks on a host start with.
fn lock_stem(host: &Host) -> &str {
    host.lock_prefix.strip_suffix(&host.project).expect("the prefix ends with the project")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivered_image_stays_for_a_foreign_name_and_for_a_release_that_may_exist() {
        let mut saved = SavedImage::default();
        (saved.name, saved.identity) = ("web".into(), "saved".into());
        let released =
            Released::from([("shop".into(), Some(vec![saved])), ("unread".into(), None)]);
        let id = format!("sha256:{}", "1".repeat(64));
        for (tag, identity, is_unused) in [
            ("web:1", "old", true),
            ("web:<none>", "old", true),
            ("web:mine", "old", false),
            ("overlayd-parked:111111111111", "old", false),
            ("web:1", "saved", false),
            ("overlayd.invalid/web:shop-saved", "variant", false),
            ("overlayd.invalid/web:shop-old", "old", true),
            ("overlayd.invalid/web:removed-old", "old", true),
            ("overlayd.invalid/web:unread-old", "old", false),
        ] {
            let usage = Usage {
                image_list: ImageList::parse(&format!("{id} 1MB {tag}")),
                delivered: [(id.clone(), ["web:1".into()].into())].into(),
                identities: [(id.clone(), identity.into())].into(),
                ..Usage::default()
            };
            let unused = usage.unused(&released, &BTreeSet::new());
            assert_eq!(!unused.is_empty(), is_unused, "{tag} {identity}");
        }
    }
}
