//! Finds the secrets that a later release has replaced through `--secrets-dir`. Like stored ones,
//! they are external to a stack's files, and an old value may have been revoked or leaked.

use std::path::Path;

use super::format::Manifest;
use crate::model::StoreKey;
use crate::project::clean;
use crate::view::{self, Settings};

/// A secret of a release, for which a later release has another value.
pub(crate) struct RotatedSecret {
    pub(crate) name: String,
    pub(super) service: String,
    pub(super) target: String,
    /// The digest of the later value.
    pub(super) blob: String,
}

/// A secret that a service mounts from a file or from the store.
struct SecretMount<'a> {
    service: &'a str,
    target: String,
    /// Its key in the document.
    key: &'a str,
    /// The name of its file. That is also the name of an external secret.
    name: &'a str,
    is_stored: bool,
    is_from_secrets_dir: bool,
    blob: &'a String,
}

/// The secrets of `old` that are external in `later`, and have another value there. It leaves out
/// those that `old` takes from the store.
pub(crate) fn rotated_secrets(old: &Manifest, later: &Manifest) -> Vec<RotatedSecret> {
    let mut externals = secret_mounts(later);
    externals.retain(|mount| mount.is_stored || mount.is_from_secrets_dir);
    let mut rotated = Vec::new();
    for mount in secret_mounts(old).into_iter().filter(|mount| !mount.is_stored) {
        let namesakes = externals
            .iter()
            .filter(|external| external.key == mount.key && external.name == mount.name);
        // After a deployment of single services, the others still have the earlier value.
        let current = namesakes.max_by_key(|external| external.service == mount.service);
        if let Some(current) = current.filter(|current| current.blob != mount.blob) {
            rotated.push(RotatedSecret {
                name: mount.name.to_owned(),
                service: mount.service.to_owned(),
                target: mount.target,
                blob: current.blob.clone(),
            });
        }
    }
    rotated
}

fn secret_mounts(release: &Manifest) -> Vec<SecretMount<'_>> {
    let mut mounts = Vec::new();
    for (service, saved) in &release.services {
        let Settings { secrets, .. } = view::read(&release.config["services"][service]);
        for secret in secrets {
            let target = Path::new("/run/secrets").join(secret.target.unwrap_or(secret.source));
            let target = clean(&target.to_string_lossy());
            if let Some(file) = release.document.file("secrets", secret.source)
                && let Some(blob) = saved.files.blob_at(&target)
            {
                mounts.push(SecretMount {
                    service,
                    target,
                    key: secret.source,
                    name: file.rsplit('/').next().unwrap_or(file),
                    is_stored: StoreKey::for_placeholder(Path::new(file)).is_some(),
                    is_from_secrets_dir: release.document.is_from_secrets_dir(secret.source),
                    blob,
                });
            }
        }
    }
    mounts
}
