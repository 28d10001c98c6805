//! Tags, pulls and both image stores.

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Finished, Host, Lab, Registry, Scenario, eventually};
use rustix::process::Signal;

use super::fleet::{Fleet, RUN};
use super::{needs, scenario};
use crate::docker::TIMEOUT;

const IMAGE: &str = Registry::IMAGE;
const IS_AMD64: bool = cfg!(target_arch = "x86_64");
pub(super) const NATIVE: &str = if IS_AMD64 { "amd64" } else { "arm64" };
pub(super) const FOREIGN: &str = if IS_AMD64 { "arm64" } else { "amd64" };

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    let full =
        |name: &str, hosts, test| scenario(&format!("images::{name}"), hosts, test).full_tier();
    let with_current = |name: &str, hosts, test| full(name, hosts, test).needs(&current);
    vec![
        full("a_tag_is_followed", 1, |lab| tag(lab, classic)),
        with_current("a_tag_is_followed_with_containerd", 1, |lab| tag(lab, containerd)),
        with_current("a_second_manager_deploys_no_older_image", 2, |lab| managers(lab, classic)),
        with_current("a_second_manager_with_containerd", 2, |lab| managers(lab, containerd)),
        with_current("a_loaded_image_is_kept", 1, loaded),
        with_current("architectures_are_respected", 2, |lab| architectures(lab, classic)),
        with_current("architectures_with_containerd", 2, |lab| architectures(lab, containerd)),
        full("an_emulated_architecture_is_accepted", 1, emulation),
        full("placement_follows_the_platforms", 2, placement),
        with_current("a_host_with_its_own_variant_needs_no_registry", 2, own_variant),
        with_current("an_unrecorded_image_follows_its_tag", 2, |lab| unrecorded(lab, classic)),
        with_current("an_unrecorded_image_with_containerd", 2, |lab| unrecorded(lab, containerd)),
        with_current("superseded_images_can_be_pruned", 2, pruning),
        with_current("a_stalled_pull_or_transfer_ends", 2, stalls),
        with_current("a_transfer_survives_a_dropped_connection", 2, dropped_connection),
    ]
}

pub(super) type Store = fn(&Host) -> Result<Engine<'_>>;

pub(super) fn classic(host: &Host) -> Result<Engine<'_>> {
    Engine::start(host)
}

pub(super) fn containerd(host: &Host) -> Result<Engine<'_>> {
    Engine::start_with_containerd_store(host)
}

/// A fleet of managers that runs the service `app` from a registry.
struct App<'a> {
    fleet: Fleet<'a>,
    registry: Registry<'a>,
}

impl<'a> App<'a> {
    fn start(lab: &'a Lab, store: Store) -> Result<Self> {
        let fleet = Fleet::start_with(lab, store)?;
        for host in &lab.hosts()[1..] {
            lab.host(1).overlayd(&["node", "promote", host.name()])?.ok()?;
        }
        lab.converged()?;
        Ok(Self { fleet, registry: Registry::new(lab)? })
    }

    fn publish(&self, version: &str) -> Result<String> {
        self.registry.publish(version, &[NATIVE])
    }

    /// Gives all hosts a file that runs `app` on `node`, with further `keys`.
    fn place(&self, node: usize, keys: &str) -> Result<()> {
        let stack = format!(
            "services:\n  app: {{image: '{IMAGE}', command: [sleep, '3600'], stop_signal: SIGKILL, \
             deploy: {{update_config: {{monitor: 1ms, order: stop-first}}}}, network_mode: none, \
             x-overlayd: {{nodes: [h{node}]}}, {keys}}}"
        );
        (1..=self.fleet.engines.len()).try_for_each(|host| self.fleet.write(host, &stack))
    }

    /// Runs `up` on a host, and requires that `node` then runs `version`.
    fn deploys(&self, host: usize, node: usize, version: &str) -> Result<Finished> {
        let run = self.fleet.overlayd(host, &["up"])?;
        run.clone().ok()?;
        let running = self.fleet.exec(node, "app", "echo $VERSION")?;
        ensure!(running == version, "{running} runs instead of {version}: {run}");
        Ok(run)
    }

    fn preview(&self, host: usize) -> Result<Finished> {
        self.fleet.overlayd(host, &["up", "--dry-run"])
    }

