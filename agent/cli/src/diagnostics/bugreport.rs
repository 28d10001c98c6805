//! `overlayd bugreport`: writes a gzipped tar archive of diagnostics. [`items`] lists what is
//! collected, and [`redact`] decides which fields are kept.

mod items;
mod redact;
mod sources;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use api::client::{API_SOCKET, Client};
use api::error::escape_untrusted;
use client::terminal::output::{Io, Table, bytes, count};
use client::terminal::values::parse_seconds;
use config::{Config, ConfigError, DEFAULT_RUN_DIR, Flags};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, timeout};

use super::private_file;
use items::{Item, Sources};

/// Arguments of `overlayd bugreport`.
#[derive(Debug, clap::Args)]
pub struct BugreportArgs {
    /// File to write, with mode 0600; `-` for standard output [default:
    /// overlayd-bugreport-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The agent's configuration file [default: /etc/overlayd/config.yaml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The agent's log file [default: the running agent's standard error if that is a file, or else
    /// the journal]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// How long to wait for each item
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_seconds)]
    timeout: u64,
}

pub(crate) async fn bugreport(
    client: &Client,
    args: BugreportArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let now = SystemTime::now();
    let time = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
    let directory = format!("overlayd-bugreport-{time}");
    let path = args.output.unwrap_or_else(|| format!("{directory}.tar.gz").into());
    let mut archive = Archive::new(private_file::create(&path)?, directory, now);
    if !rustix::process::geteuid().is_root() {
        io.explain("warning: most items need root\n  try: sudo overlayd bugreport\n")?;
    }

    let config = Config::load(Flags { config: args.config.clone(), ..Flags::default() });
    // A configuration error may quote the file, so its reason is redacted everywhere. It also
    // appears in the output of `doctor` and in the log of an agent that cannot start.
    let quoted = match &config {
        Err(ConfigError::File { reason, .. } | ConfigError::Value { reason, .. }) => {
            Some(reason.clone())
        }
        _ => None,
    };
    let is_default = client.socket() == Path::new(DEFAULT_RUN_DIR).join(API_SOCKET);
    let client = match &config {
        Ok(config) if is_default => Client::new(config.api_socket()),
        _ => client.clone(),
    };
    let sources = Sources { client, config, config_file: args.config, log_file: args.log };
    let items = items::all(&sources);
    let written = write(items, Duration::from_secs(args.timeout), quoted.as_deref(), &mut archive);
    let context = || format!("cannot write {}", path.display());
    let contents = written.await.with_context(context)?;
    archive.finish().with_context(context)?;

    io.explain(&contents)?;
    io.explain(
        "The archive has host names, endpoint names and addresses. Read it before you share it.\n",
    )?;
    if path != Path::new(private_file::STDOUT) {
        io.answer(&format!("{}\n", path.display()))?;
    }
    Ok(0)
}

/// Collects the items into the archive. Returns the table of contents, which is also the archive's
/// last file.
async fn write(
    items: Vec<Item<'_>>,
    item_timeout: Duration,
    quoted: Option<&str>,
    archive: &mut Archive,
) -> io::Result<String> {
    let deadline = Instant::now() + item_timeout * TIMEOUTS_PER_REPORT;
    let collect = stream::iter(items).map(|Item { name, content }| async move {
        if Instant::now() >= deadline {
            return (name, Err("skipped, because the report took too long".to_owned()));
        }
        let timed_out = format!("timed out after {}", humantime::format_duration(item_timeout));
        match timeout(item_timeout, content).await {
            Ok(content) => (name, content.map_err(|error| format!("{error:#}"))),
            Err(_) => (name, Err(timed_out)),
        }
    });
    let mut collected = collect.buffer_unordered(CONCURRENT_ITEMS);
    let mut rows = Vec::new();
    let mut failed = 0_usize;
    while let Some((name, content)) = collected.next().await {
        let result = match content {
            Ok(mut text) => {
                let note = if text.len() > MAX_ITEM_BYTES { ", truncated" } else { "" };
                text.truncate(text.floor_char_boundary(MAX_ITEM_BYTES));
                // JSON is redacted value by value, which keeps it valid.
                if !name.ends_with(".json") {
                    text = redact::text(&text, quoted);
                }
                archive.add(&name, &text)?;
                format!("{}{note}", bytes(text.len() as u64))
            }
            Err(why) => {
                failed += 1;
                format!("failed: {}", escape_untrusted(redact::text(&why, quoted).trim_end()))
            }
        };
        rows.push([name, result]);
    }
    let total = format!("{} collected, {failed} failed.\n", count(rows.len() - failed, "item"));
    rows.sort();
    let mut table = Table::new(["item", "result"]);
    rows.into_iter().for_each(|row| table.row(row));
    let contents = table.render() + &total;
    archive.add("contents.txt", &contents)?;
    Ok(contents)
}

/// An archive with one directory of files that only their owner can read.
struct Archive {
    tar: tar::Builder<GzEncoder<File>>,
    directory: String,
    unix_seconds: u64,
}

impl Archive {
    fn new(file: File, directory: String, time: SystemTime) -> Self {
        let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self { tar, directory, unix_seconds: since_epoch.as_secs() }
    }

    fn add(&mut self, name: &str, text: &str) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.unix_seconds);
        self.tar.append_data(&mut header, format!("{}/{name}", self.directory), text.as_bytes())
    }

    fn finish(self) -> io::Result<()> {
        self.tar.into_inner()?.finish().map(drop)
    }
}

const MAX_ITEM_BYTES: usize = 8 << 20;
/// How many items are collected at once. All items that query the agent fit, so a hung agent costs
/// only one timeout.
const CONCURRENT_ITEMS: usize = 16;
/// The time limit of the report, as a multiple of the item timeout. No item starts after it.
const TIMEOUTS_PER_REPORT: u32 = 8;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::future::pending;
    use std::io::Read as _;

    use flate2::read::GzDecoder;

    use super::*;

    #[tokio::test]
    async fn slow_failed_and_large_items_are_listed_in_the_archive() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let output = file.reopen().expect("it exists");
        let mut archive = Archive::new(output, "d".into(), SystemTime::now());
        let items = vec![
            Item::new("hung", pending()),
            Item::new("tool", sources::command(None, "ovt-no-such-tool")),
            Item::new("large.json", async { Ok(" ".repeat(MAX_ITEM_BYTES + 1)) }),
            Item::new("text", async { Ok("file:1:2: bad s3cret".to_owned()) }),
        ];
        let written = write(items, Duration::from_secs(1), Some("bad s3cret"), &mut archive);
        let contents = written.await.expect("the disk has room");
        archive.finish().expect("the disk has room");

        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(GzDecoder::new(file)).entries().expect("an archive") {
            let (mut entry, mut text) = (entry.expect("an entry"), String::new());
            entry.read_to_string(&mut text).expect("text");
            files.insert(entry.path().expect("a path").display().to_string(), text);
        }
        assert_eq!(files.len(), 3);
        assert_eq!(files["d/large.json"].len(), MAX_ITEM_BYTES);
        assert_eq!(files["d/text"], "file:1:2: [redacted]\n");
        assert_eq!(files["d/contents.txt"], contents);
        for part in ["timed out after 1s", "cannot run ovt-no-such-tool", "truncated", "2 failed"] {
            assert!(contents.contains(part), "{contents}");
        }
    }
}
