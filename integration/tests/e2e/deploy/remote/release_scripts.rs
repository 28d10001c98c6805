//! `deploy/release.sh` and `deploy/publish.sh`, with prebuilt binaries and a stand-in for `gh`.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Feature, Finished, Host, Lab, Scenario, client_binary};

use crate::machine::{TIMEOUT, repository, share_binary};

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        Scenario::new("package::release_is_built_merged_and_published", 1, published),
        Scenario::new("package::faulty_release_is_refused", 1, refused),
    ];
    scenarios.map(|scenario| scenario.needs(&[Feature::Packages]).full_tier()).into()
}

fn published(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    fs::rename(share_binary(lab)?, host.home().join("overlayd"))?;
    host.exec(&["strip", "-o", "client", &client_binary()?.to_string_lossy()])?;
    // A laptop's shell has the variable, and `overlayd install` refuses it.
    let linux = "OVERLAYD_HOST=ssh://192.0.2.1 \
        release.sh --quick --tag $TAG --binary overlayd --client client 'for linux'";
    sh(host, linux)?.ok()?;
    sh(host, "tar -xOf 'for linux'/*client* --wildcards '*/overlayd' | cmp - client")?.ok()?;
    imitate_macos(host)?;
    sh(host, "release.sh --client $(which good) macos")?.ok()?;

    let arguments = sh(host, "publish.sh $TAG 'for linux' macos")?.ok()?;
    ensure!(arguments.starts_with(&format!("release create v{VERSION} ")), "{arguments}");
    let verified = sh(host, "cd published && sha256sum --check --strict SHA256SUMS")?.ok()?;
    let cpu = std::env::consts::ARCH;
    let architecture = if cpu == "x86_64" { "amd64" } else { "arm64" };
    let mut names: Vec<_> = verified.lines().map(|line| line.trim_end_matches(": OK")).collect();
    names.sort_unstable();
    let expected = [
        format!("overlayd-{VERSION}-1.{cpu}.rpm"),
        format!("overlayd-{VERSION}-linux-{architecture}.tar.gz"),
        format!("overlayd-client-{VERSION}-linux-{architecture}.tar.gz"),
        format!("overlayd-client-{VERSION}-macos-arm64.tar.gz"),
        format!("overlayd_{VERSION}_{architecture}.deb"),
    ];
    ensure!(names == expected, "{names:?}");
    Ok(())
}

fn refused(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    imitate_macos(host)?;
    host.add_program("stale", "echo overlayd 0.0.1")?;
    sh(host, "release.sh --client $(which good) macos")?.ok()?;
    for (script, reason) in [
        ("release.sh --tag v0.0.1 --client $(which good) bad", "the tag is v0.0.1"),
        ("release.sh --client $(which stale) bad", "is \"overlayd 0.0.1\""),
        ("release.sh --client /bin/false bad", "does not run"),
        ("publish.sh v0.0.1 macos", "is not a file of v0.0.1"),
        ("publish.sh $TAG macos macos", "two directories have"),
        ("publish.sh $TAG macos bad", "bad does not match"),
        ("truncate -s 9 macos/*.gz; publish.sh $TAG macos", "macos does not match"),
    ] {
        sh(host, script)?.explains(1, &[reason])?;
    }
    let written = host.exec(&["ls", "bad"])?;
    ensure!(written.is_empty(), "a failed build wrote {written}");
    ensure!(!host.home().join("published").exists(), "a faulty release was published");
    Ok(())
}

/// Makes `uname` report a Mac, and adds `good`, which stands for its client.
fn imitate_macos(host: &Host) -> Result<()> {
    host.add_program("uname", "case $1 in -s) echo Darwin ;; -m) echo arm64 ;; esac")?;
    host.add_program("good", &format!("echo overlayd {VERSION}"))
}

/// Runs a script with `deploy/` in its path, and with this version's tag as `$TAG`.
fn sh(host: &Host, script: &str) -> Result<Finished> {
    host.add_program("gh", GH)?;
    let mut command = host.command("sh");
    command.args(["-ec", &format!("PATH=$PATH:$0; {script}")]).arg(repository().join("deploy"));
    command.env("TAG", format!("v{VERSION}"));
    host.spawn_command(command)?.wait(TIMEOUT)
}

/// Prints its arguments, and copies those that are files to `published`.
const GH: &str = r#"echo "$@"; mkdir published
for argument; do if [ -f "$argument" ]; then cp "$argument" published; fi; done"#;

const VERSION: &str = env!("CARGO_PKG_VERSION");
