//! Runs the `nft` program to write whole tables, and to print a rule.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use nft::{Family, MUTE_EVENTS, TABLE, Table, table_script};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::build::EVENTS_SYSCTL;
use crate::kernel::error::NftError;
use crate::kernel::host::sysctls::lacks;
use crate::kernel::netns::Netns;

/// Runs a script in a namespace as one transaction, and kills `nft` on timeout.
///
/// The script is passed as a complete file. With a pipe, `nft` would apply a truncated script if
/// this process were killed.
pub(crate) async fn run(ns: &Netns, mut input: String) -> Result<(), NftError> {
    if lacks(EVENTS_SYSCTL) {
        // A rule must keep a statement, and this one has no effect.
        input = input.replace(MUTE_EVENTS, "counter");
    }
    let mut command = Command::new("nft");
    command.args(["-f", "-"]);
    let limit = time_limit(&input);
    run_command(ns, command, input, limit).await
}

/// Writes a table outside a reconcile pass.
///
/// # Errors
///
/// The namespace already has our table of that family, which stays unchanged, or `nft` fails.
pub async fn create_table(ns: &Netns, family: Family, table: &Table) -> Result<(), NftError> {
    let script = table_script(family, table);
    run(ns, format!("create table {} {TABLE}\n{script}", family.as_str())).await
}

/// The text of a rule in the chain with this family, table and name. `None` if `nft` does not list
/// it in time.
pub(super) async fn rule_text(ns: &Netns, chain: [&str; 3], handle: u64) -> Option<String> {
    if !chain.into_iter().all(is_identifier) {
        return None;
    }
    let mut command = Command::new("nft");
    command.args(["--handle", "--stateless", "--terse", "list", "chain"]).args(chain);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = start(ns, command).await.ok()?;
    let mut listing = Vec::new();
    let mut stdout = child.stdout.take()?.take(LISTING_BYTES);
    timeout(LISTING_TIME, stdout.read_to_end(&mut listing)).await.ok()?.ok()?;
    let listing = String::from_utf8_lossy(&listing);
    let suffix = format!(" # handle {handle}");
    let rule = listing.lines().find_map(|line| line.strip_prefix("\t\t")?.strip_suffix(&suffix));
    rule.map(|rule| rule.trim().into())
}

/// Whether an untrusted name is safe as an argument. `nft` parses its arguments as a script.
fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
}

async fn start(ns: &Netns, mut command: Command) -> Result<Child, NftError> {
    let runtime = Handle::current();
    let start = move || {
        let _guard = runtime.enter();
        command.kill_on_drop(true).spawn()
    };
    ns.spawn(start).await.map_err(NftError::Run)?.map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => NftError::Missing,
        _ => NftError::Run(e),
    })
}

fn time_limit(script: &str) -> Duration {
    TIMEOUT + PER_BYTE * u32::try_from(script.len()).unwrap_or(u32::MAX)
}

async fn run_command(
    ns: &Netns,
    mut command: Command,
    input: String,
    limit: Duration,
) -> Result<(), NftError> {
    let script = file_of(&input).map_err(NftError::Run)?;
    command.stdin(script).stdout(Stdio::null()).stderr(Stdio::piped());
    let child = start(ns, command).await?;
    let output = timeout(limit, child.wait_with_output()).await;
    let output = output.map_err(|_| NftError::Timeout(limit))?.map_err(NftError::Run)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let message = first_error(&stderr).unwrap_or_else(|| output.status.to_string());
        return Err(NftError::Refused(message));
    }
    Ok(())
}

/// The first error in `nft`'s output, with the start of the line that caused it. Later errors are
/// mostly its consequences, and a line of elements can have megabytes.
fn first_error(stderr: &str) -> Option<String> {
    let is_marker = |line: &str| line.chars().all(|c| "^~ \t".contains(c));
    let lines: Vec<_> = stderr.lines().map(str::trim).filter(|line| !is_marker(line)).collect();
    let at = lines.iter().position(|line| line.contains(ERROR)).unwrap_or(0);
    let line = lines.get(at)?;
    let message = line.split_once(ERROR).map_or(*line, |(_, message)| message);
    Some(match lines.get(at + 1).filter(|source| !source.contains(ERROR)) {
        Some(source) => format!("{message}, in `{source:.200}`"),
        None => message.into(),
    })
}

/// A file in memory, to be read from its beginning.
fn file_of(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("nft", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

const ERROR: &str = "Error: ";
const LISTING_BYTES: u64 = 1 << 20;
const LISTING_TIME: Duration = Duration::from_secs(1);

/// The base time limit for `nft`. A small script takes 20 ms, and a script of 180,000 elements (6
/// MB) about 4 s. The first run after boot also waits for kernel modules, which takes seconds on an
/// overloaded host. Killing a slow `nft` discards its work, so the limit is meant only for a
/// process that hangs.
const TIMEOUT: Duration = Duration::from_secs(30);
const PER_BYTE: Duration = Duration::from_micros(10);

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Instant;

    use super::*;

    #[test]
    fn names_with_syntax_are_not_identifiers() {
        assert!(["DOCKER-USER", "filter_IN_public"].into_iter().all(is_identifier));
        assert!(!["", "-f", "c; list ruleset", "c\n"].into_iter().any(is_identifier));
    }

    #[test]
    fn only_the_first_error_is_reported() {
        let stderr = "/dev/stdin:7:21-30: Error: bad type\n\t\ttypeof a . b\n\t\t  ~~~^^\n\
            /dev/stdin:9:1-3: Error: no such set\n\t\tip saddr @s\n";
        assert_eq!(first_error(stderr).as_deref(), Some("bad type, in `typeof a . b`"));
        assert_eq!(first_error("netlink: no socket\n").as_deref(), Some("netlink: no socket"));
        assert_eq!(first_error(""), None);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn slow_process_may_finish() {
        let (ns, script) = (Netns::current().expect("a namespace"), "sleep 6\n");
        let result = run_command(&ns, Command::new("sh"), script.into(), time_limit(script)).await;
        assert!(result.is_ok(), "{result:?}");
    }

    /// A shell stands in for `nft`, because no script makes every version of `nft` hang.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn hung_process_is_killed_after_the_timeout() {
        let dir = tempfile::Builder::new().prefix("ovt-").tempdir().expect("a directory");
        let mut shell = Command::new("sh");
        shell.current_dir(dir.path());
        let ns = Netns::current().expect("a namespace");
        let script = "echo $$ > pid; exec sleep 300\n".into();
        let result = run_command(&ns, shell, script, Duration::from_secs(5)).await;
        assert!(matches!(result, Err(NftError::Timeout(_))), "{result:?}");

        let pid = fs::read_to_string(dir.path().join("pid")).expect("the shell wrote its pid");
        // A zombie has an empty command line.
        let cmdline = format!("/proc/{}/cmdline", pid.trim());
        let deadline = Instant::now() + Duration::from_secs(60);
        while fs::read(&cmdline).is_ok_and(|line| !line.is_empty()) {
            assert!(Instant::now() < deadline, "the process is still running");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
