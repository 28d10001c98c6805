//! CPU time of chosen processes and of the whole machine.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use integration::{Job, Namespace};
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_setaffinity};

/// The CPU seconds of the processes in these network namespaces, plus those of this process's
/// exited children.
pub(crate) fn of_programs(namespaces: &[Namespace]) -> Result<f64> {
    let mut ticks = ticks(Path::new("/proc/self"), ENDED)?;
    for process in programs(namespaces)? {
        // The process may have exited.
        ticks += self::ticks(&process, OWN).unwrap_or_default();
    }
    Ok(ticks / TICKS)
}

/// The total CPU seconds of these jobs.
pub(crate) fn of_jobs(jobs: &[Job]) -> Result<f64> {
    jobs.iter().map(|job| Ok(of_job(job)?[0])).sum()
}

/// A job's total and system CPU seconds.
pub(crate) fn of_job(job: &Job) -> Result<[f64; 2]> {
    of_process(job.pid())
}

/// A process's total and system CPU seconds.
pub(crate) fn of_process(pid: u32) -> Result<[f64; 2]> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    Ok([ticks(&process, OWN)? / TICKS, ticks(&process, IN_KERNEL)? / TICKS])
}

/// The calling thread's processor time in seconds, from the scheduler's nanosecond counter.
pub(crate) fn of_this_thread() -> Result<f64> {
    // The counter of a running thread is up to a tick old. Sleeping updates it.
    thread::sleep(Duration::from_micros(1));
    let text = fs::read_to_string("/proc/thread-self/schedstat")
        .context("cannot read a thread's processor time, which needs CONFIG_SCHED_INFO")?;
    Ok(text.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e9)
}

/// Pins a host's processes to one core, to model a single-core host.
pub(crate) fn keep_on(core: usize, host: &Namespace) -> Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core);
    for process in programs(std::slice::from_ref(host))? {
        for thread in fs::read_dir(process.join("task"))? {
            let thread = thread?.file_name().to_string_lossy().parse()?;
            // The thread may have exited.
            let _ = sched_setaffinity(Pid::from_raw(thread), &cores);
        }
    }
    Ok(())
}

/// The pid of a host's keeper.
pub(crate) fn keeper(host: &Namespace) -> Result<u32> {
    let is_keeper = |process: &PathBuf| {
        fs::read_to_string(process.join("cmdline")).is_ok_and(|line| line.contains("\0keeper\0"))
    };
    let process = programs(std::slice::from_ref(host))?.into_iter().find(is_keeper);
    let pid = process.as_deref().and_then(Path::file_name).context("no keeper runs")?;
    Ok(pid.to_string_lossy().parse()?)
}

/// The `/proc` directories of the processes in these network namespaces.
fn programs(namespaces: &[Namespace]) -> Result<Vec<PathBuf>> {
    let inode = |path: &Path| fs::metadata(path).map(|there| there.ino());
    let inside: BTreeSet<u64> =
        namespaces.iter().map(|namespace| inode(namespace.path())).collect::<io::Result<_>>()?;
    let all = fs::read_dir("/proc")?.map(|entry| Ok(entry?.path()));
    let mut all = all.collect::<io::Result<Vec<_>>>()?;
    all.retain(|process| inode(&process.join("ns/net")).is_ok_and(|there| inside.contains(&there)));
    Ok(all)
}

/// The busy time of all cores in seconds (`/proc/stat`, proc(5)).
pub(crate) fn of_all() -> Result<f64> {
    let text = fs::read_to_string("/proc/stat")?;
    let all = text.lines().next().context("the line of all cores")?.split_whitespace().skip(1);
    let ticks: Vec<f64> = all.filter_map(|ticks| ticks.parse().ok()).collect();
    // The columns are user, nice, system, idle, iowait, irq and softirq.
    let working = [0, 1, 2, 5, 6].iter().filter_map(|column| ticks.get(*column));
    Ok(working.sum::<f64>() / TICKS)
}

/// The sum of some fields of a process's `stat`, counted from after its name (proc_pid_stat(5)).
fn ticks(process: &Path, which: Range<usize>) -> Result<f64> {
    let text = fs::read_to_string(process.join("stat"))?;
    let (_, fields) = text.rsplit_once(')').context("a name in brackets")?;
    let times = fields.split_whitespace().skip(which.start).take(which.len());
    Ok(times.filter_map(|ticks| ticks.parse::<f64>().ok()).sum())
}

/// The `utime` and `stime` fields.
const OWN: Range<usize> = 11..13;
const IN_KERNEL: Range<usize> = 12..13;
/// The `cutime` and `cstime` fields, which cover exited children.
const ENDED: Range<usize> = 13..15;
/// Clock ticks per second (USER_HZ).
const TICKS: f64 = 100.0;
