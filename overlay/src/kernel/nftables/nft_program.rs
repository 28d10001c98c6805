//! The `nft` program, which writes whole tables.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::kernel::error::NftError;
use crate::kernel::netns::Netns;

/// Runs a script in a namespace, in one transaction, and ends `nft` when it takes too long. What it reads is there in whole before it starts: of a pipe whose
/// writer is killed it would take the first half for everything.
pub(crate) async fn run(ns: &Netns, input: String) -> Result<(), NftError> {
    let script = file_of(&input).map_err(NftError::Run)?;
    let runtime = Handle::current();
    let start = move || {
        let _guard = runtime.enter();
        let mut command = Command::new("nft");
        command.args(["-f", "-"]).kill_on_drop(true);
        command.stdin(script).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
    };
    let child = ns.spawn(start).await.map_err(NftError::Run)?.map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => NftError::Missing,
        _ => NftError::Run(e),
    })?;
    let limit = TIMEOUT + PER_BYTE * u32::try_from(input.len()).unwrap_or(u32::MAX);
    let output = timeout(limit, child.wait_with_output()).await;
    let output = output.map_err(|_| NftError::Timeout(limit))?.map_err(NftError::Run)?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = said.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
        return Err(NftError::Refused(lines.join(" ")));
    }
    Ok(())
}

/// A file in memory, to be read from its beginning.
fn file_of(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("nft", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// A small script takes 20 ms, one of 180,000 elements (6 MB) some 4 s.
const TIMEOUT: Duration = Duration::from_secs(5);
const PER_BYTE: Duration = Duration::from_micros(10);

#[cfg(test)]
mod tests {
    use std::os::unix::fs::OpenOptionsExt as _;

    use super::*;

    #[tokio::test]
    async fn one_that_hangs_is_ended() {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let fifo = dir.path().join("fifo");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).expect("a FIFO");
        let ns = Netns::current().expect("a namespace");
        let ran = run(&ns, format!("include \"{}\"\n", fifo.display())).await;
        if let Err(NftError::Missing | NftError::Run(_)) = ran {
            eprintln!("skipped: needs root and nft");
            return;
        }
        if matches!(&ran, Err(NftError::Refused(why)) if why.contains("Not a regular file")) {
            eprintln!("skipped: a newer nft cannot be made to hang so");
            return;
        }
        assert!(matches!(ran, Err(NftError::Timeout(_))), "{ran:?}");
        let is_read = || {
            let flags = libc::O_NONBLOCK;
            std::fs::OpenOptions::new().write(true).custom_flags(flags).open(&fifo).is_ok()
        };
        let deadline = std::time::Instant::now() + Duration::from_secs(5);
        while is_read() {
            assert!(std::time::Instant::now() < deadline, "it still reads");
            tokio::task::yield_now().await;
        }
    }
}