    /// Gives the image's name on a host to a local build with the version `local`.
    fn build_locally(&self, host: usize) -> Result<()> {
        let engine = &self.fleet.engines[host - 1];
        let container = engine.docker(&["create", "--network", "none", "image", "true"])?;
        engine.docker(&["commit", "--change", "ENV VERSION=local", &container, IMAGE]).map(drop)
    }
}

fn is_up_to_date(run: &Finished) -> bool {
    run.stdout.contains("up to date")
}

fn tag(lab: &Lab, store: Store) -> Result<()> {
    let app = App::start(lab, store)?;
    let (server, first) = (app.registry.serve(lab.host(1))?, app.publish("v1")?);
    let images = || app.fleet.engines[0].docker(&["images", "--all", "--digests", "--quiet"]);
    app.place(1, "")?;
    app.deploys(1, 1, "v1")?;
    let preview = app.preview(1)?;
    ensure!(preview.stdout == "app: unchanged\n" && !preview.stderr.contains(IMAGE), "{preview}");

    app.publish("v2")?;
    let before = images()?;
    app.registry.delete(&first)?;
    let plan = app.preview(1)?.ok()?;
    ensure!(plan.contains("replace") && images()? == before, "{plan}");
    let run = app.deploys(1, 1, "v2")?;
    ensure!(run.stdout.starts_with(&plan), "the preview was {plan}: {run}");

    drop(server);
    app.preview(1)?.explains(0, &[IMAGE, "not checked"])?;
    for keys in ["", "pull_policy: always"] {
        app.place(1, keys)?;
        app.fleet.overlayd(1, &["up"])?.explains(1, &[IMAGE, "nothing was changed"])?;
    }
    app.place(1, "pull_policy: missing")?;
    app.deploys(1, 1, "v2")?;

    let _server = app.registry.serve(lab.host(1))?;
    app.place(1, "")?;
    app.build_locally(1)?;
    app.deploys(1, 1, "local")?.explains(0, &[IMAGE, "pull_policy"])
}

fn managers(lab: &Lab, store: Store) -> Result<()> {
    let app = App::start(lab, store)?;
    let (_first, old) = (app.registry.serve(lab.host(1))?, app.publish("v1")?);
    app.place(2, "")?;
    app.deploys(1, 2, "v1")?;

    // Host 2 has received v1 over SSH, and runs it.
    app.publish("v2")?;
    app.registry.delete(&old)?;
    app.fleet.engines[0].docker(&["rmi", IMAGE])?;
    let second = app.registry.serve(lab.host(2))?;
    app.deploys(2, 2, "v2")?;

    // The registry's images have no date, so only a tag shows their age. Its unit is a second.
    app.fleet.engines[1].docker(&["tag", IMAGE, "ovt-v2"])?;
    thread::sleep(Duration::from_secs(1));
    drop(second);
    app.publish("v3")?;
    app.place(1, "")?;
    app.deploys(1, 1, "v3")?;
    let containers = app.fleet.containers("app")?;
    app.fleet.overlayd(2, &["up"])?.explains(1, &[IMAGE, "nothing was changed"])?;
    ensure!(app.fleet.containers("app")? == containers);

    app.place(1, "pull_policy: never")?;
    app.fleet.overlayd(2, &["up"])?.explains(1, &["older than the deployed", "docker tag"])?;
    ensure!(app.fleet.containers("app")? == containers);
    app.fleet.engines[1].docker(&["tag", IMAGE, "ovt-wanted"])?;
    app.deploys(2, 1, "v2").map(drop)
}

/// The classic store has no time for a load, so the image looks older than the containers.
fn loaded(lab: &Lab) -> Result<()> {
    let app = App::start(lab, classic)?;
    let (engine, archive) = (&app.fleet.engines[0], lab.directory().join("image.tar"));
    let (_server, archive) = (app.registry.serve(lab.host(1))?, archive.display().to_string());
    app.publish("v1")?;
    engine.docker(&["pull", IMAGE])?;
    engine.docker(&["save", "--output", &archive, IMAGE])?;
    engine.docker(&["rmi", IMAGE])?;
    app.publish("v2")?;
    app.place(1, "")?;
    app.deploys(1, 1, "v2")?;
    engine.docker(&["load", "--input", &archive])?;
    app.deploys(1, 1, "v1")?.explains(0, &["warning", "may be older"])
}

