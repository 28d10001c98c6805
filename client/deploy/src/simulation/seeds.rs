//! Writable relative mounts in deployments and rollbacks. The project's files are on the disk.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::rc::Rc;
use std::time::UNIX_EPOCH;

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
/// Times before and after the start of any container.
const PAST_UNIX_SECONDS: i64 = 1;
const FUTURE_UNIX_SECONDS: i64 = 1 << 40;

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

    /// Writes to a file of a project directory that h1 has, as a service can.
    fn write_in_place(&self, state: &mut State, name: &str, content: &str) {
        self.write(name, content);
        let docker = state.docker("h1");
        docker.files.insert(self.path(name), content.into());
        docker.file_stats.entry(self.path(name)).or_insert_with(|| stat(1, PAST_UNIX_SECONDS));
    }

    /// Replaces the mounted file on h1 with another `inode`, as an editor or Git does.
    fn replace(&self, state: &mut State, content: &str, inode: u64) {
        self.write_in_place(state, self.mounted, content);
        let stat = stat(inode, FUTURE_UNIX_SECONDS);
        state.docker("h1").file_stats.insert(self.path(self.mounted), stat);
    }

    /// As [`Self::deploy`], on a host that has the project directory.
    async fn deploy_in_place(&self, state: &State, page: &str, content: &str) -> State {
        let mut state = state.clone();
        self.write_in_place(&mut state, self.mounted, content);
        self.deploy(&state, page, content).await
    }

    /// A file in which the mount of `web` is read-only, beside a writable one of `name`.
    fn file_with_data(&self, page: &str, name: &str) -> Rc<File> {
        let mut config = self.config(page, 1);
        let volumes = &mut config["services"]["web"]["volumes"];
        volumes[0]["read_only"] = json!(true);
        volumes[1] = json!({"type": "bind", "source": format!("./{name}"), "target": "/data"});
        let mut file = Rc::into_inner(self.resolve(config)).expect("the only reference");
        file.config["services"]["web"]["volumes"][1]["source"] = json!(self.path(name));
        Rc::new(file)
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

/// What `stat` prints for a file that has not changed since its birth.
fn stat(inode: u64, born_unix_seconds: i64) -> String {
    format!("{inode} {born_unix_seconds} {born_unix_seconds}")
}

/// What `stat` prints on a host that shares `path`, some time after its last change here.
fn shared_stat(path: &str) -> String {
    let metadata = fs::metadata(path).expect("it exists");
    let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    format!("{} {} {FUTURE_UNIX_SECONDS}", metadata.ino(), born.unwrap_or_default().as_secs())
}

/// Removes the records of the copies, which 0.5.0 does not write.
fn remove_records(state: &mut State) {
    state.docker("h1").files.retain(|path, _| !path.contains("/seeds/"));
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

fn running_id<'a>(state: &'a State, key: &str) -> &'a str {
    let mut containers = state.containers().map(|(_, container)| container);
    let found =
        containers.find(|container| container.service() == key && container.stopped.is_none());
    &found.expect("a running container").id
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
fn an_edit_of_the_projects_own_read_only_directory_is_served_and_blocks_a_rollback() {
    with_paused_clock(async {
        let checkout = Checkout::new("app");
        let file = |page| checkout.file_with_data(page, "app/data");
        let mut first = State::new();
        checkout.write_in_place(&mut first, "app/code", "first");
        let mut first = succeeds(&first, Command::Save, &file("one")).await.state;
        checkout.write_in_place(&mut first, "app/data/rows", "the service's");
        let unedited = succeeds(&first, Command::Save, &file("two")).await.state;
        succeeds(&unedited, ROLLBACK, &file("one")).await;

        checkout.write_in_place(&mut first, "app/code", "second");
        let mut second = succeeds(&first, Command::Save, &file("one")).await.state;
        assert_ne!(container_id(&second), container_id(&first));
        assert_refused(&checkout.run(&second, ROLLBACK).await, &["./app", "differs in code"]);
        checkout.write_in_place(&mut second, "app/code", "first");
        let back = succeeds(&second, ROLLBACK, &file("one")).await.state;
        assert_ne!(container_id(&back), container_id(&second));
    });
}

#[test]
fn a_change_that_the_services_user_may_not_make_is_an_edit() {
    with_paused_clock(async {
        for (mounted, name) in [("app.conf", "app.conf"), ("conf", "conf/site")] {
            for (mode, is_edit) in [(0o755, true), (0o775, false)] {
                let checkout = Checkout::new(mounted);
                let mut state = State::new();
                for page in ["one", "two"] {
                    checkout.write_in_place(&mut state, name, page);
                    for (name, mode) in [(mounted, 0o755), (name, mode)] {
                        let permissions = fs::Permissions::from_mode(mode);
                        fs::set_permissions(checkout.path(name), permissions).expect("permitted");
                    }
                    let mut config = checkout.config(page, 1);
                    config["services"]["web"]["user"] = json!("54321");
                    state = succeeds(&state, Command::Save, &checkout.resolve(config)).await.state;
                }
                if is_edit {
                    assert_refused(&checkout.run(&state, ROLLBACK).await, &["has been edited"]);
                } else if mounted == name {
                    assert_refused(&checkout.run(&state, ROLLBACK).await, &["you or the service"]);
                } else {
                    succeeds(&state, ROLLBACK, &checkout.file("one")).await;
                }
            }
        }
    });
}

#[test]
fn a_rollback_refuses_the_projects_own_directory_with_an_edit_that_was_copied() {
    with_paused_clock(async {
        let checkout = Checkout::new("conf");
        let file = |page| checkout.resolve(checkout.config(page, 2));
        let mut state = State::new();
        let site = checkout.path("conf/site");
        for page in ["one", "two"] {
            checkout.write_in_place(&mut state, "conf/site", page);
            for host in state.hosts.values_mut() {
                host.files.insert(site.clone(), page.into());
            }
            state = succeeds(&state, Command::Save, &file(page)).await.state;
        }
        state.docker("h2").files.insert(site, "one".into());
        assert_refused(&checkout.run(&state, ROLLBACK).await, &["on h1 differs in site"]);
        checkout.write_in_place(&mut state, "conf/site", "one");
        succeeds(&state, ROLLBACK, &file("one")).await;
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

        state.docker("h2").file_stats.insert(path.clone(), shared_stat(&path));
        assert_eq!(id(&succeeds(&state, Command::Save, &file).await.state), id(&state));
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
        for (mounted, name) in [("app.db", "app.db"), ("data", "data/app.db")] {
            let checkout = Checkout::new(mounted);
            let mount = checkout.path(mounted);
            let mut state = State::new();
            for (page, rows) in [("one", "\0first"), ("two", "\0second")] {
                checkout.write(name, rows);
                for host in state.hosts.values_mut() {
                    host.files.insert(checkout.path(name), rows.into());
                    host.file_stats.insert(mount.clone(), shared_stat(&mount));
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
            old.docker("h1").file_stats.insert(path, stat);
            let new = succeeds(&old, Command::Save, &file).await.state;
            assert_eq!(container_id(&new), container_id(&old), "{mounted}");
        }
    });
}

#[test]
fn the_first_edit_of_a_read_only_directory_after_an_upgrade_replaces_the_container() {
    with_paused_clock(async {
        let checkout = Checkout::new("app");
        let file = checkout.file_with_data("one", "app/data");
        let mut old = State::new();
        checkout.write_in_place(&mut old, "app/code", "first");
        let mut old = succeeds(&old, Command::Save, &file).await.state;
        remove_records(&mut old);
        let unchanged = succeeds(&old, Command::Save, &file).await.state;
        assert_eq!(container_id(&unchanged), container_id(&old));

        checkout.write_in_place(&mut old, "app/code", "second");
        old.docker("h1").file_stats.insert(checkout.path("app/code"), stat(2, FUTURE_UNIX_SECONDS));
        let edited = succeeds(&old, Command::Save, &file).await.state;
        assert_ne!(container_id(&edited), container_id(&old));
    });
}

#[test]
fn the_compose_and_env_files_in_a_read_only_directory_do_not_block_a_rollback() {
    with_paused_clock(async {
        let checkout = Checkout::new("");
        let file = |page| checkout.file_with_data(page, "data");
        let mut state = State::new();
        checkout.write_in_place(&mut state, "code", "first");
        for page in ["one", "two"] {
            for name in ["compose.yaml", "compose.override.yaml", ".env"] {
                checkout.write_in_place(&mut state, name, page);
            }
            state = succeeds(&state, Command::Save, &file(page)).await.state;
        }
        succeeds(&state, ROLLBACK, &file("one")).await;
    });
}

#[test]
fn an_edit_of_a_read_only_directory_that_is_too_large_to_compare_is_noticed() {
    with_paused_clock(async {
        let checkout = Checkout::new("app");
        let file = |page| checkout.file_with_data(page, "app/data");
        let mut first = State::new();
        checkout.write_in_place(&mut first, "app/code", "first");
        let large = fs::File::create(checkout.path("app/large")).expect("writable");
        large.set_len(crate::files::MAX_BYTES + 1).expect("a sparse file");
        let mut first = succeeds(&first, Command::Save, &file("one")).await.state;
        checkout.write_in_place(&mut first, "app/data/rows", "the service's");
        let unchanged = succeeds(&first, Command::Save, &file("one")).await.state;
        assert_eq!(container_id(&unchanged), container_id(&first));
        let unedited = succeeds(&first, Command::Save, &file("two")).await.state;
        succeeds(&unedited, ROLLBACK, &file("one")).await;

        checkout.write_in_place(&mut first, "app/code", "second");
        let second = succeeds(&first, Command::Save, &file("one")).await.state;
        assert_ne!(container_id(&second), container_id(&first));
        assert_refused(&checkout.run(&second, ROLLBACK).await, &["./app", "too large"]);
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
            file.config["services"]["worker"]["volumes"][0]["source"] =
                json!(checkout.path(mounted));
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
