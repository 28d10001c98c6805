//! Tests of the Swarm dialect's defaults and templates. One value is both the file and Compose's
//! output.

use std::collections::BTreeMap;
use std::path::Path;

use compose::{Attribute, Dialect, Request, Stack};

use super::*;
use crate::model::{Image, Node, Source};
use crate::project::{apply_default_failover, build, check, seal};
use crate::templates::swarm::{Task, instance};

fn parse(mut web: Value) -> (Stack, Value) {
    (web["image"], web["networks"]) = (json!("x"), json!({"default": null}));
    let volumes = json!({"data": {"name": "{{.Service.Name}}-{{ .Task.Slot }}"}});
    let config = json!({"services": {"web": web}, "volumes": volumes});
    let files = vec![compose::Source { name: "shop.yaml".into(), text: format!("{config:#}") }];
    let project = Some("shop".into());
    let request = Request { files, project, dialect: Dialect::Swarm, ..Request::default() };
    (compose::read(&request).unwrap_or_else(|problems| panic!("{problems}")).stack, config)
}

fn sealed(web: Value) -> Result<Service, Failure> {
    let ((stack, config), none) = (parse(web), BTreeMap::new());
    let mut project = build(&stack, &config, &none, Path::new("/srv"), &none)?;
    project.services.values_mut().for_each(|web| seal(web, &Image::default(), ""));
    apply_default_failover(&mut project, "web", &stack, &[]);
    check(&project.services["web"], &project, &stack, &[])?;
    Ok(project.services["web"].clone())
}

fn in_slot(service: &Service, slot: Option<u32>) -> Service {
    let node = &Node { id: "abc".into(), name: "h2".into(), ..Node::default() };
    instance(service, Task { node, slot, id: "t1" }).into_owned()
}

fn with_variable(template: &str, label: &str) -> Result<Service, Failure> {
    sealed(json!({"environment": {"A": template}, "deploy": {"labels": {"tier": label}}}))
}

#[test]
fn the_label_of_a_fixed_hostname_changes_no_container() -> Result<(), Failure> {
    let deploy = json!({"restart_policy": {"condition": "on-failure"}});
    let plain = sealed(json!({"deploy": deploy}))?;
    let named = sealed(json!({"deploy": deploy, "hostname": "upstreams"}))?;
    assert_eq!((named.kind, &named.body["labels"]), (plain.kind, &plain.body["labels"]));
    Ok(())
}

#[test]
fn defaults_apply_where_they_suit_the_service_and_the_file() -> Result<(), Failure> {
    let off = json!({"failover": false, "restart_unhealthy": false});
    for (settings, expected) in [
        (json!({}), ("always", true, true)),
        (json!({"deploy": {"replicas": 1}}), ("always", true, true)),
        (json!({"x-overlayd": off}), ("always", false, false)),
        (json!({"deploy": {"mode": "global"}}), ("always", false, true)),
        (json!({"volumes": [{"type": "volume", "target": "/data"}]}), ("always", false, true)),
        (json!({"hostname": "web{{.Task.Slot}}"}), ("always", false, true)),
        (json!({"deploy": {"mode": "replicated-job"}}), ("on-failure", false, false)),
        (json!({"deploy": {"restart_policy": {"condition": "none"}}}), ("no", false, false)),
    ] {
        let Service { body, deploy, .. } = sealed(settings.clone())?;
        let restarts = body["labels"][api::compose::RESTART_UNHEALTHY] == "true";
        let found =
            (body["restart"].as_str().unwrap_or_default(), deploy.failover.is_some(), restarts);
        assert_eq!(found, expected, "{settings}");
    }
    Ok(())
}

