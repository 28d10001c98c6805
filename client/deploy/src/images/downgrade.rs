//! Refuses a leftover copy that would replace a later image of the same name.
//!
//! The evidence is the current release, or without one, the containers. A worker's report can only
//! cause a refusal, which `--skip-host` overrules. It never recommends that worker's image.

use api::error::{Failure, escape_untrusted};

use super::history::{Deployed, build_time};
use super::image_list::ImageList;
use super::reference::repository;
use super::saved::{SavedImage, project_of_tag};
use crate::host::{Host, StoredImage};

/// A copy that was not pulled or built by this run.
pub(super) struct Candidate<'a> {
    pub(super) name: &'a str,
    pub(super) stored: &'a StoredImage,
    /// Its reference in the registry, if it has one.
    pub(super) digest: Option<&'a str>,
    /// The machine that has it.
    pub(super) place: &'a str,
    /// The Unix time at which it was last tagged.
    pub(super) tagged: Option<i64>,
}

/// The images that the current release has under one name.
#[derive(Clone, Copy, Default)]
pub(crate) struct Released<'a> {
    pub(crate) images: &'a [&'a SavedImage],
    /// When the release was saved, for an image without a time of its own.
    pub(crate) unix_seconds: i64,
}

impl Released<'_> {
    /// The images that differ from a copy on `host`.
    pub(super) fn other_than(&self, stored: &StoredImage, host: &Host) -> Vec<&SavedImage> {
        self.images.iter().copied().filter(|image| !image.is(stored, host)).collect()
    }
}

