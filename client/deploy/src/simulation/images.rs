//! The model of the scripts for images. There is one image, with its name and its release tags.

use serde_json::{Value, json};

use super::call::Call;
use super::docker::{Docker, IMAGE_ID};
use crate::images::saved::TAG_PREFIX;

/// Whether `reference` refers to the image on a host.
fn resolves(docker: &Docker, reference: &str) -> bool {
    match reference {
        IMAGE_ID => {
            docker.has_image || !docker.release_tags.is_empty() || !docker.containers.is_empty()
        }
        tag if tag.starts_with(TAG_PREFIX) => docker.release_tags.contains(tag),
        _ => docker.has_image,
    }
}

pub(super) fn inspect(call: &Call<'_>, docker: &Docker) -> String {
    let exists = call.arguments.iter().any(|reference| resolves(docker, reference));
    Value::from_iter(exists.then(|| json!({"Id": IMAGE_ID, "Architecture": "amd64"}))).to_string()
}

pub(super) fn list(docker: &Docker) -> String {
    let tags = docker.release_tags.iter().map(String::as_str);
    let tags = tags.chain(docker.has_image.then_some("app:latest"));
    tags.map(|tag| format!("{IMAGE_ID} 1MB {tag}\n")).collect()
}

/// Returns `reference` if the host has it. It also stands for the archive of `docker save`.
pub(super) fn require(docker: &Docker, reference: &str) -> Result<String, String> {
    match resolves(docker, reference) {
        true => Ok(reference.to_owned()),
        false => Err(format!("No such image: {reference}")),
    }
}

/// Gives the image a name, which is empty if its archive did not arrive.
pub(super) fn add_name(docker: &mut Docker, name: &str) {
    match name.starts_with(TAG_PREFIX) {
        true => _ = docker.release_tags.insert(name.to_owned()),
        false => docker.has_image |= !name.is_empty(),
    }
}
