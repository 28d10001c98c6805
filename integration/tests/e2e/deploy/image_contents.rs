//! What reaches a host and its containers from an image: labels, tags, layers, platforms, volumes.

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Registry, Scenario, eventually};

use super::fleet::{Fleet, RUN};
use super::images::{FOREIGN, NATIVE, containerd};
use super::{needs, scenario};
use crate::docker::TIMEOUT;

const IMAGE: &str = Registry::IMAGE;

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    let full = |name: &str, hosts, test| {
        scenario(&format!("image_contents::{name}"), hosts, test).full_tier()
    };
    let with_current = |name: &str, hosts, test| full(name, hosts, test).needs(&current);
    vec![
        full("labels_of_an_image_make_no_backend", 1, inherited_labels),
        full("a_name_without_a_tag_sends_only_latest", 2, untagged_name),
        full("disposable_volumes_start_fresh_and_are_deleted", 1, volumes),
        full("an_update_serves_the_new_files_of_a_volume", 2, code_in_volume),
        full("a_dry_run_fetches_one_manifest", 1, dry_run),
        with_current("an_incomplete_copy_is_refused_and_repaired", 2, incomplete_copy),
        with_current("a_pull_that_skips_layers_is_deployed", 1, skipped_layers),
        with_current(
            "a_volume_that_docker_does_not_describe_keeps_its_data",
            1,
            undescribed_volume,
        ),
        with_current("a_laptop_sends_the_platform_of_the_hosts", 2, |lab| platforms(lab, true)),
        with_current("a_manager_sends_the_platform_of_a_host", 2, |lab| platforms(lab, false)),
    ]
}

/// Makes an image from the test image, with a shell script and a Dockerfile instruction.
fn build(engine: &Engine<'_>, name: &str, script: &str, instruction: &str) -> Result<()> {
    engine.docker(&[
        "run",
        "--name",
        "ovt-build",
        "--network",
        "none",
        "image",
        "sh",
        "-c",
        script,
    ])?;
    engine.docker(&["commit", "--change", instruction, "ovt-build", name])?;
    engine.docker(&["rm", "ovt-build"]).map(drop)
}

/// A file that runs `image` as the service `app` on a node, with further `keys`.
fn app(image: &str, node: usize, keys: &str) -> String {
    format!(
        "services:\n  app: {{image: '{image}', command: [sleep, '3600'], stop_signal: SIGKILL, \
         deploy: {{update_config: {{monitor: 1ms, order: stop-first}}}}, network_mode: none, \
         x-overlayd: {{nodes: [h{node}]}}, {keys}}}"
    )
}

fn prints(fleet: &Fleet<'_>, node: usize, script: &str, expected: &str) -> Result<()> {
    let output = fleet.exec(node, "app", script)?;
    ensure!(output == expected, "`{script}` prints {output} instead of {expected}");
    Ok(())
}

fn inherited_labels(lab: &Lab) -> Result<()> {
    const PROJECT: &str = "com.docker.compose.project=shop";
    const SERVICE: &str = "com.docker.compose.service=web";
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    build(engine, "built", "true", &format!("LABEL {PROJECT} {SERVICE}"))?;
    let services = "services:\n  web: {<<: *idle, expose: [80]}\n  \
                    other: {<<: *idle, expose: [80]}\n  \
                    picky: {<<: *idle, x-overlayd: {select: {name: ovt-picked}}}";
    fleet.write(1, services)?;
    fleet.overlayd(1, &["apply"])?.ok()?;
    engine.has_network("shop_default")?;
    let cases = [
        ("ovt-shell", "built".to_owned(), ""),
        ("ovt-labelled", format!("-l {PROJECT} -l {SERVICE} image"), "web"),
        ("ovt-added", "-l overlayd.service=shop_web built".into(), "web"),
        ("ovt-relabelled", "-l com.docker.compose.service=other built".into(), "other"),
        ("ovt-lent", "-l overlayd.service=shop_other built".into(), "other"),
        ("ovt-picked", "built".into(), "picky"),
    ];
    for (name, arguments, _) in &cases {
        let command = format!("run -d --name {name} --network shop_default {arguments} sleep 3600");
        engine.docker(&Vec::from_iter(command.split(' ')))?;
        lab.host(1).expect_endpoint(name)?;
    }
    eventually("each service has its own backends", TIMEOUT, || {
        for service in ["web", "other", "picky"] {
            let listed =
                lab.host(1).json(&["service", "ps", &format!("shop_{service}")])?.to_string();
            for (name, _, own) in &cases {
                ensure!(listed.contains(name) == (*own == service), "{name}, {service}: {listed}");
            }
        }
        Ok(())
    })
}

