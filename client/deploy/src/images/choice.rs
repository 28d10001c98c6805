//! Decides which image a name stands for in one run.
//!
//! As in Swarm, a tag that has moved in its registry is followed. An image that was built, tagged
//! or loaded on the deploying host is kept. If the registry cannot be asked, the image that runs is
//! preferred to a leftover copy.

use std::collections::BTreeSet;
use std::io;

use api::error::{Failure, escape_untrusted};
use futures_util::future::try_join_all;

use super::credentials::Login;
use super::downgrade::{Candidate, Released};
use super::history::Deployed;
use super::image_list::ImageList;
use super::reference::{own_digest, pulled_digest, repository};
use super::survey::Survey;
use super::{Choice, Origin, Report, find, history, registry, variants};
use crate::advice::Advice;
use crate::concurrent::join_all;
use crate::host::operation::HostOperation;
use crate::host::{Host, StoredImage};
use crate::model::{Container, Image, Service, includes_digest};

/// The search for one service's image.
pub(crate) struct Search<'a> {
    /// The usable hosts, starting with the local one.
    pub(crate) hosts: &'a [&'a Host],
    pub(crate) service: &'a Service,
    /// The containers of all services that name the image.
    pub(crate) containers: &'a [&'a Container],
    pub(crate) released: Released<'a>,
    /// Whether no host may be changed.
    pub(crate) dry_run: bool,
    /// Whether the registry is asked about an image that the local host has.
    pub(crate) follows_tag: bool,
    pub(crate) login: Option<&'a Login>,
    pub(crate) report: Report<'a>,
}

/// What to do about the local copy.
enum Verdict {
    /// Use it, or another host's if there is none.
    Keep,
    /// Use it, although its tag refers to another image in the registry.
    Diverged,
    /// Use what its tag refers to in the registry.
    Follow,
    /// The registry cannot be asked.
    Failed(io::Error),
}

impl<'a> Search<'a> {
    /// Returns the image that the service is to run, or `None` if it must be built or is missing.
    pub(crate) async fn choose(&self) -> Result<Option<Choice>, Failure> {
        let survey = self.survey().await?;
        self.share_origin(&survey).await;
        let mut choice = match self.verdict(&survey).await {
            Verdict::Keep => self.keep(&survey).await?,
            Verdict::Diverged => self.keep(&survey).await?.map(|kept| self.warn_diverged(kept)),
            Verdict::Follow if self.dry_run => self.preview(&survey).await?,
            Verdict::Follow => self.follow(&survey).await?,
            Verdict::Failed(error) => self.fall_back(&survey, &error).await?,
        };
        if let Some(choice) = &mut choice {
            choice.other_identities = survey.identities(choice.image.digest.as_deref());
            self.add_variants(choice).await?;
            if choice.lacks_details {
                self.accept_without_details(choice).await?;
            }
        }
        Ok(choice)
    }

    /// Sets [`Choice::variants`].
    async fn add_variants(&self, choice: &mut Choice) -> Result<(), Failure> {
        let source =
            self.hosts.iter().find(|host| host.is_manager && host.name == choice.image.source);
        let Some(source) = source else { return Ok(()) };
        for machine in BTreeSet::from_iter(self.hosts.iter().map(|host| host.machine())) {
            let platform =
                variants::needed_platform(self.platform(), &choice.architecture, machine);
            let found = variants::find(&source.shell, self.name(), platform).await;
            if let Some(variant) = found.map_err(source.cannot("inspect images"))? {
                choice.variants.insert(machine.to_owned(), variant);
            }
        }
        Ok(())
    }

    /// Reads the volumes of a copy without details, and keeps the containers current whose version
    /// has the blank identity for it.
    async fn accept_without_details(&self, choice: &mut Choice) -> Result<(), Failure> {
        let Image { source, identity, digest, volumes, .. } = &mut choice.image;
        let holder = self.hosts.iter().find(|host| host.name == *source).expect("it has the copy");
        let list = HostOperation::ListImageVolumes { image: choice.id.clone() };
        let paths = holder.shell.query(&list).await;
        let paths =
            paths.map_err(holder.cannot(&format!("read the volumes of {}", self.name())))?;
        volumes.extend(paths.lines().filter(|path| !path.is_empty()).map(str::to_owned));
        let runs_it = |container: &&Container| {
            container.image_identity == *identity
                || includes_digest(&container.image_digests, digest.as_deref())
        };
        if self.containers.iter().all(runs_it) {
            choice.other_identities.push(StoredImage::blank_identity());
        }
        Ok(())
    }

