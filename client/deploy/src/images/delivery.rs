//! Gives a host the chosen image, from the registry or over SSH.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use api::error::Failure;
use tokio::io::{AsyncRead, ReadBuf};

use super::architecture::check_delivered;
use super::credentials::Login;
use super::image_list::ImageList;
use super::reference::{has_digest, with_tag};
use super::registry;
use super::{Choice, Origin, Report, check_architecture, find, history, is_usable, runs_on};
use crate::host::docker_error::DockerError;
use crate::host::operation::HostOperation;
use crate::host::shell::Shell;
use crate::host::{Host, StoredImage};
use crate::model::Image;
use crate::progress::Progress;

/// The time for Docker to assemble or to unpack an archive, during which nothing is transferred.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(15 * 60);
/// The time for which a transfer may stall.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// Makes the image's name refer to that image on `to`. A host that cannot pull it, for example
/// without credentials for the registry, receives it from `from`.
pub(crate) async fn deliver(
    choice: &Choice,
    from: &Host,
    to: &Host,
    login: Option<&Login>,
    report: Report<'_>,
) -> Result<(), Failure> {
    let _receiving = to.receiving.lock().await;
    let stored =
        match find(to, &choice.image.name).await?.filter(|stored| is_chosen(choice, stored, to)) {
            Some(stored) => stored,
            None => {
                let before = ImageList::read(to).await?;
                let stored = fetch(choice, from, to, login, report).await?;
                before.record_delivery(to, &stored, &choice.image.name).await;
                stored
            }
        };
    if choice.origin != Origin::Unknown {
        history::record(to, &Image { identity: stored.identity, ..choice.image.clone() }).await;
    }
    check_delivered(&choice.image, &stored.architecture, to, report)
}

async fn fetch(
    choice: &Choice,
    from: &Host,
    to: &Host,
    login: Option<&Login>,
    report: Report<'_>,
) -> Result<StoredImage, Failure> {
    let image = &choice.image;
    let name = choice.image.name.as_str();
    let mut failure = Failure::new(format!("cannot get the image {name} to {}", to.name));
    let changed = |failure: Failure| {
        failure.because_of("the image has changed").hint("run this command again")
    };
    if let Some(digest) = &image.digest {
        match pull(choice, digest, to, login, report).await {
            Ok(()) => return find(to, name).await?.ok_or_else(|| changed(failure)),
            Err(error) => failure = failure.because(&error),
        }
    }
    if name.contains('@') {
        let hint = "an image that is named by digest cannot be sent; run docker login and docker \
                    pull there, or name the image by a tag";
        return Err(failure.hint(hint));
    }
    if !from.is_manager {
        let cause = format!("images are not sent from a worker such as {}", from.name);
        let hint = "build or load the image where this command runs, or push it to a registry";
        return Err(failure.because_of(cause).hint(hint));
    }
    let variant = choice.variants.get(to.machine());
    let architecture = variant.map_or(&choice.architecture, |variant| &variant.architecture);
    if let Err(mut refusal) = check_architecture(image, architecture, &to.name, to.cpu()) {
        refusal.causes.append(&mut failure.causes);
        return Err(refusal);
    }
    let platform = variant.map_or("", |variant| &variant.platform);
    let archive = Archive { name, platform, shell: &from.shell, sender: &from.name };
    let loaded = transfer(&archive, to, failure.clone(), report).await?;
    loaded.filter(|stored| is_chosen(choice, stored, to)).ok_or_else(|| changed(failure))
}

/// Whether a host's copy is the chosen image, or its variant for the host's platform.
pub(super) fn is_chosen(choice: &Choice, stored: &StoredImage, host: &Host) -> bool {
    let image = &choice.image;
    let variant = choice.variants.get(host.machine());
    stored.identity == image.identity
        || variant.is_some_and(|variant| variant.identity == stored.identity)
        || image.platform.is_empty()
            && has_digest(stored, image.digest.as_deref())
            && runs_on(image, &stored.architecture, host.machine())
}

/// Pulls the image with the reference `digest`. Its tag is preferred, because the containerd store
/// keeps a pulled digest as a name, which `docker image prune` never removes.
async fn pull(
    choice: &Choice,
    digest: &str,
    to: &Host,
    login: Option<&Login>,
    report: Report<'_>,
) -> io::Result<()> {
    let Image { name, platform, .. } = &choice.image;
    if name.contains('@') {
        return registry::pull(to, name, platform, login, report).await.map(drop);
    }
    if choice.origin == Origin::Pulled
        && registry::pull(to, name, platform, login, report).await?.as_deref() == Some(digest)
    {
        return Ok(());
    }
    registry::pull(to, digest, platform, login, report).await?;
    tag_image(to, digest, name).await
}

