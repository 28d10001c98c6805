//! Finds and removes the delivered images that nothing uses, on one host.
//!
//! A deployment needs its images before any container uses them, so the two exclude each other. A
//! prune takes the lock of [`PRUNE_PROJECT`], and then leaves out the hosts where another project is
//! locked. A deployment takes its project's lock, and then waits until no prune has that lock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::error::{Failure, told};

use super::saved::{SavedImage, project_of_tag, untag};
use super::stock::{ListedImage, Stock, is_image_id, records_directory};
use crate::host::Host;
use crate::host::shell::within;
use crate::supervisor::waiting_for;

/// The name under which a prune locks the hosts. No real project can have it.
pub(crate) const PRUNE_PROJECT: &str = ".images";
const PRUNE_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits until the lock with the prefix `$1` has no holder and no running script.
pub(crate) const AWAIT_PRUNE: &str = r#"[ ! -d "$1.busy" ] || exec flock "$1.busy/." true"#;

/// Prints the projects whose locks start with `$1` and have a holder or a running script.
const LOCKED_PROJECTS: &str = r#"
for busy in "$1"[!.]*.busy; do
    project=${busy#"$1"}
    [ ! -d "$busy" ] || flock -n "$busy/." true || echo "${project%.busy}"
done"#;

/// Prints `delivered ID NAME` for each line of the records in `$1`. Prints `used ID` for the image
/// of each container, and of each parked container's snapshot in the projects' directories in `$2`.
const READ_USAGE: &str = r#"
for file in "$1"/sha256:*; do
    [ ! -f "$file" ] || awk -v id="${file##*/}" '{ print "delivered", id, $0 }' "$file" || exit
done
for file in "$2"/*/parked/*; do
    [ ! -f "$file" ] || awk -v RS='"' '/^sha256:[0-9a-f]+$/ { print "used", $0 }' "$file" || exit
done
for attempt in 1 2 3 4 5; do
    ids=$(docker ps -aq) || exit
    if [ -z "$ids" ] || docker container inspect -f 'used {{.Image}}' $ids; then exit 0; fi
done
exit 1"#;

/// Removes the image `$2` by its ID, since its names may have moved. It refuses if the image has a
/// container by now, or a name that its record in `$1` lacks.
const REMOVE: &str = r#"
tags=$(docker image inspect -f '{{range .RepoTags}}{{.}} {{end}}' -- "$2") ||
    { docker version >/dev/null; exit; }
for tag in $tags; do
    case $tag in *@*) continue; esac
    grep -qxF -e "$tag" "$1/$2" || { echo 'it is in use'; exit 1; }
done
users=$(docker ps -aq -f "ancestor=$2") || exit
[ -z "$users" ] || { echo 'it is in use'; exit 1; }
docker rmi --force --no-prune -- "$2""#;

/// Deletes the records in `$1` whose images are gone, so that a later pull counts as the user's.
const FORGET: &str = r#"
ids=$(docker images --all --quiet --no-trunc) || exit
for file in "$1"/sha256:*; do
    case $ids in *"${file##*/}"*) ;; *) rm -f -- "$file" || exit; esac
done"#;

/// The images of each project's releases, or `None` if they could not all be read.
pub(crate) type Released = BTreeMap<String, Option<Vec<SavedImage>>>;

/// The images of a host, and what uses them there.
#[derive(Default)]
pub(crate) struct Usage {
    stock: Stock,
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
        let locked = host.shell.query(&[LOCKED_PROJECTS], &[lock_stem(host)]).await;
        if let Some(project) = locked.map_err(host.cannot("inspect the locks"))?.lines().next() {
            return Err(Failure::new(format!("another command is changing {}", told(project))));
        }
        let mut usage = Self { stock: Stock::read(host).await?, ..Self::default() };
        let (records, state) = (records_directory(host), host.state_directory());
        let output = host.shell.query(&[READ_USAGE], &[&records, &state]).await;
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
        let unused = self.stock.0.iter().filter(|(id, image)| {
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
        untag(host, &Vec::from_iter(self.stock.tags().filter(|tag| is_stale(tag, released)))).await
    }
}

/// Removes an image. Returns `false` if it has come into use, or another image is built on it.
pub(crate) async fn remove(host: &Host, id: &str) -> Result<bool, Failure> {
    let Err(error) = host.change(&[REMOVE], &[&records_directory(host), id], &[]).await else {
        return Ok(true);
    };
    let text = error.to_string();
    match text.ends_with("it is in use") || text.contains("cannot be forced") {
        true => Ok(false),
        false => Err(host.cannot(&format!("remove the image {id:.19}"))(error)),
    }
}

/// Runs [`FORGET`].
pub(crate) async fn forget_removed(host: &Host) -> Result<(), Failure> {
    let result = host.change(&[FORGET], &[&records_directory(host)], &[]).await;
    result.map_err(host.cannot("delete the records of removed images"))
}

/// Returns once no prune can remove an image from a host whose project is locked.
pub(crate) async fn await_prune(host: &Host) -> Result<(), Failure> {
    let prefix = format!("{}{PRUNE_PROJECT}", lock_stem(host));
    let attempt = async || host.shell.spawn(&[AWAIT_PRUNE], &[&prefix]).await?.wait().await;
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
                stock: Stock::parse(&format!("{id} 1MB {tag}")),
                delivered: [(id.clone(), ["web:1".into()].into())].into(),
                identities: [(id.clone(), identity.into())].into(),
                ..Usage::default()
            };
            let unused = usage.unused(&released, &BTreeSet::new());
            assert_eq!(!unused.is_empty(), is_unused, "{tag} {identity}");
        }
    }
}
