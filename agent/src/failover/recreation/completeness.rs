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

/// An OCI manifest among the blobs. The containerd store lists only the host's own platform in
/// `manifest.json`, even if the image was pulled for another one.
#[derive(Deserialize)]
struct Manifest {
    config: Descriptor,
    layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: String,
}

impl Manifest {
    /// `None` for an attestation, whose layers are no file systems.
    fn image(&self) -> Option<Image> {
        let layers = self.layers.iter().map(Descriptor::path).collect();
        let is_image = self.layers.iter().all(|layer| layer.media_type.contains(".tar"));
        is_image.then(|| Image { config: self.config.path(), layers: Some(layers) })
    }
}

impl Descriptor {
    fn path(&self) -> PathBuf {
        Path::new("blobs").join(self.digest.replace(':', "/"))
    }
}

/// Whether the archive has an image of any platform, with its configuration and all its layers. It
/// reads only the start of a layer.
pub(super) fn is_complete(archive: impl Read + Seek) -> io::Result<bool> {
    let mut paths = BTreeSet::new();
    let mut images = Vec::new();
    for entry in tar::Archive::new(archive).entries_with_seek()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        let content = io::BufReader::new(entry.take(MAX_MANIFEST_BYTES));
        if path == Path::new("manifest.json") {
            let listed: Option<Vec<Image>> = serde_json::from_reader(content)?;
            images.extend(listed.unwrap_or_default());
        } else {
            match serde_json::from_reader::<_, Manifest>(content) {
                Ok(manifest) => images.extend(manifest.image()),
                Err(error) if error.is_io() => return Err(error.into()),
                // Most blobs are no manifests.
                Err(_) => {}
            }
        }
        paths.insert(path);
    }
    let has_content = |image: &Image| {
        paths.contains(&image.config)
            && image.layers.iter().flatten().all(|layer| paths.contains(layer))
    };
    Ok(images.iter().any(has_content))
}

const MAX_MANIFEST_BYTES: u64 = 4 << 20;

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// An archive with these files, whose `manifest.json` names `blobs/c`, `blobs/1` and `blobs/2`.
    pub(crate) fn archive(files: &[(&str, &str)]) -> io::Result<Vec<u8>> {
        let manifest =
            r#"[{"Config": "blobs/c", "RepoTags": null, "Layers": ["blobs/1", "blobs/2"]}]"#;
        let mut builder = tar::Builder::new(Vec::new());
        for (path, text) in files.iter().chain(&[("manifest.json", manifest)]) {
            let mut header = tar::Header::new_ustar();
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, path, text.as_bytes())?;
        }
        builder.into_inner()
    }

    fn check(files: &[(&str, &str)]) -> io::Result<bool> {
        is_complete(io::Cursor::new(archive(files)?))
    }

    #[test]
    fn an_archive_needs_every_file_that_its_manifest_names() -> io::Result<()> {
        assert!(check(&[("blobs/1", "a"), ("blobs/2", "b"), ("blobs/c", "{}")])?);
        assert!(!check(&[("blobs/1", "a"), ("blobs/c", "{}")])?);
        assert!(!check(&[("blobs/1", "a"), ("blobs/2", "b")])?);
        Ok(())
    }

    #[test]
    fn an_image_of_another_platform_is_complete_but_an_attestation_is_not() -> io::Result<()> {
        for (media_type, is_image) in [
            ("application/vnd.oci.image.layer.v1.tar+gzip", true),
            ("application/vnd.docker.image.rootfs.diff.tar.gzip", true),
            ("application/vnd.in-toto+json", false),
        ] {
            let manifest = serde_json::json!({
                "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": "sha256:c"},
                "layers": [{"mediaType": media_type, "digest": "sha256:1"}],
            });
            let manifest = manifest.to_string();
            let files =
                [("blobs/sha256/m", &*manifest), ("blobs/sha256/c", "{}"), ("blobs/sha256/1", "a")];
            assert_eq!(check(&files)?, is_image, "{media_type}");
            assert!(!check(&files[..2])?, "{media_type}");
        }
        Ok(())
    }
}