/// Gives an image a name on a host.
pub(super) async fn tag_image(host: &Host, image: &str, name: &str) -> io::Result<()> {
    let tag = HostOperation::TagImage { image: image.to_owned(), name: name.to_owned() };
    host.shell.query(&tag).await.map(drop)
}

/// An image to send, and the machine that has it.
pub(super) struct Archive<'a> {
    pub(super) name: &'a str,
    /// The value of [`StoredImage::platform`].
    pub(super) platform: &'a str,
    pub(super) shell: &'a Shell,
    pub(super) sender: &'a str,
}

/// Copies an image over SSH, and returns the new copy. An error becomes the cause of `failure`. The
/// caller holds [`Host::receiving`] of `to`.
///
/// In the containerd store, a pull skips a layer that is unpacked already. `docker save` then omits
/// the image's content, and `docker load` accepts that. Such a transfer is undone.
pub(super) async fn transfer(
    archive: &Archive<'_>,
    to: &Host,
    failure: Failure,
    report: Report<'_>,
) -> Result<Option<StoredImage>, Failure> {
    let Archive { name, sender, shell, .. } = *archive;
    let previous = find(to, name).await?;
    let action = format!("sending {name} from {sender} to {}", to.name);
    let attempt = async || to.shell.repeat(async || send(archive, to, &action, report).await).await;
    match shell.repeat(attempt).await {
        Ok(()) => {
            let Some(loaded) = to.images(&[name]).await?.pop() else { return Ok(None) };
            if is_usable(to, &loaded).await? {
                return Ok(Some(loaded));
            }
            let cannot = to.cannot(&format!("remove an incomplete copy of {name}"));
            to.shell
                .query(&HostOperation::DiscardImage { image: loaded.id })
                .await
                .map_err(&cannot)?;
            if let Some(previous) = previous {
                tag_image(to, &previous.id, name).await.map_err(&cannot)?;
            }
        }
        Err(error) if DockerError::ArchiveIncomplete.matches(&error) => {}
        Err(error) => {
            return Err(failure.because(&error).hint("check Docker's free space on both hosts"));
        }
    }
    let cause = format!(
        "the copy on {sender} is incomplete: Docker lacks layers that it needs to export the image"
    );
    Err(failure.because_of(cause).hint(format!(
        "let {} pull the image from a registry; if that needs a login, run `docker login` there, or \
         deploy with --with-registry-auth",
        to.name
    )))
}

async fn send(
    archive: &Archive<'_>,
    to: &Host,
    action: &str,
    report: Report<'_>,
) -> io::Result<()> {
    // A host receives one image at a time, so taking its session first cannot cause a deadlock.
    let load = to.shell.spawn(&HostOperation::LoadImage).await?;
    let save = HostOperation::SaveImage {
        name: with_tag(archive.name),
        platform: archive.platform.to_owned(),
    };
    let mut save = archive.shell.spawn(&save).await?;
    let progress = Progress::new("waiting for docker save", ARCHIVE_LIMIT);
    let transfer = async {
        let archive = Metered { archive: &mut save.output, bytes: 0, progress: &progress };
        let loaded = load.finish(archive).await;
        // If the archive has ended, an error of the sender is the cause of the receiver's.
        if save.line().await?.is_none() {
            save.wait().await?;
        }
        loaded.map(drop)
    };
    progress.watch(action, report, transfer).await
}

/// An archive whose reads count as progress.
struct Metered<'a, R> {
    archive: R,
    bytes: usize,
    progress: &'a Progress,
}

impl<R: AsyncRead + Unpin> AsyncRead for Metered<'_, R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.archive).poll_read(context, buffer))?;
        let length = buffer.filled().len() - before;
        self.bytes = self.bytes.saturating_add(length);
        match length {
            0 => self.progress.advance("waiting for docker load".into(), ARCHIVE_LIMIT),
            _ => self.progress.advance(format!("{} MiB sent", self.bytes >> 20), STALL_LIMIT),
        }
        Poll::Ready(Ok(()))
    }
}
