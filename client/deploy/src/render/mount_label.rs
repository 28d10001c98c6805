//! The label in which a container records what Docker does not report about its mounts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::model::{Container, Service, digest};
use crate::project::values::{items, members, remove_members};
use crate::view::{self, Mount};

/// The label that holds a [`MountLabel`] as JSON. It lacks the prefix of gossiped labels.
pub(crate) const MOUNTS_LABEL: &str = "io.overlayd.mounts";
const DIGEST_CHARS: usize = 16;

/// What a later plan compares a service's mounts with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MountLabel {
    /// The digest of a copied file, or of another mount's options, by target.
    pub(crate) digests: BTreeMap<String, String>,
    /// The targets of anonymous volumes. One that was taken over may have any name.
    pub(crate) anonymous: BTreeSet<String>,
    /// The volumes of the replaced container for which this one got disposable ones, by target.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) superseded: BTreeMap<String, String>,
    /// As `superseded`, for the volumes that would have hidden the image's files.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) renewed: BTreeMap<String, String>,
}

impl MountLabel {
    /// The label of a container. It is empty if the container has none.
    pub(crate) fn for_container(container: &Container) -> Self {
        serde_json::from_str(container.label(MOUNTS_LABEL).unwrap_or_default()).unwrap_or_default()
    }

    /// `directory` holds the copies of the service's files. Its random name salts their digests,
    /// because monitoring tools export labels, and a plain digest would allow guessing a secret.
    pub(crate) fn for_service(service: &Service, directory: &str) -> Self {
        let anonymous: BTreeSet<_> = service.anonymous_targets().cloned().collect();
        let declared = anonymous.iter().map(|target| (target.clone(), options(&Value::Null)));
        let stated = items(&service.body["volumes"]);
        let stated = stated.map(|mount| {
            let Mount { target, .. } = view::read(mount);
            (target.to_owned(), options(mount))
        });
        let files = service.file_digests.iter();
        let files = files.map(|(target, content)| (target.clone(), shorten(&[directory, content])));
        Self {
            digests: declared.chain(stated).chain(files).collect(),
            anonymous,
            ..Self::default()
        }
    }
}

/// A digest of the options that the plan does not compare one by one.
fn options(mount: &Value) -> String {
    let options = members(mount).map(|(key, value)| (key.clone(), value.clone()));
    let mut options = json!(serde_json::Map::from_iter(options));
    remove_members(&mut options, &|key, value| {
        ["type", "source", "target", "read_only", "subpath", "create_host_path"].contains(&key)
            || value.as_object().is_some_and(|map| map.is_empty())
    });
    options.sort_all_objects();
    shorten(&[&options.to_string()])
}

fn shorten(parts: &[&str]) -> String {
    digest(&Vec::from_iter(parts.iter().map(|part| part.as_bytes())))[..DIGEST_CHARS].to_owned()
}
