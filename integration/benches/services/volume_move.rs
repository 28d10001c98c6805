//! Measures how long `volume move` interrupts the writes to PostgreSQL, beside a plain copy of the data.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use integration::{Feature, Host, Lab, eventually};

use crate::Effort;
use crate::stats::begin_section;
use crate::up::{FILE, LONG, start_fleet};

const STACK: &str = r#"
services:
  db:
    image: database
    pull_policy: never
    user: postgres
    environment: {PGDATA: /data}
    command:
      - sh
      - -ec
      - |
        [ -e /data/PG_VERSION ] || initdb --auth=trust --no-locale
        echo 'host all all all trust' >/data/pg_hba.conf
        exec postgres -c 'listen_addresses=*' -c unix_socket_directories= -c max_wal_size=64MB -c min_wal_size=32MB
    stop_signal: SIGINT
    ports: ["5432:5432"]
    volumes: ["/usr:/usr:ro", "data:/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 300}
    x-overlayd: {nodes: [h2, h3]}
volumes: {data: {}}
"#;

const IMPORT: &str = r#"
mkdir -p database/etc
cd database
install -d -o 999 -m 700 data
ln -s usr/bin usr/lib usr/lib64 .
echo 'postgres:x:999:999::/:/bin/sh' >etc/passwd
tar -c . | docker import -c "ENV PATH=$PATH" - database
"#;

/// Inserts a row on a new connection every 0.1 s, and prints the time of each acknowledged one.
const WRITER: &str = "
until [ -e stop ]; do
    timeout 1 psql -qAtc 'INSERT INTO writes VALUES (extract(epoch FROM now())) RETURNING time' 2>/dev/null || true
    sleep 0.1
done";

pub(crate) fn run(effort: &Effort) -> Result<()> {
    if !begin_section("Moving a volume", &[Feature::Docker, Feature::Ssh, Feature::Servers]) {
        return Ok(());
    }
    let lab = Lab::quiet(3)?;
    let (engines, _servers) = start_fleet(&lab)?;
    let manager = lab.host(1);
    let sh = |script: &str| manager.spawn_command(shell(manager, script))?.wait(LONG)?.ok();
    sh(IMPORT)?;
    fs::write(manager.home().join(FILE), STACK)?;
    sh(&format!("overlayd up --save -f {FILE} -p shop"))?;
    sh(&format!(
        "pgbench -iq -I dtG -s {} && psql -c 'CREATE TABLE writes (time numeric)' -c VACUUM -c CHECKPOINT",
        effort.pgbench_scale
    ))?;

    let writer = manager.spawn_command(shell(manager, WRITER))?;
    let move_seconds = seconds(|| sh("overlayd volume move shop_data --to h3"))?;
    let count = writer.stdout().lines().count();
    eventually("the writes continue", LONG, || {
        ensure!(writer.stdout().lines().count() > count);
        Ok(())
    })?;
    sh("touch stop")?;
    let acknowledged = writer.wait(LONG)?.ok()?;
    let stored = sh("psql -Atc 'SELECT time FROM writes'")?;
    let lost = acknowledged.lines().filter(|time| !stored.contains(time)).count();
    let times = acknowledged.lines().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    let outage = times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);

    let original = engines[1].at("data/volumes/shop_data/_data");
    let [from, to] = [2, 3].map(|number| lab.host(number).address());
    let copy = format!(
        "ssh {from} tar -C {original} -c . | ssh {to} 'mkdir copy && tar -C copy -x && sync -f copy'"
    );
    let copy_seconds = seconds(|| sh(&copy))?;
    let size = sh(&format!("du -s -B MB {original} | cut -f 1"))?;
    println!(
        "| Data | Plain copy, s | Whole move, s | Outage, s | Outage / plain copy | Rows lost |"
    );
    println!("|---|---|---|---|---|---|");
    println!(
        "| {} | {copy_seconds:.1} | {move_seconds:.1} | {outage:.1} | {:.2} | {lost} of {} |",
        size.trim(),
        outage / copy_seconds,
        times.len()
    );
    ensure!(lost == 0 && engines[1].docker(&["ps", "-q"])?.is_empty(), "the move has failed");
    Ok(())
}

/// A script whose PostgreSQL clients use the host's published port.
fn shell(host: &Host, script: &str) -> std::process::Command {
    let mut command = host.command("sh");
    command.env("PGHOST", host.address()).env("PGUSER", "postgres");
    command.args(["-ec", &format!("set -- /usr/lib/postgresql/*/bin; PATH=$1:$PATH\n{script}")]);
    command
}

fn seconds(work: impl FnOnce() -> Result<String>) -> Result<f64> {
    let began = Instant::now();
    work()?;
    Ok(began.elapsed().as_secs_f64())
}
