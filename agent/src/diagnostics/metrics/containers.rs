//! Metrics about the deployed containers on this host.

use std::collections::BTreeSet;

use failover::{CrashCounts, CrashLog};

use super::Family;
use crate::diagnostics::status::containers::now_unix_s;

/// Each of the `services` has all series from the start, so that `increase` sees a first crash.
pub(super) fn families(log: &CrashLog, services: &BTreeSet<String>) -> [Family; 5] {
    let series = |value: fn(CrashCounts) -> u64| {
        services.iter().map(move |service| (service, value(log.service(service))))
    };
    let exit_code =
        |counts: CrashCounts| counts.last.map_or(0, |crash| crash.exit_code.unsigned_abs().into());
    let loops: Vec<_> = log.crash_loops(now_unix_s()).collect();
    let looping = services.iter().map(|service| {
        (service, loops.iter().filter(|history| history.service == *service).count() as u64)
    });
    [
        Family::counter("container_restarts", "Restarts of this host's containers after an exit")
            .by("service", series(|counts| counts.restarts)),
        Family::counter("container_crashes", "Unrequested exits with another code than 0")
            .by("service", series(|counts| counts.crashes)),
        Family::counter("container_oom_kills", "OOM kills in this host's containers")
            .by("service", series(|counts| counts.oom_kills)),
        Family::gauge("container_last_exit_code", "Exit code of the last crash on this host, or 0")
            .by("service", series(exit_code)),
        Family::gauge("container_crash_loops", "Containers on this host that crash repeatedly")
            .by("service", looping),
    ]
}
