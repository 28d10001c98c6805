//! `overlayd install` and `overlayd uninstall`: the steps on a live host. [`layout`] has the files.

mod eligibility;
mod layout;
mod programs;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use api::client::Client;
use api::error::{Failure, Hint};
use client::terminal::output::Io;
use rustix::fs::Mode;
use rustix::process::umask;

use self::layout::Layout;
use self::programs::{require, run};
use super::pre_remove;
use super::teardown::{self, TeardownArgs};

/// Arguments of `overlayd install`.
#[derive(Debug, clap::Args)]
pub struct InstallArgs {
    /// Install into DIR/bin, DIR/lib and DIR/share [default: the current installation, or /usr]
    #[arg(long, value_name = "DIR", value_parser = parse_prefix)]
    prefix: Option<PathBuf>,
    /// Install this binary, for example an older release [default: the running binary]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Only write the files, below this directory, for a package or an image
    #[arg(long, value_name = "DIR")]
    destdir: Option<PathBuf>,
    /// Do not enable, start or restart the services
    #[arg(long)]
    no_start: bool,
}

/// Arguments of `overlayd uninstall`.
#[derive(Debug, clap::Args)]
pub struct UninstallArgs {
    /// The prefix that overlayd was installed with [default: the current installation]
    #[arg(long, value_name = "DIR", value_parser = parse_prefix)]
    prefix: Option<PathBuf>,
    /// Also delete the configuration and this node's identity: it can only rejoin as a new node
    #[arg(long)]
    purge: bool,
}

pub(crate) fn install(args: &InstallArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    // The modes of installed files must not depend on the caller's umask.
    umask(Mode::from_bits_truncate(0o022));
    let binary = match &args.binary {
        Some(binary) => std::path::absolute(binary),
        None => std::env::current_exe(),
    };
    let binary = binary.context("cannot find the binary to install")?;
    let layout = Layout::new(args.destdir.as_deref(), args.prefix.as_deref());
    require("gzip", "gzip")?;
    if args.destdir.is_some() {
        layout.write(&binary)?;
        return Ok(0);
    }

    check_host("install")?;
    if let Some(current) = layout.binary_elsewhere() {
        return Err(Failure::new(format!("cannot install {}", layout.binary().display()))
            .because_of(format!("overlayd is installed as {}", current.display()))
            .hint("omit --prefix to upgrade that installation, or run `overlayd uninstall` first")
            .into());
    }
    if !eligibility::may_install(&binary)? {
        return Ok(1);
    }
    require("nft", "nftables")?;
    require("ip", "iproute2")?;
    if !["/etc/protocols", "/usr/etc/protocols"].iter().any(|path| Path::new(path).exists()) {
        return Err(Failure::new("overlayd needs /etc/protocols, which does not exist")
            .because_of("nft looks up protocol names there")
            .hint("install the package that provides it: netbase on Debian and Ubuntu")
            .into());
    }
    if agent::nss::group_id(GROUP).context("cannot read the group database")?.is_none() {
        run(Command::new("groupadd").args(["--system", GROUP]))
            .hint(format!("create the system group `{GROUP}`, then run this again"))?;
    }
    layout.write(&binary)?;
    let installed = format!("Installed {}", layout.binary().display());
    io.answer(&if args.no_start {
        format!("{installed}. The services were not started.\n")
    } else if has_systemd() {
        start(&layout).hint("see `journalctl -u overlayd -u overlayd-keeper`")?;
        check_running(&layout.binary())?;
        format!(
            "{installed}, and the agent is running.\n\
             On a new host, continue with `overlayd init` or `overlayd join PEER`.\n"
        )
    } else {
        format!("{installed}. This host has no systemd: have its init run `overlayd agent`.\n")
    })?;
    Ok(0)
}

