//! Deployments of edits to the hosts' copies.

use std::rc::Rc;

use serde_json::json;

use super::{
    Checkout, ROLLBACK, assert_refused, container_id, mounted_contents, running_id, write_on_host,
};
use crate::model::ServiceName;
use crate::release::{Release, without_services};
use crate::simulation::execution::{run_unwatched, succeeds};
use crate::simulation::outcome::Command;
use crate::simulation::state::State;
use crate::simulation::with_paused_clock;

#[test]
fn a_refusal_names_all_that_its_flag_would_accept() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut state = checkout.deploy(&State::new(), "one", "first").await;
        write_on_host(&mut state, "", "the service's");
        checkout.write("app.conf", "second");
        let mut config = checkout.config("one", 1);
        config["volumes"]["rows"]["name"] = json!("renamed");
        let refused = run_unwatched(&state, Command::Save, &checkout.resolve(config), None).await;
        assert_refused(&refused, &["./app.conf has been edited", "without its data"]);
    });
}

#[test]
fn a_decision_to_keep_the_hosts_data_lasts() {
    with_paused_clock(async {
        for (mounted, name, header) in [("data", "data/rows", ""), ("app.db", "app.db", "\0")] {
            let checkout = Checkout::new(mounted);
            checkout.write(name, &format!("{header}first"));
            let mut state = checkout.accept(&State::new(), Command::Save).await;
            write_on_host(&mut state, &name[mounted.len()..], "production");
            checkout.write(name, &format!("{header}second"));
            let state = checkout.accept(&state, Command::Save).await;

            checkout.write(name, &format!("{header}third"));
            let later = succeeds(&state, Command::Save, &checkout.file("one")).await;
            assert!(later.output.contains("up to date"), "{}", later.output);
            assert!(!later.output.contains("saved release"), "{}", later.output);
        }
    });
}

#[test]
fn each_edit_of_a_text_file_needs_its_own_decision() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut state = checkout.deploy(&State::new(), "one", "first").await;
        write_on_host(&mut state, "", "the service's");
        checkout.write("app.conf", "second");
        let state = checkout.accept(&state, Command::Save).await;
        checkout.write("app.conf", "third");
        assert_refused(&checkout.run(&state, Command::Save).await, &["has changed too"]);
    });
}

#[test]
fn an_edit_that_the_user_has_copied_replaces_the_container() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut first = checkout.deploy(&State::new(), "one", "first").await;
        write_on_host(&mut first, "", "second");
        let second = checkout.deploy(&first, "one", "second").await;
        assert_ne!(container_id(&second), container_id(&first));
    });
}

#[test]
fn a_large_file_is_not_saved_and_its_edit_is_not_ignored() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let large = "x".repeat((1 << 20) + 1);
        let first = checkout.deploy(&State::new(), "one", &large).await;
        assert!(first.hosts["h1"].releases.values().all(|file| file.len() < large.len()));
        let mut second = checkout.deploy(&first, "two", "second").await;
        assert_refused(&checkout.run(&second, ROLLBACK).await, &["./app.conf"]);
        write_on_host(&mut second, "", &large);
        succeeds(&second, ROLLBACK, &checkout.file("one")).await;
    });
}

#[test]
fn a_directory_that_the_user_has_copied_replaces_the_container() {
    with_paused_clock(async {
        let checkout = Checkout::new("conf");
        let file = checkout.file("one");
        // The first edit finds no record.
        let mut state = succeeds(&State::new(), Command::Save, &file).await.state;
        for (command, site) in [(Command::Save, "a"), (Command::Save, "b"), (ROLLBACK, "a")] {
            checkout.write("conf/site", site);
            write_on_host(&mut state, "/site", site);
            let copied = succeeds(&state, command, &file).await.state;
            assert_ne!(container_id(&copied), container_id(&state), "{command:?} of {site}");
            state = succeeds(&copied, Command::Save, &file).await.state;
            assert_eq!(container_id(&state), container_id(&copied));
        }
    });
}

