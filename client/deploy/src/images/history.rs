//! Where a host's copy of an image came from, and which images the containers run.
//!
//! Docker does not always know whether a copy is from a registry. A copy that arrived over SSH has
//! no digest in the classic image store, and a local build has one in the containerd store. Each
//! host therefore has one file for each image name, with the last registry image that it got.

use std::cmp::Reverse;
use std::io;

use api::error::Failure;

use super::reference::{has_digest, pulled_digest};
use crate::host::operation::HostOperation;
use crate::host::script::strings;
use crate::host::shell::Shell;
use crate::host::{Host, StoredImage};
use crate::model::{Container, Image, digest};

/// An image that containers were created from.
pub(super) struct Deployed<'a> {
    pub(super) host: &'a Host,
    pub(super) stored: StoredImage,
    /// The Unix time at which the newest of these containers was created.
    pub(super) since: Option<i64>,
}

impl Deployed<'_> {
    /// Whether this is the same image as `stored`, whose registry reference is `digest`.
    pub(super) fn is(&self, stored: &StoredImage, digest: Option<&str>) -> bool {
        self.stored.identity == stored.identity || has_digest(&self.stored, digest)
    }

    /// Whether `stored` is a later build than this image.
    pub(super) fn is_older_than(&self, stored: &StoredImage) -> bool {
        build_time(&self.stored) < build_time(stored)
    }

    /// Whether `stored` seems to predate this deployment: it is not a later build, and it has not
    /// been `tagged` since, as for a manual rollback.
    pub(super) fn supersedes(&self, stored: &StoredImage, tagged: Option<i64>) -> bool {
        !self.is_older_than(stored) && tagged < self.since
    }
}

/// Returns the Unix time at which an image was built.
pub(super) fn build_time(stored: &StoredImage) -> Option<i64> {
    unix_time(&stored.created)
}

/// Returns the Unix time of [`HostOperation::ReadTagTime`].
pub(super) async fn tag_time(shell: &Shell, stored: &StoredImage) -> io::Result<Option<i64>> {
    let tagged = shell.query(&HostOperation::ReadTagTime { image: stored.id.clone() }).await?;
    Ok(unix_time(tagged.trim().trim_matches('"')))
}

/// Returns the images of those `containers` that were created from `name`, latest deployment first.
pub(super) async fn deployed<'a>(
    hosts: &[&'a Host],
    containers: &[&Container],
    name: &str,
) -> Result<Vec<Deployed<'a>>, Failure> {
    let found = hosts.iter().map(|host| deployed_on(host, containers, name));
    let found = futures_util::future::try_join_all(found).await?;
    let mut deployed: Vec<_> = found.into_iter().flatten().collect();
    deployed.sort_by_key(|image| Reverse(image.since));
    Ok(deployed)
}

async fn deployed_on<'a>(
    host: &'a Host,
    containers: &[&Container],
    name: &str,
) -> Result<Vec<Deployed<'a>>, Failure> {
    let here = containers.iter().filter(|container| container.node == host.name);
    let ids: Vec<_> = here.map(|container| container.id.as_str()).collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let output = host.shell.query(&HostOperation::ListContainerImages { ids: strings(&ids) }).await;
    let output = output.map_err(host.cannot("inspect containers"))?;
    let mut times = Vec::new();
    let mut images = Vec::new();
    for line in output.lines().take(ids.len()) {
        if let [created, image, used] = line.split(' ').collect::<Vec<_>>()[..]
            && used == name
        {
            times.push((image, unix_time(created)));
            images.push(image);
        }
    }
    images.sort_unstable();
    images.dedup();
    let deployed = host.images(&images).await?.into_iter().map(|stored| {
        let own = times.iter().filter(|(image, _)| *image == stored.id);
        Deployed { host, since: own.filter_map(|(_, time)| *time).max(), stored }
    });
    Ok(deployed.collect())
}

/// Records that the host's copy of `image` is from its registry.
pub(super) async fn record(host: &Host, image: &Image) {
    let Some(reference) = &image.digest else { return };
    let [directory, file] = place(host, &image.name);
    let line = format!("{} {reference}", image.identity);
    // Without the record, a later run keeps the copy and says so.
    let _ = host.shell.query(&HostOperation::WriteImageOrigin { directory, file, line }).await;
}

/// Returns the registry's reference of a host's copy of `name`, if the copy is known to be from
/// there.
pub(super) async fn known_digest(
    host: &Host,
    name: &str,
    stored: &StoredImage,
) -> Result<Option<String>, Failure> {
    if let Some(digest) = pulled_digest(name, stored) {
        return Ok(Some(digest.to_owned()));
    }
    let [directory, file] = place(host, name);
    let record = host.shell.query(&HostOperation::ReadImageOrigin { directory, file }).await;
    let record = record.map_err(host.cannot("read the origin of an image"))?;
    let record = record.trim().split_once(' ').filter(|(identity, _)| *identity == stored.identity);
    Ok(record.map(|(_, reference)| reference.to_owned()))
}

/// Returns the directory and the file name of a record.
fn place(host: &Host, name: &str) -> [String; 2] {
    [format!("{}/.images", host.state_directory()), digest(&[name.as_bytes()])]
}

/// Parses a time in RFC 3339 format, which Docker prints with any offset.
fn unix_time(text: &str) -> Option<i64> {
    let number = |from: usize, to: usize| text.get(from..to)?.parse::<i64>().ok();
    let year = number(0, 4)?;
    let month = number(5, 7)?;
    let day = number(8, 10)?;
    // In a year that starts in March, the leap day comes last.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 + day;
    let seconds = number(11, 13)? * 3600 + number(14, 16)? * 60 + number(17, 19)?;
    let end = text.len();
    let offset = match text.as_bytes()[end - 6] {
        b'+' => number(end - 5, end - 3)? * 60 + number(end - 2, end)?,
        b'-' => -(number(end - 5, end - 3)? * 60 + number(end - 2, end)?),
        _ => 0,
    };
    Some((days - 719_469) * 86_400 + seconds - offset * 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_compared_across_offsets() {
        assert_eq!(unix_time("1970-01-01T00:00:00Z"), Some(0));
        for text in [
            "2024-02-29T23:30:00.123456789Z",
            "2024-03-01T05:00:00+05:30",
            "2024-02-29T15:30:00.5-08:00",
        ] {
            assert_eq!(unix_time(text), Some(1_709_249_400), "{text}");
        }
        assert!(unix_time("0001-01-01T00:00:00Z").is_some_and(|never| never < 0));
        assert_eq!(unix_time("null"), None);
    }
}
