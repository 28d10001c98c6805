//! Seeds that a container mounts in the project directory itself.

use std::fs;

use serde_json::json;

use super::{
    Checkout, ROLLBACK, assert_refused, container_id, content, stat_of_same_inode, write_on_host,
};
use crate::simulation::execution::{run_unwatched, succeeds};
use crate::simulation::outcome::{Command, Outcome};
use crate::simulation::stacks::{service, with_failure};
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

#[test]
fn a_rollback_never_writes_the_projects_own_file() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let first = checkout.deploy_in_place(&State::new(), "one", "a private key").await;
        assert!(first.hosts["h2"].releases.values().all(|file| !file.contains("private key")));
        let written = checkout.deploy_in_place(&first, "one", "the service's").await;
        assert_eq!(written.records().project.releases, first.records().project.releases);

        let mut edited = first.clone();
        checkout.replace(&mut edited, "second", 2);
        let mut second = checkout.deploy(&edited, "two", "second").await;
        let refused = checkout.run(&second, ROLLBACK).await;
        assert_refused(&refused, &["./app.conf"]);
        let hint = refused.result.and_then(|result| result.err()?.hint).expect("a hint");
        assert!(hint.contains("back up that path"), "{hint}");
        write_on_host(&mut second, "", "a private key");
        succeeds(&second, ROLLBACK, &checkout.file("one")).await;
    });
}

#[test]
fn a_services_writes_to_the_projects_own_file_do_not_block_a_rollback() {
    with_paused_clock(async {
        for (old, new) in [("\0first", "\0second"), ("", "issued")] {
            let checkout = Checkout::new("data");
            let first = checkout.deploy_in_place(&State::new(), "one", old).await;
            let second = checkout.deploy_in_place(&first, "two", new).await;
            let back = succeeds(&second, ROLLBACK, &checkout.file("one")).await.state;
            assert_eq!(content(&back, "h1"), new);
        }
    });
}

#[test]
fn a_rollback_does_not_guess_who_has_overwritten_the_projects_own_text_file() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let first = checkout.deploy_in_place(&State::new(), "one", "first").await;
        let second = checkout.deploy_in_place(&first, "two", "second").await;
        assert_refused(&checkout.run(&second, ROLLBACK).await, &["you or the service"]);
        assert_eq!(content(&checkout.accept(&second, ROLLBACK).await, "h1"), "second");

        // No deployment has seen this change, so there is none to undo.
        let mut written = checkout.deploy_in_place(&first, "two", "first").await;
        checkout.write_in_place(&mut written, "app.conf", "the service's");
        let back = succeeds(&written, ROLLBACK, &checkout.file("one")).await.state;
        assert_eq!(content(&back, "h1"), "the service's");
        succeeds(&back, ROLLBACK, &checkout.file("two")).await;
    });
}

#[test]
fn a_rollback_does_not_guess_who_has_replaced_a_text_file_in_a_writable_directory() {
    with_paused_clock(async {
        let checkout = Checkout::new("certs/site.pem");
        let file = |page| checkout.file_with_data(page, "certs");
        let mut state = State::new();
        for (page, inode) in [("one", 1), ("two", 2)] {
            checkout.replace(&mut state, page, inode);
            state = succeeds(&state, Command::Save, &file(page)).await.state;
        }
        assert_refused(&checkout.run(&state, ROLLBACK).await, &["you or the service"]);
        assert_eq!(content(&checkout.accept(&state, ROLLBACK).await, "h1"), "two");
    });
}

#[test]
fn a_rollback_refuses_an_edit_of_the_projects_own_binary_file() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.jar");
        let mut state = checkout.deploy_in_place(&State::new(), "one", "\0first").await;
        checkout.replace(&mut state, "\0second", 2);
        let mut state = checkout.deploy(&state, "two", "\0second").await;
        assert_refused(&checkout.run(&state, ROLLBACK).await, &["./app.jar"]);
        assert_eq!(content(&checkout.accept(&state, ROLLBACK).await, "h1"), "\0second");

        // The service's writes after the rollback are no edits either.
        checkout.replace(&mut state, "\0first", 3);
        let back = succeeds(&state, ROLLBACK, &checkout.file("one")).await.state;
        let written = checkout.deploy_in_place(&back, "three", "\0the service's").await;
        succeeds(&written, ROLLBACK, &checkout.file("one")).await;
    });
}

#[test]
fn the_projects_own_directory_neither_restarts_a_container_nor_blocks_a_rollback() {
    with_paused_clock(async {
        let checkout = Checkout::new("media");
        let file = |page| checkout.file_with_data(page, "media/downloads");
        let mut first = State::new();
        checkout.write_in_place(&mut first, "media/first", "a film");
        let mut first = succeeds(&first, Command::Save, &file("one")).await.state;
        checkout.write_in_place(&mut first, "media/second", "a film");
        let unchanged = succeeds(&first, Command::Save, &file("one")).await.state;
        assert_eq!(container_id(&unchanged), container_id(&first));
        let updated = succeeds(&unchanged, Command::Save, &file("two")).await.state;
        succeeds(&updated, ROLLBACK, &file("one")).await;
    });
}

