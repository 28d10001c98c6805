//! Compares the hosts' copies of an image with the images that the containers run.
//!
//! A worker can report any image and any time. Its report may cause a refusal, but it never selects
//! a copy that the managers' own data does not favour.

use super::history::{Deployed, build_time};
use super::reference::{has_digest, own_digest};
use crate::host::{Host, StoredImage};

/// What the hosts have before the registry is asked.
pub(super) struct Survey<'a> {
    pub(super) name: &'a str,
    /// The local copy.
    pub(super) stored: Option<StoredImage>,
    /// The registry's reference of the local copy, if that is known to be from there.
    pub(super) digest: Option<String>,
    /// The Unix time at which the local copy was tagged. A load does not set it in the classic store.
    pub(super) tagged: Option<i64>,
    /// The images of the containers, latest first. It is empty if all run the local copy.
    pub(super) deployed: Vec<Deployed<'a>>,
    /// The copies on the other managers, if the image may be from a registry.
    pub(super) on_managers: Vec<(&'a Host, StoredImage)>,
}

impl Survey<'_> {
    /// Returns the latest deployment, if the local copy seems to predate it.
    pub(super) fn superseding(&self) -> Option<&Deployed<'_>> {
        let stored = self.stored.as_ref()?;
        let reference = self.digest.as_deref().or(own_digest(self.name, stored));
        let latest = self.deployed.first()?;
        (!latest.is(stored, reference) && latest.supersedes(stored, self.tagged)).then_some(latest)
    }

    /// Returns the newest of `copies`, or that of the latest deployment if it is as new. Workers'
    /// copies and containers are considered only if no manager has a copy.
    pub(super) fn best_among<'a, 'b>(
        &self,
        copies: &'a [(&'b Host, StoredImage)],
    ) -> Option<&'a (&'b Host, StoredImage)> {
        let newest =
            copies.iter().max_by_key(|(host, copy)| (host.is_manager, build_time(copy)))?;
        let included = |host: &Host| host.is_manager || !newest.0.is_manager;
        let latest = self.deployed.iter().find(|image| included(image.host));
        let running = latest.filter(|latest| !latest.is_older_than(&newest.1)).and_then(|latest| {
            let identity = &latest.stored.identity;
            copies.iter().rfind(|(host, copy)| included(host) && copy.identity == *identity)
        });
        running.or(Some(newest))
    }

    /// Returns the identities that the registry image `digest` has on the hosts. Workers count only
    /// if all containers run that image, so that one cannot hold back the update of the others.
    pub(super) fn identities(&self, digest: Option<&str>) -> Vec<String> {
        let all_run_it = self.deployed.iter().all(|image| has_digest(&image.stored, digest));
        let deployed = self.deployed.iter().filter(|image| all_run_it || image.host.is_manager);
        let copies = self.on_managers.iter().map(|(_, copy)| copy);
        let copies = copies.chain(deployed.map(|image| &image.stored));
        copies.filter(|copy| has_digest(copy, digest)).map(|copy| copy.identity.clone()).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) const NAME: &str = "registry.invalid/web";

    pub(crate) fn image(identity: &str, year: u32) -> StoredImage {
        let created = format!("{year}-01-01T00:00:00Z");
        StoredImage { identity: identity.into(), created, ..StoredImage::default() }
    }

    pub(crate) fn duplicate(stored: &StoredImage) -> StoredImage {
        let identity = stored.identity.clone();
        let created = stored.created.clone();
        StoredImage { identity, created, digests: stored.digests.clone(), ..StoredImage::default() }
    }

    pub(crate) fn running<'a>(host: &'a Host, stored: &StoredImage, since: i64) -> Deployed<'a> {
        Deployed { host, stored: duplicate(stored), since: Some(since) }
    }

    pub(crate) fn survey(deployed: Vec<Deployed<'_>>) -> Survey<'_> {
        let on_managers = Vec::new();
        Survey { name: NAME, stored: None, digest: None, tagged: None, deployed, on_managers }
    }

    #[test]
    fn workers_are_considered_only_if_no_manager_has_a_copy() {
        let manager = Host::stub("h2", true);
        let worker = Host::stub("h3", false);
        let old = image("old", 2020);
        let new = image("new", 2022);
        let forged = image("forged", 2999);
        let copies = [(&manager, old), (&manager, new), (&worker, duplicate(&forged))];
        let best = |runs_on, stored: &StoredImage, copies| {
            let best = survey(vec![running(runs_on, stored, 1)]).best_among(copies);
            best.expect("a copy").1.identity.as_str()
        };
        assert_eq!(best(&worker, &forged, &copies), "new");
        assert_eq!(best(&manager, &forged, &copies), "new");
        assert_eq!(best(&worker, &image("old", 2999), &copies), "new");
        assert_eq!(best(&worker, &forged, &copies[2..]), "forged");
    }
}
