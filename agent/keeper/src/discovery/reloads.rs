//! Tells whether Traefik is still working on a change that it has read.
//!
//! Traefik does not report a reload. A reload only computes, among other things an RSA key, which
//! takes seconds on an overloaded host. It is therefore over once no thread of the process is
//! runnable. Traefik may also postpone a reload by 2 s, so an update asks again after that time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The longest wait after a read. A Traefik that is saturated with requests is never idle.
pub(super) const MAX_RELOAD: Duration = Duration::from_secs(20);
/// How long Traefik may be idle between two requests of one read.
const REQUEST_GAP: Duration = Duration::from_millis(100);
const MAX_PROCESSES: usize = 16;
const MAX_THREADS: usize = 256;
/// The start of a thread's `status` that has its state. The process can make the rest long.
const STATUS_BYTES: u64 = 512;

/// When each process of Traefik last read a part of a change from one socket.
#[derive(Default)]
pub(super) struct Reloads(Mutex<BTreeMap<i32, Instant>>);

impl Reloads {
    pub(super) fn note_read(&self, pid: i32) {
        let mut reads = self.0.lock();
        reads.retain(|other, read_at| *other != pid && read_at.elapsed() < MAX_RELOAD);
        if reads.len() < MAX_PROCESSES {
            reads.insert(pid, Instant::now());
        }
    }

    pub(super) fn has_pending(&self) -> bool {
        let reads = self.0.lock().clone();
        reads.into_iter().any(|(pid, read_at)| {
            let age = read_at.elapsed();
            age < REQUEST_GAP || age < MAX_RELOAD && has_runnable_thread(pid)
        })
    }
}

/// Whether a thread runs or waits for a processor. It reads `status`, because `stat` takes a lock
/// that the process can hold.
fn has_runnable_thread(pid: i32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().take(MAX_THREADS).any(|thread| {
        let mut status = Vec::new();
        // A thread that has exited is not runnable.
        let _ = File::open(thread.path().join("status"))
            .and_then(|file| file.take(STATUS_BYTES).read_to_end(&mut status));
        status.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"State:\tR"))
    })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use integration::eventually_equals;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_busy_process_is_awaited_for_a_limited_time() {
        let reloads = Reloads::default();
        // The thread that asks is runnable.
        reloads.note_read(std::process::id().cast_signed());
        sleep(MAX_RELOAD / 2).await;
        assert!(reloads.has_pending());
        sleep(MAX_RELOAD / 2).await;
        assert!(!reloads.has_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_process_is_awaited_only_between_its_requests() {
        let mut idle = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat starts");
        let reloads = Reloads::default();
        reloads.note_read(idle.id().cast_signed());
        assert!(reloads.has_pending());
        sleep(REQUEST_GAP).await;
        eventually_equals("cat waits for input", MAX_RELOAD, false, || Ok(reloads.has_pending()))
            .expect("an idle process is not awaited");
        idle.wait().expect("cat exits at the end of its input");
    }
}
