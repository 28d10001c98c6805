//! Pulls from and queries a registry, with a host's Docker.
//!
//! Docker's client takes a login only from a file or a helper program. A pull or a lookup with the
//! user's login is therefore a request to Docker's API, which passes only through pipes and sockets.

use std::io;
use std::time::Duration;

use api::error::told;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use super::Report;
use super::credentials::Login;
use super::progress::Progress;
use super::reference::{repository, tag_or_digest};
use crate::host::Host;
use crate::host::docker_error::DockerError;
use crate::host::operation::HostOperation;
use crate::host::shell::Process;

/// The time in which a registry must provide a manifest.
const RESPONSE_LIMIT: Duration = Duration::from_secs(40);
/// The time between two lines of a pull. Without a terminal, Docker prints nothing while it
/// downloads a layer.
const LAYER_LIMIT: Duration = Duration::from_secs(30 * 60);
const MAX_LINES: usize = 10_000;
/// The API also reports the progress within a layer, several times a second.
const MAX_EVENTS: usize = 1_000_000;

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
    send_request(&mut process, &route, login).await;
    let (mut digest, mut is_complete) = (None, false);
    for _ in 0..MAX_EVENTS {
        let Some(line) = process.line().await? else {
            process.wait().await?;
            let incomplete = || io::Error::other("Docker's response to the pull is incomplete");
            return is_complete.then_some(digest).ok_or_else(incomplete);
        };
        // The lines of the HTTP header are not JSON.
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        if let Some(error) = event["errorDetail"]["message"].as_str().or(event["message"].as_str())
        {
            return Err(io::Error::other(told(&login.redact(error))));
        }
        let Some(status) = event["status"].as_str() else { continue };
        is_complete |= status.starts_with("Status: ");
        if status.starts_with("Digest: ") {
            digest = Some(told(status));
        }
        progress.advance(told(&login.redact(status)), LAYER_LIMIT);
    }
    Err(io::Error::other(format!("the output exceeds {MAX_EVENTS} lines")))
}

/// Returns what identifies the registry's manifest for a reference: its lines, or its digest with
/// a `login`. The host is not changed.
pub(super) async fn manifest(
    host: &Host,
    reference: &str,
    login: Option<&Login>,
    report: Report<'_>,
) -> io::Result<Vec<String>> {
    let action = format!("looking up {reference}");
    let Some(login) = login.filter(|login| login.applies_to(reference)) else {
        let read = HostOperation::ReadImageManifest { reference: reference.to_owned() };
        return run(host, &read, &action, report).await;
    };
    let attempt = async || {
        let process = host.shell.spawn(&HostOperation::DialDocker).await?;
        let progress = Progress::new("waiting for the registry", RESPONSE_LIMIT);
        progress.watch(&action, report, request_digest(process, reference, login)).await
    };
    Ok(vec![host.shell.repeat(attempt).await?])
}

/// Looks up a manifest's digest through a connection to Docker's API.
async fn request_digest(
    mut process: Process<'_>,
    reference: &str,
    login: &Login,
) -> io::Result<String> {
    send_request(&mut process, &format!("GET /distribution/{}/json", escape(reference)), login)
        .await;
    while let Some(line) = process.line().await? {
        let response: Value = serde_json::from_str(&line).unwrap_or_default();
        if let Some(digest) = response["Descriptor"]["digest"].as_str() {
            return Ok(told(digest));
        }
        if let Some(error) = response["message"].as_str() {
            return Err(io::Error::other(told(&login.redact(error))));
        }
    }
    process.wait().await?;
    Err(io::Error::other("Docker's response has no digest"))
}

async fn send_request(process: &mut Process<'_>, route: &str, login: &Login) {
    let request = format!(
        "{route} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\nX-Registry-Auth: {}\r\n\r\n",
        login.header()
    );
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
                progress.advance(told(&line), LAYER_LIMIT);
            }
            lines.push(told(&line));
        }
        process.wait().await.map(|()| lines)
    };
    progress.watch(action, report, read).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::shell::Shell;

    #[tokio::test]
    async fn job_keeps_its_status_and_ends_with_its_input() -> io::Result<()> {
        let shell = Shell::local();
        let save = HostOperation::SaveImage { name: "web".into() };
        let mut failing = shell.spawn(&save.with_stubs("docker() { exit 3; }")).await?;
        assert_eq!(failing.line().await?, None);
        assert_eq!(failing.wait().await.expect_err("it fails").to_string(), "exit status: 3");

        let endless = shell.spawn(&save.with_stubs("docker() { exec sleep 60; }")).await?;
        endless.wait().await.expect_err("the job is terminated");
        Ok(())
    }
}
