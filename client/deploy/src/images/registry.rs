//! Pulls from and queries a registry, with a host's Docker.
//!
//! Docker's client takes a login only from a file or a helper program. A pull or a lookup with the
//! user's login is therefore a request to Docker's API, which passes only through pipes and sockets.

use std::io;
use std::time::Duration;

use api::error::escape_untrusted;
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;

use super::Report;
use super::credentials::Login;
use super::reference::{repository, tag_or_digest};
use crate::host::Host;
use crate::host::docker_error::DockerError;
use crate::host::operation::HostOperation;
use crate::host::transport::Process;
use crate::progress::Progress;

/// The time in which a registry must provide a manifest.
const RESPONSE_LIMIT: Duration = Duration::from_secs(40);
/// The time between two lines of a pull. Without a terminal, Docker prints nothing while it
/// downloads a layer.
const LAYER_LIMIT: Duration = Duration::from_secs(30 * 60);
const MAX_LINES: usize = 10_000;
/// The API also reports the progress within a layer, several times a second.
const MAX_EVENTS: usize = 1_000_000;

/// One line of the response of Docker's API to a pull or a lookup.
#[derive(Default, Deserialize)]
struct ResponseLine {
    status: Option<String>,
    /// Why the request was refused.
    message: Option<String>,
    /// Why a pull failed after it had begun.
    #[serde(rename = "errorDetail")]
    error_detail: Option<ErrorDetail>,
    #[serde(rename = "Descriptor")]
    descriptor: Option<Descriptor>,
    #[serde(rename = "Platforms")]
    platforms: Option<Vec<Platform>>,
}

#[derive(Deserialize)]
struct Platform {
    architecture: Option<String>,
}

#[derive(Deserialize)]
struct ErrorDetail {
    message: Option<String>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
}

impl ResponseLine {
    /// Fails if the line reports an error. A line of the HTTP header has no fields.
    fn parse(line: &str, login: Option<&Login>) -> io::Result<Self> {
        let parsed: Self = serde_json::from_str(line).unwrap_or_default();
        let detail = parsed.error_detail.as_ref().and_then(|detail| detail.message.as_ref());
        match (detail.or(parsed.message.as_ref()), login) {
            (Some(error), Some(login)) => {
                Err(io::Error::other(escape_untrusted(&login.redact(error))))
            }
            (Some(error), None) => Err(io::Error::other(escape_untrusted(error))),
            (None, _) => Ok(parsed),
        }
    }
}

/// What identifies an image in its registry.
pub(super) enum Manifest {
    /// Its digest, as in `sha256:HEX`, and the architectures of its variants.
    Digest { digest: String, architectures: Vec<String> },
    /// The lines that Docker's client prints, which lack the digest.
    Text(Vec<String>),
}

