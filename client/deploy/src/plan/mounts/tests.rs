//! Tests of the lines and warnings about mounts.

use api::types::Deployment;
use serde_json::{Value, json};

use super::*;
use crate::model::{Content, File, Inventory, Mount, Node, ServiceName, Source, State, Step};
use crate::render::mount_label::MountLabel;

const COPIES: &str = "/copies";

/// The service `db` on h1, which has the volume `old`.
struct Case {
    service: Service,
    old: Option<Mounts>,
    old_state: State,
    has_record: bool,
    data_paths: Option<data::DataPaths>,
    volume: Volume,
}

impl Case {
    /// `volumes` are written as `SOURCE:TARGET[:ro]`. An empty source is an anonymous volume.
    fn new(volumes: &[&str]) -> Self {
        let mut service =
            Service { key: "db".into(), image_identity: "x".into(), ..Service::default() };
        let entries = volumes.iter().map(|text| {
            let [source, target, access @ ..] = &text.split(':').collect::<Vec<_>>()[..] else {
                panic!("{text}")
            };
            let kind = if source.contains('/') { "bind" } else { "volume" };
            if source.is_empty() {
                let target = (*target).into();
                service.mounts.push(Mount { target, source: Source::Anonymous, writable: true });
            } else if kind == "volume" {
                service.volumes[source] = json!({"name": source});
            }
            json!({"type": kind, "source": source, "target": target, "read_only": access == ["ro"]})
        });
        service.body = json!({"volumes": Vec::from_iter(entries)});
        let volume = Volume { driver: "local".into(), ..Volume::default() };
        Self {
            service,
            old: None,
            old_state: State::Running,
            has_record: false,
            data_paths: None,
            volume,
        }
    }

    fn with_file(mut self, digest: &str) -> Self {
        let content = Content::Path("/key".into());
        self.service.files.push(File { target: "/key".into(), content, owner: None, mode: None });
        self.service.file_digests.insert("/key".into(), digest.into());
        self
    }

    fn replacing(self, before: &Self) -> Self {
        let mut by_target = mounted::wanted(&before.service, "/base");
        for mount in by_target.values_mut() {
            match &mut mount.origin {
                Origin::Anonymous(name) => *name = Some("abc".into()),
                Origin::Copy(directory) => *directory = COPIES.into(),
                _ => {}
            }
        }
        let label = Some(MountLabel::for_service(&before.service, COPIES));
        Self { old: Some(Mounts { by_target, label }), has_record: true, ..self }
    }

    /// Returns the lines, and the warnings and refusals.
    fn describe(self) -> (String, String) {
        let Plan { mount_changes, mut warnings, data_losses, volume_conflicts, .. } = self.plan();
        let losses = data_losses.into_values().flatten();
        warnings.extend(losses.map(|loss| format!("refused: {loss}")));
        warnings.extend(volume_conflicts.iter().map(|conflict| format!("refused: {conflict}")));
        (mount_changes["db"].join("; "), warnings.join("\n"))
    }

    fn plan(self) -> Plan {
        let (node, service) = ("h1".to_owned(), "db".to_owned());
        let container = Container {
            node: node.clone(),
            service,
            image_identity: "x".into(),
            state: self.old_state,
            ..Container::default()
        };
        let old = self.old.as_ref().map(|_| container);
        let (containers, volumes) = (Vec::from_iter(old.clone()), ["old".into()].into());
        let inventory = Some(Inventory { containers, volumes, ..Inventory::default() });
        let nodes =
            [(node.clone(), Node { name: node.clone(), inventory, ..Node::default() })].into();
        let record = Deployment {
            data: [(node.clone(), "/base".into())].into(),
            data_paths: self.data_paths,
            ..Deployment::default()
        };
        let deployments =
            self.has_record.then(|| (ServiceName::new("db"), record)).into_iter().collect();
        let world = World { nodes, deployments, ..World::default() };
        let new = Some(New::Create { node: node.clone(), slot: None, inherit: BTreeMap::new() });
        let (steps, bases) = (vec![Step { new, old }], [(node.clone(), "/base".into())].into());
        let planned = ServicePlan { key: "db".into(), steps, bases, ..ServicePlan::default() };
        let mut plan = Plan { waves: vec![vec![planned]], ..Plan::default() };
        let project =
            Project { services: [("db".into(), self.service)].into(), ..Project::default() };
        let storage = Storage {
            containers: self.old.map(|old| (String::new(), old)).into_iter().collect(),
            volumes: [("old".into(), self.volume)].into(),
            missing_paths: ["/base/gone".into()].into(),
        };
        describe(&project, &world, &Scope::default(), &[(node, storage)].into(), &mut plan);
        plan
    }
}

fn change(before: &[&str], after: &[&str]) -> (String, String) {
    Case::new(after).replacing(&Case::new(before)).describe()
}

#[test]
fn unchanged_mounts_and_a_first_deployment_report_nothing() {
    let all = || Case::new(&["old:/a", ":/b", "./c:/c", "/etc/hosts:/d:ro"]).with_file("1");
    assert_eq!(all().replacing(&all()).describe(), Default::default());
    assert_eq!(Case::new(&["new:/a", ":/b", "./gone:/c"]).describe(), Default::default());
}

#[test]
fn changes_that_keep_the_data_are_only_lines() {
    let cases: [(&[&str], &[&str], &str); 5] = [
        (&[], &["new:/a:ro"], "mount volume new at /a, read-only"),
        (&["old:/a"], &["old:/a:ro"], "make /a read-only"),
        (&["old:/a"], &["old:/b"], "mount volume old at /b; unmount volume old from /a"),
        (&["/x:/a:ro"], &["/y:/a:ro"], "mount host path /y at /a instead of host path /x"),
        (&["/run/docker.sock:/a"], &[], "unmount host path /run/docker.sock from /a"),
    ];
    for (before, after, lines) in cases {
        assert_eq!(change(before, after), (lines.into(), String::new()));
    }
}

