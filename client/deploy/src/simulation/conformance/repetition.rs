//! Runs each operation that changes a host twice, and records its effect. The model and real Docker
//! must both give `repetition.txt`. The end-to-end tests include this file too.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::host::operation::{HostOperation, ReleasePart};
use super::host::script::{Words, strings};

pub(super) const PROJECT: &str = "shop";
/// The only name of the host's only image.
pub(super) const IMAGE: &str = "app:latest";
const SERVICE: &str = "web";
const RELEASE_TAG: &str = "overlayd.invalid/app:shop-1";
const PARKED_TAG: &str = "overlayd-parked:1";
const BRIDGE: &str = "ovt-bridge";

/// The model of a host, or a real one.
pub(super) trait Subject {
    /// Returns the operation's output or its error.
    fn run(&mut self, operation: &HostOperation, input: &[u8]) -> Result<Vec<u8>, String>;
    /// The content of a file, or an empty text for a directory.
    fn read(&mut self, path: &str) -> Option<String>;
    fn pause(&mut self, id: &str);
    fn prune_containers(&mut self);
    fn add_bridge(&mut self, name: &str);
    /// Starts a container while the next operation parks it, as its agent may.
    fn start_during_parking(&mut self, id: &str);
}

/// Panics unless the subject has the recorded results. Its files go into `directory`.
pub(super) fn check(subject: &mut dyn Subject, directory: &str) {
    let mut trial = Trial {
        subject,
        directory,
        image: String::new(),
        observe: Trial::files,
        facts: Facts::default(),
        transcript: String::new(),
    };
    let images = trial.query(HostOperation::InspectImages { references: strings([IMAGE]) });
    trial.image = text(&parse(&images)[0]["Id"]);
    trial.change_files();
    trial.look_for_missing_things();
    trial.change_images();
    trial.change_containers();
    assert!(trial.transcript == include_str!("repetition.txt"), "it gave:\n{}", trial.transcript);
}

#[derive(Debug, Default, PartialEq)]
struct Facts {
    lines: BTreeSet<String>,
    /// The times at which containers last started, which differ between subjects.
    starts: BTreeSet<String>,
}

struct Trial<'a> {
    subject: &'a mut dyn Subject,
    directory: &'a str,
    /// The ID of the image.
    image: String,
    observe: fn(&mut Self) -> Facts,
    facts: Facts,
    transcript: String,
}

