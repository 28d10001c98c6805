//! Where the files for the hosts come from: a release, or the manager's own binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::rc::Rc;

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use tokio::io::{AsyncRead, AsyncReadExt as _, BufReader};
use tokio::process::Command;

use super::artifact::Artifact;
use super::machine::{Format, Machine};
use super::membership;
use super::version::Version;
use crate::host::SshOptions;
use crate::host::link::Connector;
use crate::host::operation::HostOperation;
use crate::host::route::node_shell;
use crate::host::shell::{Shell, failed};
use crate::supervisor::waiting_for;

const INDEX: &str = "SHA256SUMS";
const BINARY: &str = "overlayd";
const MAX_INDEX_BYTES: u64 = 1 << 20;
const MAX_FILE_BYTES: u64 = 2 << 30;
const NAME_A_RELEASE: &str = "name a release with --from DIR|URL";

/// One version of overlayd.
pub(super) struct Source {
    pub(super) version: Version,
    origin: Origin,
    /// The files so far, by name.
    fetched: BTreeMap<String, Rc<Artifact>>,
}

enum Origin {
    Release { location: String, checksums: BTreeMap<String, String> },
    Manager { shell: Shell, cpu: String },
}

impl Source {
    /// Opens `release`, or else the binary of the manager of `client`.
    pub(super) async fn open(
        release: Option<&str>,
        client: &Client,
        connector: &Rc<Connector>,
        ssh: &SshOptions,
    ) -> Result<Self, Failure> {
        if let Some(location) = release {
            return Self::release(location).await;
        }
        let (_, node) = membership::manager(client).await?;
        Self::manager(node_shell(connector, &node, ssh).await?).await
    }

    /// Reads the index of the release in a directory or below a URL.
    async fn release(location: &str) -> Result<Self, Failure> {
        let hint =
            "--from takes the directory or the URL that has a release's files and SHA256SUMS";
        let cannot = failed(format!("cannot read the release's {INDEX}"), hint);
        let file = open(location, INDEX, MAX_INDEX_BYTES).await.map_err(&cannot)?;
        let mut index = Vec::new();
        file.take(MAX_INDEX_BYTES).read_to_end(&mut index).map_err(&cannot)?;
        let (version, checksums) = parse_index(&index).map_err(cannot)?;
        let origin = Origin::Release { location: location.to_owned(), checksums };
        Ok(Self { version, origin, fetched: BTreeMap::new() })
    }

    /// Finds the binary that is installed on the manager.
    async fn manager(shell: Shell) -> Result<Self, Failure> {
        let cannot = failed("cannot find the manager's binary".into(), NAME_A_RELEASE);
        let facts = shell.query(&HostOperation::DescribeBinary).await.map_err(&cannot)?;
        let mut words = facts.split_whitespace();
        let (cpu, version) = (words.next().map(escape_untrusted))
            .zip(words.nth(1).and_then(Version::parse))
            .ok_or_else(|| cannot(io::Error::other("`overlayd --version` prints no version")))?;
        Ok(Self { version, origin: Origin::Manager { shell, cpu }, fetched: BTreeMap::new() })
    }

    /// Returns the verified file for a host. It refuses a downgrade.
    pub(super) async fn artifact(&mut self, machine: &Machine) -> Result<Rc<Artifact>, Failure> {
        if let Some(installed) = &machine.installed {
            self.refuse_downgrade(&machine.name, installed)?;
        }
        let name = self.file_for(machine)?;
        if let Some(artifact) = self.fetched.get(&name) {
            return Ok(artifact.clone());
        }
        let fetch = async {
            match &self.origin {
                Origin::Release { location, checksums } => open(location, &name, MAX_FILE_BYTES)
                    .await
                    .and_then(|file| Artifact::verify(&name, &checksums[&name], file))
                    .map_err(failed(
                        format!("cannot use {name}"),
                        "get this file and SHA256SUMS again, from the same release",
                    )),
                Origin::Manager { shell, .. } => (shell.repeat(async || copy_binary(shell).await))
                    .await
                    .map_err(failed("cannot copy the manager's binary".into(), NAME_A_RELEASE)),
            }
        };
        let artifact = Box::pin(waiting_for(|| format!("the download of {name}"), fetch)).await?;
        Ok(self.fetched.entry(name).or_insert(Rc::new(artifact)).clone())
    }

