//! Chooses the image of a service once, and gives that same image to each of its hosts.
//!
//! An image comes from its registry or from a manager. It is never sent from a worker, which could
//! otherwise choose the code that other hosts run.

use std::io;

use api::error::{Failure, told};
use futures_util::future::join_all;

use crate::host::{Host, StoredImage};
use crate::model::{Image, Service};

/// Pulls the reference `$1`, for the platform `$2` unless that is empty.
const PULL: &str = r#"docker pull -q ${2:+--platform "$2"} -- "$1" || exit"#;
/// Gives the pulled image the name `$3`, unless that name has a digest and so refers to it already.
const TAG: &str = r#"case $3 in *@*) ;; *) docker tag -- "$1" "$3"; esac"#;
const SAVE: &str = r#"exec docker save -- "$1""#;
const LOAD: &str = "exec docker load -q";
const ARCHITECTURE: &str = "exec docker version --format '{{.Server.Arch}}'";

/// Returns the image that a service is to run, or `None` if there is none. The first of `hosts` is
/// the local one.
pub(crate) async fn resolve(
    hosts: &[&Host],
    service: &Service,
    may_pull: bool,
    notice: &dyn Fn(&str),
) -> Result<Option<Image>, Failure> {
    let Some((local, others)) = hosts.split_first() else { return Ok(None) };
    let (name, platform) = (service.image.as_str(), service.platform.as_deref().unwrap_or(""));
    let mut stored = find(local, name).await?;
    if may_pull && should_pull(service, stored.as_ref()) {
        // The containerd image store reports its image ID as a digest even for a local build, which
        // a pull would replace. Such an image is from the registry only if that has the digest.
        if service.pull_policy.as_deref() != Some("always")
            && let Some(stored) = &stored
            && let Some(digest) = registry_digest(service, stored)
            && digest.ends_with(&stored.id)
            && local.shell.run(&[PULL], &[digest, platform], &[]).await.is_err()
        {
            notice(&format!("no registry provides {name}, so the one on {} is used", local.name));
            return Ok(Some(Image { digest: None, ..describe(service, local, stored) }));
        }
        match local.shell.run(&[PULL], &[name, platform], &[]).await {
            Ok(_) => stored = find(local, name).await?,
            Err(error) => notice(&format!("cannot pull {name} on {}: {error}", local.name)),
        }
    }
    if let Some(stored) = stored {
        return Ok(Some(describe(service, local, &stored)));
    }
    let image = find_elsewhere(others, service).await?;
    if let Some(Image { source, .. }) = &image {
        notice(&format!("{} has no image {name}, so the one on {source} is used", local.name));
    }
    Ok(image)
}