fn untagged_name(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let receiver = &fleet.engines[1];
    build(&fleet.engines[0], "app", "true", "ENV VERSION=latest")?;
    fleet.engines[0].docker(&["tag", "app", "app:stable"])?;
    fleet.engines[0].docker(&["tag", "image", "app:private"])?;
    receiver.docker(&["tag", "image", "app:stable"])?;
    let stable = receiver.docker(&["images", "-q", "app:stable"])?;
    fleet.up(&app("app", 2, "pull_policy: never"))?.ok()?;
    prints(&fleet, 2, "echo $VERSION", "latest")?;
    ensure!(receiver.docker(&["images", "-q", "app:stable"])? == stable, "app:stable has moved");
    ensure!(receiver.docker(&["images", "-q", "app:private"])?.is_empty(), "app:private was sent");
    Ok(())
}

fn volumes(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let engine = &fleet.engines[0];
    for version in ["v1", "v2"] {
        let script =
            format!("for d in www data; do busybox mkdir -p /$d; echo {version} >/$d/page; done");
        build(engine, &format!("site:{version}"), &script, "VOLUME /www /data")?;
    }
    let stack = |image: &str, keys: &str| {
        app(image, 1, &format!("pull_policy: never, {keys}"))
            .replace("nodes:", "disposable: [/www], nodes:")
    };
    let has = |pages: &str| {
        prints(&fleet, 1, "echo $(busybox cat /www/page /data/page)", pages)?;
        let volumes = engine.docker(&["volume", "ls", "-q"])?;
        ensure!(volumes.lines().count() == 2, "the host has {volumes}");
        Ok(())
    };
    fleet.up(&stack("site:v1", ""))?.ok()?;
    fleet.exec(1, "app", "echo cached >/www/page")?;
    fleet.up(&stack("site:v2", "entrypoint: [/absent]"))?.explains(1, &["was rolled back"])?;
    has("cached v1")?;

    let update = fleet.up(&stack("site:v2", ""))?;
    has("v2 v2")?;
    ensure!(update.stdout.matches("app: delete volume").count() == 2, "{update}");

    fleet.overlayd(1, &["down"])?.prints(&["app: delete volume", "Its other volumes remain"])?;
    let left = engine.docker(&["volume", "ls", "-q"])?;
    ensure!(left.lines().count() == 1, "the host has {left}");
    let mount = format!("--volume={left}:/left");
    let page = engine.docker(&[
        "run",
        "--network=none",
        &mount,
        "image",
        "busybox",
        "cat",
        "/left/page",
    ])?;
    ensure!(page == "v2", "the remaining volume has {page}");
    Ok(())
}

fn code_in_volume(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    for version in ["v1", "v2"] {
        let script =
            format!("busybox mkdir /www /rows; echo {version} >/www/page; echo 0 >/rows/a");
        build(&fleet.engines[0], &format!("site:{version}"), &script, "VOLUME /www /rows")?;
    }
    let stack = |image: &str, more: &str| {
        format!(
            "configs: {{conf: {{content: text}}}}\nservices:\n  app: {{<<: *idle, image: '{image}', \
             configs: [{{source: conf, target: /www/conf}}], x-overlayd: {{nodes: [h2]}}, \
             deploy: {{update_config: {{monitor: 1ms, order: start-first}}}}}}\n{more}"
        )
    };
    let has = |text: &str, volumes: usize| {
        prints(&fleet, 2, "echo $(busybox cat /www/page /rows/a)", text)?;
        let listing = fleet.engines[1].docker(&["volume", "ls", "-q"])?;
        ensure!(listing.lines().count() == volumes, "h2 has {listing}");
        fleet.has("app", &[0, 1])
    };
    fleet.up(&stack("site:v1", ""))?.ok()?;
    fleet.exec(2, "app", "echo orders >/rows/a")?;
    let plan = ["stops first", "the new image's /www on h2", "delete volume"];
    fleet.up(&stack("site:v2", ""))?.prints(&plan)?;
    has("v2 orders", 2)?;

    // The service has changed a file of its image, and the image is still the same.
    fleet.overlayd(1, &["down"])?.ok()?;
    fleet.overlayd(1, &["up"])?.ok()?;
    has("v2 orders", 2)?;

    fleet.exec(2, "app", "echo photo >/www/upload")?;
    let refusal = ["changed /www", "nothing was changed", "--start-empty app", "`external`"];
    fleet.up(&stack("site:v1", ""))?.explains(1, &refusal)?;
    fleet.overlayd(1, &["up", "--dry-run"])?.explains(1, &refusal)?;
    has("v2 orders", 2)?;
    fleet.overlayd(1, &["up", "--start-empty", "app"])?.explains(0, &["stays in volume"])?;
    has("v1 orders", 3)?;
    let again = fleet.overlayd(1, &["up"])?;
    ensure!(again.stdout.contains("up to date") && !again.stderr.contains("warning"), "{again}");

    // The service writes after the plan, while the update waits for another one.
    let gate = "  gate: {<<: *idle, restart: 'no', x-overlayd: {nodes: [h1]}, \
                command: [sh, -c, 'until [ -e /tmp/open ]; do sleep 0.1; done']}";
    let waiting = "configs: [{source: conf, target: /www/conf}], \
                   depends_on: {gate: {condition: service_completed_successfully}}";
    let gated =
        stack("site:v2", gate).replace("configs: [{source: conf, target: /www/conf}]", waiting);
    let mut update = fleet.spawn_up(&gated)?;
    update.until("the gate", RUN, |output| output.find("gate on h1: started"))?;
    fleet.exec(2, "app", "echo late >/www/upload")?;
    // The gate may exit before this command does.
    let _ = fleet.exec(1, "gate", "busybox touch /tmp/open");
    update.wait(RUN)?.explains(1, &["the service has written to /www"])?;
    has("v2 orders", 4)
}