    async fn survey(&self) -> Result<Survey<'a>, Failure> {
        let local = self.local();
        let name = self.name();
        let asks = |host: &Host| host.is_manager && uses_registry(self.service);
        let (stored, on_managers) = tokio::try_join!(find(local, name), self.other_copies(asks))?;
        let identity = stored.as_ref().map(|stored| &stored.identity);
        let mut deployed = Vec::new();
        if self.containers.iter().any(|container| Some(&container.image_identity) != identity) {
            deployed = history::deployed(self.hosts, self.containers, name).await?;
        }
        let mut digest = None;
        let mut tagged = None;
        if let Some(stored) = &stored {
            // The manager that sent a copy knows where it is from.
            let same = on_managers.iter().filter(|(_, copy)| copy.identity == stored.identity);
            for (host, copy) in [(local, stored)].into_iter().chain(same.map(|(a, b)| (*a, b))) {
                if digest.is_none() && uses_registry(self.service) {
                    digest = history::known_digest(host, name, copy).await?;
                }
            }
            tagged = self.tag_time(local, stored, &deployed).await?;
        }
        Ok(Survey { name, stored, digest, tagged, deployed, on_managers })
    }

    /// Reads when a host's copy was tagged, unless it cannot replace another image.
    async fn tag_time(
        &self,
        host: &Host,
        stored: &StoredImage,
        deployed: &[Deployed<'_>],
    ) -> Result<Option<i64>, Failure> {
        if deployed.is_empty() && self.released.other_than(stored, host).is_empty() {
            return Ok(None);
        }
        history::tag_time(&host.shell, stored).await.map_err(host.cannot("inspect images"))
    }

    /// Records the origin of the local copy on the managers whose identical copy does not show it.
    /// A copy that was delivered without a record looks as if it were loaded manually.
    async fn share_origin(&self, survey: &Survey<'_>) {
        let (Some(stored), Some(_), false) = (&survey.stored, &survey.digest, self.dry_run) else {
            return;
        };
        let image = self.describe(self.local(), stored, survey.digest.clone()).image;
        let unmarked = survey.on_managers.iter().filter(|(_, copy)| {
            copy.identity == stored.identity && pulled_digest(self.name(), copy).is_none()
        });
        join_all(unmarked.map(|(host, _)| history::record(host, &image))).await;
    }

    /// Whether the service is to run what its tag refers to now, even if a host has a copy.
    fn wants_latest(&self) -> bool {
        let accepts_copy =
            matches!(self.service.pull_policy.as_deref(), Some("missing" | "if_not_present"));
        self.follows_tag && !self.name().contains('@') && !accepts_copy
    }

    async fn verdict(&self, survey: &Survey<'_>) -> Verdict {
        let name = self.name();
        let stored = match (&survey.stored, self.service.pull_policy.as_deref()) {
            _ if !uses_registry(self.service) => return Verdict::Keep,
            (None, _) | (_, Some("always")) => return Verdict::Follow,
            _ if !self.wants_latest() => return Verdict::Keep,
            _ if survey.digest.is_some() => return Verdict::Follow,
            (Some(stored), _) => stored,
        };
        let verdict = match own_digest(name, stored) {
            Some(digest) => self.ask_origin(digest).await,
            None => Verdict::Keep,
        };
        let runs_from_registry =
            survey.deployed.iter().any(|image| own_digest(name, &image.stored).is_some());
        // A name such as `web` is usually meant for a local image.
        if matches!(verdict, Verdict::Keep)
            && (runs_from_registry || repository(name).contains('/'))
        {
            (self.report)(&format!(
                "notice: {name} was built, tagged or loaded on {}, so its tag is not followed; \
                 to follow it, {}; to omit this notice, {}",
                self.local().name,
                self.service.advice().follow_tag,
                self.service.advice().keep_image
            ));
        }
        verdict
    }

    /// Asks the registry whether it has a copy of unknown origin in the containerd store.
    async fn ask_origin(&self, digest: &str) -> Verdict {
        let local = self.local();
        let name = self.name();
        let report = self.report;
        let error = match tokio::join!(
            registry::manifest(local, digest, self.login, report),
            registry::manifest(local, name, self.login, report)
        ) {
            (Ok(_), _) => return Verdict::Follow,
            (_, Ok(_)) => return Verdict::Diverged,
            (_, Err(error)) => error,
        };
        if self.dry_run || error.kind() == io::ErrorKind::TimedOut {
            return Verdict::Failed(error);
        }
        // Only a pull uses both the host's login and the daemon's proxy or mirror.
        match registry::pull(local, digest, self.platform(), self.login, report).await {
            Ok(_) => Verdict::Follow,
            Err(error) if registry::is_absent(name, &error) => Verdict::Keep,
            Err(error) => Verdict::Failed(error),
        }
    }

    /// Pulls the tag.
    async fn follow(&self, survey: &Survey<'_>) -> Result<Option<Choice>, Failure> {
        let local = self.local();
        let name = self.name();
        let before = ImageList::read(local).await?;
        let pull = registry::pull(local, name, self.platform(), self.login, self.report);
        let digest = match pull.await {
            Ok(digest) => digest,
            Err(error) => return self.fall_back(survey, &error).await,
        };
        let Some(pulled) = find(local, name).await? else { return Ok(None) };
        before.record_delivery(local, &pulled, name).await;
        if let Some(old) = survey.stored.as_ref().filter(|old| old.identity != pulled.identity) {
            let new = self.label(&pulled, digest.as_deref());
            let old = self.label(old, None);
            (self.report)(&format!("{name} on {}: pulled {new} in place of {old}", local.name));
        }
        let choice = Choice { origin: Origin::Pulled, ..self.describe(local, &pulled, digest) };
        history::record(local, &choice.image).await;
        Ok(Some(choice))
    }

    /// Predicts the result of [`Search::follow`] from the registry's manifests.
    async fn preview(&self, survey: &Survey<'_>) -> Result<Option<Choice>, Failure> {
        let local = self.local();
        let name = self.name();
        let current = match registry::manifest(local, name, self.login, self.report).await {
            Ok(current) => current,
            Err(error) => return self.fall_back(survey, &error).await,
        };
        let stored = survey.stored.iter().map(|stored| (local, stored, survey.digest.as_deref()));
        // A prune leaves a running image without its name and its digest.
        let latest = survey.deployed.first();
        let origin = match latest {
            Some(latest) => history::known_digest(local, name, &latest.stored).await?,
            None => None,
        };
        let latest = latest.map(|latest| (latest.host, &latest.stored, origin.as_deref()));
        let on_managers = survey.on_managers.iter().map(|(host, copy)| (*host, copy, None));
        let mut compared = BTreeSet::new();
        for (host, copy, digest) in stored.chain(latest).chain(on_managers) {
            let Some(digest) = digest.or(own_digest(name, copy)) else { continue };
            if compared.insert(digest) && current.matches(digest, local, self.report).await {
                return Ok(Some(self.describe(host, copy, Some(digest.to_owned()))));
            }
        }
        (self.report)(&format!(
            "notice: the run pulls another image for {name}; the plan assumes that it is new, and \
             its volumes and architecture were not checked"
        ));
        let volumes = survey.stored.iter().flat_map(|old| old.volumes.clone()).collect();
        Ok(Some(Choice { image: Image { volumes, ..Image::default() }, ..Choice::default() }))
    }

    /// Chooses an image without the registry, which has failed with `error`.
    async fn fall_back(
        &self,
        survey: &Survey<'_>,
        error: &io::Error,
    ) -> Result<Option<Choice>, Failure> {
        let local = &self.local().name;
        let name = self.name();
        let failed = format!("cannot pull {name} on {local}");
        let choice = self.keep(survey).await?;
        let is_from_registry = choice.as_ref().is_some_and(|kept| kept.origin != Origin::Unknown);
        let alternative = if self.service.pull_policy.as_deref() == Some("always") {
            Some("replace `pull_policy: always` with `never`")
        } else if is_from_registry && self.wants_latest() {
            Some(self.service.advice().keep_image)
        } else {
            None
        };
        if let Some(alternative) = alternative.filter(|_| !self.dry_run) {
            return Err(Failure::new(format!("{failed}, so nothing was changed"))
                .because(error)
                .hint(format!(
                    "check the registry and `docker login`; to deploy a host's copy, which may be \
                     outdated, {alternative}"
                )));
        }
        (self.report)(&match (&choice, self.dry_run) {
            (_, true) => format!(
                "notice: {name} was not checked in its registry, so the run may pull an image \
                 that this plan does not show: {error}"
            ),
            (Some(Choice { label, image: Image { source, .. }, .. }), _) => format!(
                "warning: {failed}, so {label} from {source} runs instead: {error}; if no registry \
                 has it, {}",
                self.service.advice().keep_image
            ),
            (None, _) => format!("notice: {failed}: {error}"),
        });
        let may_pull = self.dry_run && is_from_registry;
        Ok(choice.map(|choice| {
            let refusal = choice.refusal.filter(|_| !may_pull);
            Choice { may_be_outdated: true, refusal, ..choice }
        }))
    }

    /// Chooses the local copy, or else another host's.
    async fn keep(&self, survey: &Survey<'_>) -> Result<Option<Choice>, Failure> {
        let local = self.local();
        let name = self.name();
        let Some(stored) = &survey.stored else { return self.find_elsewhere(survey).await };
        let mut choice = self.describe(local, stored, survey.digest.clone());
        choice.refusal = self.refusal(&choice, stored, survey.tagged, survey).await?;
        if let Some(latest) = survey.superseding().filter(|_| choice.refusal.is_none()) {
            (self.report)(&format!(
                "warning: {name} on {} is {}, which replaces {} on {} and may be older; if that is \
                 not intended, pull or build the image, and run this command again",
                local.name,
                choice.label,
                self.label(&latest.stored, None),
                latest.host.name
            ));
        }
        Ok(Some(choice))
    }

    /// Chooses another host's copy. A worker's copy can run only on hosts that already have it, so
    /// an image that can be built is built instead.
    async fn find_elsewhere(&self, survey: &Survey<'_>) -> Result<Option<Choice>, Failure> {
        let copies = self.other_copies(|host| host.is_manager || !self.service.has_build).await?;
        let Some((host, copy)) = survey.best_among(&copies) else { return Ok(None) };
        let mut choice = self.describe_other(host, copy).await?;
        if host.is_manager {
            let tagged = self.tag_time(host, copy, &survey.deployed).await?;
            choice.refusal = self.refusal(&choice, copy, tagged, survey).await?;
        }
        (self.report)(&format!(
            "notice: {} has no image {}, so the one on {} is used: {}",
            self.local().name,
            self.name(),
            host.name,
            choice.label
        ));
        Ok(Some(choice))
    }

    /// Returns the value of [`Choice::refusal`] for the copy `stored`.
    async fn refusal(
        &self,
        choice: &Choice,
        stored: &StoredImage,
        tagged: Option<i64>,
        survey: &Survey<'_>,
    ) -> Result<Option<Failure>, Failure> {
        let Image { name, digest, source, .. } = &choice.image;
        let digest = digest.as_deref().or(own_digest(name, stored));
        let candidate = Candidate { name, stored, digest, place: source, tagged };
        candidate.refusal(self.hosts, self.released, &survey.deployed).await
    }

    fn warn_diverged(&self, choice: Choice) -> Choice {
        let local = &self.local().name;
        let name = self.name();
        let label = &choice.label;
        let Advice { follow_tag, keep_image, .. } = self.service.advice();
        (self.report)(&format!(
            "warning: the registry has another image for {name}, but {label} runs instead, because \
             it may have been built or tagged on {local}; to follow the tag, {follow_tag}; to keep \
             this image, {keep_image}"
        ));
        Choice { may_be_outdated: true, ..choice }
    }

    /// Returns the copies on those of the other hosts that `is_asked`.
    async fn other_copies(
        &self,
        is_asked: impl Fn(&Host) -> bool,
    ) -> Result<Vec<(&'a Host, StoredImage)>, Failure> {
        let hosts: Vec<_> = self.hosts[1..].iter().copied().filter(|host| is_asked(host)).collect();
        let found = try_join_all(hosts.iter().map(|host| find(host, self.name()))).await?;
        Ok(hosts.into_iter().zip(found).filter_map(|(host, copy)| Some((host, copy?))).collect())
    }

    async fn describe_other(&self, host: &Host, copy: &StoredImage) -> Result<Choice, Failure> {
        Ok(self.describe(host, copy, history::known_digest(host, self.name(), copy).await?))
    }

    /// Describes a host's copy. `known` is its reference, if it is known to be from the registry.
    pub(super) fn describe(
        &self,
        host: &Host,
        stored: &StoredImage,
        known: Option<String>,
    ) -> Choice {
        let digest = known.as_deref().or(own_digest(self.name(), stored));
        let digest = digest.filter(|_| host.is_manager && uses_registry(self.service));
        Choice {
            image: Image {
                name: self.name().to_owned(),
                identity: stored.identity.clone(),
                volumes: stored.volumes.clone(),
                digest: digest.map(str::to_owned),
                platform: self.platform().to_owned(),
                can_state_platform: !self.service.is_swarm(),
                source: host.name.clone(),
            },
            architecture: stored.architecture.clone(),
            id: stored.id.clone(),
            lacks_details: stored.lacks_details,
            built: history::build_time(stored).filter(|_| host.is_manager),
            label: self.label(stored, known.as_deref()),
            origin: if known.is_some() { Origin::Registry } else { Origin::Unknown },
            ..Choice::default()
        }
    }

    /// Names a copy in messages, by its digest or else by its ID.
    fn label(&self, stored: &StoredImage, digest: Option<&str>) -> String {
        escape_untrusted(digest.or(own_digest(self.name(), stored)).unwrap_or(&stored.id))
    }

    fn local(&self) -> &'a Host {
        self.hosts[0]
    }

    fn name(&self) -> &'a str {
        &self.service.image
    }

    fn platform(&self) -> &'a str {
        self.service.platform.as_deref().unwrap_or_default()
    }
}