impl Candidate<'_> {
    /// Returns the refusal, if this copy predates what is deployed. `hosts` starts with the local
    /// one, and `containers` with the latest deployment.
    pub(super) async fn refusal(
        &self,
        hosts: &[&Host],
        released: Released<'_>,
        containers: &[Deployed<'_>],
    ) -> Result<Option<Failure>, Failure> {
        if released.images.is_empty() {
            let on_manager = containers.iter().find(|image| image.host.is_manager);
            for latest in on_manager.into_iter().chain(containers.first()) {
                if self.predates(latest) {
                    return Ok(Some(self.refuse(latest)));
                }
            }
            return Ok(None);
        }
        let others = released.other_than(self.stored, hosts[0]);
        // The time of a release does not order its own images.
        let is_released = others.len() < released.images.len();
        for image in others {
            for &host in hosts.iter().filter(|host| host.is_manager) {
                let Some((stored, _)) = image.find_on(host).await? else { continue };
                let since = image.since_unix_seconds.or(Some(released.unix_seconds));
                let current = Deployed { host, stored, since };
                // Every manager gets a release's images, so only containers show which came first.
                let is_undated_leftover = self.may_predate(&current, hosts, containers)
                    && self.was_released(hosts).await?;
                let is_leftover = self.predates(&current) || is_undated_leftover;
                if is_leftover && (!is_released || self.is_earlier_build(&current)) {
                    return Ok(Some(self.refuse(&current)));
                }
            }
        }
        Ok(None)
    }

    fn predates(&self, deployed: &Deployed<'_>) -> bool {
        let built = build_time(self.stored);
        let has_age = self.is_earlier_build(deployed) || self.tagged > built.max(Some(0));
        has_age && self.is_superseded_by(deployed)
    }

    /// Whether a host's copy has no sign of its age: reproducible builds have one date, and the
    /// classic store records no time for a load. It has arrived later if a container on that host
    /// got the `deployed` image under the same name.
    ///
    /// A machine that is no host is exempt, because a CI runner has only the image that it loads.
    fn may_predate(
        &self,
        deployed: &Deployed<'_>,
        hosts: &[&Host],
        containers: &[Deployed<'_>],
    ) -> bool {
        let has_arrived_later = containers
            .iter()
            .any(|used| used.host.name == self.place && used.is(&deployed.stored, None));
        self.tagged <= Some(0)
            && hosts.iter().any(|host| host.name == self.place)
            && !has_arrived_later
            && self.is_superseded_by(deployed)
    }

    /// Whether a manager has this image under a release tag of the project, as it has the images of
    /// all saved releases. A newly loaded or pulled image has none.
    async fn was_released(&self, hosts: &[&Host]) -> Result<bool, Failure> {
        let suffix = format!("-{:.24}", self.stored.identity);
        for host in hosts.iter().filter(|host| host.is_manager) {
            for (id, image) in ImageList::read(host).await?.0 {
                let mut release_tags =
                    image.tags.iter().filter(|tag| project_of_tag(tag) == Some(&host.project));
                if release_tags.any(|tag| id == self.stored.id || tag.ends_with(&suffix)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn is_superseded_by(&self, deployed: &Deployed<'_>) -> bool {
        // The variants of one image differ in their identities and dates.
        deployed.stored.architecture == self.stored.architecture
            && !deployed.is(self.stored, self.digest)
            && deployed.supersedes(self.stored, self.tagged)
    }

    fn is_earlier_build(&self, deployed: &Deployed<'_>) -> bool {
        build_time(self.stored) < build_time(&deployed.stored)
    }

    fn refuse(&self, later: &Deployed<'_>) -> Failure {
        let Self { name, place, .. } = self;
        let own = escape_untrusted(&self.stored.id);
        let id = escape_untrusted(&later.stored.id);
        let holder = &later.host.name;
        let remedy = if later.host.is_manager {
            format!("run `docker tag {id} {name}` on {holder}, and deploy from there")
        } else {
            format!(
                "pull or build it on {place}, or add --skip-host {holder} if that host is wrong"
            )
        };
        let verb = if self.predates(later) { "is" } else { "may be" };
        Failure::new(format!(
            "{name} on {place} {verb} older than the deployed image, so nothing was changed"
        ))
        .because_of(format!("it is {own}, and a later deployment has used {id}"))
        .hint(format!(
            "to keep the deployed image, {remedy}; to deploy this copy, give it any new tag on \
             {place}, as with `docker tag {name} {}:NEW-TAG`, and run this command again",
            repository(name)
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::process::ExitStatus;

    use async_trait::async_trait;
    use serde_json::json;
    use tokio::io::{empty, sink};

    use super::*;
    use crate::host::Cpu;
    use crate::host::operation::HostOperation;
    use crate::host::shell::Shell;
    use crate::host::transport::{Process, Transport};
    use crate::images::Choice;
    use crate::model::Image;

    /// The time of the deployment of v2.
    const DEPLOYED: i64 = 2_000_000_000;

    fn inspection(version: &str, year: u32) -> String {
        let image = json!({
            "Id": format!("sha256:{version}"),
            "Architecture": "amd64",
            "Created": format!("{year}-01-01T00:00:00Z"),
            "RootFS": {"Layers": [version]},
        });
        json!([image]).to_string()
    }

    fn image(version: &str, year: u32) -> StoredImage {
        StoredImage::parse_all(&inspection(version, year)).expect("an image").remove(0)
    }

    /// A Docker that has one image under every name.
    struct OneImage {
        inspection: String,
        /// The output of `docker images`.
        list: String,
    }

    #[async_trait(?Send)]
    impl Transport for OneImage {
        async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
            let is_list = matches!(operation, HostOperation::ListImages);
            let output =
                io::Cursor::new(if is_list { &self.list } else { &self.inspection }.clone());
            let exit = async { Ok(ExitStatus::default()) };
            Ok(Process::new(Box::new(sink()), Box::new(output), Box::new(empty()), Box::pin(exit)))
        }
    }

    fn host_with_v2(is_manager: bool) -> Host {
        let docker = OneImage { inspection: inspection("v2", 2022), list: String::new() };
        let shell = Shell::new(Box::new(docker));
        Host::stub("h2", is_manager).with_machine(shell, Cpu::default())
    }

    fn saved(stored: &StoredImage) -> SavedImage {
        let identity = stored.identity.clone();
        let image = Image { name: "web".into(), identity, ..Image::default() };
        SavedImage::new(&Choice { image, ..Choice::default() }, &stored.identity)
    }

    /// Deploys `stored` while `host` runs v2.
    async fn refusal(
        stored: &StoredImage,
        tagged: Option<i64>,
        host: &Host,
        images: &[&SavedImage],
    ) -> Option<Failure> {
        let candidate = Candidate { name: "web", stored, digest: None, place: "h1", tagged };
        let running = [Deployed { host, stored: image("v2", 2022), since: Some(DEPLOYED) }];
        let released = Released { images, unix_seconds: DEPLOYED };
        candidate.refusal(&[host], released, &running).await.expect("the host responds")
    }

    #[tokio::test]
    async fn leftover_is_refused_unless_it_is_newer_or_was_tagged_since() {
        let manager = host_with_v2(true);
        let v2 = saved(&image("v2", 2022));
        for (stored, tagged, is_refused) in [
            (image("v1", 2021), None, true),
            (image("v1", 2021), Some(DEPLOYED - 1), true),
            (image("v1", 2021), Some(DEPLOYED + 1), false),
            (image("v2", 2022), Some(DEPLOYED - 1), false),
            (image("v3", 2023), None, false),
            (image("reproducible", 2022), Some(DEPLOYED - 1), true),
            (image("reproducible", 2022), None, false),
            (StoredImage { architecture: "arm64".into(), ..image("variant", 2021) }, None, false),
        ] {
            for release in [&[&v2][..], &[]] {
                let found = refusal(&stored, tagged, &manager, release).await;
                assert_eq!(found.is_some(), is_refused, "{}, {tagged:?}: {found:?}", stored.id);
            }
        }
    }

    #[tokio::test]
    async fn only_the_build_dates_order_two_images_of_one_release() {
        let manager = host_with_v2(true);
        let v2 = saved(&image("v2", 2022));
        for (stored, is_refused) in
            [(image("v1", 2021), true), (image("reproducible", 2022), false)]
        {
            let found =
                refusal(&stored, Some(DEPLOYED - 1), &manager, &[&v2, &saved(&stored)]).await;
            assert_eq!(found.is_some(), is_refused, "{}: {found:?}", stored.id);
        }
    }

    #[tokio::test]
    async fn new_image_with_the_same_date_outlasts_a_later_release_of_the_old_one() {
        let mut v2 = saved(&image("v2", 2022));
        v2.since_unix_seconds = Some(DEPLOYED - 100);
        let reproducible = image("reproducible", 2022);
        for (tagged, is_refused) in [(DEPLOYED - 101, true), (DEPLOYED - 99, false)] {
            let found = refusal(&reproducible, Some(tagged), &host_with_v2(true), &[&v2]).await;
            assert_eq!(found.is_some(), is_refused, "{tagged}: {found:?}");
        }
    }

    #[tokio::test]
    async fn leftover_does_not_replace_the_image_of_a_worker() {
        let found = refusal(&image("v1", 2021), None, &host_with_v2(false), &[]).await;
        let hint = found.and_then(|failure| failure.hint).expect("a refusal");
        assert!(hint.contains("--skip-host h2") && !hint.contains("sha256:v2"), "{hint}");
    }

    #[tokio::test]
    async fn release_overrules_a_worker_and_a_container_from_before_a_rollback() {
        let v1 = image("v1", 2021);
        let v2 = saved(&image("v2", 2022));
        assert!(refusal(&v1, None, &host_with_v2(false), &[&v2]).await.is_none());
        assert!(refusal(&v1, None, &host_with_v2(true), &[&saved(&v1)]).await.is_none());
    }

    #[tokio::test]
    async fn undated_copy_is_refused_only_if_a_release_has_had_it() {
        let copy = image("reproducible", 2022);
        let v2 = saved(&image("v2", 2022));
        for (was_released, runs_v2, release, is_refused) in [
            (false, false, &[][..], false),
            (false, false, &[&v2], false),
            (true, false, &[&v2], true),
            // It has taken the name from the deployed image, as in a manual rollback.
            (true, true, &[&v2], false),
        ] {
            let local = Host::stub("h1", true);
            let tagged = if was_released { saved(&copy) } else { v2.clone() };
            let list = format!("sha256:{:064} 1MB {}", 0, tagged.tag(&local.project));
            let shell = Shell::new(Box::new(OneImage { inspection: inspection("v2", 2022), list }));
            let local = local.with_machine(shell, Cpu::default());
            let worker = host_with_v2(false);
            let host = if runs_v2 { &local } else { &worker };
            let running = [Deployed { host, stored: image("v2", 2022), since: Some(DEPLOYED) }];
            let candidate =
                Candidate { name: "web", stored: &copy, digest: None, place: "h1", tagged: None };
            let released = Released { images: release, unix_seconds: DEPLOYED };
            let found = candidate.refusal(&[&local, &worker], released, &running).await;
            let found = found.expect("the hosts respond");
            assert_eq!(found.is_some(), is_refused, "{was_released}, {runs_v2}: {found:?}");
        }
    }
}