#[test]
fn data_that_stays_behind_is_reported() {
    let cases: [(&[&str], &[&str], &str); 12] = [
        (
            &["old:/a"],
            &["new:/a"],
            "refused: /a starts empty in volume new on h1, and its data stays behind in volume old",
        ),
        (
            &["old:/a"],
            &[],
            "refused: /a is no longer mounted, and its data stays behind in volume old on h1",
        ),
        (&["old:/a"], &[":/a"], "/a keeps volume old for now"),
        (&["other:/a"], &["old:/a"], "refused: /a switches to volume old on h1"),
        (&["old:/a"], &["./y:/a"], "refused: /a switches to host path /base/y on h1"),
        (&[":/a"], &["new:/a"], "-v abc:/from:ro -v new:/to"),
        (&[":/a"], &[], "stays behind in anonymous volume abc"),
        (&[":/a"], &[":/b"], "stays behind in anonymous volume abc"),
        (&["./x:/a"], &["./y:/a"], "refused: /a switches to host path /base/y on h1"),
        (&["./x:/a"], &["./gone:/a"], "refused: /a starts empty in host path /base/gone"),
        (&["./$(x):/a"], &["./y:/a"], "copy the data first"),
        (&["./x:/a"], &[":/a"], "refused: /a starts empty in a new anonymous volume"),
    ];
    for (before, after, warning) in cases {
        let (lines, warnings) = change(before, after);
        assert!(lines.contains("/a") && warnings.contains(warning), "{lines}\n{warnings}");
        assert_eq!(warnings.lines().count(), 1, "{warnings}");
    }
}

#[test]
fn a_host_path_may_change_if_it_was_moved_or_is_disposable() {
    let moved = || Case::new(&["./y:/a"]).replacing(&Case::new(&["./gone:/a"]));
    assert_eq!(Case { old_state: State::Exited(0), ..moved() }.describe().1, "");
    // A rollback would start the old container on a new, empty directory.
    assert!(moved().describe().1.starts_with("refused: "));
    let mut code = Case::new(&["./y:/a"]).replacing(&Case::new(&["./x:/a"]));
    code.service.deploy.disposable.insert("/a".into());
    assert_eq!(code.describe().1, "");
}

#[test]
fn volumes_of_an_unknown_image_are_not_reported_as_removed() {
    let mut case = Case::new(&[]).replacing(&Case::new(&[":/a"]));
    case.service.image_identity.clear();
    assert_eq!(case.describe(), Default::default());
}

#[test]
fn changed_files_and_options_are_named() {
    let before = Case::new(&["old:/a"]).with_file("1");
    let mut after = Case::new(&["old:/a"]).with_file("2").replacing(&before);
    after.service.body["volumes"][0]["volume"] = json!({"nocopy": true});
    assert_eq!(after.describe().0, "change the mount options of /a; update the copied file /key");
    let mut unlabelled = Case::new(&["old:/a"]).with_file("1").replacing(&before);
    unlabelled.old.as_mut().expect("a container").label = None;
    assert_eq!(unlabelled.describe().0, "copy /key again; it may have changed");
}

#[test]
fn recorded_data_that_is_gone_is_refused() {
    let after_down = |volume| Case { has_record: true, ..Case::new(&[volume]) }.describe().1;
    for volume in ["new:/a", "./gone:/a"] {
        assert!(after_down(volume).starts_with("refused: /a starts empty on h1"), "{volume}");
    }
    assert!(after_down(":/a").starts_with("db: /a starts empty on h1"));
    assert_eq!([after_down("old:/a"), after_down("./there:/a")], ["", ""]);
}

#[test]
fn recorded_data_that_a_copied_file_replaces_is_named() {
    let data_paths = Some([("/key".into(), "./key".into())].into());
    let case = Case { has_record: true, data_paths, ..Case::new(&[]).with_file("1") };
    let warnings = case.describe().1;
    assert!(warnings.starts_with("db: /key no longer mounts host path"), "{warnings}");
}

#[test]
fn settings_of_an_existing_volume_are_compared_but_not_shown() {
    let warning = |key: &str, value: Value| {
        let mut case = Case::new(&["old:/a"]);
        case.volume.options.insert("o".into(), "password=one".into());
        case.service.volumes["old"]["driver_opts"] = json!({"o": "password=one"});
        case.service.volumes["old"][key] = value;
        case.describe().1
    };
    assert_eq!(warning("driver", json!("local")), "");
    assert!(warning("driver", json!("other")).ends_with("with other `driver`"));
    assert!(warning("driver_opts", Value::Null).contains("`driver_opts`, and keeps them"));
    let changed = warning("driver_opts", json!({"o": "password=two"}));
    assert!(
        changed.starts_with("refused: db: volume old on h1") && !changed.contains("password"),
        "{changed}"
    );
}

#[test]
fn fresh_volumes_lose_no_data() {
    let replacement = || Case::new(&[":/www"]).replacing(&Case::new(&[":/www"]));
    let mut renewed = replacement();
    renewed.service.renewed_volumes.insert("abc".into());
    assert_eq!(renewed.describe(), Default::default());
    let mut listed = replacement();
    listed.service.deploy.disposable.insert("/www".into());
    let line = "start with a fresh /www, which is disposable";
    assert_eq!(listed.describe(), (line.into(), String::new()));
}
