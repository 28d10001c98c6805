//! Writable relative mounts in deployments and rollbacks. The project's files are on the disk.

mod copies;
mod own_paths;
mod rollbacks;
mod upgrades;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::rc::Rc;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::execution::{run_unwatched, succeeds};
use super::outcome::{Command, Outcome};
use super::project::File;
use super::stacks::{replicas, service};
use super::state::State;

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
        File::in_directory(self.directory.path(), config)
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
        self.resolve(config)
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

/// What `stat` prints on a host that shares `path`, or that was cloned with it.
fn stat_of_same_inode(path: &str) -> String {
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