    pub(super) fn refuse_downgrade(&self, host: &str, current: &Version) -> Result<(), Failure> {
        if *current <= self.version {
            return Ok(());
        }
        Err(Failure::new(format!("cannot downgrade {host} from {current} to {}", self.version))
            .hint("name a newer release with --from; to roll back, see docs/guides/upgrade.md"))
    }

    fn file_for(&self, machine: &Machine) -> Result<String, Failure> {
        let Machine { name: host, cpu, format, .. } = machine;
        let reason = match &self.origin {
            Origin::Release { checksums, .. } => match file_name(&self.version, *format, cpu) {
                name if checksums.contains_key(&name) => return Ok(name),
                name => format!("{INDEX} does not list {name}"),
            },
            Origin::Manager { .. } if *format != Format::Tar => {
                "a package owns its files, and the manager has only a binary".to_owned()
            }
            Origin::Manager { cpu: built_for, .. } if built_for != cpu => {
                format!("its CPU is {cpu}, and the manager's binary is for {built_for}")
            }
            Origin::Manager { .. } => return Ok(BINARY.to_owned()),
        };
        Err(Failure::new(format!("no file of overlayd {} suits {host}", self.version))
            .because_of(reason)
            .hint("name a release that has a file for this host, with --from DIR|URL"))
    }
}

