//! Checks that the output of `docker save` has an image's content.
//!
//! In the containerd store, a pull skips the blob of a layer that is unpacked already. Such an image
//! runs, but `docker save` omits its layers and succeeds: <https://github.com/moby/moby/issues/49473>.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// An entry of `manifest.json`, which both of Docker's image stores write.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Image {
    config: PathBuf,
    layers: Option<Vec<PathBuf>>,
}

/// Whether the archive has an image, with its configuration and all its layers. It reads no layer.
pub(super) fn is_complete(archive: impl Read + Seek) -> io::Result<bool> {
    let mut paths = BTreeSet::new();
    let mut images: Option<Vec<Image>> = None;
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        if path == Path::new("manifest.json") {
            images = serde_json::from_reader(io::BufReader::new(entry))?;
        }
        paths.insert(path);
    }
    let images = images.unwrap_or_default();
    let has_content = |image: &Image| {
        paths.contains(&image.config)
            && image.layers.iter().flatten().all(|layer| paths.contains(layer))
    };
    Ok(!images.is_empty() && images.iter().all(has_content))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str =
        r#"[{"Config": "blobs/c", "RepoTags": null, "Layers": ["blobs/1", "blobs/2"]}]"#;

    fn check(manifest: &str, blobs: &[&str]) -> io::Result<bool> {
        let mut builder = tar::Builder::new(Vec::new());
        let files = blobs.iter().map(|path| (*path, "content"));
        for (path, text) in files.chain([("manifest.json", manifest)]) {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, path, text.as_bytes())?;
        }
        is_complete(io::Cursor::new(builder.into_inner()?))
    }

    #[test]
    fn an_archive_needs_every_file_that_its_manifest_names() -> io::Result<()> {
        assert!(check(MANIFEST, &["blobs/1", "blobs/2", "blobs/c"])?);
        assert!(!check(MANIFEST, &["blobs/1", "blobs/c"])?);
        assert!(!check(MANIFEST, &["blobs/1", "blobs/2"])?);
        assert!(!check("null", &[])?);
        Ok(())
    }
}
