//! The images on the machine that runs the command, if that is no host.
//!
//! Such a machine has many leftovers, often for another CPU. Its copy is therefore deployed only if
//! no registry supplies the image, and if it is not older than the cluster's. The copy goes to the
//! manager after the plan has been checked, and is delivered from there.

use std::cell::RefCell;
use std::io;

use api::error::Failure;

use super::architecture::{is_for_platform, runs_natively};
use super::choice::{Search, uses_registry};
use super::delivery::{Archive, tag_image, transfer};
use super::downgrade::Candidate;
use super::history::{build_time, tag_time};
use super::image_list::ImageList;
use super::reference::{has_digest, pulled_digest};
use super::{Choice, Origin, Report, find, variants};
use crate::host::containers::inspect_images;
use crate::host::shell::Shell;
use crate::host::{Host, StoredImage};
use crate::model::Service;

/// The Docker daemon of this machine, which may not exist.
pub(crate) struct Workstation<'a>(pub(crate) &'a Shell);

/// This machine's copy of an image.
struct LocalImage {
    stored: StoredImage,
    /// The Unix time at which it was last built or tagged. A cached build only tags.
    touched: Option<i64>,
}

impl LocalImage {
    /// Returns the refusal, if this copy predates the current release's image.
    async fn refusal(&self, search: &Search<'_>) -> Result<Option<Failure>, Failure> {
        let Self { stored, touched } = self;
        let name = &search.service.image;
        let digest = pulled_digest(name, stored);
        let candidate = Candidate { name, stored, digest, place: "this machine", tagged: *touched };
        candidate.refusal(search.hosts, search.released, &[]).await
    }
}

/// What becomes of a [`LocalImage`].
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Deploy,
    /// The cluster's image is the same, or a later one from the registry.
    Ignore,
    /// The cluster's image runs, although the user may expect this copy. The text is the remedy.
    Warn(&'static str),
}