fn dry_run(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let registry = Registry::new(lab)?;
    let server = registry.serve(lab.host(1))?;
    registry.publish("v1", &[NATIVE, FOREIGN, "s390x"])?;
    fleet.up(&app(IMAGE, 1, ""))?.ok()?;
    let downloads = || server.stderr().matches("GET /v2/app/manifests/").count();
    for (version, plan) in [("v1", "app: unchanged"), ("v2", "replace")] {
        registry.publish(version, &[NATIVE, FOREIGN, "s390x"])?;
        let before = downloads();
        fleet.overlayd(1, &["up", "--dry-run"])?.prints(&[plan])?;
        ensure!(downloads() - before == 1, "{} manifests were fetched", downloads() - before);
    }

    // Only the host's Docker client has this login, `me:secret`.
    registry.require_login("bWU6c2VjcmV0")?;
    let config = r#"{"auths": {"127.0.0.1:5000": {"auth": "bWU6c2VjcmV0"}}}"#;
    std::fs::write(fleet.engines[0].at("client/config.json"), config)?;
    fleet.overlayd(1, &["up", "--dry-run"])?.prints(&["replace"])
}

/// Gives host 1 the registry's layer with another compression, so that its pulls skip that layer.
fn unpack_layer(fleet: &Fleet<'_>) -> Result<()> {
    let layer = fleet.lab.directory().join("registry/layer.tar");
    fleet.engines[0].docker(&["import", &layer.to_string_lossy(), "ovt-base"]).map(drop)
}

fn incomplete_copy(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start_with(lab, containerd)?;
    let receiver = &fleet.engines[1];
    let registry = Registry::new(lab)?;
    let _server = registry.serve(lab.host(1))?;
    registry.publish("v1", &[NATIVE])?;
    unpack_layer(&fleet)?;
    receiver.docker(&["tag", "image", IMAGE])?;
    // Docker sorts by age, which the names of one image share.
    let images = || -> Result<String> {
        let listing =
            receiver.docker(&["images", "--all", "--format", "{{.ID}} {{.Repository}}"])?;
        let mut lines: Vec<_> = listing.lines().collect();
        lines.sort_unstable();
        Ok(lines.join("\n"))
    };
    let before = images()?;
    let words = ["copy on h1 is incomplete", "--with-registry-auth", "nothing was changed"];
    fleet.up(&app(IMAGE, 2, ""))?.explains(1, &words)?;
    ensure!(images()? == before, "h2 has {} instead of {before}", images()?);

    // Docker 29 describes the sender's copy in full, so only the transfer shows what it lacks.
    let details = r#"'s/"Architecture": ""/"Architecture": "NATIVE"/'"#.replace("NATIVE", NATIVE);
    let filter = format!(
        r#"[ "$1$2$INNER" != imageinspect ] || {{ INNER=1 "$0" "$@" | sed {details}; exit; }}"#
    );
    fleet.intercept_docker(1, &filter)?;
    fleet.up(&app(IMAGE, 2, ""))?.explains(1, &words)?;
    ensure!(images()? == before, "h2 has {} instead of {before}", images()?);

    // A host may have such a copy from an earlier transfer.
    let archive = lab.directory().join("image.tar").display().to_string();
    fleet.engines[0].docker(&["save", "--output", &archive, IMAGE])?;
    receiver.docker(&["load", "--input", &archive])?;
    let _second = registry.serve(lab.host(2))?;
    fleet.up(&app(IMAGE, 2, ""))?.ok()?;
    prints(&fleet, 2, "echo $VERSION", "v1")
}