impl Trial<'_> {
    fn change_files(&mut self) {
        for copy in ["files/a", "files/b"] {
            let upload = HostOperation::Upload { directory: self.path(copy) };
            let empty_archive = [0; 10240];
            self.twice("upload", &upload, &empty_archive);
        }
        let restrict = HostOperation::SetPermissions {
            directory: self.path("files/a"),
            size: 2,
            mode: "750".into(),
            owner: "0:7".into(),
        };
        self.twice("set permissions from a truncated input", &restrict, b".");
        self.twice("set permissions", &restrict, b".\0");
        let seed = HostOperation::Seed {
            path: self.path("seeded"),
            size: 3,
            mode: "600".into(),
            owner: "0:0".into(),
        };
        self.twice("seed from a truncated input", &seed, b"o");
        self.twice("seed", &seed, b"one");
        self.twice("seed an existing file", &seed, b"two");
        // These are the digests of "one", "2" and "three".
        let one = "7692c3ad3540bb803c020b3aee66cd8887123234ea0c6e7143c0add73ff431ed";
        let two = "d4735e3a265e16eee03f59718b9b5d03019c07d8b6c51f90da3a666eec13ab35";
        let three = "8b5b9db0c13db24256c829aa364aa90c6d2eba318b9232a4ab9313b954d3555f";
        let replace = |(size, new): (usize, &str)| HostOperation::ReplaceFile {
            path: self.path("seeded"),
            size,
            old: one.into(),
            new: new.into(),
        };
        let [unchanged, changed] = [(1, two), (5, three)].map(replace);
        self.twice("replace a file from a truncated input", &changed, b"t");
        self.twice("replace a file", &unchanged, b"2");
        self.twice("replace a changed file", &changed, b"three");
        let write = HostOperation::WriteRelease {
            directory: self.path("releases"),
            digest: "1".into(),
            size: 3,
        };
        self.twice("write a release", &write, b"a\nb");
        self.twice("write a truncated release", &write, b"c");
        for name in ["files", "releases"] {
            let clean =
                HostOperation::CleanDirectory { directory: self.path(name), kept: strings(["a"]) };
            self.twice(&format!("clean the {name}"), &clean, b"");
        }
        let write = HostOperation::WriteJobKeys { directory: self.path("jobs"), size: 3 };
        self.twice("write the keys of jobs", &write, b"key");
        let delete = HostOperation::DeleteJobKeys { directory: self.path("jobs") };
        self.twice("delete the keys of jobs", &delete, b"");
        let origin = HostOperation::WriteImageOrigin {
            directory: self.path("origins"),
            file: "app".into(),
            line: "registry".into(),
        };
        self.twice("record an image's origin", &origin, b"");
    }

    fn look_for_missing_things(&mut self) {
        for (title, name) in [("require a path", "seeded"), ("require a missing path", "absent")] {
            let required = vec![["path".into(), self.path(name)]];
            self.twice(title, &HostOperation::CheckMounts { required }, b"");
        }
        let cleaned = self.query(HostOperation::InspectCopy { directory: self.path("files/b") });
        assert_eq!(cleaned.trim(), "missing");
        let version = |compose: &str| HostOperation::FindCompose { compose: compose.into() };
        assert_ne!(self.query(version("docker compose")), "");
        assert_eq!(self.query(version("ovt-absent")), "");
    }

    fn change_images(&mut self) {
        self.watch(Self::images);
        let archive = self
            .subject
            .run(&HostOperation::SaveImage { name: IMAGE.into(), platform: String::new() }, b"");
        let records = self.path("delivered");
        for (title, is_new) in [("record the user's image", false), ("record a new image", true)] {
            let record = HostOperation::RecordDelivery {
                records: records.clone(),
                image: self.image.clone(),
                name: IMAGE.into(),
                is_new,
            };
            self.twice(title, &record, b"");
        }
        let tag = HostOperation::TagImage { image: IMAGE.into(), name: RELEASE_TAG.into() };
        let remove =
            HostOperation::RemoveImage { records: records.clone(), image: self.image.clone() };
        self.twice("tag", &tag, b"");
        self.twice("remove an image that has another name", &remove, b"");
        self.twice("untag", &HostOperation::UntagImages { tags: strings([RELEASE_TAG]) }, b"");
        self.twice("remove an image", &remove, b"");
        self.twice("forget removed images", &HostOperation::ForgetImages { records }, b"");
        self.twice("load", &HostOperation::LoadImage, &archive.expect("an archive"));
    }

    fn change_containers(&mut self) {
        self.subject.add_bridge(BRIDGE);
        self.watch(Self::containers);
        self.twice(
            "remove networks",
            &HostOperation::RemoveNetworks { project: PROJECT.into() },
            b"",
        );
        self.create("create", Words::default());
        let id = text(&self.inspect()[0]["Id"]);
        let start = |once| HostOperation::Start {
            id: id.clone(),
            name: "first".into(),
            rename: true,
            once,
        };
        self.twice("start once", &start(true), b"");

        let known = Words(vec![id.clone()]);
        self.subject.pause(&id);
        self.watch(Self::containers);
        self.create("create beside a paused container", known.clone());
        let discard =
            HostOperation::Discard { project: PROJECT.into(), service: SERVICE.into(), known };
        self.twice("discard", &discard, b"");

        self.twice("stop", &HostOperation::Stop { id: id.clone(), name: "first".into() }, b"");
        self.twice("start once after a run", &start(true), b"");
        self.twice("start again", &start(false), b"");
        let containers = vec![[id.clone(), text(&self.inspect()[0]["State"]["StartedAt"])]];
        self.twice("restart", &HostOperation::Restart { names: "first".into(), containers }, b"");

        self.watch(Self::files);
        let directory = self.path("logs");
        let save = HostOperation::SaveLog {
            id: id.clone(),
            directory: directory.clone(),
            service: SERVICE.into(),
            run: "1".into(),
            number: "1".into(),
        };
        self.twice("save a log", &save, b"");
        self.twice("delete the logs", &HostOperation::DeleteLogs { directory }, b"");
        self.park_and_restore(&id);
        self.park_crash_loop();
    }

    fn park_and_restore(&mut self, id: &str) {
        self.query(HostOperation::UntagImages { tags: strings([IMAGE]) });
        self.watch(Self::containers);
        let mut body = self.inspect()[0]["Config"].clone();
        let park = self.parking(id);
        self.subject.start_during_parking(id);
        self.twice("park a restarting container whose image has no name", &park, b"{}");
        self.subject.prune_containers();
        self.watch(Self::containers);
        self.twice("park a pruned container", &park, b"{}");

        body["Image"] = json!(self.image);
        body["Volumes"] = Value::Null;
        body["HostConfig"] = json!({"NetworkMode": "none", "RestartPolicy": {"Name": "no"}});
        let request = format!("/containers/create?name=parked {body}\n");
        let recreate = HostOperation::Recreate {
            name: "parked".into(),
            stale: None,
            volumes: Words::default(),
            networks: Vec::new(),
        };
        self.twice("recreate", &recreate, request.as_bytes());
        let copy = text(&self.inspect()[0]["Id"]);
        let unpark = HostOperation::Unpark {
            id: copy.clone(),
            name: "first".into(),
            policy: Some("always".into()),
            start: true,
            directory: self.path("parked"),
            original: id.into(),
        };
        self.twice("unpark", &unpark, b"");
        let update =
            HostOperation::SetRestartPolicy { id: copy.clone(), policy: "on-failure".into() };
        self.twice("set the restart policy", &update, b"");
        self.remove("remove a running container", &copy);

        self.subject.pause(&copy);
        self.watch(Self::containers);
        self.twice("park a paused container", &self.parking(&copy), b"{}");
        self.query(HostOperation::TagImage { image: self.image.clone(), name: IMAGE.into() });
        self.watch(Self::containers);
        self.remove("remove", &copy);
        self.create("create", Words::default());
        let last = text(&self.inspect()[0]["Id"]);
        self.remove("remove with an anonymous volume", &last);
    }

    /// Docker refuses to update a container whose process has just exited.
    fn park_crash_loop(&mut self) {
        self.create_with(
            "create a crashing container",
            Words::default(),
            "broken",
            &["sh", "-c", "exit 3"],
        );
        let id = text(&self.inspect()[0]["Id"]);
        // The status in a crash loop varies, so the transcript compares with the one before the start.
        self.query(HostOperation::Start {
            id: id.clone(),
            name: "first".into(),
            rename: true,
            once: false,
        });
        let is_restarting = (0..200).any(|_| self.inspect()[0]["State"]["Status"] == "restarting");
        assert!(is_restarting, "Docker does not restart the container");
        self.twice("park a container that Docker keeps restarting", &self.parking(&id), b"{}");
    }

    fn parking(&self, id: &str) -> HostOperation {
        HostOperation::Park {
            id: id.into(),
            name: "first".into(),
            parked_name: "parked".into(),
            directory: self.path("parked"),
            size: 2,
            image: self.image.clone(),
            tag: Some(PARKED_TAG.into()),
        }
    }

    fn create(&mut self, title: &str, known: Words) {
        self.create_with(title, known, "one", &["sleep", "3600"]);
    }

    /// The model takes the container's behaviour from `page`, and Docker from `command`.
    fn create_with(&mut self, title: &str, known: Words, page: &str, command: &[&str]) {
        let file = json!({"services": {SERVICE: {
            "image": IMAGE,
            "pull_policy": "never",
            "network_mode": "none",
            "restart": "always",
            "stop_signal": "SIGKILL",
            "command": command,
            "environment": {"PAGE": page},
            "volumes": [{"type": "volume", "target": "/cache"}],
        }}});
        let create = HostOperation::Create {
            compose: "docker compose".into(),
            project: PROJECT.into(),
            base: self.path("base"),
            service: SERVICE.into(),
            known,
            networks: Vec::new(),
        };
        self.twice(title, &create, file.to_string().as_bytes());
    }

    fn remove(&mut self, title: &str, id: &str) {
        let remove = HostOperation::Remove {
            volumes: Vec::new(),
            id: id.into(),
            name: "first".into(),
            directory: self.path("parked"),
            image: self.image.clone(),
            tag: PARKED_TAG.into(),
            with_anonymous_volumes: true,
        };
        self.twice(title, &remove, b"");
    }

    /// Records what the first run changes, and requires that the second changes nothing.
    fn twice(&mut self, title: &str, operation: &HostOperation, input: &[u8]) {
        let first = self.subject.run(operation, input).map(drop);
        let facts = (self.observe)(self);
        let second = self.subject.run(operation, input).map(drop);
        assert_eq!(first.is_ok(), second.is_ok(), "{title}: {first:?}, then {second:?}");
        assert_eq!(facts, (self.observe)(self), "{title}: the second run has an effect");

        self.transcript += &format!("{title}: {}\n", if first.is_ok() { "ok" } else { "fails" });
        for line in self.facts.lines.difference(&facts.lines) {
            self.transcript += &format!("  - {line}\n");
        }
        for line in facts.lines.difference(&self.facts.lines) {
            self.transcript += &format!("  + {line}\n");
        }
        if !facts.starts.is_subset(&self.facts.starts) {
            self.transcript += "  a container has started\n";
        }
        self.facts = facts;
    }

    /// Selects the facts that the next operations are judged by, and reads them.
    fn watch(&mut self, observe: fn(&mut Self) -> Facts) {
        self.observe = observe;
        self.facts = observe(self);
    }

    fn files(&mut self) -> Facts {
        let mut facts = Facts::default();
        for name in ["files/a", "files/b", "seeded", "logs"] {
            if let Some(content) = self.subject.read(&self.path(name)) {
                facts.lines.insert(format!("{name} {content:?}"));
            }
        }
        let inspect = HostOperation::InspectCopy { directory: self.path("files/a") };
        let listing = self.subject.run(&inspect, b".\0").expect("a listing");
        facts.add(
            "permissions",
            String::from_utf8_lossy(&listing).lines().filter(|line| *line != "missing"),
        );
        let directory = self.path("releases");
        let releases = self.query(HostOperation::ListDirectory { directory: directory.clone() });
        for digest in releases.lines() {
            for part in [ReleasePart::Manifest, ReleasePart::Summary, ReleasePart::Whole] {
                let content = self.query(HostOperation::ReadRelease {
                    directory: directory.clone(),
                    digest: digest.into(),
                    part,
                });
                facts.lines.insert(format!("release {digest} {part:?} {content:?}"));
            }
        }
        let keys = HostOperation::ReadJobKeys { directory: self.path("jobs") };
        facts.add("job", self.query(keys).lines());
        let origin =
            HostOperation::ReadImageOrigin { directory: self.path("origins"), file: "app".into() };
        facts.add("origin", self.query(origin).lines());
        facts
    }

    fn tags(&mut self) -> Facts {
        let mut facts = Facts::default();
        let images = self.query(HostOperation::ListImages);
        let names = images.lines().filter_map(|line| line.rsplit(' ').next());
        facts.add("tag", names.filter(|name| !name.ends_with("<none>")));
        facts
    }

    fn images(&mut self) -> Facts {
        let mut facts = self.tags();
        let usage = self.query(HostOperation::ReadImageUsage {
            records: self.path("delivered"),
            projects: self.path("projects"),
        });
        facts.add("record", usage.replace(&self.image, "as").lines());
        facts
    }

    fn containers(&mut self) -> Facts {
        let mut facts = self.tags();
        for container in self.inspect() {
            let status = text(&container["State"]["Status"]);
            let policy = text(&container["HostConfig"]["RestartPolicy"]["Name"]);
            facts.lines.insert(format!("container {} {status} {policy}", text(&container["Name"])));
            if status != "created" {
                facts.starts.insert(text(&container["State"]["StartedAt"]));
            }
        }
        let snapshots = self.query(HostOperation::ReadSnapshots { directory: self.path("parked") });
        facts.add("snapshot", snapshots.lines());
        let resources = self.query(HostOperation::ListResources {
            directory: String::new(),
            swarm_record: String::new(),
        });
        for resource in resources.lines().map(parse) {
            if resource["Volume"].is_object() {
                facts.add("volume", ["anonymous"]);
            } else if resource["Network"]["name"] == BRIDGE {
                facts.add("network", resource["Network"]["driver"].as_str());
            }
        }
        facts
    }

    fn inspect(&mut self) -> Vec<Value> {
        let inspect = HostOperation::InspectContainers { project: PROJECT.into(), service: None };
        serde_json::from_str(&self.query(inspect)).expect("a list of containers")
    }

    fn query(&mut self, operation: HostOperation) -> String {
        match self.subject.run(&operation, b"") {
            Ok(output) => String::from_utf8(output).expect("text"),
            Err(error) => panic!("{operation}: {error}, after:\n{}", self.transcript),
        }
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }
}

impl Facts {
    /// Adds a line for each item. A repeated one gets a number.
    fn add<'a>(&mut self, kind: &str, items: impl IntoIterator<Item = &'a str>) {
        for item in items {
            let line = format!("{kind} {item}");
            match self.lines.iter().filter(|other| other.starts_with(&line)).count() {
                0 => self.lines.insert(line),
                earlier => self.lines.insert(format!("{line} #{}", earlier + 1)),
            };
        }
    }
}

fn parse(json: &str) -> Value {
    serde_json::from_str(json).expect("valid JSON")
}

fn text(json: &Value) -> String {
    json.as_str().expect("a string").to_owned()
}