impl Workstation<'_> {
    /// As [`Search::choose`], with this machine's copy as a candidate.
    pub(crate) async fn choose(&self, search: &Search<'_>) -> Result<Option<Choice>, Failure> {
        let service @ Service { image: name, has_build, .. } = search.service;
        let own = match self.find(search).await {
            Ok(Some(own)) => own,
            // The cluster's copy may be from other sources.
            Ok(None) | Err(_) if *has_build => return Ok(None),
            absent => return without_own(search, absent.err()).await,
        };
        let remarks = RefCell::new(Vec::new());
        let hold = |line: &str| {
            if line.starts_with("notice:") || line.starts_with("warning:") {
                remarks.borrow_mut().push(line.to_owned());
            } else {
                (search.report)(line);
            }
        };
        let theirs = Search { report: &hold, ..*search }.choose().await?;
        let verdict = judge(service, &own, theirs.as_ref());
        if *has_build && (verdict != Verdict::Deploy || !has_platform(service, &own.stored)) {
            return Ok(None);
        }
        if verdict == Verdict::Deploy {
            if let Some(refusal) = own.refusal(search).await? {
                return if *has_build { Ok(None) } else { Err(refusal) };
            }
            let reason = match (*has_build, uses_registry(service)) {
                (true, _) => "; --build builds it again",
                (_, true) => ", and not from a registry",
                _ => "",
            };
            let built = &own.stored.created;
            (search.report)(&format!(
                "{name} is taken from this machine (built {built:.19}){reason}"
            ));
            return offer(search, own.stored).await.map(Some);
        }
        remarks.take().iter().for_each(|line| (search.report)(line));
        if let (Verdict::Warn(remedy), Some(Choice { label, .. })) = (verdict, &theirs) {
            (search.report)(&format!(
                "warning: {name} is another image on this machine, but {label} runs; {remedy}"
            ));
        }
        Ok(theirs)
    }

    /// Chooses the image that has just been built.
    pub(crate) async fn built(&self, search: &Search<'_>) -> Result<Option<Choice>, Failure> {
        let Some(stored) = self.require(search.service).await? else { return Ok(None) };
        let variant = self.select_variant(search, stored).await.map_err(|error| {
            Failure::new(format!("cannot inspect {} on this machine", search.service.image))
                .because(&error)
                .hint("check that Docker is running")
        })?;
        offer(search, variant).await.map(Some)
    }

    /// Returns this machine's copy, and fails if there is no daemon to build it.
    pub(crate) async fn require(&self, service: &Service) -> Result<Option<StoredImage>, Failure> {
        let found = inspect_images(self.0, &[&service.image]).await.map_err(|error| {
            Failure::new(format!("{} has `build`, which needs Docker on this machine", service.key))
                .because(&error)
                .hint("start Docker; or push the image to a registry, and remove `build`")
        });
        Ok(found?.pop())
    }

    /// Gives the manager a chosen image that only this machine has.
    pub(crate) async fn send(
        &self,
        choice: &Choice,
        manager: &Host,
        report: Report<'_>,
    ) -> Result<(), Failure> {
        let Some(StoredImage { id, platform, .. }) = &choice.unsent else { return Ok(()) };
        let name = &choice.image.name;
        let _receiving = manager.receiving.lock().await;
        let before = ImageList::read(manager).await?;
        let cannot = manager.cannot(&format!("store the image {name}"));
        if before.0.contains_key(id) {
            tag_image(manager, id, name).await.map_err(&cannot)?;
        } else {
            report(&format!("sending {name} to {}", manager.name));
            let archive = Archive { name, platform, shell: self.0, sender: "this machine" };
            let failure = Failure::new(format!("cannot get the image {name} to {}", manager.name));
            transfer(&archive, manager, failure, report).await?;
        }
        let stored =
            find(manager, name).await?.filter(|stored| stored.identity == choice.image.identity);
        let stored = stored.ok_or_else(|| cannot(io::Error::other("the image has changed")))?;
        before.record_delivery(manager, &stored, name).await;
        Ok(())
    }

    async fn find(&self, search: &Search<'_>) -> io::Result<Option<LocalImage>> {
        let name = &search.service.image;
        let Some(stored) = inspect_images(self.0, &[name]).await?.pop() else { return Ok(None) };
        let touched = tag_time(self.0, &stored).await?.max(build_time(&stored));
        let stored = self.select_variant(search, stored).await?;
        Ok(Some(LocalImage { stored, touched }))
    }

    /// Selects the stated platform of a multi-platform image. Without one, it selects this
    /// machine's `default` if any host can run that, and otherwise the manager's.
    async fn select_variant(
        &self,
        search: &Search<'_>,
        default: StoredImage,
    ) -> io::Result<StoredImage> {
        let architecture = &default.architecture;
        let suits_a_host =
            search.hosts.iter().any(|host| runs_natively(architecture, host.machine()));
        let preferred = match &search.service.platform {
            Some(stated) => stated.clone(),
            None if suits_a_host => format!("linux/{architecture}"),
            None => String::new(),
        };
        let platform =
            variants::needed_platform(&preferred, architecture, search.hosts[0].machine());
        Ok(variants::find(self.0, &search.service.image, platform).await?.unwrap_or(default))
    }
}

/// Decides between this machine's copy and what the cluster would run without it.
fn judge(service: &Service, own: &LocalImage, theirs: Option<&Choice>) -> Verdict {
    let name = &service.image;
    let is_pulled =
        name.contains('@') || uses_registry(service) && pulled_digest(name, &own.stored).is_some();
    let Some(Choice { image, origin, built, may_be_outdated, .. }) = theirs else {
        return if is_pulled { Verdict::Ignore } else { Verdict::Deploy };
    };
    let is_from_registry = uses_registry(service) && *origin != Origin::Unknown;
    let is_same = image.identity == own.stored.identity;
    let is_older = own.touched < *built;
    // A dry run does not know the identity of an image that it would pull.
    if image.identity.is_empty() || name.contains('@') {
        Verdict::Ignore
    } else if !is_pulled && !is_from_registry {
        if is_same || !is_older {
            Verdict::Deploy
        } else {
            Verdict::Warn("this machine's is older; build or tag it again to deploy it")
        }
    } else if is_same || is_older || has_digest(&own.stored, image.digest.as_deref()) {
        Verdict::Ignore
    } else if *may_be_outdated {
        Verdict::Warn("if the registry needs a login, add --with-registry-auth")
    } else if is_from_registry {
        Verdict::Warn(service.advice().send_image)
    } else {
        Verdict::Warn(service.advice().follow_tag)
    }
}

