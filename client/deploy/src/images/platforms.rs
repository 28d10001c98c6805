//! Finds the hosts for whose CPU an image has no variant.

use super::architecture::{can_execute, runs_natively, runs_on};
use super::credentials::Login;
use super::delivery::is_chosen;
use super::{Choice, Report, SavedImage, find, registry};
use crate::host::{Host, StoredImage};

/// A host for whose CPU an image has no variant.
pub(crate) struct ForeignHost<'a> {
    pub(crate) host: &'a Host,
    /// Whether it can run the image under emulation.
    pub(crate) emulates: bool,
}

/// The search for the hosts that cannot run one service's image natively. It finds none if the plan
/// needs no other platform, or if the image's platforms are unknown.
pub(crate) struct PlatformSearch<'a> {
    /// The usable hosts, starting with the local one.
    pub(crate) hosts: &'a [&'a Host],
    /// Whether the plan creates a container of the service on the named host.
    pub(crate) creates_on: &'a dyn Fn(&str) -> bool,
    pub(crate) login: Option<&'a Login>,
    pub(crate) report: Report<'a>,
}

impl<'a> PlatformSearch<'a> {
    /// The foreign hosts of a chosen image.
    pub(crate) async fn for_choice(&self, choice: &Choice) -> Vec<ForeignHost<'a>> {
        let mut foreign = Vec::new();
        for &host in self.hosts {
            if !runs_on(&choice.image, &choice.architecture, host.machine())
                && !choice.variants.contains_key(host.machine())
                && !has_chosen_variant(host, choice).await
            {
                let emulates = can_execute(&choice.image, &choice.architecture, host.cpu());
                foreign.push(ForeignHost { host, emulates });
            }
        }
        self.confirm(foreign, choice.image.digest.as_deref()).await
    }

    /// The foreign hosts of the image of a release.
    pub(crate) async fn for_saved(&self, saved: &SavedImage) -> Vec<ForeignHost<'a>> {
        let mut copies = Vec::new();
        for &manager in self.hosts.iter().filter(|host| host.is_manager) {
            // The delivery reports a host that cannot inspect images, if it needs that host.
            if let Ok(Some((copy, _))) = saved.find_on(manager).await {
                copies.push((manager, copy));
            }
        }
        if copies.is_empty() {
            return Vec::new();
        }
        let image = saved.image();
        let mut foreign = Vec::new();
        for &host in self.hosts {
            if !may_receive_variant(host, saved, &copies).await
                && !has_saved_variant(host, saved).await
            {
                let emulates = copies
                    .iter()
                    .any(|(_, copy)| can_execute(&image, &copy.architecture, host.cpu()));
                foreign.push(ForeignHost { host, emulates });
            }
        }
        self.confirm(foreign, saved.digest.as_deref()).await
    }

    /// Returns those `foreign` hosts for which the registry has no variant either.
    async fn confirm(
        &self,
        mut foreign: Vec<ForeignHost<'a>>,
        digest: Option<&str>,
    ) -> Vec<ForeignHost<'a>> {
        if !foreign.iter().any(|found| (self.creates_on)(&found.host.name)) {
            return Vec::new();
        }
        if let Some(digest) = digest {
            let lookup = registry::manifest(self.hosts[0], digest, self.login, self.report).await;
            // Another host may have the route, mirror or login that this one lacks.
            let Ok(manifest) = lookup else { return Vec::new() };
            for architecture in manifest.architectures() {
                foreign.retain(|found| !runs_natively(architecture, found.host.machine()));
            }
        }
        foreign
    }
}

/// Whether a host already has a copy of the chosen image for its CPU.
async fn has_chosen_variant(host: &Host, choice: &Choice) -> bool {
    let Ok(Some(copy)) = find(host, &choice.image.name).await else { return false };
    is_chosen(choice, &copy, host) && runs_on(&choice.image, &copy.architecture, host.machine())
}

/// As [`has_chosen_variant`], for the image of a release.
async fn has_saved_variant(host: &Host, saved: &SavedImage) -> bool {
    let Ok(Some((copy, _))) = saved.find_on(host).await else { return false };
    runs_on(&saved.image(), &copy.architecture, host.machine())
}

