//! The images of saved releases, `--resolve-image`, `--with-registry-auth` and `image prune`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Result, ensure};
use integration::{Feature, Finished, Lab, Registry, Scenario, eventually, eventually_equals};
use rustix::process::Signal;
use serde_json::json;

use super::HEADER;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::images::{NATIVE, Store, classic, containerd};
use crate::deploy::{needs, scenario};
use crate::docker::TIMEOUT;
use crate::services::write;

const IMAGE: &str = Registry::IMAGE;
/// The name of a local build. A pull of it stays on the host.
const BUILT: &str = "127.0.0.1:5001/ovt-built";
const DEPLOY: [&str; 5] = ["stack", "deploy", "-c", "stack.yml", "shop"];
const ROLLBACK: [&str; 3] = ["stack", "rollback", "shop"];
const PRUNE: [&str; 2] = ["image", "prune"];
const PASSWORD: &str = "ovt-s3cret";
/// `me:PASSWORD` in Base64.
const AUTH: &str = "bWU6b3Z0LXMzY3JldA==";

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    let new = |name: &str, hosts, test| scenario(&format!("stack::images::{name}"), hosts, test);
    let full = |name: &str, hosts, test| new(name, hosts, test).needs(&current).full_tier();
    vec![
        new("a_private_image_is_restored_and_pruned", 1, |lab| lifecycle(lab, classic)).full_tier(),
        full("a_private_image_with_containerd", 1, |lab| lifecycle(lab, containerd)),
        full("a_rebuilt_image_is_restored", 3, |lab| rebuilt(lab, classic)),
        full("a_rebuilt_image_with_containerd", 3, |lab| rebuilt(lab, containerd)),
        full("a_rollback_needs_no_registry_or_first_manager", 3, |lab| outage(lab, classic)),
        full("an_outage_with_containerd", 3, |lab| outage(lab, containerd)),
        full("a_second_managers_leftover_is_refused", 3, |lab| leftover(lab, classic)),
        full("a_leftover_with_containerd", 3, |lab| leftover(lab, containerd)),
        full("one_name_has_two_images", 1, resolution),
        full("a_login_is_stored_nowhere", 2, logins),
        full("a_prune_spares_the_users_images", 1, |lab| spared(lab, classic)),
        full("a_prune_with_containerd", 1, |lab| spared(lab, containerd)),
        full("a_prune_and_a_deployment_exclude_each_other", 1, exclusion),
    ]
}

/// Gives host 1 a file whose `services` run `image` on `node`.
fn place(fleet: &Fleet<'_>, services: &[&str], image: &str, node: usize) -> Result<()> {
    let deploy = format!("{{<<: *quick, placement: {{constraints: [node.hostname == h{node}]}}}}");
    let line = |key| format!("  {key}: {{<<: *idle, image: '{image}', deploy: {deploy}}}\n");
    let services = String::from_iter(services.iter().map(line));
    write(fleet.lab.host(1), "stack.yml", &format!("{HEADER}services:\n{services}")).map(drop)
}

fn deploy(fleet: &Fleet<'_>, flags: &[&str]) -> Result<Finished> {
    fleet.overlayd(1, &[&DEPLOY, flags].concat())
}

fn runs(fleet: &Fleet<'_>, node: usize, service: &str, version: &str) -> Result<()> {
    let running = fleet.exec(node, service, "echo $VERSION")?;
    ensure!(running == version, "{service} runs {running} instead of {version}");
    Ok(())
}

/// Requires that a host has the images of exactly these versions.
fn stores(fleet: &Fleet<'_>, host: usize, versions: &[&str]) -> Result<()> {
    let script = "docker images -aq | sort -u | xargs docker image inspect -f '{{json .Config}}'";
    let settings = fleet.lab.host(host).exec(&["sh", "-c", script])?;
    let found = settings.split('"').filter_map(|word| word.strip_prefix("VERSION="));
    let mut found = Vec::from_iter(found);
    found.sort_unstable();
    ensure!(found == versions, "h{host} has the images {found:?}, not {versions:?}");
    Ok(())
}