/// Chooses the cluster's image. `error` says why this machine's daemon could not be asked.
async fn without_own(
    search: &Search<'_>,
    error: Option<io::Error>,
) -> Result<Option<Choice>, Failure> {
    let name = &search.service.image;
    let choice = search.choose().await?;
    if let Some(Choice { origin, image, label, .. }) = &choice
        && *origin == Origin::Unknown
        && !image.identity.is_empty()
        && !name.contains('@')
    {
        let lack = if error.is_some() { "no usable Docker daemon" } else { "no such image" };
        (search.report)(&format!(
            "notice: {name} resolves to {label} from {}, because this machine has {lack}",
            image.source
        ));
    }
    Ok(choice)
}

/// Describes this machine's copy as the manager's, which it becomes before its delivery.
async fn offer(search: &Search<'_>, own: StoredImage) -> Result<Choice, Failure> {
    let manager = search.hosts[0];
    let name = &search.service.image;
    let mut choice = search.describe(manager, &own, None);
    if !has_platform(search.service, &own) {
        let platform = &choice.image.platform;
        let architecture = &own.architecture;
        return Err(Failure::new(format!(
            "the image {name} is not for {platform}, so nothing was changed"
        ))
        .because_of(format!("its architecture on this machine is {architecture}"))
        .hint(format!("build it with `docker build --platform {platform}`")));
    }
    let is_there = find(manager, name).await?.is_some_and(|theirs| {
        (&theirs.identity, &theirs.architecture) == (&own.identity, &own.architecture)
    });
    choice.image.digest = None;
    choice.unsent = (!is_there).then_some(own);
    Ok(choice)
}

/// Whether a copy has the architecture of the service's `platform`, if that is stated.
fn has_platform(service: &Service, stored: &StoredImage) -> bool {
    is_for_platform(&stored.architecture, service.platform.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::survey::tests::{NAME, image};
    use crate::model::Image;

    #[test]
    fn own_copy_is_deployed_or_named_unless_the_registry_has_superseded_it() {
        for (pull_policy, is_pulled, touched, theirs, expected) in [
            (None, false, 1, None, "Deploy"),
            (None, true, 1, None, "Ignore"),
            (None, false, 3, Some(Origin::Unknown), "Deploy"),
            (None, false, 1, Some(Origin::Unknown), "is older"),
            (None, true, 3, Some(Origin::Unknown), "pull it on the manager"),
            (None, false, 3, Some(Origin::Pulled), "push it"),
            (None, false, 1, Some(Origin::Pulled), "Ignore"),
            (Some("never"), true, 3, Some(Origin::Registry), "Deploy"),
        ] {
            let pull_policy = pull_policy.map(String::from);
            let service = Service { image: NAME.into(), pull_policy, ..Service::default() };
            let digests = Vec::from_iter(is_pulled.then(|| format!("{NAME}@sha256:1")));
            let stored = StoredImage { id: "sha256:2".into(), digests, ..image("own", 1970) };
            let image = Image { identity: "theirs".into(), ..Image::default() };
            let theirs =
                theirs.map(|origin| Choice { image, origin, built: Some(2), ..Choice::default() });
            let verdict =
                judge(&service, &LocalImage { stored, touched: Some(touched) }, theirs.as_ref());
            assert!(format!("{verdict:?}").contains(expected), "{verdict:?}, not {expected}");
        }
    }
}
