//! Tests of releases, from the files to the stored form and back to the services' versions.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;

use api::types::ReleaseId;
use data_encoding::BASE64;
use serde_json::{Value, json};

use super::objects::{ObjectKind, StoredObject};
use super::*;
use crate::files::saved::SavedFiles;
use crate::files::{self, Contents};
use crate::images::SavedImage;
use crate::model::{Content, Project, StoreKey, World, digest};
use crate::project::{self, tests::resolve_in};

/// The release of a run that deploys all of `file` except the services in `skipped`.
fn release(directory: &str, file: Value, skipped: &[&str]) -> Release {
    release_with(directory, file, skipped, &[])
}

fn release_with(directory: &str, file: Value, skipped: &[&str], store: &[StoredObject]) -> Release {
    let (stack, mut project, config) = resolve_in(directory, file);
    let (directory, document) = (directory.into(), stack.startup.document);
    let manifest = Manifest { number: 4, directory, document, config, ..Manifest::default() };
    let mut release = Release { manifest, ..Release::default() };
    for (key, service) in
        project.services.iter_mut().filter(|(key, _)| !skipped.contains(&key.as_str()))
    {
        for file in &mut service.files {
            if let Some(key) = StoreKey::for_file(file) {
                file.content = Content::Text(StoredObject::value(store, &key).expect("stored"));
            }
        }
        let bundle = files::read(service, &mut Contents::default()).expect("readable");
        let files = SavedFiles::new(service, &bundle, &mut release.blobs);
        let mut image = SavedImage::default();
        (image.name, image.identity) = (service.image.clone(), "0123456789abcdef".into());
        project::seal(service, &image.image(), &bundle.digest);
        let (version, writable_files) = (service.version.clone(), BTreeSet::new());
        let saved = SavedService { version, image, files, writable_files };
        release.manifest.services.insert(key.clone(), saved);
    }
    release
}

fn replay(release: &Release, operation: Operation) -> Result<(Replay, Project), String> {
    replay_as("shop", release, operation)
}

/// Stores a release, reads it, and builds its project as a run does.
fn replay_as(
    name: &str,
    release: &Release,
    operation: Operation,
) -> Result<(Replay, Project), String> {
    let (id, file) = release.encode().expect("encodes");
    let run = || {
        let replay = Replay::new(
            name,
            Release::decode(&id, &file).expect("intact"),
            operation,
            Default::default(),
        )?;
        let manifest @ Manifest { config, directory, .. } = &replay.release.manifest;
        let (stack, hashes) = (manifest.stack(name)?, BTreeMap::new());
        let mut project =
            project::build(&stack, config, &hashes, directory, &manifest.variables())?;
        for service in project.services.values_mut() {
            let bundle = replay.files(service)?;
            project::seal(service, &manifest.services[&service.key].image.image(), &bundle.digest);
            replay.verify(service, &World::default())?;
        }
        Ok((replay, project))
    };
    run().map_err(|failure: api::error::Failure| failure.to_string())
}

fn shop(version: &str) -> Value {
    json!({
        "services": {
            "Web": {"image": format!("web:{version}")},
            "db": {
                "image": format!("db:{version}"),
                "secrets": [{"source": "key"}],
                "volumes": [{"type": "bind", "source": "./data", "target": "/data"}],
            },
        },
        "secrets": {"key": {"environment": "KEY"}},
    })
}

fn keys(keys: &[&str]) -> BTreeSet<String> {
    keys.iter().map(|key| (*key).to_owned()).collect()
}

#[tokio::test]
async fn saved_files_give_the_same_archive_after_the_sources_are_gone() {
    let directory = tempfile::Builder::new().prefix("ovt-release").tempdir().expect("a directory");
    let (path, site) =
        (directory.path().to_str().expect("UTF-8").to_owned(), directory.path().join("site"));
    fs::create_dir_all(site.join("empty")).expect("writable");
    fs::write(site.join(OsStr::from_bytes(b"caf\xe9")), b"\n\xff\0").expect("writable");
    std::os::unix::fs::symlink("empty", site.join("link")).expect("writable");
    let mount = json!({"type": "bind", "source": "./site", "target": "/site", "read_only": true});
    let file = json!({"services": {"web": {"image": "web", "volumes": [mount]}}});
    let mut web = resolve_in(&path, file.clone()).1.services.remove("web").expect("defined");
    let (mut original, mut restored) = (Vec::new(), Vec::new());
    let bundle = files::read(&mut web, &mut Contents::default()).expect("readable");
    bundle.write_archive(true, &mut original).await.expect("an archive");
    let saved = release(&path, file, &[]);
    drop(directory);
    let (replay, _) = replay(&saved, Operation::Rebalance).expect("valid");
    replay
        .files(&mut web)
        .expect("an archive")
        .write_archive(true, &mut restored)
        .await
        .expect("an archive");
    assert!(original.len() > 2048 && restored == original);
}

