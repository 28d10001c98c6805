//! The images that a host has, and which of them a deployment brought there.
//!
//! Docker does not record who pulled or loaded an image. Each host therefore has one file for each
//! image that was new to it when it was delivered. The file lists the names that deliveries gave
//! the image, so any other name is the user's.

use std::collections::{BTreeMap, BTreeSet};

use api::error::{Failure, escape_untrusted};

use super::reference::{repository, tag_or_digest};
use crate::host::operation::HostOperation;
use crate::host::{Host, StoredImage};

/// The images of a host by ID.
#[derive(Debug, Default)]
pub(crate) struct ImageList(pub(crate) BTreeMap<String, ListedImage>);

/// An image as `docker images` shows it.
#[derive(Debug, Default)]
pub(crate) struct ListedImage {
    pub(crate) tags: BTreeSet<String>,
    /// The size with its unit, including the layers that other images share.
    pub(crate) size: String,
}

impl ImageList {
    pub(crate) async fn read(host: &Host) -> Result<Self, Failure> {
        let output = host.shell.query(&HostOperation::ListImages).await;
        Ok(Self::parse(&output.map_err(host.cannot("list images"))?))
    }

    pub(super) fn parse(output: &str) -> Self {
        let mut image_list = Self::default();
        for line in output.lines() {
            let [id, size, tag] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
            if is_image_id(id) {
                let image = image_list.0.entry(id.to_owned()).or_default();
                image.size = escape_untrusted(size);
                if !tag.ends_with("<none>") {
                    image.tags.insert(escape_untrusted(tag));
                }
            }
        }
        image_list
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
        let record = HostOperation::RecordDelivery {
            records: records_directory(host),
            image: stored.id.clone(),
            name,
            is_new: before.is_none(),
        };
        // Without the record, the image counts as the user's and is never pruned.
        let _ = host.shell.query(&record).await;
    }
}

pub(super) fn records_directory(host: &Host) -> String {
    format!("{}/.delivered", host.state_directory())
}

pub(super) fn is_image_id(text: &str) -> bool {
    let hash = text.strip_prefix("sha256:").unwrap_or_default();
    hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
}