/// Whether one of the managers' `copies` may have a variant for a host's CPU.
async fn may_receive_variant(
    host: &Host,
    saved: &SavedImage,
    copies: &[(&Host, StoredImage)],
) -> bool {
    for (manager, copy) in copies {
        if runs_on(&saved.image(), &copy.architecture, host.machine())
            || saved.has_variant(manager, copy, host).await.unwrap_or(true)
        {
            return true;
        }
    }
    false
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
    use crate::images::saved::{ImageSources, Stalled};
    use crate::model::Image;

    /// A Docker without a registry. It has one image for these architectures, the default first.
    struct OfflineDocker(&'static [&'static str]);

    #[async_trait(?Send)]
    impl Transport for OfflineDocker {
        async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
            let mut stored = self.0.iter().copied();
            let found = match operation {
                HostOperation::InspectImages { .. } => stored.next(),
                HostOperation::InspectImageVariant { platform, .. } => {
                    stored.find(|&architecture| platform.ends_with(architecture))
                }
                _ => return Err(io::Error::other("no route to host")),
            };
            let output = io::Cursor::new(found.map_or_else(|| "[]".to_owned(), inspection));
            let exit = async { Ok(ExitStatus::default()) };
            Ok(Process::new(Box::new(sink()), Box::new(output), Box::new(empty()), Box::pin(exit)))
        }
    }

    fn inspection(architecture: &str) -> String {
        json!([{"Id": "sha256:1", "Architecture": architecture}]).to_string()
    }

    fn manager(name: &str, architectures: &'static [&'static str]) -> Host {
        let cpu = Cpu { machine: "x86_64".into(), ..Cpu::default() };
        Host::stub(name, true).with_machine(Shell::new(Box::new(OfflineDocker(architectures))), cpu)
    }

    fn arm_worker(emulated: &[&'static str]) -> Host {
        let cpu = Cpu { machine: "aarch64".into(), emulated: emulated.iter().copied().collect() };
        Host::stub("arm", false).with_machine(Shell::new(Box::new(OfflineDocker(&[]))), cpu)
    }

    fn amd64_choice() -> Choice {
        let stored = StoredImage::parse_all(&inspection("amd64")).expect("an image").remove(0);
        let image = Image { name: "web".into(), identity: stored.identity, ..Image::default() };
        Choice { image, architecture: stored.architecture, ..Choice::default() }
    }

    fn search<'a>(hosts: &'a [&'a Host]) -> PlatformSearch<'a> {
        PlatformSearch { hosts, creates_on: &|_| true, login: None, report: &|_| () }
    }

    #[tokio::test]
    async fn unreachable_registry_excludes_no_host() {
        let hosts = [&manager("h1", &["amd64"]), &arm_worker(&[])];
        let mut choice = amd64_choice();
        assert_eq!(search(&hosts).for_choice(&choice).await.len(), 1);
        choice.image.digest = Some("web@sha256:1".into());
        assert!(search(&hosts).for_choice(&choice).await.is_empty());
    }

    #[tokio::test]
    async fn emulating_host_is_told_apart() {
        let hosts = [&manager("h1", &["amd64"]), &arm_worker(&["amd64"]), &arm_worker(&[])];
        let foreign = search(&hosts).for_choice(&amd64_choice()).await;
        assert_eq!(Vec::from_iter(foreign.iter().map(|found| found.emulates)), [true, false]);
    }

    #[tokio::test]
    async fn any_manager_can_supply_a_saved_variant() {
        let worker = arm_worker(&[]);
        let hosts = [&manager("h1", &["amd64"]), &worker, &manager("h2", &["amd64", "arm64"])];
        let saved = SavedImage::new(&amd64_choice(), "1");
        assert_eq!(search(&hosts[..2]).for_saved(&saved).await.len(), 1);
        assert!(search(&hosts).for_saved(&saved).await.is_empty());

        let stalled = Stalled::default();
        let sources = ImageSources {
            saved: &saved,
            hosts: hosts.to_vec(),
            login: None,
            stalled: &stalled,
            report: &|_| (),
        };
        let source = sources.source(&worker, &mut Vec::new()).await.expect("the managers respond");
        assert_eq!(source.expect("a copy").0.name, "h2");
    }
}