/// Builds [`BUILT`] on host 1, and returns its ID.
fn build(fleet: &Fleet<'_>, version: &str) -> Result<String> {
    let engine = &fleet.engines[0];
    let container = engine.docker(&["create", "--network", "none", "image", "true"])?;
    engine.docker(&["commit", "--change", &format!("ENV VERSION={version}"), &container, BUILT])
}

fn image_id(fleet: &Fleet<'_>, host: usize, name: &str) -> Result<String> {
    fleet.engines[host - 1].docker(&["image", "inspect", "--format", "{{.Id}}", name])
}

/// Removes the images of earlier releases from a host. Docker keeps those that run.
fn wipe(fleet: &Fleet<'_>, host: usize, running: &str) -> Result<()> {
    let script = "docker images -q 'overlayd.invalid/*' | xargs docker rmi --force || true";
    fleet.lab.host(host).exec(&["sh", "-c", script])?;
    stores(fleet, host, &[running])
}

/// Writes the user's Docker configuration on host 1. The lab's `docker` reads another one.
fn log_in(lab: &Lab, config: &serde_json::Value) -> Result<()> {
    let directory = lab.host(1).home().join(".docker");
    fs::create_dir_all(&directory)?;
    Ok(fs::write(directory.join("config.json"), config.to_string())?)
}

fn lifecycle(lab: &Lab, store: Store) -> Result<()> {
    let (fleet, registry) = (Fleet::start_with(lab, store)?, Registry::new(lab)?);
    let server = registry.serve(lab.host(1))?;
    registry.require_login(AUTH)?;
    log_in(lab, &json!({"auths": {"127.0.0.1:5000": {"auth": AUTH}}}))?;
    place(&fleet, &["app"], IMAGE, 1)?;
    for version in ["v1", "v2"] {
        registry.publish(version, &[NATIVE])?;
        deploy(&fleet, &["--with-registry-auth"])?.ok()?;
        runs(&fleet, 1, "app", version)?;
    }
    drop(server);
    fleet.engines[0].docker(&["image", "prune", "--force"])?;
    fleet.overlayd(1, &PRUNE)?.ok()?;
    fleet.overlayd(1, &ROLLBACK)?.ok()?;
    runs(&fleet, 1, "app", "v1")?;

    fleet.overlayd(1, &["stack", "rm", "shop"])?.ok()?;
    let preview = lab.host(1).json(&["image", "prune", "--dry-run"])?;
    stores(&fleet, 1, &["v1", "v2"])?;
    ensure!(lab.host(1).json(&PRUNE)? == preview, "{preview}");
    stores(&fleet, 1, &[])
}

fn rebuilt(lab: &Lab, store: Store) -> Result<()> {
    let fleet = Fleet::start_with(lab, store)?;
    place(&fleet, &["app"], BUILT, 3)?;
    build(&fleet, "v1")?;
    deploy(&fleet, &[])?.ok()?;
    let newer = build(&fleet, "v2")?;
    fleet
        .overlayd(1, &["service", "scale", "shop_app=2"])?
        .explains(0, &["is another image on h1"])?;
    runs(&fleet, 3, "app", "v1")?;
    deploy(&fleet, &[])?.ok()?;
    runs(&fleet, 3, "app", "v2")?;

    wipe(&fleet, 3, "v2")?;
    fleet.overlayd(2, &[&ROLLBACK[..], &["--skip-host", "h1"]].concat())?.ok()?;
    runs(&fleet, 3, "app", "v1")?;
    ensure!(image_id(&fleet, 1, BUILT)? == newer && image_id(&fleet, 3, BUILT)? == newer);
    place(&fleet, &["app"], BUILT, 2)?;
    deploy(&fleet, &[])?.ok()?;
    runs(&fleet, 2, "app", "v2")?;

    // Only the worker keeps v2, which the previous release runs on host 2.
    build(&fleet, "v3")?;
    deploy(&fleet, &[])?.ok()?;
    for engine in &fleet.engines[..2] {
        engine.docker(&["rmi", "--force", &newer])?;
    }
    stores(&fleet, 3, &["v1", "v2"])?;
    let containers = fleet.containers("app")?;
    for flags in [&["--dry-run"][..], &[]] {
        let run = fleet.overlayd(1, &[&ROLLBACK, flags].concat())?;
        run.explains(1, &[BUILT, "no reachable manager has it"])?;
    }
    ensure!(fleet.containers("app")? == containers, "a container was replaced");

    fleet.overlayd(1, &["stack", "rm", "shop"])?.ok()?;
    fleet.overlayd(1, &PRUNE)?.ok()?;
    stores(&fleet, 1, &["v1", "v3"])?;
    stores(&fleet, 2, &[])?;
    stores(&fleet, 3, &[])
}

