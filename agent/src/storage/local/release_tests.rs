//! Opens the state files that released binaries wrote (`integration/tests/data`), intact and
//! damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use desired::local::{LocalEndpoint, PersistentState};
use gossip::EndpointId;
use gossip::service::Protocol;
use keeper::ports::HostPort;
use serde_json::Value;

use super::{LocalStore, format, legacy};
use crate::storage::data_dir::DataDir;

/// The data directory of host h1, and the cluster as the release listed it.
struct Released {
    directory: tempfile::TempDir,
    listing: Value,
}

impl Released {
    fn unpack(commit: &str) -> Self {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../integration/tests/data");
        let directory = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mut tar = Command::new("tar");
        tar.args(["--strip-components=2", "-xf"]).arg(data.join(format!("{commit}.tar.xz")));
        let status = tar.arg("h1/data").current_dir(&directory).status().expect("tar runs");
        assert!(status.success());
        let listing = fs::read(data.join(format!("{commit}.json"))).expect("committed");
        Self { directory, listing: serde_json::from_slice(&listing).expect("JSON") }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.file(name)).expect("the file exists")
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.file(name), bytes).expect("writable");
    }

    fn open(&self) -> PersistentState {
        PersistentState::clone(
            &LocalStore::open(&self.file("local"), &[]).expect("it opens").state(),
        )
    }

    fn listed(&self, kind: &str, name: &str) -> &Value {
        let mut items = self.listing[kind].as_array().expect("a list").iter();
        items.find(|item| item["name"] == name).expect("it is listed")
    }

    fn endpoint(&self, name: &str) -> EndpointId {
        self.listed("endpoint", name)["id"].as_str().expect("an id").parse().expect("an id")
    }

    /// Checks everything that both releases stored. `attached` names the endpoints that
    /// `overlayd attach` created.
    fn assert_contents(&self, persisted: &PersistentState, attached: &[&str], networks: &[&str]) {
        let place = |sandbox: String, ifname: &str, default_route, process| LocalEndpoint {
            sandbox,
            ifname: ifname.into(),
            default_route,
            process,
        };
        let (mut endpoints, mut given) = (BTreeMap::new(), BTreeMap::new());
        for name in attached {
            let id = self.endpoint(name);
            endpoints.insert(id, place(id.short(), "eth0", true, None));
            given.insert(id, format!("/proc/self/cwd/{name}.netns"));
        }
        let (job, container) = (self.endpoint("job"), self.endpoint("container"));
        let process = persisted.endpoints[&job].process.expect("run has a process");
        assert_eq!(self.listed("endpoint", "job")["pid"], process.pid);
        endpoints.insert(job, place(job.short(), "eth0", false, Some(process)));
        let engine = &persisted.engines[&container];
        let key = engine.key.strip_prefix("/var/run/docker/netns/").expect("Docker's directory");
        endpoints.insert(container, place(format!("docker-{key}"), "eth0", true, None));
        assert_eq!(*persisted.endpoints, endpoints.into());
        assert_eq!(persisted.given, given.into());
        assert_eq!((persisted.engines.len(), engine.mounted, &engine.elsewhere), (1, true, &None));
        assert_eq!(engine.daemon.map(|daemon| daemon.boot), Some(process.boot));

        let vni = |name| self.listed("network", name)["vni"].as_u64().expect("a number") as u32;
        let uplinks = networks.iter().copied().map(vni).zip(0..);
        assert_eq!(persisted.uplinks, uplinks.collect());
        let port = |protocol, port, address| HostPort { protocol, port, address };
        let held = [
            port(Protocol::Tcp, 8080, None),
            port(Protocol::Tcp, 8081, None),
            port(Protocol::Udp, 5353, Some([127, 0, 0, 1].into())),
        ];
        assert_eq!(persisted.held, held.into());
        // The cluster's network `host` is not created in Docker, which has a built-in network of
        // that name.
        let listed = self.listing["network"].as_array().expect("a list").iter();
        let in_docker = listed.filter(|network| network["name"] != "host");
        let in_docker = in_docker.map(|network| network["id"].as_str().expect("an id").to_owned());
        let known: BTreeSet<_> =
            persisted.docker_networks.values().map(ToString::to_string).collect();
        assert_eq!(known, in_docker.collect());
    }
}

#[test]
fn c01ca53_is_migrated_and_its_database_is_kept() {
    let released = Released::unpack("c01ca53");
    let original = released.read("local.redb");
    let persisted = released.open();
    released.assert_contents(&persisted, &["web1"], &["app", "internal"]);
    assert!(persisted.name_servers.is_empty());
    assert!(released.read("local.redb.migrated") == original);
    assert!(!released.file("local.redb").exists());
    assert_eq!(released.open(), persisted);
}

#[test]
fn state_of_109a418_is_read_and_rewritten_with_only_a_checksum_added() {
    let released = Released::unpack("109a418");
    let (original, persisted) = (released.read("local"), released.open());
    released.assert_contents(&persisted, &["web1", "vault"], &["app", "secret", "internal"]);
    let servers = [(released.endpoint("job").short(), vec![[192, 0, 2, 53].into()])];
    assert_eq!(persisted.name_servers, BTreeMap::from(servers).into());

    // The tail grows by the checksum's own tail: 4 bytes of length and 32 of hash.
    let tail_at = 1 + gossip::wire::encode(&persisted).len();
    let (head, tail) = (&original[..tail_at], &original[tail_at + 4..]);
    let length = (tail.len() as u32 + 36).to_le_bytes();
    let rewritten = format::encode(&persisted);
    assert_eq!(rewritten[..rewritten.len() - 32], [head, &length, tail, &[32, 0, 0, 0]].concat());
}

