//! Copies and releases of 0.5.0, which have no records.

use serde_json::json;

use super::{
    Checkout, FUTURE_UNIX_SECONDS, PAST_UNIX_SECONDS, ROLLBACK, assert_refused, container_id,
    mounted_path, remove_records, stat, write_on_host,
};
use crate::release::Release;
use crate::simulation::execution::succeeds;
use crate::simulation::outcome::Command;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

/// Removes from the only release what 0.5.0 does not save.
fn downgrade_release(state: &mut State) {
    let id = state.records().project.releases[0].clone();
    let file = &state.hosts["h1"].releases[&id.digest];
    let mut release = Release::decode(&id, file.as_bytes()).expect("intact");
    let mut manifest = json!(release.manifest);
    manifest.as_object_mut().expect("an object").remove("seeds");
    release.manifest = serde_json::from_value(manifest).expect("a manifest");
    let (id, file) = release.encode().expect("encodes");
    let file = String::from_utf8(file).expect("text");
    for host in state.hosts.values_mut() {
        host.releases = [(id.digest.clone(), file.as_str().into())].into();
    }
    state.write(|records| records.project.releases = vec![id]);
}

#[test]
fn a_rollback_to_a_release_of_0_5_0_refuses_only_after_an_edit() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut first = checkout.deploy(&State::new(), "one", "first").await;
        downgrade_release(&mut first);
        let unchanged = checkout.deploy(&first, "one", "first").await;
        assert_eq!(unchanged.records().project.releases, first.records().project.releases);

        let unedited = checkout.deploy(&first, "two", "first").await;
        succeeds(&unedited, ROLLBACK, &checkout.file("one")).await;
        for page in ["two", "one"] {
            let edited = checkout.deploy(&first, page, "second").await;
            assert_refused(&checkout.run(&edited, ROLLBACK).await, &["./app.conf"]);
        }
    });
}

#[test]
fn the_first_edit_after_an_upgrade_replaces_the_container_once_it_is_copied() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut old = checkout.deploy(&State::new(), "one", "first").await;
        remove_records(&mut old);
        let path = mounted_path(&old);
        old.docker("h1").file_stats.insert(path.clone(), stat(1, PAST_UNIX_SECONDS));
        assert_eq!(container_id(&checkout.deploy(&old, "one", "first").await), container_id(&old));

        checkout.write("app.conf", "second");
        assert_refused(&checkout.run(&old, Command::Save).await, &["either may be newer"]);
        write_on_host(&mut old, "", "second");
        let overwritten = format!("1 {PAST_UNIX_SECONDS} {FUTURE_UNIX_SECONDS}");
        for copied in [overwritten, stat(2, FUTURE_UNIX_SECONDS)] {
            old.docker("h1").file_stats.insert(path.clone(), copied);
            let new = checkout.deploy(&old, "one", "second").await;
            assert_ne!(container_id(&new), container_id(&old));
            let again = checkout.deploy(&new, "one", "second").await;
            assert_eq!(container_id(&again), container_id(&new));
        }
    });
}

#[test]
fn the_first_edit_of_the_projects_own_file_after_an_upgrade_replaces_the_container() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut old = checkout.deploy_in_place(&State::new(), "one", "first").await;
        remove_records(&mut old);
        let written = checkout.deploy_in_place(&old, "one", "the service's").await;
        assert_eq!(container_id(&written), container_id(&old));
        checkout.replace(&mut old, "second", 2);
        assert_ne!(container_id(&checkout.deploy(&old, "one", "second").await), container_id(&old));
    });
}

#[test]
fn an_upgrade_keeps_the_container_of_an_unchanged_copy() {
    with_paused_clock(async {
        for (mounted, suffix) in [("conf", "/site"), ("app.conf", "")] {
            let checkout = Checkout::new(mounted);
            let file = checkout.file("one");
            let name = format!("{mounted}{suffix}");
            if suffix.is_empty() {
                checkout.write(&name, "first");
            }
            let mut old = succeeds(&State::new(), Command::Save, &file).await.state;
            checkout.write(&name, "first");
            write_on_host(&mut old, suffix, "first");
            remove_records(&mut old);
            // An entrypoint has changed the owner.
            let stat = format!("1 {PAST_UNIX_SECONDS} {FUTURE_UNIX_SECONDS} {PAST_UNIX_SECONDS}");
            let path = mounted_path(&old) + suffix;
            // The service has created a temporary file in the directory.
            let directory = mounted_path(&old);
            let stats = &mut old.docker("h1").file_stats;
            stats.insert(directory, format!("1 {PAST_UNIX_SECONDS} {FUTURE_UNIX_SECONDS}"));
            stats.insert(path, stat);
            let new = succeeds(&old, Command::Save, &file).await.state;
            assert_eq!(container_id(&new), container_id(&old), "{mounted}");
        }
    });
}
