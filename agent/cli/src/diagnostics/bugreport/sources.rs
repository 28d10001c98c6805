//! Reads a bug report's items from programs, logs and `/proc`. Every read is bounded, and dropping
//! a future kills its program.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use overlay::kernel::netns::Netns;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::runtime::Handle;

use super::{MAX_ITEM_BYTES, redact};

/// The output of `ip`, `bridge` or `nft` command lines, each under a heading. Fails only if all of
/// them fail.
pub(super) async fn commands(netns: Option<PathBuf>, lines: Vec<&str>) -> Result<String> {
    let mut text = String::new();
    let mut errors = Vec::new();
    for line in &lines {
        match command(netns.as_deref(), line).await {
            Ok(output) => text += &format!("# {line}\n{}\n", redact::kernel_objects(&output)),
            Err(error) => {
                text += &format!("# {line}\nfailed: {error:#}\n\n");
                errors.push(error);
            }
        }
    }
    if errors.len() == lines.len() { Err(errors.swap_remove(0)) } else { Ok(text) }
}

/// Splits `line` at spaces and runs it without a shell.
pub(super) async fn command(netns: Option<&Path>, line: &str) -> Result<String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    output(netns, command).await
}

/// `doctor` runs as a child, so that it can be killed at the deadline.
pub(super) async fn doctor(socket: &Path, config: Option<&Path>) -> Result<String> {
    let mut command = Command::new("/proc/self/exe");
    command.arg("--socket").arg(socket).arg("doctor");
    if let Some(config) = config {
        command.arg("--config").arg(config);
    }
    output(None, command).await
}

/// Runs a program and returns its standard output. A failing exit code is an error only if there is
/// no output, because `doctor` exits 1 when it finds a fault.
async fn output(netns: Option<&Path>, mut command: Command) -> Result<String> {
    let program = command.as_std().get_program().display().to_string();
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let runtime = Handle::current();
    let spawn = move || {
        let _context = runtime.enter();
        command.spawn()
    };
    let mut child = inside(netns, spawn).await?.with_context(|| format!("cannot run {program}"))?;
    let (stdout, stderr) = tokio::try_join!(read(child.stdout.take()), read(child.stderr.take()))?;
    let status = child.wait().await?;
    if stdout.is_empty() && !status.success() {
        bail!("{program}: {status}: {}", stderr.lines().next().unwrap_or_default());
    }
    Ok(stdout)
}

/// Reads a pipe up to the item size limit plus one byte, and closes it. The extra byte shows that
/// the output was truncated.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    let pipe = pipe.expect("the stream is piped");
    pipe.take(MAX_ITEM_BYTES as u64 + 1).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs a closure in the namespace at `netns`, or in this one.
async fn inside<T: Send + 'static>(
    netns: Option<&Path>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    match netns {
        Some(path) => Ok(Netns::open(path)?.spawn(work).await?),
        None => Ok(work()),
    }
}

/// Reads an allow list of sysctls in a namespace. Some other sysctls hold secrets, such as
/// `tcp_fastopen_key` and `stable_secret`.
pub(super) async fn sysctls(netns: Option<PathBuf>) -> Result<String> {
    inside(netns.as_deref(), || {
        let root = Path::new("/proc/sys/net");
        let mut names: Vec<_> = SYSCTLS.split_whitespace().map(str::to_owned).collect();
        for family in ["ipv4", "ipv6"] {
            let links = fs::read_dir(root.join(family).join("conf")).into_iter().flatten();
            for link in links.flatten().take(MAX_LINKS) {
                let directory = format!("{family}/conf/{}", link.file_name().display());
                names.extend(LINK_SYSCTLS.split_whitespace().map(|n| format!("{directory}/{n}")));
            }
        }
        let line = |name: &String| {
            let value = fs::read_to_string(root.join(name)).ok()?;
            Some(format!("net.{} = {value}", name.replace('/', ".")))
        };
        names.iter().filter_map(line).collect::<String>()
    })
    .await
}

