//! Parses the output of `docker image inspect`, which may come from an untrusted worker.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use api::error::escape_untrusted;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::model::digest;

/// The parts of an image that affect its containers, and that all Docker versions report alike.
const IMAGE_IDENTITY: [&str; 15] = [
    "/RootFS/Layers",
    "/Config/Cmd",
    "/Config/Entrypoint",
    "/Config/Env",
    "/Config/ExposedPorts",
    "/Config/Healthcheck/Interval",
    "/Config/Healthcheck/Retries",
    "/Config/Healthcheck/StartPeriod",
    "/Config/Healthcheck/Test",
    "/Config/Healthcheck/Timeout",
    "/Config/Labels",
    "/Config/StopSignal",
    "/Config/User",
    "/Config/Volumes",
    "/Config/WorkingDir",
];

/// An image in a host's image store.
#[derive(Debug, Default)]
pub(crate) struct StoredImage {
    pub(crate) id: String,
    /// A digest of the image's content. Unlike the ID, it is the same in every image store.
    pub(crate) identity: String,
    pub(crate) volumes: BTreeSet<String>,
    /// The image's references of the form `REPOSITORY@sha256:HEX`.
    pub(crate) digests: Vec<String>,
    /// The architecture, as in `amd64`.
    pub(crate) architecture: String,
    /// The time of the build, in RFC 3339 format.
    pub(crate) created: String,
    /// Whether Docker reports neither layers nor an architecture. The containerd store does so for
    /// a copy that lacks content, even if it can still run that copy.
    pub(crate) lacks_details: bool,
    /// The platform that selects this variant of a multi-platform image, or "" for the default.
    pub(crate) platform: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageView {
    id: String,
    repo_digests: Option<Vec<String>>,
    architecture: Option<String>,
    created: Option<String>,
    config: Option<ConfigView>,
    #[serde(rename = "RootFS")]
    root_fs: Option<RootFsView>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigView {
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RootFsView {
    layers: Option<Vec<IgnoredAny>>,
}

impl StoredImage {
    /// Parses the list that `docker image inspect` prints.
    pub(crate) fn parse_all(output: &str) -> io::Result<Vec<Self>> {
        serde_json::from_str::<Vec<Value>>(output)?.iter().map(image).collect()
    }

    /// The digest of no content. The version of an existing container may have it as the identity
    /// of an image without details.
    pub(crate) fn blank_identity() -> String {
        content_identity(&Value::Null)
    }
}

fn image(json: &Value) -> io::Result<StoredImage> {
    let view = ImageView::deserialize(json)?;
    let architecture = escape_untrusted(&view.architecture.unwrap_or_default());
    let layers = view.root_fs.and_then(|root| root.layers).unwrap_or_default();
    let volumes = view.config.and_then(|config| config.volumes).unwrap_or_default();
    let lacks_details = layers.is_empty() && architecture.is_empty();
    Ok(StoredImage {
        identity: if lacks_details {
            digest(&[view.id.as_bytes()])
        } else {
            content_identity(json)
        },
        id: view.id,
        volumes: volumes.keys().map(|path| path.trim_end_matches('/').to_owned()).collect(),
        digests: view
            .repo_digests
            .iter()
            .flatten()
            .map(|reference| escape_untrusted(reference))
            .collect(),
        architecture,
        created: view.created.unwrap_or_default(),
        lacks_details,
        platform: String::new(),
    })
}

/// Hashes the raw JSON, because service versions depend on its exact text.
fn content_identity(json: &Value) -> String {
    // Docker versions differ in whether they omit an empty setting.
    let parts = IMAGE_IDENTITY.map(|pointer| {
        let part = json.pointer(pointer).map(Value::to_string);
        part.filter(|part| !["null", "0", "\"\"", "[]", "{}"].contains(&part.as_str()))
            .unwrap_or_default()
    });
    digest(&parts.each_ref().map(String::as_bytes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn image_identity_depends_on_content_and_not_on_the_docker_version() {
        let identity = |id: &str, layer: &str, config: Value| {
            image(&json!({"Id": id, "RootFS": {"Layers": [layer]}, "Config": config}))
                .expect("an image")
                .identity
        };
        let old =
            identity("1", "a", json!({"Cmd": ["x"], "User": "", "Labels": null, "Tty": false}));
        assert_eq!(old, identity("2", "a", json!({"Cmd": ["x"]})));
        assert_ne!(old, identity("1", "b", json!({"Cmd": ["x"]})));
        assert_ne!(old, identity("1", "a", json!({"Entrypoint": ["x"]})));
    }

    #[test]
    fn images_without_details_differ_by_their_ids() -> io::Result<()> {
        let blank =
            |id| image(&json!({"Id": id, "Architecture": "", "RootFS": {}, "Config": null}));
        assert!(blank("1")?.lacks_details);
        assert_ne!(blank("1")?.identity, blank("2")?.identity);
        Ok(())
    }
}
