//! Compares image references, such as `registry:5000/web:1` and `web@sha256:HEX`.

use crate::host::StoredImage;
use crate::model::includes_digest;

pub(super) const DOCKER_HUB: &str = "docker.io";

/// Returns the host and port of a reference's registry.
pub(crate) fn registry(reference: &str) -> &str {
    let marks_host = |c: char| matches!(c, '.' | ':' | 'A'..='Z');
    match reference.split_once('/') {
        Some(("index.docker.io", _)) => DOCKER_HUB,
        Some((host, _)) if host == "localhost" || host.contains(marks_host) => host,
        _ => DOCKER_HUB,
    }
}

/// Returns what selects the image in its repository, such as `latest` or `sha256:HEX`.
pub(super) fn tag_or_digest(reference: &str) -> &str {
    let tagged = reference.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    reference.split_once('@').or(tagged).map_or("latest", |(_, selector)| selector)
}

/// Adds `latest` to a name without a tag, which `docker save` takes for the whole repository.
pub(super) fn with_tag(reference: &str) -> String {
    let is_id = reference.len() >= 12 && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
    let has_selector = reference.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if is_id || has_selector { reference.to_owned() } else { format!("{reference}:latest") }
}

/// Returns a reference without its tag and digest, in the short form that Docker reports.
pub(crate) fn repository(reference: &str) -> &str {
    let name = reference.split_once('@').map_or(reference, |(name, _)| name);
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let name = tagged.map_or(name, |(name, _)| name);
    let defaults = ["index.docker.io/", "docker.io/", "library/"];
    defaults.into_iter().fold(name, |name, prefix| name.strip_prefix(prefix).unwrap_or(name))
}

/// Returns the reference by digest that a copy of the image `name` has in its own repository.
pub(super) fn own_digest<'a>(name: &'a str, stored: &'a StoredImage) -> Option<&'a str> {
    let mut references = std::iter::once(name).chain(stored.digests.iter().map(String::as_str));
    references.find(|other| other.contains('@') && repository(other) == repository(name))
}

/// As [`own_digest`], if the digest proves that the image was pulled. The containerd image store
/// reports each image's ID as a digest, even for a local build.
pub(super) fn pulled_digest<'a>(name: &'a str, stored: &'a StoredImage) -> Option<&'a str> {
    own_digest(name, stored).filter(|digest| !digest.ends_with(&stored.id))
}

/// Whether `stored` is the image with the reference `REPOSITORY@sha256:HEX`, on any platform.
pub(super) fn has_digest(stored: &StoredImage, reference: Option<&str>) -> bool {
    includes_digest(&stored.digests, reference)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bare_name_gets_a_tag() {
        for name in ["app", "db", "registry:5000/team/app"] {
            assert_eq!(with_tag(name), format!("{name}:latest"));
        }
        for reference in ["app:1", "app@sha256:1", "sha256:1", "0123456789ab"] {
            assert_eq!(with_tag(reference), reference);
        }
    }

    #[test]
    fn only_a_digest_of_the_own_repository_that_is_not_the_id_proves_a_pull() {
        for (name, digest, is_own, is_pulled) in [
            ("docker.io/library/nginx:1", "nginx@sha256:1", true, true),
            ("registry:5000/web", "registry:5000/web@sha256:1", true, true),
            ("registry:5000/web", "registry:5000/base@sha256:1", false, false),
            ("registry:5000/web", "registry:5000/web@sha256:2", true, false),
        ] {
            let (id, digests) = ("sha256:2".into(), vec![digest.into()]);
            let stored = StoredImage { id, digests, ..StoredImage::default() };
            assert_eq!(own_digest(name, &stored).is_some(), is_own, "{name} {digest}");
            assert_eq!(pulled_digest(name, &stored).is_some(), is_pulled, "{name} {digest}");
        }
    }
}
