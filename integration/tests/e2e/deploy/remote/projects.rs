//! The paths, file owners and images of a project that is on no host.

use anyhow::{Result, ensure};
use integration::{Finished, Lab, Laptop, Release, Scenario};
use serde_json::json;

use super::{full, up};
use crate::deploy::fleet::{Fleet, HEADER, RUN};
use crate::deploy::images::{FOREIGN, NATIVE, set_emulator};
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        full("projects::a_checkout_takes_over_from_the_previous_release", 1, takeover)
            .needs_release(Release::Previous),
        full("projects::swarm_binds_keep_the_directory_of_the_manager", 1, swarm_binds),
        full("projects::edits_of_writable_mounts_arrive_or_are_refused", 1, writable_mounts),
        full("projects::local_images_are_sent_once", 2, local_images),
    ]
}

/// Runs a script in a new copy of the laptop's `shop`, whose path no host has.
fn in_checkout(laptop: &Laptop<'_>, script: &str) -> Result<Finished> {
    laptop.sh(&format!("cd $(mktemp -d /tmp/ovt-XXXXXX); cp -r ~/shop/. .; {script}"))
}

const STORE: &str = r#"
services:
  store:
    <<: *idle
    deploy: {update_config: {monitor: 1ms}}
    volumes: [./data:/relative, "$PWD/pwd:/pwd", "~/tilde:/tilde", "./conf:/conf:ro"]
"#;

fn takeover(lab: &Lab) -> Result<()> {
    let (fleet, laptop, host) = (Fleet::start(lab)?, Laptop::new(lab)?, lab.host(1));
    let deploy = |stack: &str| {
        laptop.write("shop/compose.yaml", &format!("{HEADER}{stack}"))?;
        in_checkout(&laptop, "overlayd up")
    };
    laptop.write("shop/conf", "one")?;
    deploy(STORE)?.explains(1, &["/pwd, which no host has", "/tilde, which no host has"])?;

    fleet.write(1, STORE)?;
    write(host, "conf", "one")?;
    let mut released = host.command(Release::Previous.binary()?);
    released.arg("up").env("PWD", host.home());
    host.spawn_command(released)?.wait(RUN)?.ok()?;
    fleet.exec(1, "store", "for d in pwd relative tilde; do echo $d >/$d/file; done")?;
    let before = fleet.containers("store")?;
    let output = deploy(STORE)?.ok()?;
    ensure!(output.contains("up to date") && fleet.containers("store")? == before, "{output}");

    in_checkout(&laptop, "overlayd down")?.ok()?;
    laptop.sh("umask 077; cd shop; rm conf; echo two >conf; echo seeded >seed")?.ok()?;
    deploy(&STORE.replace("volumes: [", "user: '70:71'\n    volumes: [./seed:/seed, "))?.ok()?;
    let script = "echo $(busybox cat /*/file /conf /seed; busybox stat -c %u:%g:%a /conf /seed)";
    let seen = fleet.exec(1, "store", script)?;
    ensure!(seen == "pwd relative tilde two seeded 70:71:600 70:71:600", "{seen}");
    Ok(())
}

fn writable_mounts(lab: &Lab) -> Result<()> {
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    let stack = |volumes: &str| {
        let web = "<<: *server, deploy: {update_config: {monitor: 1ms}}";
        let text = format!("{HEADER}services: {{web: {{{web}, volumes: [{volumes}]}}}}");
        laptop.write("shop/compose.yaml", &text).map(drop)
    };
    let deploy = |page: &str, flags: &str| {
        laptop.write("shop/page", page)?;
        in_checkout(&laptop, &format!("overlayd up {flags}"))
    };
    // The first is what the server has read at its start.
    let has = |expected: &str| {
        let seen = fleet.exec(1, "web", "echo $(busybox cat /tmp/index.html /page/file)")?;
        ensure!(seen == expected, "the container has {seen} instead of {expected}");
        Ok(())
    };
    stack("./page:/page/file")?;
    deploy("one", "")?.ok()?;
    deploy("two", "--dry-run")?.prints(&["web: update ./page on h1"])?;
    has("one one")?;
    deploy("two", "")?.ok()?;
    has("two two")?;
    deploy("broken", "")?.explains(1, &["was rolled back"])?;
    has("two two")?;
    deploy("two", "--save")?.ok()?;
    deploy("later", "")?.ok()?;
    laptop.overlayd(&["stack", "rollback", "shop"])?.ok()?;
    has("two two")?;

    fleet.exec(1, "web", "echo own >/page/file")?;
    deploy("two", "")?.prints(&["up to date"])?;
    let refusal = ["has changed too", "nothing was changed", "--start-empty web"];
    deploy("three", "")?.explains(1, &refusal)?;
    for flags in ["--start-empty web", ""] {
        deploy("three", flags)?.prints(&["up to date"])?;
    }
    has("two own")?;

    laptop.write("shop/html/index", "text")?;
    stack("./page:/page/file, ./html:/html")?;
    deploy("three", "")?.explains(1, &["./html", "would be empty", "`:ro`"])?;
    deploy("three", "--start-empty web")?.ok()?;
    deploy("three", "")?.prints(&["up to date"])?;
    laptop.write("shop/html/index", "edited")?;
    deploy("three", "")?.prints(&["up to date"]).map(drop)
}