/// Whether the image of a service may be pulled.
pub(crate) fn uses_registry(service: &Service) -> bool {
    !service.has_build && service.pull_policy.as_deref() != Some("never")
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::images::survey::tests::{NAME, duplicate, image, running, survey};

    #[tokio::test]
    async fn older_build_is_refused_while_the_registry_is_offline() {
        let hosts = [Host::stub("h1", true), Host::stub("h2", true), Host::stub("h3", false)];
        let service = Service { image: NAME.into(), ..Service::default() };
        for (runs_on, tagged) in [(&hosts[2], Some(100)), (&hosts[1], None)] {
            let lines = RefCell::new(String::new());
            let search = Search {
                hosts: &hosts.each_ref(),
                service: &service,
                containers: &[],
                released: Released::default(),
                dry_run: true,
                follows_tag: true,
                login: None,
                report: &|line| lines.borrow_mut().push_str(line),
            };
            let digests = vec![format!("{NAME}@sha256:1")];
            let pulled = StoredImage { digests, ..image("pulled", 2999) };
            let survey = Survey {
                stored: Some(image("own", 1970)),
                tagged,
                on_managers: vec![(&hosts[1], duplicate(&pulled))],
                ..survey(vec![running(runs_on, &pulled, i64::MAX)])
            };
            assert!(matches!(search.verdict(&survey).await, Verdict::Keep), "{}", runs_on.name);
            let offline = search.fall_back(&survey, &io::Error::other("offline")).await;
            let choice = offline.expect("no script runs").expect("an image");
            assert_eq!(choice.image.identity, "own");
            assert!(choice.refusal.is_some(), "{lines:?}");
        }
    }
}
