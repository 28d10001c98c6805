//! Writable relative mounts in deployments and rollbacks. The project's files are on the disk.

use std::fs;
use std::rc::Rc;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::execution::{fault_points, run_unwatched, succeeds};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::{replicas, service, with_failure};
use super::state::State;
use super::with_paused_clock;
use crate::model::ServiceName;
use crate::release::{Release, without_services};

const ROLLBACK: Command = Command::Rollback(None);

/// A project directory whose `web` mounts one path of it.
struct Checkout {
    directory: TempDir,
    mounted: &'static str,
}

impl Checkout {
    fn new(mounted: &'static str) -> Self {
        let directory = tempfile::Builder::new().prefix("ovt-seeds").tempdir();
        Self { directory: directory.expect("a directory"), mounted }
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.directory.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
        fs::write(path, content).expect("writable");
    }

    fn config(&self, page: &str, count: u32) -> Value {
        let volumes = json!([
            {"type": "bind", "source": format!("./{}", self.mounted), "target": "/seed"},
            {"type": "volume", "source": "rows", "target": "/rows"},
        ]);
        let web = service(page, json!({"volumes": volumes, "deploy": replicas(count)}));
        json!({"services": {"web": web}, "volumes": {"rows": {}}})
    }

    fn resolve(&self, config: Value) -> Rc<File> {
        let mut file = Rc::into_inner(File::new(config)).expect("the only reference");
        file.input.sources.directory = self.directory.path().into();
        file.config["services"]["web"]["volumes"][0]["source"] = json!(self.path(self.mounted));
        Rc::new(file)
    }

    fn file(&self, page: &str) -> Rc<File> {
        self.resolve(self.config(page, 1))
    }

    /// Deploys `content` as the mounted file.
    async fn deploy(&self, state: &State, page: &str, content: &str) -> State {
        self.write(self.mounted, content);
        succeeds(state, Command::Save, &self.file(page)).await.state
    }

    /// As [`Self::deploy`], on a host that has the project directory.
    async fn deploy_in_place(&self, state: &State, page: &str, content: &str) -> State {
        let mut state = state.clone();
        state.docker("h1").files.insert(self.path(self.mounted), content.into());
        self.deploy(&state, page, content).await
    }

    async fn run(&self, state: &State, command: Command) -> Outcome {
        run_unwatched(state, command, &self.file("one"), None).await
    }

    /// Runs a command with `--start-empty web`.
    async fn accept(&self, state: &State, command: Command) -> State {
        let mut state = state.clone();
        state.start_empty.insert("web".into());
        let mut state = succeeds(&state, command, &self.file("one")).await.state;
        state.start_empty.clear();
        state
    }
}

fn mounted_path(state: &State) -> String {
    state.hosts["h1"].containers[0].spec.binds["/seed"].clone()
}

fn content<'a>(state: &'a State, node: &str) -> &'a str {
    &state.hosts[node].files[&mounted_path(state)]
}

fn mounted_contents(state: &State) -> Vec<&str> {
    let paths = state.containers().map(|(node, container)| (node, &container.spec.binds["/seed"]));
    paths.map(|(node, path)| state.hosts[node].files[path].as_str()).collect()
}

fn write_on_host(state: &mut State, suffix: &str, content: &str) {
    let path = mounted_path(state) + suffix;
    state.docker("h1").files.insert(path, content.into());
}

fn container_id(state: &State) -> &str {
    &state.hosts["h1"].containers[0].id
}

#[track_caller]
fn assert_refused(outcome: &Outcome, phrases: &[&str]) {
    let Outcome { output, .. } = outcome;
    assert!(output.contains("nothing was changed"), "{output}");
    assert!(phrases.iter().all(|phrase| output.contains(phrase)), "{output}");
    assert_eq!(outcome.services_without_data(), ["web".to_owned()].into(), "{output}");
}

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
fn a_rollback_never_writes_the_projects_own_file() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let first = checkout.deploy_in_place(&State::new(), "one", "a private key").await;
        assert!(first.hosts["h2"].releases.values().all(|file| !file.contains("private key")));
        let written = checkout.deploy_in_place(&first, "one", "the service's").await;
        assert_eq!(written.records().project.releases, first.records().project.releases);

        let mut second = checkout.deploy_in_place(&first, "two", "second").await;
        assert_refused(&checkout.run(&second, ROLLBACK).await, &["./app.conf"]);
        write_on_host(&mut second, "", "a private key");
        succeeds(&second, ROLLBACK, &checkout.file("one")).await;
    });
}

#[test]
fn a_database_in_the_project_directory_does_not_block_a_rollback() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.db");
        let first = checkout.deploy_in_place(&State::new(), "one", "\0first").await;
        let second = checkout.deploy_in_place(&first, "two", "\0second").await;
        let back = succeeds(&second, ROLLBACK, &checkout.file("one")).await.state;
        assert_eq!(content(&back, "h1"), "\0second");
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
fn a_database_in_a_shared_project_directory_stays_in_a_rollback() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.db");
        let mut state = State::new();
        for (page, rows) in [("one", "\0first"), ("two", "\0second")] {
            checkout.write("app.db", rows);
            for host in state.hosts.values_mut() {
                host.files.insert(checkout.path("app.db"), rows.into());
            }
            let file = checkout.resolve(checkout.config(page, 2));
            state = succeeds(&state, Command::Save, &file).await.state;
        }
        let back = succeeds(&state, ROLLBACK, &checkout.file("one")).await.state;
        assert_eq!(mounted_contents(&back), ["\0second"; 2]);
    });
}

#[test]
fn a_change_of_the_projects_own_file_blocks_a_rollback_only_once_it_is_deployed() {
    with_paused_clock(async {
        let checkout = Checkout::new("app.conf");
        let mut first = checkout.deploy_in_place(&State::new(), "one", "first").await;
        let mut written = checkout.deploy_in_place(&first, "two", "first").await;
        write_on_host(&mut written, "", "the service's");
        let back = succeeds(&written, ROLLBACK, &checkout.file("one")).await.state;
        assert_eq!(content(&back, "h1"), "the service's");

        write_on_host(&mut first, "", "second");
        checkout.write("app.conf", "second");
        let mut config = checkout.config("one", 1);
        config["services"]["other"] = service("one", json!({}));
        let edited = succeeds(&first, Command::Save, &checkout.resolve(config)).await.state;
        assert_refused(&checkout.run(&edited, ROLLBACK).await, &["./app.conf"]);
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