/// Only the worker runs the service, so the name on host 2 keeps its first image.
fn leftover(lab: &Lab, store: Store) -> Result<()> {
    let fleet = Fleet::start_with(lab, store)?;
    build(&fleet, "v1")?;
    place(&fleet, &["app"], BUILT, 2)?;
    deploy(&fleet, &[])?.ok()?;
    let newer = build(&fleet, "v2")?;
    place(&fleet, &["app"], BUILT, 3)?;
    deploy(&fleet, &[])?.ok()?;

    fs::copy(lab.host(1).home().join("stack.yml"), lab.host(2).home().join("stack.yml"))?;
    let containers = fleet.containers("app")?;
    fleet.overlayd(2, &DEPLOY)?.explains(1, &["older than the deployed", "docker tag"])?;
    ensure!(fleet.containers("app")? == containers, "{newer} was replaced");
    fleet.engines[1].docker(&["tag", BUILT, "ovt-wanted"])?;
    fleet.overlayd(2, &DEPLOY)?.ok()?;
    runs(&fleet, 3, "app", "v1")?;
    fleet.overlayd(2, &ROLLBACK)?.ok()?;
    runs(&fleet, 3, "app", "v2")
}

fn outage(lab: &Lab, store: Store) -> Result<()> {
    let (fleet, registry) = (Fleet::start_with(lab, store)?, Registry::new(lab)?);
    let servers = lab.hosts().iter().map(|host| registry.serve(host));
    let servers = servers.collect::<Result<Vec<_>>>()?;
    place(&fleet, &["app"], IMAGE, 3)?;
    for version in ["v1", "v2"] {
        registry.publish(version, &[NATIVE])?;
        deploy(&fleet, &[])?.ok()?;
    }
    drop(servers);
    wipe(&fleet, 3, "v2")?;
    fleet.overlayd(2, &ROLLBACK)?.ok()?;
    runs(&fleet, 3, "app", "v1")?;
    stores(&fleet, 2, &[])?;
    lab.cut(&[1], &[2, 3])?;
    eventually_equals("h1 is down", RUN, "down", || {
        Ok(lab.host(2).json(&["node", "inspect", "h1"])?["state"].take())
    })?;
    fleet.overlayd(2, &[&ROLLBACK[..], &["--to", "2"]].concat())?.ok()?;
    runs(&fleet, 3, "app", "v2")?;

    fleet.overlayd(2, &["stack", "rm", "shop"])?;
    fleet.overlayd(2, &PRUNE)?.explains(1, &["h1: the host is down"])?;
    stores(&fleet, 3, &[])?;
    stores(&fleet, 1, &["v1", "v2"])?;
    lab.heal()?;
    lab.all_alive()?;
    for other in &lab.hosts()[1..] {
        eventually("SSH works again", TIMEOUT, || {
            lab.host(1).exec(&["ssh", &other.address(), "true"])
        })?;
    }
    fleet.overlayd(1, &PRUNE)?.ok()?;
    stores(&fleet, 1, &[])
}

