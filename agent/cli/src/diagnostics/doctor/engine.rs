//! Detects the installations of Docker that overlayd does not support.

use super::check::{Check, Outcome};

/// Judges the content of `/proc/net/unix`, and whether Docker's snap is installed.
pub(super) fn checks(sockets: &str, has_snap: bool) -> Vec<Check> {
    let is_rootless = |path: &str| {
        path.starts_with("/run/user/")
            && (path.ends_with("/docker.sock") || path.contains("/dockerd-rootless/"))
    };
    let mut reasons = Vec::new();
    if has_snap {
        reasons.push(
            "the snap is not supported: it may start before the agent, and cannot read the files \
             that a deployment copies",
        );
    }
    if sockets.split_whitespace().any(is_rootless) {
        reasons
            .push("a rootless daemon runs here, and its containers cannot use overlayd's networks");
    }
    let note = |reason| {
        Check::new(Outcome::Note, "docker", reason)
            .hint("use the system daemon of the package docker-ce or docker.io")
    };
    reasons.into_iter().map(note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_snap_and_a_rootless_daemon_are_named() {
        assert!(checks("0: 01 7 /run/docker.sock\n0: 01 8 /run/user/1000/bus", false).is_empty());
        assert!(checks("", true)[0].text.contains("snap"));
        assert!(checks("0: 01 7 /run/user/1000/docker.sock", false)[0].text.contains("rootless"));
    }
}
