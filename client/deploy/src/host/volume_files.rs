//! Reads which files a volume has, and which an image puts into a new one. Docker sends them as a
//! tar archive, which may come from an untrusted worker.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use ring::digest::{Context, SHA256};
use tar::{EntryType, Header, PaxExtensions};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::Host;
use super::operation::HostOperation;
use super::shell::within;
use crate::model::{Fingerprint, VolumeFiles};
use crate::supervisor::with_progress;

const BLOCK_BYTES: u64 = 512;
const TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// A prune can remove the container that a read uses.
const ATTEMPTS: usize = 3;
const MAX_IMAGE_BYTES: u64 = 1 << 40;
const MAX_EXTENSION_BYTES: u64 = 1 << 20;
/// The limit of the memory for one listing.
const MAX_LISTING_BYTES: usize = 256 << 20;

impl Host {
    /// The files with which `image` fills a new volume at `target`.
    pub(crate) async fn image_files(
        &self,
        image: &str,
        platform: Option<&str>,
        target: &str,
    ) -> Result<VolumeFiles, Failure> {
        let read = HostOperation::ReadVolumeFiles {
            image: Some(image.to_owned()),
            platform: platform.map(str::to_owned),
            mount: format!("type=volume,{}", csv_field("target", target)),
            path: target.to_owned(),
            limit_bytes: MAX_IMAGE_BYTES,
        };
        let action = format!("read {} in an image", escape_untrusted(target));
        self.read_files(&read, MAX_IMAGE_BYTES).await.map_err(self.cannot(&action))
    }

    /// The files of a volume. The listing is incomplete if the volume is much larger than an
    /// archive of `expected_bytes`.
    pub(crate) async fn volume_files(
        &self,
        volume: &str,
        expected_bytes: u64,
    ) -> Result<VolumeFiles, Failure> {
        let limit_bytes = expected_bytes.saturating_mul(2).saturating_add(16 << 20);
        let source = csv_field("source", volume);
        let read = HostOperation::ReadVolumeFiles {
            image: None,
            platform: None,
            mount: format!("type=volume,{source},target=/volume,readonly,volume-nocopy"),
            path: "/volume".to_owned(),
            limit_bytes,
        };
        let action = format!("read volume {}", escape_untrusted(volume));
        self.read_files(&read, limit_bytes).await.map_err(self.cannot(&action))
    }

    async fn read_files(&self, read: &HostOperation, limit_bytes: u64) -> io::Result<VolumeFiles> {
        let attempt = async || {
            let mut process = self.shell.open(read).await?;
            let mut archive = (&mut process.output).take(limit_bytes);
            let mut files = VolumeFiles::default();
            let parsed = parse(&mut archive, &mut files.by_path).await;
            files.archive_bytes = limit_bytes - archive.limit();
            files.is_complete = parsed.is_ok();
            let exited = process.wait().await;
            if files.archive_bytes < limit_bytes {
                exited.and(parsed)?;
            }
            Ok(files)
        };
        let mut attempts = 1..ATTEMPTS;
        loop {
            let work = self.shell.repeat(async || within(TIMEOUT, attempt()).await);
            match Box::pin(with_progress(|| self.shell.describe(read), work)).await {
                Err(error)
                    if error.kind() != io::ErrorKind::TimedOut && attempts.next().is_some() => {}
                result => return result,
            }
        }
    }
}

/// An option of `--mount`, whose value may contain commas and quotes.
fn csv_field(key: &str, value: &str) -> String {
    format!("\"{key}={}\"", value.replace('"', "\"\""))
}

/// What an extension header says about the next entry.
#[derive(Default)]
struct Overrides {
    path: Option<PathBuf>,
    link: Option<PathBuf>,
    size: Option<u64>,
}

impl Overrides {
    fn parse(records: &[u8]) -> io::Result<Self> {
        let mut overrides = Self::default();
        for record in PaxExtensions::new(records) {
            let record = record?;
            match record.key_bytes() {
                b"path" => overrides.path = Some(path(record.value_bytes())),
                b"linkpath" => overrides.link = Some(path(record.value_bytes())),
                b"size" => overrides.size = record.value().ok().and_then(|size| size.parse().ok()),
                _ => {}
            }
        }
        Ok(overrides)
    }
}