pub(super) async fn agent_log(socket: &Path, file: Option<&Path>) -> Result<String> {
    if let Some(file) = file {
        return log_file(file);
    }
    // The kernel accepts the connection, so this works with a hung agent.
    let peer = UnixStream::connect(socket).await.and_then(|stream| stream.peer_cred());
    let stderr = peer.ok().and_then(|peer| peer.pid()).map(|pid| format!("/proc/{pid}/fd/2"));
    match stderr.map(PathBuf::from).filter(|path| path.is_file()) {
        Some(file) => log_file(&file),
        None => journal("overlayd").await,
    }
}

/// Reads the keeper's log. A keeper that the agent started logs to the run directory.
pub(super) async fn keeper_log(run_dir: &Path) -> Result<String> {
    let file = run_dir.join("keeper.log");
    if file.exists() { log_file(&file) } else { journal("overlayd-keeper").await }
}

async fn journal(unit: &str) -> Result<String> {
    let line = format!("journalctl --quiet --output=short-iso --lines={LOG_LINES} --unit={unit}");
    let log = command(None, &line).await?;
    ensure!(!log.is_empty(), "the journal has no entries of {unit}");
    Ok(log.lines().map(|line| redact::log_line(line) + "\n").collect())
}

/// The last log records of a file. Other lines are left out, because other programs may write to
/// the same file.
fn log_file(path: &Path) -> Result<String> {
    let tail = || -> io::Result<Vec<u8>> {
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut file = File::open(path)?;
        let mut bytes = Vec::new();
        let start = file.metadata()?.len().saturating_sub(LOG_BYTES);
        file.seek(SeekFrom::Start(start))?;
        file.take(LOG_BYTES).read_to_end(&mut bytes)?;
        // Skip a partial first line, which may have lost the name of a field that must be redacted.
        let partial = if start > 0 { bytes.iter().take_while(|b| **b != b'\n').count() } else { 0 };
        Ok(bytes.split_off(partial))
    };
    let bytes = tail().with_context(|| format!("cannot read {}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    let records: Vec<_> = text.lines().filter(|line| is_record(line)).collect();
    let recent = &records[records.len().saturating_sub(LOG_LINES)..];
    Ok(recent.iter().map(|line| redact::log_line(line) + "\n").collect())
}

/// Whether a line is a log record, a panic or a fatal error.
fn is_record(line: &str) -> bool {
    let is_level = |word: &str| ["ERROR", "WARN", "INFO", "DEBUG", "TRACE"].contains(&word);
    line.split_whitespace().take(2).any(is_level)
        || [redact::JSON_RECORD, "thread '", "error: ", "  why: "]
            .iter()
            .any(|s| line.starts_with(s))
}

const LOG_LINES: usize = 5000;
const LOG_BYTES: u64 = 2 << 20;
const MAX_LINKS: usize = 256;
const SYSCTLS: &str = "
    bridge/bridge-nf-call-iptables bridge/bridge-nf-call-ip6tables core/rmem_max core/wmem_max core/somaxconn
    ipv4/ip_forward ipv4/ip_local_port_range ipv4/ip_local_reserved_ports ipv4/ip_no_pmtu_disc ipv4/tcp_mtu_probing
    ipv4/neigh/default/gc_thresh3 ipv6/neigh/default/gc_thresh3 netfilter/nf_conntrack_count netfilter/nf_conntrack_max";
const LINK_SYSCTLS: &str = "
    accept_local accept_ra arp_announce arp_ignore disable_ipv6 forwarding proxy_arp route_localnet rp_filter src_valid_mark";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_file_yields_only_its_last_records() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let old = format!("T INFO a: output=\"{} INFO s3cret\"\n", " ".repeat(LOG_BYTES as usize));
        fs::write(&file, old + "PASSWORD s3cret\nT  WARN a: recent node=h2\n").expect("our file");
        assert_eq!(log_file(file.path()).expect("a file"), "T  WARN a: recent node=h2\n");
    }

    #[tokio::test]
    async fn endless_output_is_cut_off() {
        let output = command(None, "yes").await.expect("yes runs");
        assert_eq!(output.len(), MAX_ITEM_BYTES + 1);
    }
}