/// Makes the image's name refer to that image on `to`. A host that cannot pull it, for example
/// without credentials for the registry, receives it from `from`.
pub(crate) async fn deliver(image: &Image, from: &Host, to: &Host) -> Result<(), Failure> {
    let _receiving = to.receiving.lock().await;
    if has(to, image).await? {
        return Ok(());
    }
    let name = image.name.as_str();
    let mut failure = Failure::new(format!("cannot get the image {name} to {}", to.name));
    if let Some(digest) = &image.digest {
        match to.shell.run(&[PULL, TAG], &[digest, &image.platform, name], &[]).await {
            Ok(_) => return Ok(()),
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
        let hint = "build or load the image on this host, or push it to a registry";
        return Err(failure.because_of(cause).hint(hint));
    }
    if let Some(cause) = wrong_architecture(image, from, to).await? {
        let hint = "push a multi-platform image to a registry, or constrain node.platform.arch";
        return Err(failure.because_of(cause).hint(hint));
    }
    match send(name, from, to).await {
        Ok(()) if has(to, image).await? => Ok(()),
        Ok(()) => Err(failure.because_of("the image has changed").hint("run this command again")),
        Err(error) => Err(failure.because(&error).hint("check Docker's free space on both hosts")),
    }
}

async fn find(host: &Host, name: &str) -> Result<Option<StoredImage>, Failure> {
    Ok(host.images(&[name]).await?.pop())
}

async fn has(host: &Host, image: &Image) -> Result<bool, Failure> {
    Ok(find(host, &image.name).await?.is_some_and(|stored| stored.identity == image.identity))
}

/// Returns the newest copy on a manager, or else the newest on a worker. A worker's copy can run
/// only on hosts that already have it, so an image that can be built is built instead.
async fn find_elsewhere(hosts: &[&Host], service: &Service) -> Result<Option<Image>, Failure> {
    let found = join_all(hosts.iter().map(|host| find(host, &service.image))).await;
    let mut copies = Vec::new();
    for (host, stored) in hosts.iter().zip(found) {
        copies.extend(stored?.map(|stored| (host, stored)));
    }
    copies.retain(|(host, _)| host.is_manager || !service.has_build);
    let best = copies.iter().max_by_key(|(host, stored)| (host.is_manager, &stored.created));
    Ok(best.map(|(host, stored)| describe(service, host, stored)))
}

fn describe(service: &Service, host: &Host, stored: &StoredImage) -> Image {
    Image {
        name: service.image.clone(),
        identity: stored.identity.clone(),
        volumes: stored.volumes.clone(),
        digest: registry_digest(service, stored).filter(|_| host.is_manager).map(str::to_owned),
        platform: service.platform.clone().unwrap_or_default(),
        source: host.name.clone(),
    }
}

/// Explains why `to` cannot run the image. A stated platform is accepted, since it may be emulated.
async fn wrong_architecture(
    image: &Image,
    from: &Host,
    to: &Host,
) -> Result<Option<String>, Failure> {
    let built = find(from, &image.name).await?.unwrap_or_default().architecture;
    let needed = to.shell.query(&[ARCHITECTURE], &[]).await.map_err(to.cannot("use Docker"))?;
    let needed = told(needed.trim());
    let differs = image.platform.is_empty() && !built.is_empty() && built != needed;
    Ok(differs.then(|| format!("the image is for {built}, but the host is {needed}")))
}

async fn send(name: &str, from: &Host, to: &Host) -> io::Result<()> {
    // A host receives one image at a time, so taking its session first cannot cause a deadlock.
    let load = to.shell.spawn(&[LOAD], &[]).await?;
    let mut save = from.shell.spawn(&[SAVE], &[name]).await?;
    let loaded = load.finish(&mut save.output).await;
    // If the archive has ended, an error of the sender is the cause of the receiver's.
    if save.line().await?.is_none() {
        save.wait().await?;
    }
    loaded.map(drop)
}

fn uses_registry(service: &Service) -> bool {
    !service.has_build && service.pull_policy.as_deref() != Some("never")
}

/// Whether to ask the registry for the image. As in Swarm, a tag that has moved is followed. An
/// image that was built or tagged here is kept.
fn should_pull(service: &Service, stored: Option<&StoredImage>) -> bool {
    uses_registry(service)
        && stored.is_none_or(|stored| match service.pull_policy.as_deref() {
            Some("always") => true,
            Some("missing" | "if_not_present") => false,
            _ => !service.image.contains('@') && registry_digest(service, stored).is_some(),
        })
}

/// Returns the reference with which other hosts can pull exactly this image.
fn registry_digest<'a>(service: &'a Service, stored: &'a StoredImage) -> Option<&'a str> {
    let mut references = std::iter::once(&service.image).chain(&stored.digests);
    let own = repository(&service.image);
    let digest = references.find(|name| name.contains('@') && repository(name) == own);
    digest.filter(|_| uses_registry(service)).map(String::as_str)
}

/// Returns a reference without its tag and digest, in the short form that Docker reports.
fn repository(reference: &str) -> &str {
    let name = reference.split_once('@').map_or(reference, |(name, _)| name);
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = tagged.map_or(name, |(name, _)| name);
    let defaults = ["index.docker.io/", "docker.io/", "library/"];
    defaults.into_iter().fold(name, |name, prefix| name.strip_prefix(prefix).unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_image_from_its_own_repository_is_pulled_again() {
        for (image, policy, digest, expected) in [
            ("docker.io/library/nginx:1", None, "nginx@sha256:1", true),
            ("registry:5000/web", None, "registry:5000/web@sha256:1", true),
            ("registry:5000/web", None, "registry:5000/base@sha256:1", false),
            ("web", Some("always"), "nginx@sha256:1", true),
            ("nginx:1@sha256:1", None, "nginx@sha256:1", false),
            ("nginx", Some("missing"), "nginx@sha256:1", false),
            ("nginx", Some("never"), "nginx@sha256:1", false),
        ] {
            let pull_policy = policy.map(str::to_owned);
            let service = Service { image: image.into(), pull_policy, ..Service::default() };
            let stored = StoredImage { digests: vec![digest.into()], ..StoredImage::default() };
            assert_eq!(should_pull(&service, Some(&stored)), expected, "{image} {policy:?}");
            assert_eq!(should_pull(&service, None), policy != Some("never"));
        }
    }
}
