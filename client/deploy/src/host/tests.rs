//! Plans for containers that released binaries created. `integration/tests/data/deploy.sh` records
//! them.

use std::collections::BTreeMap;
use std::error::Error;

use compose::{Request, Source};
use serde::Deserialize;
use serde_json::Value;

use super::inspect;
use super::stored_image::StoredImage;
use crate::model::{Image, Inventory, Node, Scope, World};
use crate::{config, files, plan, project};

const DIRECTORY: &str = "/run/ovt";
const STACK: &str = include_str!("../../../../integration/tests/data/stack.yaml");
const RECORDINGS: [&str; 3] = [
    include_str!("../../../../integration/tests/data/033f7ad9.containers.json"),
    include_str!("../../../../integration/tests/data/d38cd084.containers.json"),
    include_str!("../../../../integration/tests/data/4d9c86c2.containers.json"),
];

/// What Compose and Docker printed after the deployment.
#[derive(Deserialize)]
struct Recording {
    config: Value,
    images: Value,
    containers: Value,
}

/// The text of the plan that deploys `STACK` again.
fn redeploy(recording: &Recording) -> Result<String, Box<dyn Error>> {
    let request = Request {
        files: vec![Source { name: "compose.yaml".into(), text: STACK.into() }],
        base: DIRECTORY.into(),
        ..Request::default()
    };
    let stack = compose::read(&request).map_err(|problems| problems.to_string())?.stack;
    let config = config::parse(&recording.config.to_string())?;
    let none = BTreeMap::new();
    let mut project = project::build(&stack, &config, &none, DIRECTORY.as_ref(), &none)?;
    let stored = StoredImage::parse_all(&recording.images.to_string())?.pop().ok_or("no image")?;
    let image = Image { identity: stored.identity, volumes: stored.volumes, ..Image::default() };
    for service in project.services.values_mut() {
        let bundle = files::read(service, &mut files::Contents::default())?;
        project::seal(service, &image, &bundle.digest);
    }

    let inventory = Inventory {
        containers: inspect::containers(&recording.containers.to_string(), "h1")?,
        volumes: ["shop_named".into()].into(),
        default_base: DIRECTORY.into(),
        ..Inventory::default()
    };
    let node =
        Node { name: "h1".into(), manager: true, inventory: Some(inventory), ..Node::default() };
    let world =
        World { local: "h1".into(), nodes: [("h1".into(), node)].into(), ..World::default() };
    Ok(plan::text(&plan::plan(&project, &world, &Scope::default())?))
}

#[test]
fn containers_of_older_releases_are_replaced_only_after_a_change() -> Result<(), Box<dyn Error>> {
    for text in RECORDINGS {
        let mut recording: Recording = serde_json::from_str(text)?;
        assert_eq!(redeploy(&recording)?, "store: unchanged\nweb: unchanged\n");

        recording.config["services"]["web"]["environment"]["PAGE"] = "two".into();
        let changed = redeploy(&recording)?;
        assert!(changed.starts_with("store: unchanged\nweb: replace"), "{changed}");
    }
    Ok(())
}
