//! Runs the `nft` program to write whole tables.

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

/// Runs a script in a namespace as one transaction, and kills `nft` on timeout.
///
/// The script is passed as a complete file. With a pipe, `nft` would apply a truncated script if this process were killed.
pub(crate) async fn run(ns: &Netns, input: String) -> Result<(), NftError> {
    let mut command = Command::new("nft");
    command.args(["-f", "-"]);
    run_command(ns, command, input).await
}

async fn run_command(ns: &Netns, mut command: Command, input: String) -> Result<(), NftError> {
    let script = file_of(&input).map_err(NftError::Run)?;
    let runtime = Handle::current();
    let start = move || {
        let _guard = runtime.enter();
        command.kill_on_drop(true);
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
    use std::fs;
    use std::time::Instant;

    use super::*;

    /// A shell stands in for `nft`, because no script makes every version of `nft` hang.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn hung_process_is_killed_after_the_timeout() {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mut shell = Command::new("sh");
        shell.current_dir(dir.path());
        let ns = Netns::current().expect("a namespace");
        let result = run_command(&ns, shell, "echo $$ > pid; exec sleep 60\n".into()).await;
        assert!(matches!(result, Err(NftError::Timeout(_))), "{result:?}");

        let pid = fs::read_to_string(dir.path().join("pid")).expect("the shell wrote its pid");
        // A zombie has an empty command line.
        let cmdline = format!("/proc/{}/cmdline", pid.trim());
        let deadline = Instant::now() + Duration::from_secs(5);
        while fs::read(&cmdline).is_ok_and(|line| !line.is_empty()) {
            assert!(Instant::now() < deadline, "the process is still running");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