#[test]
fn a_rollback_takes_the_current_stored_value_or_fails() {
    let key = StoreKey::new(ObjectKind::Secret, "key");
    let stored = |value: &str| {
        let object =
            StoredObject::new(ObjectKind::Secret, "key", BTreeMap::new(), value.as_bytes());
        vec![object.expect("valid")]
    };
    let deployed_with = |value: &str| {
        let file = json!({
            "services": {"db": {"image": "db", "secrets": [{"source": "key"}]}},
            "secrets": {"key": {"file": key.placeholder()}},
        });
        release_with("/srv/shop", file, &[], &stored(value))
    };
    let old = deployed_with("leaked");
    assert_eq!(old.manifest.stored_values(), [(key.clone(), ["db"].into())].into());
    let (mut rollback, _) = replay(&old, Operation::Rollback(None)).expect("valid");
    let removed = rollback.take_stored_secrets("shop", &[]).expect_err("it is removed");
    assert!(removed.to_string().contains("needs the secret key"), "{removed}");

    rollback.take_stored_secrets("shop", &stored("current")).expect("it is stored");
    assert!(rollback.release.manifest.deploys_same_as(&deployed_with("current").manifest));
    assert!(rollback.release.encode().expect("encodes").1.ends_with(b"\ncurrent"));
}

#[test]
fn a_rollback_keeps_a_secret_that_was_replaced_in_the_secrets_directory() {
    let directory = tempfile::Builder::new().prefix("ovt-release").tempdir().expect("a directory");
    let path = directory.path().join("key");
    let deployed_with = |value: &str, image: &str, is_external: bool| {
        fs::write(&path, value).expect("writable");
        let mut file = json!({
            "services": {"db": {"image": image, "secrets": [{"source": "key", "target": "pw"}]}},
            "secrets": {"key": {"file": path}},
        });
        if is_external {
            file["secrets"]["key"]["x-from-secrets-dir"] = json!(true);
        }
        release("/srv/shop", file, &[])
    };
    // Nothing in this release says where the old value is from.
    let old = deployed_with("leaked", "db:1", false);
    let from_files = deployed_with("current", "db:2", false);
    assert!(rotated_secrets(&old.manifest, &from_files.manifest).is_empty());

    let later = deployed_with("current", "db:2", true);
    let (mut rollback, _) = replay(&old, Operation::Rollback(None)).expect("valid");
    let rotated = rotated_secrets(&old.manifest, &later.manifest);
    rollback.take_rotated_secrets("shop", &rotated, &later.blobs).expect("reproduced");
    let expected = deployed_with("current", "db:1", true);
    assert!(rollback.release.manifest.deploys_same_as(&expected.manifest));
    assert!(rollback.release.encode().expect("encodes").1.ends_with(b"\ncurrent"));
}

#[test]
fn any_damage_is_detected() {
    let (id, file) = release("/srv/shop", shop("1"), &[]).encode().expect("encodes");
    assert!(file.ends_with(b"\nsecret"));
    assert!(Release::decode(&id, &[&file[..], b"\n"].concat()).is_err(), "an added byte");
    for index in 0..file.len() {
        let mut changed = file.clone();
        changed[index] ^= 1;
        assert!(Release::decode(&id, &changed).is_err(), "a changed byte at {index}");
        assert!(Release::decode(&id, &file[..index]).is_err(), "an end at {index}");
    }
}