fn resolution(lab: &Lab) -> Result<()> {
    let (fleet, registry) = (Fleet::start(lab)?, Registry::new(lab)?);
    let _server = registry.serve(lab.host(1))?;
    let all_run = |versions: &[&str]| {
        let mut pairs = ["a", "b", "c"].iter().zip(versions);
        pairs.try_for_each(|(service, version)| runs(&fleet, 1, service, version))
    };
    for (latest, mode, versions) in [
        ("v1", "never", &["v1"][..]),
        ("v2", "changed", &["v1", "v2"]),
        ("v3", "never", &["v1", "v2", "v2"]),
        ("v3", "always", &["v3", "v3", "v3"]),
    ] {
        registry.publish(latest, &[NATIVE])?;
        place(&fleet, &["a", "b", "c"][..versions.len()], IMAGE, 1)?;
        deploy(&fleet, &["--resolve-image", mode])?.ok()?;
        all_run(versions)?;
    }
    let newest = image_id(&fleet, 1, IMAGE)?;
    wipe(&fleet, 1, "v3")?;
    fleet.overlayd(1, &ROLLBACK)?.ok()?;
    ensure!(image_id(&fleet, 1, IMAGE)? == newest, "the rollback has moved the tag");
    all_run(&["v1", "v2", "v2"])
}

fn logins(lab: &Lab) -> Result<()> {
    let (fleet, registry) = (Fleet::start(lab)?, Registry::new(lab)?);
    let _servers = [registry.serve(lab.host(1))?, registry.serve(lab.host(2))?];
    registry.require_login(AUTH)?;
    let helper = lab.host(1).programs().join("docker-credential-ovt");
    let answer = |password: &str, status: u8| {
        let login = json!({"Username": "me", "Secret": password});
        let script = format!("[ \"$1 $(cat)\" = 'get 127.0.0.1:5000' ] && echo '{login}'");
        fs::write(&helper, format!("#!/bin/sh\n{script}\nexit {status}\n"))?;
        fs::set_permissions(&helper, fs::Permissions::from_mode(0o755))
    };
    log_in(lab, &json!({"credsStore": "ovt-absent", "credHelpers": {"127.0.0.1:5000": "ovt"}}))?;
    // An image that is named by digest cannot be sent, so host 2 must pull it.
    let publish = |version| {
        place(&fleet, &["app"], &format!("{IMAGE}@{}", registry.publish(version, &[NATIVE])?), 2)
    };
    publish("v1")?;
    let calls = lab.directory().join("calls");
    for host in [1, 2] {
        let own = "cat /proc/$$/cmdline /proc/$PPID/cmdline; env";
        fleet.intercept_docker(host, &format!("{{ {own}; }} >>{}", calls.display()))?;
    }
    answer(PASSWORD, 1)?;
    deploy(&fleet, &["--with-registry-auth"])?.explains(1, &["docker-credential-ovt"])?;
    // Docker logs the refusal, in which this registry quotes the wrong password.
    answer("ovt-expired", 0)?;
    deploy(&fleet, &["--with-registry-auth"])?.explains(1, &["refused Basic [redacted]"])?;
    answer(PASSWORD, 0)?;
    deploy(&fleet, &[])?.explains(1, &["cannot pull"])?;
    deploy(&fleet, &["--with-registry-auth"])?.ok()?;
    runs(&fleet, 2, "app", "v1")?;

    publish("v2")?;
    registry.stall()?;
    let pid = lab.directory().join("pid");
    fleet.intercept_docker(1, &format!("[ $1 != system ] || echo $$ >{}", pid.display()))?;
    let mut run = lab.host(1).spawn(&[&DEPLOY[..], &["--with-registry-auth"]].concat())?;
    run.until("a stalled pull", RUN, |text| text.find("pulling"))?;
    run.signal(Signal::KILL)?;
    eventually("the Docker client has exited", TIMEOUT, || {
        ensure!(fs::read_link(format!("/proc/{}/exe", fs::read_to_string(&pid)?.trim())).is_err());
        Ok(())
    })?;

    // The last three patterns are the password in Base64, at each alignment.
    let patterns = format!("{PASSWORD}|b3Z0LXMzY3Jl|dC1zM2NyZXQ|dnQtczNjcmV0");
    let (h1, h2) = (lab.host(1), lab.host(2));
    let mut search = lab.command("grep");
    search.args(["-rlE", &patterns]).args([&helper, &calls, &h1.home(), &h2.home(), &h1.jobs()]);
    let found = String::from_utf8(search.output()?.stdout)?;
    ensure!(found.trim() == helper.to_string_lossy(), "{found}");
    Ok(())
}

