//! When connections to an unreachable or a draining backend are reset, and when they are kept. Both
//! delays are 10 s by default, so they run at the same time.

use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::Lab;
use rustix::net::SocketType;

use super::{Flow, Path, expect_tasks, resolve_vips, start_backend};
use crate::allow_to::site::{idle, namespace};
use crate::fast_path_routed::sockets::{TCP, UDP};

const FILE: &str = "\
name: shop
services:
  paired:
    networks: [net]
    ports: ['7000:7', '7000:7/udp']
    x-overlayd: {select: {name: [near, far]}}
  single: {networks: [net], ports: ['7001:7', '7001:7/udp'], x-overlayd: {select: {name: far}}}
  plain: {networks: [net], x-overlayd: {select: {name: leaving}}}
  patient: {networks: [net], stop_grace_period: 1h, x-overlayd: {select: {name: leaving}}}
  brief: {networks: [net], stop_grace_period: 1h, x-overlayd: {select: {name: leaving}, drain: 1s}}
networks:
  net: {name: net, enable_ipv6: true}
";

const DELAY: Duration = Duration::from_secs(10);

/// The clients use host 1, which is cut off from the backend `far`.
pub(super) fn run(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.apply(FILE)?;
    let near = start_backend(h1, "near", &[])?;
    let far = start_backend(h2, "far", &[])?;
    let _leaving = start_backend(h1, "leaving", &[])?;
    let client = idle(h1, "net", "client", &[])?;
    lab.converged()?;
    expect_tasks(&client, "paired", &[&near, &far])?;

    let origin = namespace(&client);
    let ingress = h1.address().parse()?;
    let vip = |service| anyhow::Ok(Path::new(&origin, resolve_vips(&client, service)?[0], 7));
    let paired = [vip("paired")?, Path::new(lab.fabric(), ingress, 7000)];
    let single = [vip("single")?, Path::new(lab.fabric(), ingress, 7001)];
    let direct = [Path::new(&origin, far.v4().parse()?, 7)];
    let lost = open_all(&paired, TCP, "far")?;
    let moving = open_all(&paired, UDP, "far")?;
    let unaffected = open_all(&paired, TCP, "near")?;
    let mut kept = open_all(&single, TCP, "far")?;
    kept.extend(open_all(&single, UDP, "far")?);
    kept.extend(open_all(&direct, TCP, "far")?);
    let plain = vip("plain")?.open_to(TCP, "leaving")?;
    let patient = vip("patient")?.open_to(TCP, "leaving")?;
    let brief = vip("brief")?.open_to(TCP, "leaving")?;

    lab.cut(&[1], &[2])?;
    expect_tasks(&client, "paired", &[&near])?;
    h1.kill_agent()?;
    // This also separates the restart from the failure, whose time must no longer count.
    single.iter().try_for_each(Path::expect_timeout)?;
    let restarted = Instant::now();
    h1.start_agent(&[])?;
    let drained = Instant::now();
    h1.overlayd(&["service", "drain", "plain", "leaving"])?.ok()?;
    brief.expect_reset()?;
    moving.iter().try_for_each(|flow| flow.expect_move("near"))?;
    expect_late_resets(&[(&lost[0], restarted), (&lost[1], restarted), (&plain, drained)])?;

    patient.expect_backend("leaving").context("`stop_grace_period` extends a drain")?;
    unaffected.iter().try_for_each(|flow| flow.expect_backend("near"))?;
    for path in &paired {
        let replies = path.sample(20)?;
        ensure!(replies.iter().all(|reply| reply.backend == "near"), "{path}: {replies:?}");
    }
    single.iter().try_for_each(Path::expect_timeout)?;
    lab.heal()?;
    // TCP's retransmissions find the path before a datagram is sent on it.
    kept.iter().try_for_each(|flow| flow.expect_backend("far")).context("after the outage")
}

fn open_all(paths: &[Path], protocol: SocketType, backend: &str) -> Result<Vec<Flow>> {
    paths.iter().map(|path| path.open_to(protocol, backend)).collect()
}

/// Checks that each idle connection is reset, and no sooner than [`DELAY`] after its instant.
fn expect_late_resets(connections: &[(&Flow, Instant)]) -> Result<()> {
    let expect = |(connection, since): &(&Flow, Instant)| {
        connection.expect_reset()?;
        ensure!(since.elapsed() >= DELAY, "a connection is reset after {:?}", since.elapsed());
        Ok(())
    };
    thread::scope(|scope| {
        let readers =
            Vec::from_iter(connections.iter().map(|one| scope.spawn(move || expect(one))));
        let mut results = readers.into_iter().map(|reader| reader.join());
        results.try_for_each(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}
