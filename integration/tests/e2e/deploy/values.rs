//! What a container gets from the files, what the plan says about its data, and the limits on input.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::fleet::{Fleet, RUN};
use super::scenario;
use crate::docker::TIMEOUT;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("containers_get_what_compose_gives_them", 1, same_as_compose).full_tier(),
        scenario("changes_to_data_are_announced", 1, changes_to_data).full_tier(),
        scenario("blocking_input_is_refused_and_no_child_remains", 1, leftovers).full_tier(),
        scenario("an_unset_variable_gets_no_value_from_its_host", 2, unset_variable).full_tier(),
        scenario("a_shared_config_is_held_once", 2, shared_config).full_tier(),
    ]
}

/// Values that Compose prints in a form that it does not read back.
const VALUES: &str = r#"
services:
  app:
    <<: *idle
    network_mode: bridge
    restart: on-failure
    build: {context: ., ssh: [key=/dev/null]}
    ulimits: {core: 0, msgqueue: {soft: 0, hard: 100}, nofile: 512}
    mem_limit: 64m
    memswap_limit: -1
    devices: ["/dev/null:/dev/other:r"]
    extra_hosts: ["six=::1"]
    security_opt: ["seccomp=./seccomp.json"]
    env_file: app.env
    environment: [x-name=a=b, NOT_SET_ANYWHERE, "DOLLAR=a$$b"]
    labels: [x-label=c]
    secrets: [key]
secrets:
  key: {file: ./key}
"#;