/// Deploys without a release, so that only containers use images.
fn up_file() -> String {
    format!(
        "services:\n  app: {{<<: *idle, image: '{IMAGE}', pull_policy: always, network_mode: none, deploy: {{update_config: {{monitor: 1ms}}}}}}"
    )
}

fn spared(lab: &Lab, store: Store) -> Result<()> {
    let (fleet, registry) = (Fleet::start_with(lab, store)?, Registry::new(lab)?);
    let (_server, engine) = (registry.serve(lab.host(1))?, &fleet.engines[0]);
    for version in ["pulled", "tagged", "stopped", "unused", "parked"] {
        registry.publish(version, &[NATIVE])?;
        if version == "pulled" {
            engine.docker(&["pull", IMAGE])?;
        } else {
            // With the containerd store, an update itself deletes the image that it supersedes.
            fleet.overlayd(1, &["down"])?.ok()?;
        }
        fleet.up(&up_file())?.ok()?;
        match version {
            "tagged" => _ = engine.docker(&["tag", IMAGE, "ovt-mine"])?,
            "stopped" => _ = engine.docker(&["create", "--network", "none", IMAGE, "true"])?,
            _ => {}
        }
    }
    // The paused update leaves a parked container, of which only the snapshot remains.
    let parked = fleet.containers("app")?.concat().concat();
    let failing = up_file()
        .replace(&format!("image: '{IMAGE}', pull_policy: always"), "command: [ovt-absent]")
        .replace("monitor: 1ms", "order: stop-first, failure_action: pause");
    fleet.up(&failing)?.explains(1, &["paused"])?;
    engine.docker(&["rm", &parked])?;

    let output = fleet.overlayd(1, &PRUNE)?.ok()?;
    ensure!(output.ends_with("Removed 1 image.\n"), "{output}");
    stores(&fleet, 1, &["parked", "pulled", "stopped", "tagged"])
}

fn exclusion(lab: &Lab) -> Result<()> {
    let (fleet, registry) = (Fleet::start(lab)?, Registry::new(lab)?);
    let _server = registry.serve(lab.host(1))?;
    registry.publish("v1", &[NATIVE])?;
    let [reached, resume] = ["reached", "resume"].map(|name| lab.directory().join(name));
    let (note, gate) = (reached.display(), resume.display());
    let pause = format!("touch {note}; until rm {gate} 2>/dev/null; do sleep 0.1; done");
    fleet.intercept_docker(1, &format!("case $* in *' create '*|'rmi --force'*) {pause}; esac"))?;
    let has_paused =
        || eventually("Docker's client pauses", RUN, || Ok(fs::remove_file(&reached)?));

    let up = fleet.spawn_up(&up_file())?;
    has_paused()?;
    fleet.overlayd(1, &PRUNE)?.explains(1, &["h1: another command is changing shop"])?;
    fs::write(&resume, "")?;
    up.wait(RUN)?.ok()?;
    fleet.overlayd(1, &["down"])?.ok()?;

    let prune = lab.host(1).spawn(&PRUNE)?;
    has_paused()?;
    let mut up = fleet.spawn_up(&up_file())?;
    up.until("a wait for the prune", RUN, |text| text.find("overlayd image prune"))?;
    fs::write(&resume, "")?;
    ensure!(prune.wait(RUN)?.ok()?.contains(IMAGE));
    has_paused()?;
    fs::write(&resume, "")?;
    up.wait(RUN)?.ok()?;
    runs(&fleet, 1, "app", "v1")
}