fn path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

/// Adds the files and links of an archive, whose first entry is the directory that has them.
async fn parse(
    archive: &mut (impl AsyncRead + Unpin),
    files: &mut BTreeMap<PathBuf, Fingerprint>,
) -> io::Result<()> {
    let mut root: Option<PathBuf> = None;
    let mut overrides = Overrides::default();
    let mut listing_bytes = 0;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let mut header = Header::new_old();
        archive.read_exact(header.as_mut_bytes()).await?;
        if header.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(());
        }
        let Overrides { path: long_path, link, size } = std::mem::take(&mut overrides);
        let size = size.map_or_else(|| header.entry_size(), Ok)?;
        let kind = header.entry_type();
        if kind == EntryType::XHeader {
            let mut records = Vec::new();
            let limit = size.min(MAX_EXTENSION_BYTES);
            read_data(archive, limit, &mut buffer, |part| records.extend(part)).await?;
            overrides = Overrides::parse(&records)?;
            continue;
        }
        let mut content = Context::new(&SHA256);
        read_data(archive, size, &mut buffer, |part| content.update(part)).await?;

        let name = long_path.unwrap_or_else(|| path(&header.path_bytes()));
        let link = link.unwrap_or_else(|| path(&header.link_name_bytes().unwrap_or_default()));
        let root = root.get_or_insert_with(|| name.clone());
        let relative = |name: &Path| name.strip_prefix(&*root).unwrap_or(name).to_owned();
        let fingerprint = match kind {
            EntryType::Regular => Fingerprint::File {
                sha256: content.finish().as_ref().to_vec(),
                is_executable: header.mode()? & 0o100 != 0,
            },
            EntryType::Symlink => Fingerprint::Link(link.clone()),
            EntryType::Link => {
                files.get(&relative(&link)).cloned().unwrap_or(Fingerprint::Link(link.clone()))
            }
            _ => continue,
        };
        listing_bytes += name.as_os_str().len() + link.as_os_str().len() + 128;
        if listing_bytes > MAX_LISTING_BYTES {
            return Err(io::Error::other("it has too many files"));
        }
        files.insert(relative(&name), fingerprint);
    }
}

/// Passes the data of an entry to `consume`, and skips its padding.
async fn read_data(
    archive: &mut (impl AsyncRead + Unpin),
    size: u64,
    buffer: &mut [u8],
    mut consume: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut left = size;
    while left > 0 {
        let length = left.min(buffer.len() as u64) as usize;
        archive.read_exact(&mut buffer[..length]).await?;
        consume(&buffer[..length]);
        left -= length as u64;
    }
    let padding = (BLOCK_BYTES - size % BLOCK_BYTES) % BLOCK_BYTES;
    archive.read_exact(&mut buffer[..padding as usize]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn long_names_and_links_are_listed_and_a_cut_archive_fails() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let at = |name: &str| directory.path().join(name);
        let long = "n".repeat(200);
        fs::create_dir(at("empty"))?;
        fs::write(at(&long), "one")?;
        fs::hard_link(at(&long), at("twin"))?;
        fs::write(at("other"), "two")?;
        std::os::unix::fs::symlink("other", at("link"))?;
        let mut tar = Command::new("tar");
        let archive = tar.args(["--format=pax", "-c", "."]).current_dir(at("")).output()?.stdout;

        let mut files = BTreeMap::new();
        parse(&mut &archive[..], &mut files).await?;
        assert!(files.keys().eq(["link", &long, "other", "twin"].map(Path::new)), "{files:?}");
        assert_eq!(files[Path::new("twin")], files[Path::new(&long)]);
        assert_ne!(files[Path::new("twin")], files[Path::new("other")]);
        assert_eq!(files[Path::new("link")], Fingerprint::Link("other".into()));
        assert!(parse(&mut &archive[..2048], &mut files).await.is_err());
        Ok(())
    }
}