fn same_as_compose(lab: &Lab) -> Result<()> {
    let (fleet, host) = (Fleet::start(lab)?, lab.host(1));
    write(host, "app.env", "CUT=pa$sword\nPLAIN=1\n")?;
    write(host, "seccomp.json", r#"{"defaultAction":"SCMP_ACT_ALLOW"}"#)?;
    fs::set_permissions(write(host, "key", "secret")?, Permissions::from_mode(0o600))?;
    fleet.write(1, VALUES)?;
    host.exec(&["docker", "compose", "-p", "reference", "create"])?;
    let reference = inspect(&fleet, "reference-app-1")?;

    let deployed = fleet.up(VALUES)?;
    ensure!(!deployed.stderr.contains("sword") && !deployed.stderr.contains("PLAIN"), "{deployed}");
    let wider =
        "/run/secrets/key gets wider permissions than its source on h1: 0444 instead of 0600";
    deployed.explains(0, &["app.env: ", " CUT,", wider])?;
    let app = inspect(&fleet, "shop-app-1")?;
    for setting in ["Ulimits", "MemorySwap", "Devices", "ExtraHosts", "SecurityOpt"] {
        let [found, expected] = [&app, &reference].map(|json| sorted(&json["HostConfig"][setting]));
        ensure!(found == expected, "{setting} is {found}, not {expected}");
    }
    let [found, expected] = [&app, &reference].map(|json| sorted(&json["Config"]["Env"]));
    ensure!(found == expected, "the environment is {found}, not {expected}");
    ensure!(app["Config"]["Labels"]["x-label"] == "c", "{}", app["Config"]["Labels"]);
    ensure!(app["Mounts"][0]["RW"] == false, "the secret is writable: {}", app["Mounts"]);
    Ok(())
}

/// `SSH_CONNECTION` has a value where Compose creates the container, but not where `up` runs.
fn unset_variable(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let service = "{<<: *idle, environment: [SSH_CONNECTION], x-overlayd: {nodes: [h2]}}";
    fleet.up(&format!("services: {{app: {service}}}"))?.ok()?;
    let value = fleet.exec(2, "app", "echo \"${SSH_CONNECTION-unset}\"")?;
    ensure!(value == "unset", "the container has the value of its host: {value}");
    Ok(())
}

fn inspect(fleet: &Fleet<'_>, name: &str) -> Result<Value> {
    let json = fleet.engines[0].docker(&["container", "inspect", "-f", "{{json .}}", name])?;
    Ok(serde_json::from_str(&json)?)
}

fn sorted(value: &Value) -> Value {
    let Some(mut items) = value.as_array().cloned() else { return value.clone() };
    items.sort_by_key(Value::to_string);
    json!(items)
}

const STORE: &str = r#"
services:
  store:
    <<: *idle
    network_mode: none
    deploy: {update_config: {monitor: 100ms}}
    volumes: ["disk:/disk", "first:/data", /cache, "./logs:/logs", "./conf:/conf:ro"]
    configs: [page]
configs:
  page: {content: one}
volumes:
  disk: {driver_opts: {type: none, o: bind, device: HOME/old-disk}}
  first: {}
  second: {}
"#;

/// Writes the files of [`STORE`], and returns the stack.
fn store(lab: &Lab) -> Result<String> {
    let home = lab.host(1).home();
    ["old-disk", "new-disk"].iter().try_for_each(|name| fs::create_dir(home.join(name)))?;
    write(lab.host(1), "conf", "setting")?;
    Ok(STORE.replace("HOME", &home.to_string_lossy()))
}

fn changes_to_data(lab: &Lab) -> Result<()> {
    let (fleet, stack) = (Fleet::start(lab)?, store(lab)?);
    for _ in ["first deployment", "unchanged"] {
        let run = fleet.up(&stack)?;
        ensure!(run.code == 0 && !run.stderr.contains("warning"), "{run}");
    }
    fleet.exec(1, "store", "echo kept >/disk/file; echo kept >/data/file")?;

    let changes = [
        ("first:/data", "second:/data"),
        ("/cache, ", ""),
        (":/logs", ":/logs:ro"),
        ("content: one", "content: two"),
    ];
    let changed = changes.iter().fold(stack.clone(), |stack, (old, new)| stack.replace(old, new));
    let conflict = "store: volume shop_disk on h1 was created with other `driver_opts`";
    fleet.up(&stack.replace("old-disk", "new-disk"))?.explains(1, &[conflict])?;
    fleet.up(&changed)?.explains(1, &["nothing was changed", "--start-empty store"])?;
    ensure!(fleet.exec(1, "store", "busybox cat /data/file")? == "kept", "it started empty");
    let preview = fleet.overlayd(1, &["up", "--start-empty", "store", "--dry-run"])?;
    let run = fleet.overlayd(1, &["up", "--start-empty", "store"])?;
    for output in [preview, run] {
        for line in [
            "store: mount volume shop_second at /data instead of volume shop_first",
            "store: unmount anonymous volume ",
            "store: make /logs read-only",
            "store: update the copied file /page",
        ] {
            ensure!(output.stdout.contains(line), "the plan lacks {line:?}: {output}");
        }
        ensure!(!output.stdout.contains("/conf"), "an unchanged file is in the plan: {output}");
        let warnings = [
            "warning: store: /data starts empty in volume shop_second on h1",
            "warning: store: /cache is no longer mounted",
            "warning: store: /logs switches to a copied file",
        ];
        output.explains(0, &warnings)?;
    }
    ensure!(fleet.exec(1, "store", "busybox cat /disk/file")? == "kept", "the volume was replaced");

    fleet.overlayd(1, &["down"])?.ok()?;
    fleet.engines[0].docker(&["volume", "rm", "shop_second"])?;
    fleet.overlayd(1, &["up", "--dry-run"])?.explains(1, &["/data starts empty on h1", "backup"])
}

fn leftovers(lab: &Lab) -> Result<()> {
    let (fleet, host) = (Fleet::start(lab)?, lab.host(1));
    // This `docker` blocks in the step that the file `block` names, and writes its ID to `blocked`.
    let (docker, home) = (host.programs().join("docker"), host.home().display().to_string());
    let block = format!(
        "\ncase \" $* \" in *\" $(cat {home}/block) \"*) echo $$ >{home}/blocked; exec sleep 300; esac\n"
    );
    write(host, "block", "config")?;
    fs::write(&docker, fs::read_to_string(&docker)?.replacen('\n', &block, 1))?;

    host.exec(&["sh", "-c", "mkfifo pipe && truncate -s 300M large"])?;
    for (file, reason) in [("pipe", "not a regular file"), ("large", "limit of 16 MiB")] {
        for key in ["env_file", "label_file"] {
            let stack = format!("services: {{app: {{image: image, {key}: {file}}}}}");
            fleet.spawn_up(&stack)?.wait(TIMEOUT)?.explains(1, &[file, reason])?;
        }
    }
    fleet.write(1, "services: {app: {build: ., network_mode: none}}")?;
    host.spawn(&["up", "--env-file", "pipe"])?
        .wait(TIMEOUT)?
        .explains(1, &["not a regular file"])?;

    let blocked = host.home().join("blocked");
    for (step, signal) in
        [("config", Signal::INT), ("config", Signal::KILL), ("build", Signal::TERM)]
    {
        write(host, "block", step)?;
        let up = host.spawn_interruptible(&["up", "--build"])?;
        let id: u32 =
            eventually(step, RUN, || Ok(fs::read_to_string(&blocked)?.trim().parse()?))?;
        fs::remove_file(&blocked)?;
        up.stop(signal, TIMEOUT)?;
        eventually("the child's exit", TIMEOUT, || {
            // A zombie has no executable.
            let is_alive = Path::new(&format!("/proc/{id}/exe")).exists();
            ensure!(!is_alive, "{step} outlives {signal:?}");
            Ok(())
        })?;
    }
    Ok(())
}

const SHARED: &str = r#"
x-reader: &reader
  <<: *idle
  network_mode: none
  configs: [large]
  deploy: {mode: global}
services: {a: *reader, b: *reader, c: *reader}
configs:
  large: {file: ./large}
"#;
const LARGE_MIB: u64 = 100;

fn shared_config(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fs::File::create(lab.host(1).home().join("large"))?.set_len(LARGE_MIB << 20)?;
    let mut up = fleet.spawn_up(SHARED)?;
    // All uploads precede the first container.
    up.until("a container", RUN, |text| text.find(": started"))?;
    let status = fs::read_to_string(format!("/proc/{}/status", up.pid()))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak")?;
    let peak_mib = peak.trim_end_matches("kB").trim().parse::<u64>()? >> 10;
    ensure!((LARGE_MIB..2 * LARGE_MIB).contains(&peak_mib), "`up` took {peak_mib} MiB");
    up.wait(RUN)?.ok()?;
    let size = fleet.exec(2, "c", "busybox stat -c %s /large")?;
    ensure!(size == (LARGE_MIB << 20).to_string(), "the copy has {size} bytes");
    Ok(())
}
