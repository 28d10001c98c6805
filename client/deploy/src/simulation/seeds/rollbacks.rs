//! Rollbacks of the hosts' copies.

use super::{Checkout, ROLLBACK, assert_refused, container_id, content, write_on_host};
use crate::simulation::execution::{fault_points, run_unwatched, succeeds};
use crate::simulation::outcome::Command;
use crate::simulation::stacks::with_failure;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

#[test]
fn a_rollback_restores_an_edited_file() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let first = checkout.deploy(&State::new(), "one", "first").await;
        for page in ["two", "one"] {
            let second = checkout.deploy(&first, page, "second").await;
            let back = succeeds(&second, ROLLBACK, &checkout.file("one")).await.state;
            assert_eq!(content(&back, "h1"), "first");
            assert_ne!(container_id(&back), container_id(&second));
            let forth = succeeds(&back, ROLLBACK, &checkout.file(page)).await.state;
            assert_eq!(content(&forth, "h1"), "second");
        }
    });
}

#[test]
fn a_rollback_restores_the_file_after_any_failed_deployment() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let first = checkout.deploy(&State::new(), "one", "first").await;
        checkout.write("app.conf", "second");
        let file = checkout.file("two");
        for fault in fault_points(&succeeds(&first, Command::Save, &file).await) {
            let failed = run_unwatched(&first, Command::Save, &file, Some(fault)).await;
            if failed.output.contains("failed and was rolled back") {
                assert_eq!(content(&failed.state, "h1"), "first", "{fault:?}");
            }
            let back = succeeds(&failed.state, Command::Rollback(Some(1)), &file).await;
            assert_eq!(content(&back.state, "h1"), "first", "{fault:?}: {}", back.output);
        }
    });
}

#[test]
fn a_rollback_keeps_what_the_service_has_written() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let first = checkout.deploy(&State::new(), "one", "first").await;
        let mut unedited = checkout.deploy(&first, "two", "first").await;
        write_on_host(&mut unedited, "", "the service's");
        let back = succeeds(&unedited, ROLLBACK, &checkout.file("one")).await.state;
        assert_eq!(content(&back, "h1"), "the service's");

        let mut edited = checkout.deploy(&first, "two", "second").await;
        write_on_host(&mut edited, "", "the service's");
        assert_refused(&checkout.run(&edited, ROLLBACK).await, &["./app.conf"]);
        assert_eq!(content(&checkout.accept(&edited, ROLLBACK).await, "h1"), "the service's");
    });
}

#[test]
fn a_rollback_refuses_a_directory_with_later_edits() {
    with_paused_clock(async {
        let checkout = Checkout::new("conf");
        let mut state = succeeds(&State::new(), Command::Save, &checkout.file("one")).await.state;
        for page in ["two", "three"] {
            checkout.write("conf/site", page);
            write_on_host(&mut state, "/site", page);
            state = succeeds(&state, Command::Save, &checkout.file(page)).await.state;
        }
        assert_refused(&checkout.run(&state, ROLLBACK).await, &["./conf", "differs in site"]);
    });
}

#[test]
fn an_automatic_rollback_restores_a_file_or_names_it() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let failing = checkout.resolve(with_failure(checkout.config("two", 1)));
        let copied = checkout.deploy(&State::new(), "one", "first").await;
        let mut in_place = checkout.deploy_in_place(&State::new(), "one", "first").await;
        checkout.write("app.conf", "second");
        let failed = run_unwatched(&copied, Command::Save, &failing, None).await;
        assert_eq!(content(&failed.state, "h1"), "first", "{}", failed.output);
        assert!(!failed.output.contains("not restored"), "{}", failed.output);

        write_on_host(&mut in_place, "", "second");
        let failed = run_unwatched(&in_place, Command::Save, &failing, None).await;
        assert!(failed.output.contains("./app.conf on h1 is not restored"), "{}", failed.output);
    });
}

#[test]
fn a_rollback_does_not_replace_data_with_its_first_version() {
    with_paused_clock(async {
        for (first, data) in [("", "certificates"), ("\0first", "\0rows")] {
            let checkout = Checkout::new("app.db");
            let mut state = checkout.deploy(&State::new(), "one", first).await;
            write_on_host(&mut state, "", data);
            // The user has copied the host's version to the project.
            let state = checkout.deploy(&state, "two", data).await;
            assert_refused(&checkout.run(&state, ROLLBACK).await, &["./app.db"]);
        }
    });
}

#[test]
fn an_edit_that_a_rollback_has_kept_is_undone_by_the_earlier_files() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let large = "x".repeat((1 << 20) + 1);
        let first = checkout.deploy(&State::new(), "one", &large).await;
        let second = checkout.deploy(&first, "two", "second").await;
        let kept = checkout.accept(&second, ROLLBACK).await;
        assert!(content(&checkout.deploy(&kept, "one", &large).await, "h1") == large);
    });
}