#[test]
fn the_version_covers_inserted_labels_but_not_the_number_of_replicas() -> Result<(), Failure> {
    for condition in ["any", "on-failure", "none"] {
        let version = |replicas: u32| {
            let deploy = json!({"replicas": replicas, "restart_policy": {"condition": condition}});
            sealed(json!({"deploy": deploy})).map(|web| web.version)
        };
        assert_eq!([version(0)?, version(2)?], [version(1)?, version(1)?]);
    }
    assert_eq!(sealed(json!({}))?.version, sealed(json!({"deploy": {"replicas": 2}}))?.version);
    let template = "{{.Service.Labels.tier}}";
    assert_ne!(with_variable(template, "a")?.version, with_variable(template, "b")?.version);
    Ok(())
}

#[test]
fn templates_are_expanded_exactly_once() -> Result<(), Failure> {
    for (template, expected) in [
        ("{{.Task.Name}} {{ .Task.ID }} {{.Task.Slot}}", "shop_web.2.t1 t1 2"),
        ("{{.Node.Hostname}}/{{.Node.ID}}/{{.Node.Platform.OS}}", "h2/abc/linux"),
        (r#"{{index .Service.Labels "com.docker.stack.namespace"}}"#, "shop"),
        ("{{index .Service.Labels `absent`}}{{.Service.Labels.tier}}", "{{.Task.ID}}"),
        (r#"{{"{{"}}.Task.Slot}} {{`}}`}} {"a":{"b":1}}"#, r#"{{.Task.Slot}} }} {"a":{"b":1}}"#),
        ("{ {{- .Task.Slot -}} }{{/* note */}}", "{2}"),
    ] {
        let web = in_slot(&with_variable(template, "{{.Task.ID}}")?, Some(2));
        assert_eq!(web.body["environment"]["A"], expected);
    }
    let mount = json!({"type": "volume", "source": "data", "target": "/{{.Node.Hostname}}"});
    let web = sealed(json!({"volumes": [mount]}))?;
    for (slot, name) in [(Some(2), "shop_web-2"), (None, "shop_web-abc")] {
        let Service { volumes, mounts, body, .. } = in_slot(&web, slot);
        assert_eq!([&volumes["data"]["name"], &body["volumes"][0]["target"]], [name, "/h2"]);
        assert_eq!(mounts[0].source, Source::Volume(name.into()));
    }
    Ok(())
}

#[test]
fn another_expression_is_an_error_that_hides_the_value() {
    let endless = "{{.Service.Labels}}".repeat(2000);
    for template in [
        "{{",
        "{{}}",
        "{{.Task.slot}}",
        "{{.Service.Labels.absent}}",
        "{{.Task.ID | len}}",
        &endless,
    ] {
        let failure = with_variable(&format!("hunter2{template}"), &"x".repeat(1000));
        let text = format!("{:?}", failure.expect_err("a refusal"));
        assert!(text.contains("template in variable A") && !text.contains("hunter2"), "{text}");
    }
}

#[test]
fn placement_has_swarms_keys_but_not_its_node_ids() {
    let constraints = [
        "node.id == 0123abcd",
        "Engine.Labels.Disk != ssd",
        "node.id != 2ivku8v2gvtg4ivku8v2gvtg4",
    ];
    let preferences = json!([{"spread": "node.hostname"}, {"spread": "node.labels.zone"}]);
    let placement = json!({"constraints": constraints, "preferences": preferences});
    let startup = parse(json!({"deploy": {"placement": placement}})).0.startup;
    let keys = startup.deploy["web"].constraints.iter().map(|constraint| constraint.key.clone());
    assert_eq!(Vec::from_iter(keys), [Attribute::Id, Attribute::EngineLabel("Disk".into())]);
    assert_eq!(startup.deploy["web"].spread, [Attribute::Label("zone".into())]);
    assert!(startup.deploy_errors[0].to_string().contains("overlayd node ls"));
}

#[test]
fn a_reservation_becomes_a_label_and_no_soft_limit() -> Result<(), Failure> {
    let reservations = json!({"cpus": "0.25", "memory": "1024"});
    let web = sealed(json!({"deploy": {"resources": {"reservations": reservations}}}))?;
    assert_eq!(web.body["labels"][RESERVATION_LABEL], "250,1024");
    assert_eq!(web.body["deploy"]["resources"], json!({}));
    Ok(())
}
