//! Recognises the containers that have Compose's labels only from their image.
//!
//! `compose build` writes the project and the service into an image, so a manual `docker run` of it
//! looks like a replica. Docker merges the labels of both, and only a comparison separates them.

use std::collections::BTreeMap;
use std::time::Duration;

use api::compose::{CONFIG_HASH, PREFIX, SERVICE};
use bollard::Docker;
use bollard::query_parameters::InspectImageOptions;
use tokio::time::timeout;

type Labels = BTreeMap<String, String>;

/// The label that Compose writes into an image beside the project and the service.
const VERSION: &str = "com.docker.compose.version";
const TIMEOUT: Duration = Duration::from_secs(1);
const MAX_IMAGES: usize = 1024;

/// Compose's labels in the images that were inspected, by image ID.
#[derive(Default)]
pub(super) struct ImageLabels(BTreeMap<String, Labels>);

impl ImageLabels {
    /// Whether a container with `labels` names a Compose service only because its `image` does.
    pub(super) async fn are_inherited(
        &mut self,
        docker: &Docker,
        image: &str,
        labels: &Labels,
    ) -> bool {
        if !labels.contains_key(SERVICE) || labels.contains_key(CONFIG_HASH) {
            return false;
        }
        if !self.0.contains_key(image) {
            let Ok(Ok(inspected)) =
                timeout(TIMEOUT, docker.inspect_image(image, None::<InspectImageOptions>)).await
            else {
                // The next sync asks again.
                return labels.contains_key(VERSION);
            };
            if self.0.len() >= MAX_IMAGES {
                self.0.clear();
            }
            let all = inspected.config.and_then(|config| config.labels).unwrap_or_default();
            let of_compose = all.into_iter().filter(|(key, _)| key.starts_with(PREFIX));
            self.0.insert(image.to_owned(), of_compose.collect());
        }
        labels.iter().filter(|(key, _)| key.starts_with(PREFIX)).eq(&self.0[image])
    }
}
