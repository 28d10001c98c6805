//! Measures how long `volume move` interrupts the writes to PostgreSQL, beside a plain copy of the
//! data. Each round moves it once idle, and once under `pgbench` with constant temporary files.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use integration::{Feature, Host, Lab, eventually};

use crate::stats::{begin_section, median};
use crate::up::{FILE, LONG, start_fleet};
use crate::{Effort, rounds};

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

/// Runs `pgbench`, and a sort that spills to temporary files. Both exit when the server stops.
const LOAD: &str = r#"
echo 'SELECT count(*) FROM (SELECT * FROM generate_series(1, 20000) ORDER BY random()) AS rows' >sort.sql
PGOPTIONS='-c work_mem=64kB' pgbench -n -T 3600 -R 20 -f sort.sql >/dev/null 2>&1 &
pgbench -n -T 3600 -c 4 >/dev/null 2>&1 || true
wait"#;

const IS_LOADED: &str = "psql -Atc 'SELECT count(*) > 100 FROM pgbench_history' | grep -qx t
psql -Atc 'SELECT sum(temp_files) > 20 FROM pg_stat_database' | grep -qx t";

/// Clears what [`IS_LOADED`] reads, and leaves no work for the next idle move.
const RESET: &str = "psql -c 'TRUNCATE pgbench_history' -c 'SELECT pg_stat_reset()' -c CHECKPOINT";

/// What a client has seen of one move.
struct Observation {
    move_seconds: f64,
    outage_seconds: f64,
    acknowledged_rows: usize,
    lost_rows: usize,
}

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
        "pgbench -iq -I dtGp -s {} && psql -c 'CREATE TABLE writes (time numeric)' -c VACUUM -c CHECKPOINT",
        effort.pgbench_scale
    ))?;

    let original = engines[1].at("data/volumes/shop_data/_data");
    let [from, to] = [2, 3].map(|number| lab.host(number).address());
    let copy = format!(
        "ssh {from} tar -C {original} -c . | ssh {to} 'mkdir copy && tar -C copy -x && sync -f copy'"
    );
    let copy_seconds = seconds(|| sh(&copy))?;
    let size = sh(&format!("du -s -B MB {original} | cut -f 1"))?;
    sh(&format!("ssh {to} rm -r copy"))?;

    let mut idle = Vec::new();
    let mut loaded = Vec::new();
    for _ in 0..rounds(effort.rounds.div_ceil(3))? {
        // Each move starts without an old copy.
        idle.push(observe_move(manager, "h3")?);
        engines[1].docker(&["volume", "rm", "shop_data"])?;

        let load = manager.spawn_command(shell(manager, LOAD))?;
        eventually("the load runs", LONG, || sh(IS_LOADED))?;
        loaded.push(observe_move(manager, "h2")?);
        load.wait(LONG)?.ok()?;
        ensure!(engines[2].docker(&["ps", "-q"])?.is_empty(), "the database still runs on h3");
        engines[2].docker(&["volume", "rm", "shop_data"])?;
        sh(RESET)?;
    }

    println!("The volume has {}, and its plain copy takes {copy_seconds:.1} s.\n", size.trim());
    println!(
        "| Load | Whole move, s | Outage, s | Outage in each round, s | Outage / idle | Rows lost |"
    );
    println!("|---|---|---|---|---|---|");
    print_row("Idle", &idle, &idle);
    print_row("`pgbench` and temporary files", &loaded, &idle);
    ensure!(idle.iter().chain(&loaded).all(|round| round.lost_rows == 0), "a move has lost rows");
    Ok(())
}

/// Prints the medians of `rounds`, and that of their ratios to the `idle` ones.
fn print_row(name: &str, rounds: &[Observation], idle: &[Observation]) {
    let move_seconds = median(rounds.iter().map(|round| round.move_seconds).collect());
    let outages = Vec::from_iter(rounds.iter().map(|round| round.outage_seconds));
    let ratios = outages.iter().zip(idle).map(|(outage, idle)| outage / idle.outage_seconds);
    let ratio = median(ratios.collect());
    let listed = Vec::from_iter(outages.iter().map(|outage| format!("{outage:.1}"))).join(", ");
    let outage = median(outages);
    let lost: usize = rounds.iter().map(|round| round.lost_rows).sum();
    let acknowledged: usize = rounds.iter().map(|round| round.acknowledged_rows).sum();
    println!(
        "| {name} | {move_seconds:.1} | {outage:.1} | {listed} | {ratio:.2} | {lost} of {acknowledged} |"
    );
}

/// Moves the database to `node` while [`WRITER`] runs.
fn observe_move(manager: &Host, node: &str) -> Result<Observation> {
    let sh = |script: &str| manager.spawn_command(shell(manager, script))?.wait(LONG)?.ok();
    sh("rm -f stop")?;
    let writer = manager.spawn_command(shell(manager, WRITER))?;
    let move_seconds = seconds(|| sh(&format!("overlayd volume move shop_data --to {node}")))?;
    let count = writer.stdout().lines().count();
    eventually("the writes continue", LONG, || {
        ensure!(writer.stdout().lines().count() > count);
        Ok(())
    })?;
    sh("touch stop")?;
    let acknowledged = writer.wait(LONG)?.ok()?;
    let stored = sh("psql -Atc 'SELECT time FROM writes'")?;
    let times = acknowledged.lines().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    Ok(Observation {
        move_seconds,
        outage_seconds: times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max),
        acknowledged_rows: times.len(),
        lost_rows: acknowledged.lines().filter(|time| !stored.contains(time)).count(),
    })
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