/// The hosts have no record of the images that were pulled and sent.
fn unrecorded(lab: &Lab, store: Store) -> Result<()> {
    let app = App::start(lab, store)?;
    let (_first, old) = (app.registry.serve(lab.host(1))?, app.publish("v1")?);
    app.place(2, "")?;
    app.deploys(1, 2, "v1")?;
    let mut records = String::new();
    for host in lab.hosts() {
        let state = host.state_directory().display().to_string();
        records += &host.exec(&[
            "rm",
            "-rfv",
            &format!("{state}/.images"),
            &format!("{state}/.delivered"),
        ])?;
    }
    ensure!(records.contains(".images/") && records.contains(".delivered/"), "{records}");
    let run = app.deploys(1, 2, "v1")?;
    ensure!(is_up_to_date(&run), "{run}");

    app.publish("v2")?;
    app.registry.delete(&old)?;
    app.place(1, "")?;
    app.deploys(1, 1, "v2")?;
    let _second = app.registry.serve(lab.host(2))?;
    let run = app.deploys(2, 1, "v2")?;
    ensure!(is_up_to_date(&run), "{run}");
    Ok(())
}

fn architectures(lab: &Lab, store: Store) -> Result<()> {
    let app = App::start(lab, store)?;
    let _servers = [app.registry.serve(lab.host(1))?, app.registry.serve(lab.host(2))?];
    // Host 2 pulls as a host of the other architecture does.
    app.fleet.intercept_docker(2, &format!("export DOCKER_DEFAULT_PLATFORM=linux/{FOREIGN}"))?;
    app.place(1, "")?;
    for (version, first, second) in [("v1", 1, 2), ("v2", 2, 1)] {
        app.registry.publish(version, &[NATIVE, FOREIGN])?;
        app.deploys(first, 1, version)?;
        let run = app.deploys(second, 1, version)?;
        ensure!(is_up_to_date(&run), "{run}");
    }

    let containers = app.fleet.containers("app")?;
    set_emulator(lab.host(1), "disabled")?;
    app.registry.publish("v3", &[FOREIGN])?;
    app.fleet.overlayd(1, &["up"])?.explains(1, &["cannot run on h1", "nothing was changed"])?;
    app.preview(1)?.explains(1, &["cannot run on h1", FOREIGN])?;
    ensure!(app.fleet.containers("app")? == containers, "a container was replaced");
    Ok(())
}