/// The name that `deploy/package.sh` gives a file.
fn file_name(version: &Version, format: Format, cpu: &str) -> String {
    let architecture = match cpu {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    match format {
        Format::Deb => format!("overlayd_{version}_{architecture}.deb"),
        Format::Rpm => format!("overlayd-{version}-1.{cpu}.rpm"),
        Format::Tar => format!("overlayd-{version}-linux-{architecture}.tar.gz"),
    }
}

/// The inverse of [`file_name`].
fn version_in(name: &str) -> Option<Version> {
    let (stem, extension) = name.strip_prefix("overlayd")?.get(1..)?.rsplit_once('.')?;
    let separator = match extension {
        "deb" => "_",
        "rpm" => "-1.",
        "gz" => "-linux-",
        _ => return None,
    };
    Version::parse(stem.rsplit_once(separator)?.0).filter(|_| !name.contains('/'))
}

/// Returns the release's version, and the checksums of its files for hosts by name.
fn parse_index(index: &[u8]) -> io::Result<(Version, BTreeMap<String, String>)> {
    let mut versions = BTreeSet::new();
    let mut checksums = BTreeMap::new();
    for line in api::encoding::decode(index).split(['\r', '\n']) {
        let mut words = line.split_whitespace();
        let (Some(checksum), Some(name)) = (words.next(), words.next()) else { continue };
        // `sha256sum --binary ./*` prints both prefixes.
        let name = name.trim_start_matches('*').trim_start_matches("./");
        if let Some(version) = version_in(name) {
            versions.insert(version);
            checksums.insert(name.to_owned(), escape_untrusted(checksum));
        }
    }
    match (versions.pop_first(), versions.pop_first()) {
        (Some(version), None) => Ok((version, checksums)),
        (Some(one), Some(other)) => Err(io::Error::other(format!("it lists {one} and {other}"))),
        (None, _) => Err(io::Error::other("it lists no package or tarball for a host")),
    }
}

/// Opens a file of a release. A download fails beyond `max_bytes`.
async fn open(location: &str, name: &str, max_bytes: u64) -> io::Result<File> {
    match location.split_once("://") {
        None => return File::open(Path::new(location).join(name)),
        Some(("https", _)) => {}
        Some(("http", rest)) if is_loopback(rest) => {}
        Some(_) => return Err(io::Error::other("a release is unsigned, so its URL needs HTTPS")),
    }
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--silent", "--show-error", "--location", "--globoff"]);
    curl.args(["--connect-timeout", "30", "--speed-time", "60", "--proto-redir", "=https"]);
    curl.arg("--url").arg(format!("{}/{name}", location.trim_end_matches('/')));
    curl.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut curl =
        curl.spawn().map_err(|error| io::Error::other(format!("cannot run curl: {error}")))?;
    let file = spool(curl.stdout.take().expect("the output is piped"), max_bytes).await?;
    let result = curl.wait_with_output().await?;
    if result.status.success() {
        Ok(file)
    } else {
        Err(io::Error::other(escape_untrusted(String::from_utf8_lossy(&result.stderr).trim())))
    }
}

/// Whether a URL without its scheme starts with a loopback address and a port.
fn is_loopback(url: &str) -> bool {
    let authority = url.split('/').next().unwrap_or_default();
    authority.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

async fn copy_binary(shell: &Shell) -> io::Result<Artifact> {
    let mut process = shell.spawn(&HostOperation::SendBinary).await?;
    let line = process.line().await?.unwrap_or_default();
    let file = spool(&mut process.output, MAX_FILE_BYTES).await?;
    process.wait().await?;
    Artifact::verify(BINARY, &escape_untrusted(line.trim_end_matches([' ', '-'])), file)
}

/// Copies a stream into a file without a name, which a killed process cannot leave behind.
async fn spool(stream: impl AsyncRead + Unpin, max_bytes: u64) -> io::Result<File> {
    let mut file = tokio::fs::File::from_std(tempfile::tempfile()?);
    let mut stream = BufReader::with_capacity(64 << 10, stream.take(max_bytes + 1));
    if tokio::io::copy_buf(&mut stream, &mut file).await? > max_bytes {
        return Err(io::Error::other(format!("it exceeds {} MiB", max_bytes >> 20)));
    }
    let mut file = file.into_std().await;
    file.rewind()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = "a  overlayd_0.4.0-rc.1_arm64.deb\n\
        b *overlayd-0.4.0-rc.1-1.x86_64.rpm\r\n\
        c  overlayd-0.4.0-rc.1-linux-amd64.tar.gz\n\
        d  overlayd-client-0.4.0-rc.1-linux-arm64.tar.gz\n";

    fn machine(format: Format, cpu: &str) -> Machine {
        let (name, cpu) = ("h2".to_owned(), cpu.to_owned());
        Machine { name, shell: Shell::local(), cpu, format, has_data: false, installed: None }
    }

    #[test]
    fn host_gets_only_the_file_for_its_cpu_and_package_manager() -> io::Result<()> {
        let (version, checksums) = parse_index(LISTING.as_bytes())?;
        let origin = Origin::Release { location: String::new(), checksums: checksums.clone() };
        let mut source = Source { version, origin, fetched: BTreeMap::new() };
        let chosen = |format, cpu| Some(&*checksums[&source.file_for(&machine(format, cpu)).ok()?]);
        assert_eq!(chosen(Format::Deb, "aarch64"), Some("a"));
        assert_eq!(chosen(Format::Rpm, "x86_64"), Some("b"));
        assert_eq!(chosen(Format::Tar, "x86_64"), Some("c"));
        assert_eq!(chosen(Format::Tar, "aarch64"), None);
        assert_eq!(chosen(Format::Deb, "x86_64"), None);

        source.origin = Origin::Manager { shell: Shell::local(), cpu: "x86_64".into() };
        let suits = |format, cpu| source.file_for(&machine(format, cpu)).is_ok();
        assert!(suits(Format::Tar, "x86_64"));
        assert!(!suits(Format::Tar, "aarch64") && !suits(Format::Deb, "x86_64"));
        Ok(())
    }

    #[test]
    fn index_has_exactly_one_version() {
        parse_index(b"<html> </html>").expect_err("no version");
        parse_index(format!("{LISTING}e  overlayd_0.3.0_amd64.deb").as_bytes())
            .expect_err("two versions");
    }

    #[test]
    fn index_may_come_from_other_tools() -> io::Result<()> {
        let (_, expected) = parse_index(LISTING.as_bytes())?;
        for index in [
            format!("\u{feff}{LISTING}").into_bytes(),
            LISTING.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            LISTING.replace("overlayd", "./overlayd").into_bytes(),
            LISTING.replace("  ", "\t").replace('\n', " \n ").into_bytes(),
        ] {
            assert_eq!(parse_index(&index)?.1, expected);
        }
        Ok(())
    }

    #[tokio::test]
    async fn download_is_bounded() {
        spool(&[0; 10][..], 10).await.expect("at the limit");
        spool(tokio::io::repeat(0), 10).await.expect_err("endless");
    }
}