/// The file is a stored format. Never change it; add another for a new format.
#[test]
fn format_1_opens_and_reproduces_its_versions() {
    let file = include_str!("format-1.txt");
    let decode = |file: &str| {
        let digest = digest(&[file.lines().next().expect("a line").as_bytes()]);
        Release::decode(&ReleaseId { number: 4, digest }, file.as_bytes())
    };
    let (_, project) =
        replay(&decode(file).expect("intact"), Operation::Rollback(None)).expect("intact");
    assert_eq!(Vec::from_iter(project.services.keys()), ["Web", "db"]);
    assert!(decode(&file.replace(r#""format":1"#, r#""format":2"#)).is_err());
}

fn decode_released(number: u32, file: &str) -> Release {
    let digest = digest(&[file.lines().next().expect("a line").as_bytes()]);
    Release::decode(&ReleaseId { number, digest }, file.as_bytes()).expect("intact")
}

#[test]
fn releases_of_older_versions_open_and_reproduce_their_versions() {
    for file in [
        include_str!("../../../../integration/tests/data/d38cd084.release"),
        include_str!("../../../../integration/tests/data/4d9c86c2.release"),
    ] {
        let saved = decode_released(1, file);
        let (_, project) =
            replay_as("deployed", &saved, Operation::Rollback(None)).expect("the same");
        assert_eq!(Vec::from_iter(project.services.keys()), ["front", "migrate", "store"]);
    }
}

#[test]
fn secret_store_of_4d9c86c2_keeps_its_values() {
    let store =
        decode_released(2, include_str!("../../../../integration/tests/data/4d9c86c2.store"));
    for (kind, name, value) in
        [(ObjectKind::Secret, "password", "example\n"), (ObjectKind::Config, "site", "listen 80\n")]
    {
        let object = StoredObject::find(&store.manifest.objects, kind, name).expect("stored");
        assert_eq!(object.base64, BASE64.encode(value.as_bytes()));
    }
}

#[test]
fn scaling_changes_the_count_and_no_version() {
    let scale = |settings: Value, name: &str, count| {
        let saved = release("/srv/shop", json!({"services": {"Web": settings}}), &[]);
        let scaled = replay(&saved, Operation::Scale([(name.into(), count)].into()));
        scaled.map(|(_, project)| project.services["Web"].deploy.replicas)
    };
    assert_eq!(scale(json!({"image": "x"}), "web", 3), Ok(3));
    assert_eq!(scale(json!({"image": "x", "deploy": {"replicas": 2}}), "web", 0), Ok(0));
    assert_eq!(scale(json!({"image": "x", "scale": 2, "deploy": {}}), "web", 1), Ok(1));
    let global = json!({"image": "x", "deploy": {"mode": "global"}});
    assert!(scale(global, "web", 2).expect_err("refused").contains("it is global"));
    assert!(
        scale(json!({"image": "x"}), "db", 2).expect_err("refused").contains("no containers of db")
    );
    assert!(
        scale(json!({"image": "x"}), "web", 10_001)
            .expect_err("refused")
            .contains("would be invalid")
    );
}

#[test]
fn edits_select_sidecars_and_moves_skip_jobs() {
    let file = json!({"services": {
        "web": {"image": "web", "build": "."},
        "vpn": {"image": "vpn", "network_mode": "service:web"},
        "db": {"image": "db"},
        "migrate": {"image": "web", "deploy": {"mode": "replicated-job"}},
    }});
    let saved = release("/srv/shop", file, &[]);
    let update =
        Operation::SetImage { service: "web".into(), image: "web:2".into(), replicas: None };
    let (update, project) = replay(&saved, update).expect("valid");
    assert_eq!(
        update.scope(&mut project.clone(), &Default::default()).services,
        keys(&["vpn", "web"])
    );
    assert_eq!(BTreeSet::from_iter(update.images().into_keys()), keys(&["db", "migrate", "vpn"]));
    assert!(project.services["web"].image == "web:2" && !project.services["web"].has_build);
    let (rebalance, project) = replay(&saved, Operation::Rebalance).expect("valid");
    assert_eq!(
        rebalance.scope(&mut project.clone(), &Default::default()).services,
        keys(&["db", "vpn", "web"])
    );
}

#[test]
fn untouched_service_keeps_its_saved_form_even_from_another_checkout() {
    let old = release("/builds/1", shop("1"), &[]);
    let without_db = json!({"services": {"Web": {"image": "web:2"}}});
    for file in [shop("2"), without_db] {
        let new = release("/builds/2", file, &["db"]);
        let images = |previous| {
            let mut completed = Release { blobs: old.blobs.clone(), ..new.clone() };
            complete(&mut completed.manifest, previous, &keys(&["db"]), "shop");
            let (_, project) = replay(&completed, Operation::Rollback(None)).expect("valid");
            assert!(project.defined.contains("db"), "a rollback would prune db");
            Vec::from_iter(project.services.into_values().map(|service| service.image))
        };
        assert_eq!(images(Some(&old.manifest)), ["web:2", "db:1"]);
        assert_eq!(images(None), ["web:2"]);
    }
}

#[test]
fn service_that_would_get_another_volume_is_refused() {
    let file = |name: &str| {
        let volumes = json!([{"type": "volume", "source": "data", "target": "/data"}]);
        let services = json!({"web": {"image": "web"}, "db": {"image": "db", "volumes": volumes}});
        json!({"services": services, "volumes": {"data": {"name": name}}})
    };
    let (old, mut new) = (release("/srv", file("old"), &[]), release("/srv", file("new"), &["db"]));
    complete(&mut new.manifest, Some(&old.manifest), &keys(&["db"]), "shop");
    let update = Operation::SetImage { service: "db".into(), image: "db:2".into(), replicas: None };
    for operation in [Operation::Rebalance, update] {
        let error = replay(&new, operation).err().expect("refused");
        assert!(error.contains("does not reproduce service db"), "{error}");
    }
}

#[test]
fn rollback_names_images_host_paths_and_privileges() {
    let mut old = shop("2");
    old["services"]["Web"] = json!({
        "image": "web:1", "privileged": true, "cap_add": ["NET_ADMIN"],
        "environment": {"PASSWORD": "hidden"},
        "volumes": [{"type": "bind", "source": "/etc", "target": "/host", "read_only": true}],
    });
    let (current, old) = (release("/builds/2", shop("2"), &[]), release("/builds/1", old, &[]));
    assert_eq!(
        describe_changes("shop", &current.manifest, &old.manifest),
        [
            "Web: image: web:2 (0123456789ab) -> web:1 (0123456789ab)",
            "Web: host paths: none -> /etc:ro",
            "Web: privileged: none -> true",
            "Web: cap_add: none -> NET_ADMIN",
        ]
    );
}
