//! The images that a host has, and which of them a deployment brought there.
//!
//! Docker does not record who pulled or loaded an image. Each host therefore has one file for each
//! image that was new to it when it was delivered. The file lists the names that deliveries gave
//! the image, so any other name is the user's.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, told};

use super::reference::{repository, tag_or_digest};
use crate::host::{Host, StoredImage};

/// Prints the ID, size and name of each image, once for each of its names.
pub(crate) const LIST: &str =
    "exec docker images --all --no-trunc --format '{{.ID}} {{.Size}} {{.Repository}}:{{.Tag}}'";

/// Adds the name `$3` to the record of the image `$2` in the directory `$1`. The record is created
/// only if `$4` is `true`.
pub(crate) const RECORD_DELIVERY: &str = r#"
umask 077
[ "$4" = true ] || [ -f "$1/$2" ] || exit 0
grep -qsxF -e "$3" "$1/$2" || { mkdir -p -- "$1" && printf '%s\n' "$3" >>"$1/$2"; }"#;

/// The images of a host by ID.
#[derive(Debug, Default)]
pub(crate) struct Stock(pub(crate) BTreeMap<String, ListedImage>);

/// An image as `docker images` shows it.
#[derive(Debug, Default)]
pub(crate) struct ListedImage {
    pub(crate) tags: BTreeSet<String>,
    /// The size with its unit, including the layers that other images share.
    pub(crate) size: String,
}

impl Stock {
    pub(crate) async fn read(host: &Host) -> Result<Self, Failure> {
        let output = host.shell.query(&[LIST], &[]).await;
        Ok(Self::parse(&output.map_err(host.cannot("list images"))?))
    }

    pub(super) fn parse(output: &str) -> Self {
        let mut stock = Self::default();
        for line in output.lines() {
            let [id, size, tag] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
            if is_image_id(id) {
                let image = stock.0.entry(id.to_owned()).or_default();
                image.size = told(size);
                image.tags.extend((!tag.ends_with("<none>")).then(|| told(tag)));
            }
        }
        stock
    }

    pub(super) fn tags(&self) -> impl Iterator<Item = &str> {
        self.0.values().flat_map(|image| &image.tags).map(String::as_str)
    }

    /// Records that `stored` was delivered as `name` after this stock was read.
    pub(super) async fn record_delivery(&self, host: &Host, stored: &StoredImage, name: &str) {
        let name = format!("{}:{}", repository(name), tag_or_digest(name));
        let before = self.0.get(&stored.id);
        if !is_image_id(&stored.id) || before.is_some_and(|image| image.tags.contains(&name)) {
            return;
        }
        let (directory, is_new) = (records_directory(host), before.is_none().to_string());
        let arguments = [&*directory, &stored.id, &name, &is_new];
        // Without the record, the image counts as the user's and is never pruned.
        let _ = host.shell.query(&[RECORD_DELIVERY], &arguments).await;
    }
}

pub(super) fn records_directory(host: &Host) -> String {
    format!("{}/.delivered", host.state_directory())
}

pub(super) fn is_image_id(text: &str) -> bool {
    let hash = text.strip_prefix("sha256:").unwrap_or_default();
    hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
}