impl Manifest {
    /// The architectures of the image's variants. An image with one platform may list none.
    pub(super) fn architectures(&self) -> Vec<&str> {
        match self {
            Self::Digest { architectures, .. } => {
                architectures.iter().map(String::as_str).collect()
            }
            // The lines are escaped, so they may not be valid JSON.
            Self::Text(lines) => {
                let values = lines.iter().filter_map(|line| line.split_once(r#""architecture":"#));
                values.filter_map(|(_, value)| value.split('"').nth(1)).collect()
            }
        }
    }

    /// Whether this is the manifest of the reference `REPOSITORY@sha256:HEX`.
    pub(super) async fn matches(&self, reference: &str, host: &Host, report: Report<'_>) -> bool {
        match self {
            Self::Digest { digest, .. } => tag_or_digest(reference) == digest,
            Self::Text(lines) => {
                download(host, reference, report).await.is_ok_and(|other| other == *lines)
            }
        }
    }
}

/// Pulls an image, and returns its reference by digest. Without `login`, the host uses its own.
pub(super) async fn pull(
    host: &Host,
    reference: &str,
    platform: &str,
    login: Option<&Login>,
    report: Report<'_>,
) -> io::Result<Option<String>> {
    let action = format!("pulling {reference} on {}", host.name);
    let lines = match login.filter(|login| login.applies_to(reference)) {
        None => {
            let pull = HostOperation::PullImage {
                reference: reference.to_owned(),
                platform: platform.to_owned(),
            };
            run(host, &pull, &action, report).await?
        }
        Some(login) => {
            let attempt = async || {
                let process = host.shell.spawn(&HostOperation::DialDocker).await?;
                let progress = Progress::new("waiting for the registry", RESPONSE_LIMIT);
                let pull = request_pull(process, reference, platform, login, &progress);
                progress.watch(&action, report, pull).await
            };
            Vec::from_iter(host.shell.repeat(attempt).await?)
        }
    };
    let hash = lines.iter().find_map(|line| line.strip_prefix("Digest: "));
    Ok(hash.map(|hash| format!("{}@{hash}", repository(reference))))
}

/// Pulls through a connection to Docker's API, and returns the status line that has the digest.
async fn request_pull(
    mut process: Process<'_>,
    reference: &str,
    platform: &str,
    login: &Login,
    progress: &Progress,
) -> io::Result<Option<String>> {
    // Without a tag, Docker would pull all tags of the repository.
    let [image, tag, platform] = [reference, tag_or_digest(reference), platform].map(escape);
    let route = format!("POST /images/create?fromImage={image}&tag={tag}&platform={platform}");
    send_request(&mut process, &route, Some(login)).await;
    let mut digest = None;
    let mut is_complete = false;
    for _ in 0..MAX_EVENTS {
        let Some(line) = process.line().await? else {
            process.wait().await?;
            let incomplete = || io::Error::other("Docker's response to the pull is incomplete");
            return is_complete.then_some(digest).ok_or_else(incomplete);
        };
        let Some(status) = &ResponseLine::parse(&line, Some(login))?.status else { continue };
        is_complete |= status.starts_with("Status: ");
        if status.starts_with("Digest: ") {
            digest = Some(escape_untrusted(status));
        }
        progress.advance(escape_untrusted(&login.redact(status)), LAYER_LIMIT);
    }
    Err(io::Error::other(format!("the output exceeds {MAX_EVENTS} lines")))
}

/// Looks a reference up in its registry. The host is not changed.
///
/// The daemon fetches one manifest. The client fetches that of each platform, and Docker Hub counts
/// each as a pull. The client is therefore asked only if the host's own login may be needed.
pub(super) async fn manifest(
    host: &Host,
    reference: &str,
    login: Option<&Login>,
    report: Report<'_>,
) -> io::Result<Manifest> {
    let action = format!("looking up {reference}");
    let login = login.filter(|login| login.applies_to(reference));
    let attempt = async || {
        let process = host.shell.spawn(&HostOperation::DialDocker).await?;
        let progress = Progress::new("waiting for the registry", RESPONSE_LIMIT);
        progress.watch(&action, report, request_digest(process, reference, login)).await
    };
    match host.shell.repeat(attempt).await {
        Err(error) if login.is_none() && error.kind() != io::ErrorKind::TimedOut => {
            download(host, reference, report).await.map(Manifest::Text)
        }
        result => result,
    }
}

async fn download(host: &Host, reference: &str, report: Report<'_>) -> io::Result<Vec<String>> {
    let read = HostOperation::ReadImageManifest { reference: reference.to_owned() };
    run(host, &read, &read.to_string(), report).await
}

/// Looks up a manifest's digest through a connection to Docker's API.
async fn request_digest(
    mut process: Process<'_>,
    reference: &str,
    login: Option<&Login>,
) -> io::Result<Manifest> {
    send_request(&mut process, &format!("GET /distribution/{}/json", escape(reference)), login)
        .await;
    while let Some(line) = process.line().await? {
        let response = ResponseLine::parse(&line, login)?;
        if let Some(descriptor) = response.descriptor {
            let platforms = response.platforms.into_iter().flatten();
            return Ok(Manifest::Digest {
                digest: escape_untrusted(&descriptor.digest),
                architectures: platforms.filter_map(|platform| platform.architecture).collect(),
            });
        }
    }
    process.wait().await?;
    Err(io::Error::other("Docker's response has no digest"))
}

async fn send_request(process: &mut Process<'_>, route: &str, login: Option<&Login>) {
    let auth =
        login.map(|login| format!("X-Registry-Auth: {}\r\n", login.header())).unwrap_or_default();
    let request = format!("{route} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n{auth}\r\n");
    // A script that does not read reports the reason itself.
    let _ = process.input.write_all(request.as_bytes()).await;
}

/// Encodes text for a URL.
fn escape(text: &str) -> String {
    String::from_iter(text.bytes().map(|byte| format!("%{byte:02X}")))
}

/// Whether a failed pull shows that no registry has the image. A denial can also mean an expired
/// login, except for a name such as `web`, which would be one of Docker Hub's public images.
pub(super) fn is_absent(reference: &str, error: &io::Error) -> bool {
    DockerError::ImageNotFound.matches(error)
        || DockerError::AccessDenied.matches(error) && !repository(reference).contains('/')
}

async fn run(
    host: &Host,
    operation: &HostOperation,
    action: &str,
    report: Report<'_>,
) -> io::Result<Vec<String>> {
    let attempt = async || {
        let process = host.shell.spawn(operation).await?;
        read_lines(process, action, report).await
    };
    host.shell.repeat(attempt).await
}

async fn read_lines(
    mut process: Process<'_>,
    action: &str,
    report: Report<'_>,
) -> io::Result<Vec<String>> {
    let progress = Progress::new("waiting for the registry", RESPONSE_LIMIT);
    let read = async {
        let mut lines = Vec::new();
        while let Some(line) = process.line().await? {
            if lines.len() == MAX_LINES {
                return Err(io::Error::other(format!("the output exceeds {MAX_LINES} lines")));
            }
            // The client prints this line before it contacts the daemon.
            if !line.starts_with("Using default tag") {
                progress.advance(escape_untrusted(&line), LAYER_LIMIT);
            }
            lines.push(escape_untrusted(&line));
        }
        process.wait().await.map(|()| lines)
    };
    progress.watch(action, report, read).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::shell::Shell;

    #[test]
    fn printed_index_lists_its_architectures() {
        let lines = ["\t\"architecture\": \"arm64\",", "\t\"os\": \"linux\""];
        assert_eq!(Manifest::Text(lines.map(escape_untrusted).into()).architectures(), ["arm64"]);
    }

    #[tokio::test]
    async fn job_keeps_its_status_and_ends_with_its_input() -> io::Result<()> {
        let shell = Shell::local();
        let save = HostOperation::SaveImage { name: "web".into(), platform: String::new() };
        let mut failing = shell.spawn(&save.with_stubs("docker() { exit 3; }")).await?;
        assert_eq!(failing.line().await?, None);
        assert_eq!(failing.wait().await.expect_err("it fails").to_string(), "exit status: 3");

        let endless = shell.spawn(&save.with_stubs("docker() { exec sleep 60; }")).await?;
        endless.wait().await.expect_err("the job is terminated");
        Ok(())
    }
}