pub(crate) async fn uninstall(
    client: &Client,
    args: &UninstallArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    check_host("uninstall")?;
    let layout = Layout::new(None, args.prefix.as_deref());
    if let Some(current) = layout.binary_elsewhere() {
        let missing = format!("{} does not exist", layout.binary().display());
        return Err(Failure::new(missing)
            .because_of(format!("overlayd is installed as {}", current.display()))
            .hint("run `overlayd uninstall` without --prefix")
            .into());
    }
    pre_remove::warn(client, io).await?;
    let teardown_args = TeardownArgs::of_installed_agent(args.purge);
    if args.purge {
        let config = teardown_args.load_config()?;
        // The releases are handed over only if nothing else prevents the purge.
        teardown::refuse_secrets(&config, |path| !path.ends_with("releases"))?;
        client::hand_over_before_purge(client, io).await;
        teardown::refuse_secrets(&config, |_| true)?;
    }
    if has_systemd() {
        for unit in [DRAIN_UNIT, AGENT_UNIT, KEEPER_UNIT] {
            // Ignore errors, because systemctl fails for a unit that does not exist. If a running
            // agent cannot be stopped, teardown reports it.
            let _ = systemctl(&["stop", unit]);
            let _ = systemctl(&["disable", unit]);
        }
    }
    // Tear down before removing the files, so that the binary is still there if teardown fails.
    teardown::teardown(teardown_args, io).await?;
    layout.remove(args.purge)?;
    if has_systemd() {
        systemctl(&["daemon-reload"])?;
    }
    io.answer(if args.purge {
        "Removed overlayd.\n"
    } else {
        "Removed overlayd. Its configuration and this node's identity were kept.\n"
    })?;
    Ok(0)
}

/// Enables the units and restarts the agent. A running keeper is not stopped: it serves DNS and
/// holds ports during the restart.
fn start(layout: &Layout) -> anyhow::Result<()> {
    // Enable the units by path, so that systemd links them from a prefix outside its search path.
    let units = [KEEPER_UNIT, AGENT_UNIT, DRAIN_UNIT].map(|name| layout.unit(name));
    run(Command::new("systemctl").args(["enable", "--force"]).args(units))?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["start", KEEPER_UNIT])?;
    systemctl(&["restart", AGENT_UNIT])
}

/// Fails if the agent runs another binary, because a unit or a drop-in overrides the installed
/// unit.
fn check_running(installed: &Path) -> anyhow::Result<()> {
    let pid =
        run(Command::new("systemctl").args(["show", "-p", "MainPID", "--value", AGENT_UNIT]))?;
    let running = fs::read_link(format!("/proc/{}/exe", String::from_utf8_lossy(&pid).trim()))
        .context("cannot find the agent's process after its start")
        .hint("see `journalctl -u overlayd`")?;
    if running == fs::canonicalize(installed)? {
        return Ok(());
    }
    let installed = installed.display();
    let running = running.display();
    Err(Failure::new(format!("installed {installed}, but the agent runs {running}"))
        .because_of("another unit file or a drop-in takes precedence")
        .hint("find it with `systemctl cat overlayd`; remove it, or install with its --prefix")
        .into())
}

fn systemctl(args: &[&str]) -> anyhow::Result<()> {
    run(Command::new("systemctl").args(args)).map(drop)
}

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Requires root, and refuses to touch files that a package manager owns.
fn check_host(action: &str) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        let binary = std::env::current_exe().unwrap_or_else(|_| "overlayd".into());
        return Err(Failure::new(format!("only root can {action} overlayd"))
            .hint(format!("sudo {} {action}", binary.display())));
    }
    let deb = run(Command::new("dpkg-query").args(["--show", "-f", "${Status}", "overlayd"]));
    let (kind, remove) = if deb.is_ok_and(|status| status.ends_with(b" installed")) {
        ("Debian", "apt remove overlayd")
    } else if run(Command::new("rpm").args(["--query", "overlayd"])).is_ok() {
        ("RPM", "dnf remove overlayd")
    } else {
        return Ok(());
    };
    Err(Failure::new(format!("cannot {action} overlayd"))
        .because_of(format!("the {kind} package overlayd is installed and owns these files"))
        .hint(format!("upgrade with the package manager, or remove the package: {remove}")))
}

/// Validates `--prefix`. It becomes part of `ExecStart=`, where systemd interprets some characters.
fn parse_prefix(text: &str) -> Result<PathBuf, &'static str> {
    if !text.starts_with('/') {
        return Err("must be an absolute path");
    }
    if text.contains(|c: char| c.is_whitespace() || c.is_control() || "\"'\\%$".contains(c)) {
        return Err("must not contain whitespace, quotes, backslashes, % or $");
    }
    Ok(Path::new(text).components().collect())
}

/// Members of this group can use the API socket.
const GROUP: &str = "overlayd";
const AGENT_UNIT: &str = "overlayd.service";
const DRAIN_UNIT: &str = "overlayd-drain.service";
const KEEPER_UNIT: &str = "overlayd-keeper.service";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_absolute_and_safe_in_a_unit() {
        assert_eq!(parse_prefix("/usr//local/").expect("valid").as_os_str(), "/usr/local");
        for invalid in ["", "usr", "/my programs", "/opt/%h", "/opt\nExecStart=/bin/false"] {
            parse_prefix(invalid).expect_err(invalid);
        }
    }
}