const SWARM: &str = r#"
version: "3.9"
services:
  store:
    image: image
    stop_signal: SIGKILL
    command: [sleep, '3600']
    volumes: [./data:/data]
    configs: [conf]
configs:
  conf: {file: ./conf}
"#;

fn swarm_binds(lab: &Lab) -> Result<()> {
    const DEPLOY: &str = "stack deploy --resolve-image never -c stack.yml shop";
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    let deploy = || in_checkout(&laptop, &format!("overlayd {DEPLOY}"));
    for (name, text) in [("stack.yml", SWARM), ("conf", "one")] {
        laptop.write(&format!("shop/{name}"), text)?;
        write(lab.host(1), name, text)?;
    }
    deploy()?.explains(1, &["/data, which no host has", "named volume"])?;

    std::fs::create_dir(lab.host(1).home().join("data"))?;
    fleet.overlayd(1, &Vec::from_iter(DEPLOY.split(' ')))?.ok()?;
    fleet.exec(1, "store", "echo kept >/data/file")?;
    let run = deploy()?;
    ensure!(run.stdout.contains("up to date") && !run.stderr.contains("saved release"), "{run}");

    laptop.write("shop/conf", "two")?;
    deploy()?.ok()?;
    for (number, expected) in [("1", "kept\none"), ("2", "kept\ntwo")] {
        laptop.overlayd(&["stack", "rollback", "--to", number, "shop"])?.ok()?;
        let seen = fleet.exec(1, "store", "busybox cat /data/file /conf")?;
        ensure!(seen == expected, "{seen}");
    }
    Ok(())
}

/// The name of a local build. A pull of it stays on the host.
const BUILT: &str = "127.0.0.1:5001/ovt-built";

fn local_images(lab: &Lab) -> Result<()> {
    let (fleet, mut laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    let stack = |settings: &str| {
        format!(
            "services:\n  app: {{{settings} image: '{BUILT}', command: [sleep, '3600'], \
             stop_signal: SIGKILL, x-overlayd: {{nodes: [h2]}}, \
             deploy: {{update_config: {{monitor: 1ms}}}}}}"
        )
    };
    let runs = |version: &str| {
        let running = fleet.exec(2, "app", "echo $VERSION")?;
        ensure!(running == version, "{running} runs instead of {version}");
        Ok(())
    };
    laptop.write("app/Dockerfile", "FROM image\nENV VERSION=built\n")?;
    up(&laptop, &stack("build: app,"))?.explains(1, &["needs Docker on this machine"])?;
    laptop.start_docker()?;
    let import = |version: &str| {
        let script = format!(
            "docker export $(docker create --network none image true) | docker import \
             --change 'ENV VERSION={version}' - {BUILT}"
        );
        laptop.sh(&script)?.ok()
    };

    // Docker 20.10 gives every import its own architecture.
    let settings =
        json!({"architecture": FOREIGN, "os": "linux", "config": {}, "rootfs": {"type": "layers"}});
    let manifest = json!([{"Config": "image.json", "RepoTags": [format!("{BUILT}:latest")]}]);
    laptop.write("image.json", &settings.to_string())?;
    laptop.write("manifest.json", &manifest.to_string())?;
    laptop.sh("tar -c image.json manifest.json | docker load")?.ok()?;
    set_emulator(lab.host(2), "disabled")?;
    let platform = format!("platform: linux/{NATIVE}");
    up(&laptop, &stack(""))?.explains(1, &["cannot run on h2", &platform])?;
    up(&laptop, &stack(&format!("{platform},")))?.explains(1, &["is not for linux/"])?;
    import("v1")?;
    laptop.overlayd(&["up", "--dry-run"])?.ok()?;
    ensure!(fleet.engines[0].docker(&["images", "-q", BUILT])?.is_empty(), "the image was sent");

    for version in ["v1", "v2"] {
        import(version)?;
        up(&laptop, &stack(""))?.explains(0, &["sending"])?;
        runs(version)?;
    }
    let again = up(&laptop, &stack(""))?;
    ensure!(again.stdout.contains("up to date") && !again.stderr.contains("sending"), "{again}");

    // A new CI job has no image, and the manager has that of an earlier commit.
    laptop.sh(&format!("docker rmi {BUILT}"))?.ok()?;
    super::write_stack(&laptop, &stack("build: app,"))?;
    laptop
        .sh("DOCKER_HOST=unix:///ovt-absent overlayd up")?
        .explains(1, &["needs Docker on this machine"])?;
    laptop.sh("DOCKER_BUILDKIT=0 overlayd up")?.ok()?;
    runs("built")
}