#[test]
fn an_interrupted_migration_is_completed_by_the_next_start() {
    let released = Released::unpack("c01ca53");
    // A directory in place of the temporary file makes the write fail, as a full disk does.
    fs::create_dir(released.file("local.new")).expect("writable");
    let persisted = released.open();
    assert!(released.file("local.redb").exists() && !released.file("local").exists());
    fs::remove_dir(released.file("local.new")).expect("empty");
    assert_eq!(released.open(), persisted);

    // A crash between the write and the rename leaves both files.
    fs::rename(released.file("local.redb.migrated"), released.file("local.redb")).expect("kept");
    assert_eq!(released.open(), persisted);
    assert!(!released.file("local.redb").exists());
}

#[test]
fn with_both_files_no_endpoint_is_lost_and_local_takes_precedence() {
    let (first, released) = (Released::unpack("c01ca53"), Released::unpack("109a418"));
    released.write("local.redb", &first.read("local.redb"));
    let current = format::decode(&released.read("local")).expect("intact");
    let (legacy, merged) = (first.open(), released.open());
    assert_eq!(*merged.endpoints, (*current.endpoints).clone().union((*legacy.endpoints).clone()));
    assert_eq!(merged.engines, current.engines.union(legacy.engines));
    assert_eq!(merged.given, current.given.union(legacy.given));
    assert_eq!((merged.uplinks, merged.name_servers), (current.uplinks, current.name_servers));
}

#[test]
fn a_stale_local_does_not_hide_the_database_after_a_rollback_to_c01ca53() {
    let released = Released::unpack("c01ca53");
    let legacy = legacy::decode(&released.read("local.redb")).expect("intact");
    released.write("local", &format::encode(&PersistentState::default()));
    assert_eq!(released.open(), PersistentState { held: BTreeSet::new(), ..legacy });
}

#[test]
fn a_damaged_file_is_set_aside_only_when_no_mounted_sandbox_depends_on_it() {
    for (commit, name) in [("c01ca53", "local.redb"), ("109a418", "local")] {
        for length in [0, 100] {
            let released = Released::unpack(commit);
            let (local, damaged) = (released.file("local"), &released.read(name)[..length]);
            released.write(name, damaged);
            let mounted = [released.endpoint("web1").short()];
            let failure = LocalStore::open(&local, &mounted).expect_err("web1 is running");
            assert_eq!(failure.message, format!("{} is damaged", released.file(name).display()));
            assert!(failure.hint.is_some_and(|hint| hint.contains(&format!("{name}.damaged"))));
            assert_eq!(released.read(name), damaged);

            assert_eq!(released.open(), PersistentState::default());
            assert_eq!(released.read(&format!("{name}.damaged")), damaged);

            released.write(name, b"");
            assert_eq!(released.open(), PersistentState::default());
            let data_dir = DataDir::open(local.parent().expect("a directory")).expect("unlocked");
            let copies =
                ["damaged", "damaged.2"].map(|end| released.file(&format!("{name}.{end}")));
            assert_eq!(data_dir.damaged_files(), copies);
            assert_eq!(fs::read(&copies[0]).expect("kept"), damaged, "the first copy is intact");
        }
    }
}

#[test]
fn a_damaged_stale_database_does_not_stop_the_agent() {
    let released = Released::unpack("109a418");
    let persisted = released.open();
    released.write("local.redb", b"not a database");
    let mounted: Vec<_> = persisted.endpoints.values().map(|place| place.sandbox.clone()).collect();
    let store = LocalStore::open(&released.file("local"), &mounted).expect("local has them all");
    assert_eq!(*store.state(), persisted);
    assert_eq!(released.read("local.redb.damaged"), b"not a database");
}

#[test]
fn a_newer_format_is_left_untouched() {
    let released = Released::unpack("109a418");
    released.write("local", &[3, 0]);
    let failure = LocalStore::open(&released.file("local"), &[]).expect_err("format 3");
    assert!(failure.hint.is_some_and(|hint| hint.starts_with("install the newer overlayd")));
    assert_eq!(released.read("local"), [3, 0]);
}

#[test]
fn a_damaged_database_never_yields_other_contents() {
    let whole = Released::unpack("c01ca53").read("local.redb");
    let persisted = legacy::decode(&whole).expect("intact");
    let mut detected = 0;
    for (page, _) in whole.chunks(4096).enumerate().filter(|(_, page)| page.iter().any(|b| *b != 0))
    {
        let at = page * 4096;
        let mut overwritten = whole.clone();
        overwritten[at..at + 64].fill(0xa5);
        for damaged in [&whole[..at + 1], &overwritten] {
            match legacy::decode(damaged) {
                Ok(read) => assert_eq!(read, persisted, "page {page}"),
                Err(_) => detected += 1,
            }
        }
    }
    assert!(detected > 0);
}
