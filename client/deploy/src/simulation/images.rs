//! The model of the scripts for images. There is one image, with its name and its release tags.

use serde_json::{Value, json};

use super::call::lines;
use super::docker::{Docker, IMAGE_ID};
use crate::images::saved::TAG_PREFIX;

const NAME: &str = "app:latest";

fn tags(docker: &Docker) -> Vec<&str> {
    let mut tags = Vec::from_iter(docker.release_tags.iter().map(String::as_str));
    tags.extend(docker.parked_tag.as_deref());
    if docker.has_image {
        tags.push(NAME);
    }
    tags
}

/// Whether `reference` refers to the image on a host.
fn resolves(docker: &Docker, reference: &str) -> bool {
    match reference {
        IMAGE_ID => !tags(docker).is_empty() || !docker.containers.is_empty(),
        tag if tag.starts_with(TAG_PREFIX) => docker.release_tags.contains(tag),
        _ => docker.has_image,
    }
}

pub(super) fn inspect(docker: &Docker, references: &[String]) -> String {
    let exists = references.iter().any(|reference| resolves(docker, reference));
    Value::from_iter(exists.then(|| describe(docker))).to_string()
}

fn describe(docker: &Docker) -> Value {
    if docker.image_lacks_details {
        return json!({"Id": IMAGE_ID, "Architecture": "", "RootFS": {}, "Config": null});
    }
    let volumes = Value::from_iter(docker.image_volumes.iter().map(|path| (*path, json!({}))));
    json!({"Id": IMAGE_ID, "Architecture": "amd64", "Config": {"Volumes": volumes}})
}

pub(super) fn list(docker: &Docker) -> String {
    lines(tags(docker).iter().map(|tag| format!("{IMAGE_ID} 1MB {tag}")))
}

/// Returns `reference` if the host has it. It also stands for the archive of `docker save`.
pub(super) fn require(docker: &Docker, reference: &str) -> Result<String, String> {
    if resolves(docker, reference) {
        Ok(reference.to_owned())
    } else {
        Err(format!("No such image: {reference}"))
    }
}

/// Gives the image a name, which is empty if its archive did not arrive.
pub(super) fn add_name(docker: &mut Docker, name: &str) {
    if name.starts_with(TAG_PREFIX) {
        docker.release_tags.insert(name.to_owned());
    } else {
        docker.has_image |= !name.is_empty();
    }
}

pub(super) fn untag(docker: &mut Docker, tags: &[String]) {
    docker.release_tags.retain(|tag| !tags.contains(tag));
    if tags.iter().any(|tag| tag == NAME) {
        docker.has_image = false;
    }
}

pub(super) fn tag_if_dangling(docker: &mut Docker, tag: &str) {
    if resolves(docker, IMAGE_ID) && tags(docker).is_empty() {
        docker.parked_tag = Some(tag.to_owned());
    }
}

/// Docker refuses to remove the last tag of an image that has a container.
pub(super) fn remove_parked_tag(docker: &mut Docker, tag: &str) {
    let is_refused = tags(docker) == [tag] && !docker.containers.is_empty();
    if docker.snapshots.is_empty() && !is_refused {
        docker.parked_tag.take_if(|parked| parked == tag);
    }
}

pub(super) fn record_delivery(docker: &mut Docker, name: &str, is_new: bool) {
    if is_new || !docker.delivered_names.is_empty() {
        docker.delivered_names.insert(name.to_owned());
    }
}

pub(super) fn usage(docker: &Docker) -> String {
    let delivered =
        docker.delivered_names.iter().map(|name| format!("delivered {IMAGE_ID} {name}"));
    let users = docker.snapshots.len() + docker.containers.len();
    lines(delivered) + &format!("used {IMAGE_ID}\n").repeat(users)
}

pub(super) fn remove(docker: &mut Docker) -> Result<(), String> {
    let has_foreign_name = tags(docker).iter().any(|tag| !docker.delivered_names.contains(*tag));
    if has_foreign_name || !docker.containers.is_empty() {
        return Err("it is in use".into());
    }
    docker.has_image = false;
    docker.release_tags.clear();
    Ok(())
}

pub(super) fn forget(docker: &mut Docker) {
    if !resolves(docker, IMAGE_ID) {
        docker.delivered_names.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::inspect;
    use crate::host::StoredImage;
    use crate::simulation::execution::{assert_up_to_date, succeeds};
    use crate::simulation::outcome::Command;
    use crate::simulation::project::File;
    use crate::simulation::stacks::web;
    use crate::simulation::state::State;
    use crate::simulation::with_paused_clock;

    fn identity(state: &State) -> String {
        let output = inspect(&state.hosts["h1"], &["app".into()]);
        StoredImage::parse_all(&output).expect("valid").remove(0).identity
    }

    #[test]
    fn a_version_with_the_blank_identity_is_current_while_all_containers_run_the_image() {
        with_paused_clock(async {
            let file = File::new(web("one"));
            // The modelled image has no layers or settings, so its versions have that identity.
            let mut state = succeeds(&State::new(), Command::Up, &file).await.state;
            assert_eq!(identity(&state), StoredImage::blank_identity());
            state.docker("h1").image_lacks_details = true;
            assert_ne!(identity(&state), StoredImage::blank_identity());

            // The container on h2 seems to run another image.
            let mut preview = state.clone();
            preview.is_dry_run = true;
            let plan = succeeds(&preview, Command::Up, &file).await.output;
            assert!(plan.contains("web: replace"), "{plan}");

            state.docker("h2").image_lacks_details = true;
            assert_up_to_date(&state, &file).await;
        });
    }
}