/// Makes a host report one `binfmt_misc` handler, for [`FOREIGN`], in place of the machine's own.
pub(super) fn set_emulator(host: &Host, state: &str) -> Result<()> {
    let machine = if IS_AMD64 { "b700" } else { "3e00" };
    let script = format!(
        r#"case $1 in
        */binfmt_misc/status) echo enabled ;;
        */binfmt_misc/*) echo {state}; echo magic 7f454c460201010000000000000000000200{machine} ;;
        *) exec /bin/cat "$@"
        esac"#
    );
    host.add_program("cat", &script)
}

fn emulation(lab: &Lab) -> Result<()> {
    let app = App::start(lab, classic)?;
    let _server = app.registry.serve(lab.host(1))?;
    app.registry.publish("v1", &[FOREIGN])?;
    app.place(1, "")?;
    set_emulator(lab.host(1), "enabled")?;
    app.deploys(1, 1, "v1")?.explains(0, &["h1 runs it under emulation"])
}

/// Makes a host report the CPU of [`FOREIGN`], and pull images for it.
fn set_foreign_cpu(lab: &Lab, fleet: &Fleet<'_>, host: usize) -> Result<()> {
    let machine = if IS_AMD64 { "aarch64" } else { "x86_64" };
    let uname = format!(r#"[ "$1" = -m ] && echo {machine} || exec /bin/uname "$@""#);
    lab.host(host).add_program("uname", &uname)?;
    fleet.intercept_docker(host, &format!("export DOCKER_DEFAULT_PLATFORM=linux/{FOREIGN}"))
}

fn own_variant(lab: &Lab) -> Result<()> {
    let App { fleet, registry } = App::start(lab, containerd)?;
    set_foreign_cpu(lab, &fleet, 2)?;
    registry.publish("v1", &[NATIVE, FOREIGN])?;
    for (host, architecture) in [(1, NATIVE), (2, FOREIGN)] {
        let _server = registry.serve(lab.host(host))?;
        let platform = format!("--platform=linux/{architecture}");
        fleet.engines[host - 1].docker(&["pull", &platform, IMAGE])?;
    }
    let stack = format!(
        "services:\n  app: {{image: '{IMAGE}', command: [sleep, '3600'], stop_signal: SIGKILL, \
         pull_policy: missing, deploy: {{mode: global, update_config: {{monitor: 1ms}}}}}}"
    );
    fleet.write(1, &stack)?;
    fleet.overlayd(1, &["up"])?.ok()?;
    fleet.has("app", &[1, 1])
}

fn placement(lab: &Lab) -> Result<()> {
    let App { fleet, registry } = App::start(lab, classic)?;
    let _servers = [registry.serve(lab.host(1))?, registry.serve(lab.host(2))?];
    set_foreign_cpu(lab, &fleet, 2)?;
    let stack = format!(
        "services:\n  app: {{image: '{IMAGE}', command: [sleep, '3600'], stop_signal: SIGKILL, \
         deploy: {{replicas: 2, update_config: {{monitor: 1ms}}}}}}"
    );
    fleet.write(1, &stack)?;
    registry.publish("v1", &[NATIVE])?;
    fleet.overlayd(1, &["up", "--save"])?.ok()?;
    fleet.overlayd(1, &["service", "scale", "app=3"])?.ok()?;
    fleet.has("app", &[3, 0])?;

    fleet.overlayd(1, &["down"])?.ok()?;
    registry.publish("v2", &[NATIVE, FOREIGN])?;
    fleet.overlayd(1, &["up"])?.ok()?;
    fleet.has("app", &[1, 1])
}

fn pruning(lab: &Lab) -> Result<()> {
    let app = App::start(lab, containerd)?;
    let _servers = [app.registry.serve(lab.host(1))?, app.registry.serve(lab.host(2))?];
    app.place(2, "")?;
    let old = app.publish("v1")?;
    app.deploys(1, 2, "v1")?;
    app.publish("v2")?;
    app.deploys(1, 2, "v2")?;
    for engine in &app.fleet.engines {
        engine.docker(&["image", "prune", "--force"])?;
        let images = engine.docker(&["images", "--all", "--no-trunc"])?;
        ensure!(!images.contains(&old), "{} has {images}", engine.host.name());
    }
    Ok(())
}

fn dropped_connection(lab: &Lab) -> Result<()> {
    let app = App::start(lab, classic)?;
    let _server = app.registry.serve(lab.host(1))?;
    app.publish("v1")?;
    app.place(2, "")?;
    // The parent of the script that runs `docker` is the sshd of the connection.
    let (once, sshd) = (lab.directory().join("dropped"), "$(cut -d' ' -f4 /proc/$PPID/stat)");
    let once = once.display();
    app.fleet
        .intercept_docker(2, &format!("[ $1 = load ] && mkdir {once} && kill {sshd} && exit 1"))?;
    app.deploys(1, 2, "v1")?.explains(0, &["reconnecting"])
}

fn stalls(lab: &Lab) -> Result<()> {
    let app = App::start(lab, classic)?;
    let _server = app.registry.serve(lab.host(1))?;
    app.publish("v1")?;
    app.place(1, "")?;
    app.deploys(1, 1, "v1")?;

    app.registry.stall()?;
    let pids = lab.directory().join("pids");
    let note = format!("echo $$ >>{}", pids.display());
    app.fleet.intercept_docker(1, &format!("[ $1 != pull ] || {note}"))?;
    let ends_with_the_command = |action: &str, signal, count| {
        fs::write(&pids, "")?;
        let mut run = lab.host(1).spawn_interruptible(&["up"])?;
        run.until("what it waits for", TIMEOUT, |text| text.find(&format!("{action} {IMAGE}")))?;
        run.signal(signal)?;
        eventually("the Docker clients have exited", TIMEOUT, || {
            let pids = fs::read_to_string(&pids)?;
            let runs = |pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok();
            ensure!(pids.lines().count() == count && !pids.lines().any(runs), "{pids}");
            Ok(())
        })
    };
    ends_with_the_command("pulling", Signal::KILL, 1)?;
    let run = lab.host(1).spawn(&["up"])?.wait(RUN)?;
    run.explains(1, &["no progress in 40 s", "nothing was changed"])?;

    app.place(2, "pull_policy: never")?;
    for (host, command) in [(1, "save"), (2, "load")] {
        app.fleet.intercept_docker(
            host,
            &format!("[ $1 != {command} ] || {{ {note}; exec sleep 600; }}"),
        )?;
    }
    ends_with_the_command("sending", Signal::INT, 2)
}