/// Docker 28 can run such an image, but reports neither its layers nor its settings.
fn skipped_layers(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start_with(lab, containerd)?;
    let registry = Registry::new(lab)?;
    let _server = registry.serve(lab.host(1))?;
    registry.publish("v1", &[NATIVE])?;
    unpack_layer(&fleet)?;
    let stack = app(IMAGE, 1, "");
    fleet.up(&stack)?.ok()?;
    fleet.is_up_to_date(1, &stack)?;
    registry.publish("v2", &[NATIVE])?;
    fleet.up(&stack)?.ok()?;
    prints(&fleet, 1, "echo $VERSION", "v2")?;
    fleet.is_up_to_date(1, &stack)
}

fn undescribed_volume(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start_with(lab, containerd)?;
    let registry = Registry::new(lab)?;
    let _server = registry.serve(lab.host(1))?;
    unpack_layer(&fleet)?;
    for version in ["v1-with-volume", "v2-with-volume"] {
        registry.publish(version, &[NATIVE])?;
        fleet.up(&app(IMAGE, 1, ""))?.ok()?;
        fleet.exec(1, "app", "echo $VERSION >>/data/rows")?;
    }
    let inspect = ["image", "inspect", "--format", "{{.Architecture}}", IMAGE];
    ensure!(fleet.engines[0].docker(&inspect)?.is_empty(), "Docker describes the image");
    fleet.is_up_to_date(1, &app(IMAGE, 1, ""))?;
    prints(&fleet, 1, "busybox cat /data/rows", "v1-with-volume\nv2-with-volume")
}

/// Host 2 has an image for two platforms, and deploys it to host 1, which has the classic store.
fn platforms(lab: &Lab, as_laptop: bool) -> Result<()> {
    let fleet = Fleet::start_with(lab, |host| match host.name() {
        "h1" => Engine::start(host),
        _ => containerd(host),
    })?;
    let registry = Registry::new(lab)?;
    let _server = registry.serve(lab.host(2))?;
    let manager = format!("ssh://root@{}", lab.host(1).address());
    let socket = lab.host(1).run_dir().join("api.sock").display().to_string();
    let mut command = vec!["up", "--save"];
    if as_laptop {
        command.extend(["-H", &manager, "--socket", &socket, "--skip-host", "h2"]);
    } else {
        lab.host(1).overlayd(&["node", "promote", "h2"])?.ok()?;
        lab.converged()?;
    }
    let machine = if FOREIGN == "arm64" { "aarch64" } else { "x86_64" };
    let uname = format!(r#"[ "$1" = -m ] && echo {machine} || exec /bin/uname "$@""#);
    lab.host(1).add_program("uname", &uname)?;
    for (version, keys) in [("v1", format!("platform: linux/{FOREIGN}")), ("v2", String::new())] {
        registry.publish(version, &[NATIVE, FOREIGN])?;
        for architecture in [NATIVE, FOREIGN] {
            fleet.engines[1].docker(&[
                "pull",
                &format!("--platform=linux/{architecture}"),
                IMAGE,
            ])?;
        }
        fleet.write(2, &app(IMAGE, 1, &format!("pull_policy: never, {keys}")))?;
        fleet.overlayd(2, &[&command[..], &["--dry-run"]].concat())?.ok()?;
        fleet.overlayd(2, &command)?.ok()?;
        prints(&fleet, 1, "echo $VERSION $ARCHITECTURE", &format!("{version} {FOREIGN}"))?;
        let again = fleet.overlayd(2, &command)?;
        ensure!(
            again.stdout.contains("up to date") && !again.stderr.contains("sending"),
            "{again}"
        );
    }
    fleet.overlayd(2, &[&["stack", "rollback", "shop"], &command[2..]].concat())?.ok()?;
    prints(&fleet, 1, "echo $VERSION $ARCHITECTURE", &format!("v1 {FOREIGN}"))
}