#[test]
fn a_copied_edit_of_the_projects_own_file_replaces_the_containers_unless_the_hosts_share_it() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let file = checkout.resolve(checkout.config("one", 2));
        let path = checkout.path("app.conf");
        let mut state = State::new();
        checkout.write_in_place(&mut state, "app.conf", "first");
        state.docker("h2").files.insert(path.clone(), "first".into());
        let mut state = succeeds(&state, Command::Save, &file).await.state;
        checkout.write_in_place(&mut state, "app.conf", "second");
        state.docker("h2").files.insert(path.clone(), "second".into());
        let id = |state: &State| state.hosts["h2"].containers[0].id.clone();
        assert_ne!(id(&succeeds(&state, Command::Save, &file).await.state), id(&state));

        state.docker("h2").file_stats.insert(path.clone(), stat_of_same_inode(&path));
        assert_ne!(id(&succeeds(&state, Command::Save, &file).await.state), id(&state), "a clone");

        state.docker("h2").shares_project = true;
        assert_eq!(id(&succeeds(&state, Command::Save, &file).await.state), id(&state));
    });
}

#[test]
fn an_edit_of_a_directory_that_was_cloned_with_its_host_replaces_the_containers() {
    with_paused_clock(async {
        let checkout = Checkout::new("site");
        let file = checkout.resolve(checkout.config("one", 2));
        let mount = checkout.path("site");
        let write = |state: &mut State, name: &str, content: &str| {
            checkout.write_in_place(state, name, content);
            state.docker("h2").files.insert(checkout.path(name), content.into());
        };
        let mut first = State::new();
        write(&mut first, "site/index", "first");
        write(&mut first, "site/old/index", "first");
        first.docker("h2").file_stats.insert(mount.clone(), stat_of_same_inode(&mount));
        let first = succeeds(&first, Command::Save, &file).await.state;
        let id = |state: &State| state.hosts["h2"].containers[0].id.clone();
        assert_eq!(id(&succeeds(&first, Command::Save, &file).await.state), id(&first));

        let mut edited = first.clone();
        write(&mut edited, "site/index", "second");
        assert_ne!(id(&succeeds(&edited, Command::Save, &file).await.state), id(&first));

        fs::remove_dir_all(checkout.path("site/old")).expect("removable");
        for host in edited.hosts.values_mut() {
            host.files.remove(&checkout.path("site/old/index"));
        }
        edited.docker("h2").shares_project = true;
        assert_eq!(id(&succeeds(&edited, Command::Save, &file).await.state), id(&first));
    });
}

#[test]
fn a_database_in_a_shared_project_directory_stays_in_a_rollback() {
    with_paused_clock(async {
        for (mounted, name) in [("app.db", "app.db"), ("data", "data/app.db")] {
            let checkout = Checkout::new(mounted);
            let mount = checkout.path(mounted);
            let mut state = State::new();
            for (page, rows) in [("one", "\0first"), ("two", "\0second")] {
                checkout.write(name, rows);
                for host in state.hosts.values_mut() {
                    host.files.insert(checkout.path(name), rows.into());
                    host.file_stats.insert(mount.clone(), stat_of_same_inode(&mount));
                    host.shares_project = true;
                }
                let file = checkout.resolve(checkout.config(page, 2));
                state = succeeds(&state, Command::Save, &file).await.state;
            }
            let back = succeeds(&state, ROLLBACK, &checkout.file("one")).await.state;
            for node in ["h1", "h2"] {
                assert_eq!(back.hosts[node].files[&checkout.path(name)], "\0second");
            }
        }
    });
}

#[test]
fn an_edit_of_the_projects_own_file_blocks_a_rollback_before_and_after_it_is_deployed() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut first = checkout.deploy_in_place(&State::new(), "one", "first").await;
        let mut second = checkout.deploy_in_place(&first, "two", "first").await;
        // A file system may reuse the number of a deleted inode.
        checkout.replace(&mut second, "second", 1);
        assert_refused(&checkout.run(&second, ROLLBACK).await, &["./app.conf"]);

        checkout.replace(&mut first, "second", 2);
        let mut config = checkout.config("one", 1);
        config["services"]["other"] = service("one", json!({}));
        let edited = succeeds(&first, Command::Save, &checkout.resolve(config)).await.state;
        assert_refused(&checkout.run(&edited, ROLLBACK).await, &["./app.conf"]);
    });
}

#[test]
fn a_birth_time_that_becomes_unknown_is_no_edit() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut first = checkout.deploy_in_place(&State::new(), "one", "first").await;
        first.docker("h1").file_stats.insert(checkout.path("app.conf"), "1 0 1".into());
        let second = checkout.deploy(&first, "one", "first").await;
        assert_eq!(container_id(&second), container_id(&first));
    });
}

#[test]
fn a_failed_deployment_does_not_name_the_projects_own_database() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.db");
        let mut state = checkout.deploy_in_place(&State::new(), "one", "\0first").await;
        checkout.write_in_place(&mut state, "app.db", "\0second");
        let failing = checkout.resolve(with_failure(checkout.config("two", 1)));
        let Outcome { output, .. } = run_unwatched(&state, Command::Save, &failing, None).await;
        assert!(output.contains("rolled back") && !output.contains("not restored"), "{output}");
    });
}
