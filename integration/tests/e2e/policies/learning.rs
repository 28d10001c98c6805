//! The output of `policy learn` is applied under load, and denies no recorded connection.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Internet, Job, Lab, Namespace, Sandbox, eventually};
use rustix::process::Signal;

use super::SOON;
use crate::allow_to::site::{Connections, connect_in, idle, namespace};

/// A client, and the address of an echo server.
pub(crate) type Path = (Namespace, String);

/// The pause between two rounds of a client.
const PACE: Duration = Duration::from_millis(5);

/// `db` has several clients, and it forms a cycle with `web`.
pub(super) fn open_network(lab: &Lab) -> Result<()> {
    let ([db, web, cron, other], _servers) = start(lab)?;
    Connections::open(&other, &[&at(&db, 80)])?;
    let paths = [
        (namespace(&web), at(&db, 80)),
        (namespace(&web), format!("[{}]:443", db.v6())),
        (namespace(&cron), at(&db, 443)),
        (namespace(&cron), at(&web, 80)),
        (namespace(&db), at(&web, 8000)),
    ];
    under_load(&paths, || {
        let script = learn(lab, "app", &paths)?;
        run_commands(lab, &script, || connect(&paths).map(drop))
    })?;
    for (client, server, port) in [(&other, &db, 80), (&cron, &db, 80), (&web, &other, 80)] {
        is_denied(&namespace(client), &at(server, port))?;
    }
    Ok(())
}

/// `other` is isolated already. `web` was denied at `db` before the recording.
pub(super) fn partly_isolated(lab: &Lab) -> Result<()> {
    let ([db, web, cron, other], _servers) = start(lab)?;
    let h1 = lab.host(1);
    h1.overlayd(&["policy", "allow", "db", "other:80", "--network", "app"])?.ok()?;
    let earlier =
        h1.overlayd(&["policy", "allow", "-q", "cron", "db", "--network", "app"])?.ok()?;
    lab.converged()?;
    is_denied(&namespace(&web), &at(&db, 80))?;
    h1.overlayd(&["policy", "rm", earlier.trim()])?.ok()?;
    lab.converged()?;
    let paths = [
        (namespace(&web), at(&cron, 80)),
        (namespace(&web), at(&db, 80)),
        (namespace(&cron), at(&db, 443)),
        (namespace(&db), at(&other, 80)),
    ];
    let probe = || {
        is_denied(&namespace(&web), &at(&other, 80))?;
        connect(&paths).map(drop)
    };
    under_load(&paths, || {
        let script = record(lab, "app", probe)?;
        run_commands(lab, &script, probe)
    })?;
    is_denied(&namespace(&cron), &at(&db, 80))
}

/// Starts `db`, `web`, `cron` and `other`, each with echo servers.
fn start(lab: &Lab) -> Result<([Sandbox; 4], Vec<Job>)> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    h2.expect_network("app")?;
    let run = |host, name| idle(host, "app", name, &[]);
    let all = [run(h2, "db")?, run(h1, "web")?, run(h2, "cron")?, run(h1, "other")?];
    let servers = all.iter().map(|sandbox| Internet::serve(lab, &namespace(sandbox)));
    let servers = servers.collect::<Result<_>>()?;
    lab.converged()?;
    Ok((all, servers))
}

fn at(server: &Sandbox, port: u16) -> String {
    format!("{}:{port}", server.v4())
}

/// Runs `change` while each path has a connection that stays open, and a series of new ones. None
/// may fail.
pub(crate) fn under_load(paths: &[Path], change: impl FnOnce() -> Result<()>) -> Result<()> {
    let lasting = eventually("every path works", SOON, || connect(paths))?;
    let is_over = AtomicBool::new(false);
    let load = |(client, server): &Path, lasting: &Connections| -> Result<()> {
        while !is_over.load(Ordering::Relaxed) {
            lasting.survive("a change of the policies")?;
            Connections::open_in(client, &[server])?;
            thread::sleep(PACE);
        }
        lasting.survive("the last change")
    };
    thread::scope(|scope| {
        let pairs = paths.iter().zip(&lasting);
        let clients: Vec<_> =
            pairs.map(|(path, lasting)| scope.spawn(move || load(path, lasting))).collect();
        let changed = change();
        is_over.store(true, Ordering::Relaxed);
        let loaded = clients.into_iter().try_for_each(|client| client.join().expect("no panic"));
        changed.and(loaded)
    })
}

/// The output of `policy learn` for these paths.
pub(crate) fn learn(lab: &Lab, network: &str, paths: &[Path]) -> Result<String> {
    record(lab, network, || connect(paths).map(drop))
}

fn record(lab: &Lab, network: &str, traffic: impl Fn() -> Result<()>) -> Result<String> {
    let learning = lab.host(1).spawn(&["policy", "learn", network, "--for", "1h"])?;
    eventually("the recording has started", SOON, || {
        ensure!(learning.stderr().contains("Watching"), "{}", learning.stderr());
        Ok(())
    })?;
    lab.converged()?;
    traffic()?;
    learning.stop(Signal::TERM, SOON)?.ok()
}

/// Runs the commands in `script`, and `check` once all hosts enforce each.
pub(crate) fn run_commands(lab: &Lab, script: &str, check: impl Fn() -> Result<()>) -> Result<()> {
    let overlayd = integration::binary()?;
    for arguments in script.lines().filter_map(|line| line.strip_prefix("overlayd ")) {
        lab.host(1).exec(&["sh", "-c", &format!("{} {arguments}", overlayd.display())])?;
        lab.converged()?;
        check().with_context(|| format!("after `{arguments}` of:\n{script}"))?;
    }
    Ok(())
}

pub(crate) fn connect(paths: &[Path]) -> Result<Vec<Connections>> {
    paths.iter().map(|(client, server)| Connections::open_in(client, &[server])).collect()
}

pub(crate) fn is_denied(client: &Namespace, server: &str) -> Result<()> {
    let error = connect_in(client, server)?.err().map(|error| error.kind());
    ensure!(error == Some(ErrorKind::ConnectionRefused), "{server}: error {error:?}");
    Ok(())
}
