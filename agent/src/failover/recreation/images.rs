//! Archives of the saved containers' images, because `docker system prune -a` deletes an image with
//! its last container. Only a running container would keep the image in Docker, and that costs
//! memory.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bollard::Docker;
use bollard::errors::Error;
use bollard::query_parameters::{ExportImageOptions, ImportImageOptions, InspectImageOptions};
use bytes::BytesMut;
use futures_util::{TryStreamExt as _, stream};
use tokio::fs::{self, DirBuilder, File, OpenOptions};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{info, warn};

use super::completeness::is_complete;
use crate::docker_engine::raw;
use crate::storage::space;

/// A directory with the output of `docker save` for each image ID.
#[derive(Clone)]
pub(super) struct Archives(pub(super) PathBuf);

impl Archives {
    pub(super) fn has(&self, image: &str) -> bool {
        self.path(image).exists()
    }

    pub(super) async fn save(
        &self,
        docker: &Docker,
        socket: &Path,
        image: &str,
    ) -> anyhow::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0).await?;
        // The typed client rejects the description of an image with missing blobs.
        let details = raw::get(socket, &format!("/images/{image}/json")).await?;
        let size = details["Size"].as_u64().unwrap_or(0);
        // Docker's classic image store first writes a copy of its own, often to the same disk.
        ensure!(space::has_room(&self.0, size.saturating_mul(2)), NO_ROOM);
        let partial = self.path(image).with_extension("partial");
        let exported = timeout(TIMEOUT, export(docker, image, &partial)).await;
        if !matches!(exported, Ok(Ok(()))) {
            let _ = fs::remove_file(&partial).await;
        }
        exported??;
        Ok(fs::rename(partial, self.path(image)).await?)
    }

    /// Loads the image into Docker, unless it is there. It gets no name, because its old name may
    /// have moved to a newer image.
    pub(super) async fn provide(&self, docker: &Docker, image: &str) -> anyhow::Result<()> {
        if !is_deleted(docker, image).await {
            return Ok(());
        }
        let file = File::open(self.path(image)).await;
        let file = file.context("its image was deleted, and has no archive")?;
        let chunks = stream::try_unfold(file, |mut file| async move {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            let length = file.read_buf(&mut chunk).await?;
            io::Result::Ok((length > 0).then(|| (chunk.freeze(), file)))
        });
        let options = ImportImageOptions { quiet: true, ..Default::default() };
        let patient = docker.clone().with_timeout(TIMEOUT);
        let loading = patient.import_image_stream(options, chunks, None).try_collect::<Vec<_>>();
        timeout(TIMEOUT, loading).await?.context("cannot load its image")?;
        ensure!(!is_deleted(docker, image).await, "its image is missing after it was loaded");
        info!(image, "loaded a deleted image from its archive");
        Ok(())
    }

    /// Deletes the archives that lack layers. Release 0.5.0 kept them.
    pub(super) fn discard_incomplete(&self) {
        self.delete_where(|path| {
            matches!(std::fs::File::open(path).and_then(is_complete), Ok(false))
        });
    }

    /// Deletes all other files than the archives of `images`.
    pub(super) fn retain<'a>(&self, images: impl Iterator<Item = &'a str>) {
        let wanted: BTreeSet<_> = images.map(|image| self.path(image)).collect();
        self.delete_where(|path| !wanted.contains(path));
    }

    fn delete_where(&self, is_match: impl Fn(&Path) -> bool) {
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        for path in files.map(|file| file.path()).filter(|path| is_match(path)) {
            if let Err(error) = std::fs::remove_file(&path) {
                warn!(path = %path.display(), %error, "cannot delete an image's archive");
            }
        }
    }

    fn path(&self, image: &str) -> PathBuf {
        self.0.join(format!("{}.tar", image.trim_start_matches("sha256:")))
    }
}

/// Any other error than 404 says nothing about the image, so the next request reports it.
async fn is_deleted(docker: &Docker, image: &str) -> bool {
    let inspected = docker.inspect_image(image, None::<InspectImageOptions>).await;
    matches!(inspected, Err(Error::DockerResponseServerError { status_code: 404, .. }))
}

async fn export(docker: &Docker, image: &str, path: &Path) -> anyhow::Result<()> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(path).await?;
    let mut file = BufWriter::with_capacity(CHUNK_BYTES, file);
    let patient = docker.clone().with_timeout(TIMEOUT);
    let mut chunks = pin!(patient.export_image(image, None::<ExportImageOptions>));
    let mut last_byte = None;
    while let Some(chunk) = chunks.try_next().await? {
        ensure!(space::has_room(path, 0), NO_ROOM);
        file.write_all(&chunk).await?;
        last_byte = chunk.last().copied().or(last_byte);
    }
    // A tar file ends with zeros, and Docker appends a late error as JSON.
    ensure!(last_byte == Some(0), "Docker has not exported all of the image");
    file.flush().await?;
    let written = File::open(path).await?.into_std().await;
    ensure!(spawn_blocking(move || is_complete(written)).await??, LACKS_LAYERS);
    Ok(file.get_ref().sync_all().await?)
}

const NO_ROOM: &str = "the data directory has too little free space";
const LACKS_LAYERS: &str = "Docker's image store lacks the blobs of some layers; load a complete \
    archive of the image with `docker load`";
const CHUNK_BYTES: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[cfg(test)]
mod tests {
    use super::super::completeness::tests::archive;
    use super::*;

    #[test]
    fn only_an_archive_that_is_known_to_lack_layers_is_discarded() -> io::Result<()> {
        let directory = tempfile::Builder::new().prefix("ovt-").tempdir()?;
        let archives = Archives(directory.path().to_owned());
        let files = [("blobs/c", "{}"), ("blobs/1", "a"), ("blobs/2", "b")];
        std::fs::write(archives.path("complete"), archive(&files)?)?;
        std::fs::write(archives.path("incomplete"), archive(&files[..2])?)?;
        std::fs::write(archives.path("unreadable"), "no tar file")?;
        archives.discard_incomplete();
        assert!(archives.has("complete") && archives.has("unreadable"));
        assert!(!archives.has("incomplete"));
        Ok(())
    }
}
