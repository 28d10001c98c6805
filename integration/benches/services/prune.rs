//! Compares two ways to keep a standby's image through `docker system prune -a`: the agent's archive,
//! and a container that only sleeps.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Host, Lab, eventually};

use crate::Effort;
use crate::stats::begin_section;
use crate::up::{FILE, LONG, start_fleet};

const STACK: &str = "
services:
  app: {image: large, command: [sleep, '3600'], stop_signal: SIGKILL, x-overlayd: {failover: true}}
";

/// Imports the root file system `$0` with `$1` MiB of random bytes.
const BUILD: &str =
    "head -c ${1}M /dev/urandom >$0/random && tar -C $0 -c . | docker import - large";
const MIB: f64 = 1024.0 * 1024.0;

pub(crate) fn run(effort: &Effort) -> Result<()> {
    if !begin_section("Prunes", &[Feature::Docker, Feature::Ssh]) {
        return Ok(());
    }
    println!(
        "| Image, MiB | Archive / image | Settings, kB | Agent's peak memory, MiB | Recreation, s \
         | Recreation / `docker load` | Memory of a sleeping container, MiB | It outlasts a stop |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    effort.image_mib.iter().try_for_each(|size| measure(*size))
}

fn measure(padding_mib: usize) -> Result<()> {
    let lab = Lab::quiet(2)?;
    let (engines, _servers) = start_fleet(&lab)?;
    let manager = lab.host(1);
    manager.exec(&["sh", "-c", BUILD, &engines[0].at("root"), &padding_mib.to_string()])?;
    fs::write(manager.home().join(FILE), STACK)?;
    manager.spawn(&["up", "-f", FILE, "-p", "shop"])?.wait(LONG)?.ok()?;
    let engine = engines.iter().find(|engine| has_standby(engine).is_ok()).context("no standby")?;
    let size: f64 = engine.docker(&["image", "inspect", "-f", "{{.Size}}", "large"])?.parse()?;
    let archive = eventually("the image is saved", LONG, || saved_file(engine.host, "*.tar"))?;
    let settings = fs::metadata(saved_file(engine.host, "*.json")?)?.len();

    engine.host.with_agent_paused(|| prune(engine))?;
    let began = Instant::now();
    eventually("the standby is back", LONG, || has_standby(engine))?;
    let recreation = began.elapsed().as_secs_f64();
    let peak = memory_mib(&engine.host.agent_pid()?.to_string(), "VmHWM:")?;

    let (load, (sleeper, outlasts_stop)) = engine.host.with_agent_paused(|| {
        prune(engine)?;
        let began = Instant::now();
        engine.docker(&["load", "-i", &archive])?;
        Ok((began.elapsed().as_secs_f64(), try_sleeper(engine)?))
    })?;
    println!(
        "| {:.0} | {:.2} | {} | {peak:.1} | {recreation:.1} | {:.2} | {sleeper:.1} | {outlasts_stop} |",
        size / MIB,
        fs::metadata(archive)?.len() as f64 / size,
        settings / 1000,
        recreation / load
    );
    Ok(())
}

/// Returns the memory of a sleeping container's shim, and whether its image outlasts a stop and a
/// prune.
fn try_sleeper(engine: &Engine<'_>) -> Result<(f64, bool)> {
    let image = engine.docker(&["images", "-q"])?;
    let id = engine.docker(&["run", "-d", "--network=none", &image, "sleep", "3600"])?;
    let pid = engine.pid(&id)?.to_string();
    let shim = engine.host.exec(&["ps", "-o", "ppid=", &pid])?;
    let memory = memory_mib(shim.trim(), "RssAnon:")?;
    engine.docker(&["kill", &id])?;
    prune(engine)?;
    Ok((memory, !engine.docker(&["images", "-q"])?.is_empty()))
}

/// Leaves the networks, because their removal would wait for the paused agent.
fn prune(engine: &Engine<'_>) -> Result<String> {
    engine.docker(&["container", "prune", "-f"])?;
    engine.docker(&["image", "prune", "-af"])
}

fn has_standby(engine: &Engine<'_>) -> Result<()> {
    let names =
        engine.docker(&["ps", "-af", "label=overlayd.standby", "--format", "{{.Names}}"])?;
    ensure!(!names.is_empty() && !names.ends_with("incomplete"));
    Ok(())
}

fn saved_file(host: &Host, pattern: &str) -> Result<String> {
    let directory = host.data_dir().join("containers");
    let found = host.exec(&["find", &directory.to_string_lossy(), "-name", pattern])?;
    Ok(found.lines().next().context("no such file")?.to_owned())
}

fn memory_mib(pid: &str, field: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.split_whitespace().skip_while(|word| *word != field).nth(1);
    Ok(value.context("no such field")?.parse::<f64>()? / 1024.0)
}
