//! Finds the hosts for whose CPU an image has no variant.

use super::architecture::{can_execute, runs_natively};
use super::credentials::Login;
use super::delivery::is_chosen;
use super::{Choice, Origin, Report, SavedImage, find, registry, variants};
use crate::host::Host;
use crate::model::ServicePlan;

/// The search for the hosts that cannot run one service's image. It finds none if the plan needs
/// no other platform, or if the image's platforms are unknown.
pub(crate) struct PlatformSearch<'a> {
    /// The usable hosts, starting with the local one.
    pub(crate) hosts: &'a [&'a Host],
    pub(crate) planned: &'a ServicePlan,
    pub(crate) login: Option<&'a Login>,
    pub(crate) report: Report<'a>,
}

impl<'a> PlatformSearch<'a> {
    /// The names of the hosts that cannot run a chosen image.
    pub(crate) async fn for_choice(&self, choice: &Choice) -> Vec<String> {
        let mut foreign = Vec::new();
        for &host in self.hosts {
            if !can_execute(&choice.image, &choice.architecture, host.cpu())
                && !choice.variants.contains_key(host.machine())
                && !has_chosen_variant(host, choice).await
            {
                foreign.push(host);
            }
        }
        self.confirm(foreign, choice.image.digest.as_deref(), choice.origin).await
    }

    /// The names of the hosts that cannot run the image of a release.
    pub(crate) async fn for_saved(&self, saved: &SavedImage) -> Vec<String> {
        let image = saved.image();
        for manager in self.hosts.iter().filter(|host| host.is_manager) {
            // The delivery reports a host that cannot inspect images, if it needs that host.
            let Ok(Some((copy, _))) = saved.find_on(manager).await else { continue };
            let mut foreign = Vec::new();
            for &host in self.hosts {
                if can_execute(&image, &copy.architecture, host.cpu())
                    || has_saved_variant(host, saved).await
                {
                    continue;
                }
                let platform = variants::needed_platform("", &copy.architecture, host.machine());
                let variant = variants::find(&manager.shell, &copy.id, platform).await;
                if matches!(variant, Ok(None)) {
                    foreign.push(host);
                }
            }
            return self.confirm(foreign, saved.digest.as_deref(), Origin::Registry).await;
        }
        Vec::new()
    }

    /// Returns those `foreign` hosts for which the registry has no variant either.
    async fn confirm(
        &self,
        mut foreign: Vec<&'a Host>,
        digest: Option<&str>,
        origin: Origin,
    ) -> Vec<String> {
        if !foreign.iter().any(|host| self.planned.creates_on(&host.name)) {
            return Vec::new();
        }
        if let Some(digest) = digest {
            match registry::manifest(self.hosts[0], digest, self.login, self.report).await {
                Ok(manifest) => {
                    for architecture in manifest.architectures() {
                        foreign.retain(|host| !runs_natively(architecture, host.machine()));
                    }
                }
                // The containerd store also gives a local build a digest.
                Err(_) if origin == Origin::Unknown => {}
                Err(_) => return Vec::new(),
            }
        }
        foreign.iter().map(|host| host.name.clone()).collect()
    }
}

/// Whether a host already has a copy of the chosen image that it can run.
async fn has_chosen_variant(host: &Host, choice: &Choice) -> bool {
    let Ok(Some(copy)) = find(host, &choice.image.name).await else { return false };
    is_chosen(choice, &copy, host) && can_execute(&choice.image, &copy.architecture, host.cpu())
}

/// As [`has_chosen_variant`], for the image of a release.
async fn has_saved_variant(host: &Host, saved: &SavedImage) -> bool {
    let Ok(Some((copy, _))) = saved.find_on(host).await else { return false };
    can_execute(&saved.image(), &copy.architecture, host.cpu())
}