#[test]
fn every_replica_has_the_edit_after_scaling_down_and_up() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        checkout.write("app.conf", "first");
        let both = checkout.resolve(checkout.config("one", 2));
        let state = succeeds(&State::new(), Command::Save, &both).await.state;
        let state = checkout.deploy(&state, "one", "second").await;
        assert_eq!(mounted_contents(&state), ["second"]);
        let state = succeeds(&state, Command::Scale, &both).await.state;
        assert_eq!(mounted_contents(&state), ["second"; 2]);
    });
}

#[test]
fn a_release_without_a_service_lacks_its_file() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let state = checkout.deploy(&State::new(), "one", "a private key").await;
        let id = &state.records().project.releases[0];
        let file = &state.hosts["h1"].releases[&id.digest];
        let manifest = Release::decode(id, file.as_bytes()).expect("intact").manifest;
        assert!(!manifest.seeds.is_empty());
        assert!(
            without_services(&manifest, &[ServiceName::new("web")].into(), "shop").seeds.is_empty()
        );
    });
}

#[test]
fn a_writable_file_may_become_read_only_while_it_has_no_container() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let deployed = checkout.deploy(&State::new(), "one", "first").await;
        let removed = succeeds(&deployed, Command::Down, &checkout.file("one")).await.state;
        let mut config = checkout.config("one", 1);
        config["services"]["web"]["volumes"][0]["read_only"] = json!(true);
        succeeds(&removed, Command::Save, &checkout.resolve(config)).await;
    });
}

#[test]
fn a_service_that_a_deployment_leaves_out_gets_the_edit_later() {
    with_paused_clock(async {
        for (mounted, suffix) in [("app.conf", ""), ("conf", "/site")] {
            let checkout = Checkout::new(mounted);
            let name = format!("{mounted}{suffix}");
            let mut config = checkout.config("one", 1);
            config["services"]["web"]["deploy"]["placement"] =
                json!({"constraints": ["node.hostname == h1"]});
            config["services"]["worker"] = config["services"]["web"].clone();
            let mut file = Rc::into_inner(checkout.resolve(config)).expect("the only reference");
            file.input.request.prune = false;
            let file = Rc::new(file);
            if suffix.is_empty() {
                checkout.write(&name, "first");
            }
            let mut first = succeeds(&State::new(), Command::Save, &file).await.state;
            checkout.write(&name, "second");
            if !suffix.is_empty() {
                write_on_host(&mut first, suffix, "second");
            }
            first.selected.insert("web".into());
            let mut partial = run_unwatched(&first, Command::Save, &file, None).await.state;
            assert_ne!(running_id(&partial, "web"), running_id(&first, "web"));
            assert_eq!(running_id(&partial, "worker"), running_id(&first, "worker"));

            partial.selected.clear();
            let full = succeeds(&partial, Command::Save, &file).await.state;
            assert_eq!(running_id(&full, "web"), running_id(&partial, "web"));
            assert_ne!(running_id(&full, "worker"), running_id(&partial, "worker"), "{mounted}");
            let again = succeeds(&full, Command::Save, &file).await;
            assert!(again.output.contains("up to date"), "{}", again.output);
        }
    });
}

#[test]
fn a_directory_whose_env_file_is_outdated_is_refused() {
    with_paused_clock(async {
        let checkout = Checkout::new("");
        let file = checkout.file("one");
        let mut state = succeeds(&State::new(), Command::Save, &file).await.state;
        for name in ["code", ".env"] {
            checkout.write(name, "first");
            write_on_host(&mut state, &format!("/{name}"), "first");
        }
        let state = succeeds(&state, Command::Save, &file).await.state;
        checkout.write(".env", "second");
        assert_refused(&checkout.run(&state, Command::Save).await, &["differs in .env"]);
    });
}
