//! Each way to install overlayd, on a machine with systemd.

mod refusal;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Job, Lab, Release, Sandbox, Scenario, binary, eventually};
use serde_json::Value;

use crate::faults::Load;
use crate::machine::{Machine, TIMEOUT, build, build_as, share_binary, shared};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Packages]].concat();
    let with_git_url = [&needs[..], &[Feature::GitUrl]].concat();
    let scenarios = [
        Scenario::new("package::deb_installs_upgrades_and_removes", 2, deb).needs(&needs),
        Scenario::new("package::rpm_installs_upgrades_and_removes", 2, rpm).needs(&needs),
        Scenario::new("package::tarball_installs_upgrades_and_removes", 2, tarball).needs(&needs),
        Scenario::new("package::installed_files_are_usable", 1, installed_files).needs(&needs),
        Scenario::new("package::script_installs_and_removes_an_older_release", 1, older_release)
            .needs(&needs)
            .needs_release(Release::Previous),
        #[cfg(target_arch = "x86_64")]
        Scenario::new("package::link_options_suit_the_glibc", 1, link_options).needs(&needs),
        Scenario::new("package::deb_of_a_pre_release_sorts_first", 1, pre_release).needs(&needs),
        Scenario::new("package::cargo_install_from_git", 2, cargo_install).needs(&with_git_url),
    ];
    scenarios.map(Scenario::full_tier).into_iter().chain(refusal::scenarios()).collect()
}

fn deb(lab: &Lab) -> Result<()> {
    let package = build(lab)?;
    let machine = Machine::boot(lab, lab.host(1))?;
    let bare = machine.left()?;

    // nft needs /etc/protocols, but its package only recommends netbase.
    let depends = machine.run(&["dpkg-deb", "--field", &package, "Depends"])?;
    ensure!(depends.contains("netbase"), "{depends}");
    let install = ["dpkg", "--install", &package];
    machine.run(&install)?;
    has_manual(&machine, "/usr")?;
    machine.exec(&["overlayd", "uninstall"])?.explains(1, &["apt remove overlayd"])?;
    let web = Web::start(lab, &machine)?;
    web.survives_upgrade(lab, &machine, &install)?;

    let remove = ["env", "OVERLAYD_HOST=ssh://192.0.2.2", "dpkg", "--remove", "overlayd"];
    let said = removes_with_warning(&machine, &remove)?;
    ensure!(said.contains("its identity in the cluster stays"), "{said}");
    web.server.wait(TIMEOUT)?;
    ensure!(machine.left()? == bare, "left: {}\nbefore: {bare}", machine.left()?);
    machine.run(&["test", "-e", IDENTITY, "-a", "-e", CONFIG])?;
    let store = "/var/lib/overlayd-shared/state/overlayd/h1/.store/releases/0";
    machine.run(&["install", "-D", "/dev/null", store])?;
    let said = machine.run(&["/var/lib/dpkg/info/overlayd.postrm", "purge"])?;
    ensure!(said.contains("still has secrets") && said.contains(".store/releases"), "{said}");
    machine.run(&["test", "-e", IDENTITY, "-a", "-e", store])?;
    machine.run(&["rm", "-r", "/var/lib/overlayd-shared"])?;
    machine.run(&["touch", "/var/lib/overlayd/recovery.key"])?;
    let said = machine.run(&["dpkg", "--purge", "overlayd"])?;
    ensure!(said.contains("recovery key is still"), "{said}");
    let kept = machine.run(&["ls", "/var/lib/overlayd"])?;
    ensure!(kept == "recovery.key\n", "{kept}");
    no_files_remain(&machine, &[])
}

fn rpm(lab: &Lab) -> Result<()> {
    let package = build_as(lab, "rpm")?;
    let machine = Machine::boot(lab, lab.host(1))?;
    let bare = machine.left()?;

    // On Debian, RPM's database does not list the installed dependencies.
    machine.run(&["rpm", "--install", "--nodeps", &package])?;
    machine.exec(&["overlayd", "install"])?.explains(1, &["dnf remove overlayd"])?;
    machine.run(&["test", "-e", "/usr/share/zsh/site-functions/_overlayd"])?;
    has_manual(&machine, "/usr")?;
    let web = Web::start(lab, &machine)?;
    web.survives_upgrade(lab, &machine, &["rpm", "--reinstall", "--nodeps", &package])?;

    removes_with_warning(&machine, &["rpm", "--erase", "overlayd"])?;
    web.server.wait(TIMEOUT)?;
    ensure!(machine.left()? == bare, "left: {}\nbefore: {bare}", machine.left()?);
    machine.run(&["test", "-e", IDENTITY])?;
    no_files_remain(&machine, &["/etc/overlayd"])
}

fn tarball(lab: &Lab) -> Result<()> {
    let package = build_as(lab, "tar")?;
    let machine = Machine::boot(lab, lab.host(1))?;
    let bare = machine.left()?;

    machine.run(&["sh", "-c", "cd /mnt && sha256sum --check --strict SHA256SUMS"])?;
    machine.run(&["tar", "-C", "/tmp", "--strip-components", "1", "-xf", &package])?;
    let install = ["/tmp/install.sh", "--prefix", "/usr/local"];
    machine.run(&install)?;
    let web = Web::start(lab, &machine)?;
    // Without --prefix, the script upgrades the installation that exists.
    web.survives_upgrade(lab, &machine, &["/tmp/install.sh"])?;
    has_manual(&machine, "/usr/local")?;
    let second = ["/tmp/install.sh", "--prefix", "/usr"];
    machine.exec(&second)?.explains(1, &["installed as /usr/local/bin/overlayd"])?;
    machine.exec(&["test", "-e", "/usr/bin/overlayd"])?.fails(1)?;
    let elsewhere = ["overlayd", "uninstall", "--prefix", "/opt"];
    machine.exec(&elsewhere)?.explains(1, &["installed as /usr/local/bin/overlayd"])?;

    let overridden = r"cd /run/systemd/system && mkdir overlayd.service.d &&
        printf '[Service]\nExecStart=\nExecStart=/tmp/overlayd agent\n' >overlayd.service.d/a.conf";
    machine.run(&["sh", "-c", overridden])?;
    machine.exec(&install)?.explains(1, &["the agent runs /tmp/overlayd"])?;

    removes_with_warning(&machine, &["/tmp/install.sh", "--uninstall"])?;
    web.server.wait(TIMEOUT)?;
    ensure!(machine.left()? == bare, "left: {}\nbefore: {bare}", machine.left()?);
    machine.run(&["test", "-e", IDENTITY, "-a", "-e", CONFIG])?;
    no_files_remain(&machine, &["/etc/overlayd"])?;
    machine.run(&["/tmp/overlayd", "uninstall", "--purge"])?;
    machine.exec(&["test", "-e", IDENTITY])?.fails(1)?;
    no_files_remain(&machine, &[])
}

fn installed_files(lab: &Lab) -> Result<()> {
    share_binary(lab)?;
    let machine = Machine::boot(lab, lab.host(1))?;
    let unprivileged = ["setpriv", "--reuid", "65534", "/mnt/overlayd", "install"];
    machine.exec(&unprivileged)?.explains(1, &["sudo /mnt/overlayd install"])?;
    machine.run(&["mv", "/etc/protocols", "/tmp"])?;
    machine.exec(&["/mnt/overlayd", "install"])?.explains(1, &["/etc/protocols", "netbase"])?;
    machine.run(&["mv", "/tmp/protocols", "/etc"])?;
    machine.run(&["sh", "-c", "umask 077 && /mnt/overlayd install --no-start"])?;
    machine.exec(&["systemctl", "is-active", "overlayd"])?.fails(3)?;
    // A binary that does not run must not replace the installed one.
    machine.exec(&["overlayd", "install", "--binary", "/bin/false"])?.fails(1)?;
    machine.run(&["cmp", "/mnt/overlayd", "/usr/bin/overlayd"])?;

    let private = "find /usr /opt /etc -xdev -path '*overlayd*' ! -perm -o=r";
    let private = machine.run(&["sh", "-c", private])?;
    ensure!(private.is_empty(), "not readable by all users: {private}");
    machine.run(&["diff", "-r", "/srv/deploy/examples", "/usr/share/doc/overlayd/examples"])?;
    let units = "cd /srv/deploy/systemd && for u in *; do cmp $u /usr/lib/systemd/system/$u; done";
    machine.run(&["sh", "-ec", units])?;
    let units = ["overlayd.service", "overlayd-drain.service", "overlayd-keeper.service"];
    let verified = machine.exec(&[&["systemd-analyze", "verify"], &units[..]].concat())?;
    ensure!(verified.code == 0 && verified.stderr.is_empty(), "{verified}");
    for (shell, script, expected) in [
        ("sh", "man --warnings overlayd-network-create 2>&1", "Create a network on every host"),
        ("sh", "man --warnings overlayd-agent 2>&1 >/dev/null | wc -l", "0\n"),
        (
            "bash",
            ". /usr/share/bash-completion/completions/overlayd && complete -p overlayd",
            "_overlayd overlayd",
        ),
        ("zsh", "autoload -U compinit && compinit -uD && echo $_comps[overlayd]", "_overlayd"),
        ("fish", "complete --do-complete 'overlayd netw'", "network"),
        (
            "sh",
            "for d in /opt/cni/bin /usr/lib/cni; do echo '{\"cniVersion\":\"1.0.0\"}' |
               CNI_COMMAND=VERSION $d/overlayd-cni; done",
            "1.1.0",
        ),
        ("sh", "/usr/lib/netavark/overlayd-netavark info", "api_version"),
    ] {
        let output = machine.run(&[shell, "-c", script])?;
        ensure!(output.contains(expected), "{script}: {output}");
    }
    networkd_keeps_our_rules(&machine)
}

/// No agent runs, so nothing restores a rule that systemd-networkd deletes. The link appears last,
/// because networkd without udev configures existing links before it reads the rules.
fn networkd_keeps_our_rules(machine: &Machine<'_>) -> Result<()> {
    let script = r"mkdir -p /run/systemd/network
        printf '[Match]\nName=ovt-a\n[Network]\nIPv6AcceptRA=no\n' >/run/systemd/network/0.network
        ip rule add fwmark 7 table 7 proto 111
        systemctl start systemd-networkd
        ip link add ovt-a up type veth peer name ovt-b; ip link set ovt-b up";
    machine.run(&["sh", "-ec", script])?;
    eventually("networkd has configured the link", TIMEOUT, || {
        machine.run(&["grep", "-rx", "ADMIN_STATE=configured", "/run/systemd/netif/links"])
    })?;
    let left = machine.run(&["ip", "rule"])?;
    ensure!(left.contains("proto 111"), "{left}");
    Ok(())
}

/// The prefix is outside systemd's search path.
fn older_release(lab: &Lab) -> Result<()> {
    share_binary(lab)?;
    fs::copy(Release::Previous.binary()?, shared(lab).join("previous"))?;
    let machine = Machine::boot(lab, lab.host(1))?;
    let bare = machine.left()?;

    machine.run(&["cp", "/srv/deploy/install.sh", "/mnt"])?;
    let install = ["/mnt/install.sh", "--prefix", "/opt/tools"];
    machine.run(&[&install[..], &["--binary", "/mnt/previous"]].concat())?;
    machine.run(&["cmp", "/mnt/previous", "/opt/tools/bin/overlayd"])?;
    machine.run(&["/opt/tools/bin/overlayd", "status"])?;
    machine.run(&["systemctl", "start", "overlayd-drain"])?;

    machine.run(&[&install[..], &["--uninstall", "--purge"]].concat())?;
    ensure!(machine.left()? == bare, "left: {}\nbefore: {bare}", machine.left()?);
    no_files_remain(&machine, &[])
}

/// A header stands for the build host's glibc, and `cargo` only prints its arguments.
#[cfg(target_arch = "x86_64")]
fn link_options(lab: &Lab) -> Result<()> {
    let script = r#"cargo() { echo "$@"; return 7; }; rustc() { echo /; }; export -f cargo rustc
        CPATH=$PWD "$0" --formats tar"#;
    for (minor, is_packed) in [(35, false), (36, true)] {
        let header = format!("#define __GLIBC_PREREQ(a, b) (b <= {minor})\n");
        fs::write(lab.directory().join("features.h"), header)?;
        let mut make = lab.command("bash");
        make.args(["-c", script]).arg(crate::machine::repository().join("deploy/package.sh"));
        let said = Job::start(make, &lab.directory())?.wait(TIMEOUT)?.fails(7)?;
        ensure!(said.contains("pack-relative-relocs") == is_packed, "glibc 2.{minor}: {said}");
    }
    Ok(())
}

/// A script stands for the binary, and `od` reports it as one for amd64.
fn pre_release(lab: &Lab) -> Result<()> {
    let program = r#"#!/bin/sh
        [ "$1" != --version ] || echo overlayd 0.4.0-rc.1
        [ "$4" != --destdir ] || install -D /dev/null "$5/etc/overlayd/config.yaml""#;
    fs::write(lab.directory().join("program"), program)?;
    let script = r#"set -ex; chmod +x program; od() { echo 62; }; export -f od
        "$0" --arch amd64 --formats deb program .
        version=$(dpkg-deb --field overlayd_0.4.0-rc.1_amd64.deb Version)
        dpkg --compare-versions "$version" lt 0.4.0"#;
    let mut make = lab.command("bash");
    make.args(["-c", script]).arg(crate::machine::repository().join("deploy/package.sh"));
    Job::start(make, &lab.directory())?.wait(TIMEOUT)?.ok().map(drop)
}

/// `OVERLAYD_TEST_CARGO_FLAGS` adds options that shorten the build, such as
/// `--debug --target-dir DIR`.
fn cargo_install(lab: &Lab) -> Result<()> {
    let url = std::env::var("OVERLAYD_TEST_GIT_URL")?;
    let mut cargo = lab.command(env!("CARGO"));
    cargo.args(["install", "--locked", "--git", &url, "overlayd", "--root"]).arg(shared(lab));
    cargo.args(std::env::var("OVERLAYD_TEST_CARGO_FLAGS").unwrap_or_default().split_whitespace());
    Job::start(cargo, &lab.directory())?.wait(Duration::from_secs(2 * 60 * 60))?.ok()?;
    let machine = Machine::boot(lab, lab.host(1))?;
    let bare = machine.left()?;

    machine.run(&["/mnt/bin/overlayd", "install"])?;
    // The installation is a copy, so `cargo uninstall` does not break it.
    fs::remove_dir_all(shared(lab).join("bin"))?;
    let web = Web::start(lab, &machine)?;
    web.survives_upgrade(lab, &machine, &["overlayd", "install"])?;

    machine.run(&["overlayd", "uninstall", "--purge"])?;
    web.server.wait(TIMEOUT)?;
    ensure!(machine.left()? == bare, "left: {}\nbefore: {bare}", machine.left()?);
    no_files_remain(&machine, &[])
}

/// A web server on the machine, and its client on host 2.
struct Web {
    server: Job,
    client: Sandbox,
}

impl Web {
    /// Checks the installed services, joins the machine to host 2 by host name, and waits for a
    /// response.
    fn start(lab: &Lab, machine: &Machine<'_>) -> Result<Self> {
        for unit in ["overlayd", "overlayd-keeper"] {
            machine.run(&["systemctl", "is-active", unit])?;
            machine.run(&["systemctl", "is-enabled", unit])?;
        }
        let group = machine.run(&["stat", "--format", "%G", "/run/overlayd/api.sock"])?;
        ensure!(group == "overlayd\n", "the socket's group is {group}");

        let h2 = lab.host(2);
        h2.start_agent(&[])?;
        let cluster = h2.json(&["init"])?;
        let token = cluster["manager_token"].as_str().context("a token")?;
        let prepare = format!(
            "echo {} ovt-peer >>/etc/hosts && mkdir /tmp/www && echo hello >/tmp/www/index.html",
            h2.address()
        );
        machine.run(&["sh", "-c", &prepare])?;
        machine.run(&["overlayd", "join", "ovt-peer", "--token", token])?;
        machine.run(&["overlayd", "network", "create", "app"])?;
        let run = ["overlayd", "run", "--network", "app", "--name", "web", "--"];
        let httpd = ["busybox", "httpd", "-f", "-h", "/tmp/www"];
        let server = machine.spawn(&[&run[..], &httpd].concat())?;
        eventually("host 2 has the network", TIMEOUT, || h2.json(&["network", "inspect", "app"]))?;
        let client = h2.run("app", "client", &["sleep", "600"])?;
        let page = eventually("web responds", TIMEOUT, || client.curl("http://web/"))?;
        ensure!(page.trim() == "hello", "{page}");
        Ok(Self { server, client })
    }

    /// The command must restart the agent and nothing else, keep an edited configuration, and lose
    /// no traffic.
    fn survives_upgrade(&self, lab: &Lab, machine: &Machine<'_>, upgrade: &[&str]) -> Result<()> {
        machine.run(&["sh", "-c", &format!("echo '# edited' >>{CONFIG}")])?;
        let web = machine.run(&["overlayd", "endpoint", "inspect", "web", "--json"])?;
        let web: Value = serde_json::from_str(&web)?;
        let address = web["ips"][0].as_str().context("an address")?;
        let load = Load::start(lab.host(2), &self.client, "web", address)?;
        let (agent, keeper) = (machine.pid_of("overlayd")?, machine.pid_of("overlayd-keeper")?);

        machine.run(upgrade)?;
        ensure!(machine.pid_of("overlayd")? != agent, "the agent was not restarted");
        ensure!(machine.pid_of("overlayd-keeper")? == keeper, "the keeper was restarted");
        machine.run(&["systemctl", "is-enabled", "overlayd"])?;
        machine.run(&["grep", "# edited", CONFIG])?;
        machine.run(&["overlayd", "wait", "--converged"])?;
        load.has_lost_nothing()
    }
}

/// Checks that the README's links resolve, and a page's link to an example.
fn has_manual(machine: &Machine<'_>, prefix: &str) -> Result<()> {
    let docs = format!("{prefix}/share/doc/overlayd");
    let readme = machine.run(&["cat", &format!("{docs}/README.md")])?;
    let targets = readme.split("](").skip(1).filter_map(|link| link.split([')', '#']).next());
    let local: Vec<_> = targets.filter(|target| !target.contains("://")).collect();
    ensure!(local.contains(&"docs/guides/install.md"), "{local:?}");
    machine.run(&[&["env", "-C", &docs, "ls"], &local[..]].concat())?;
    let page = format!("{docs}/docs/reference/podman-cni.md");
    machine.run(&["grep", "-F", "](../../examples/overlayd.conflist)", &page]).map(drop)
}

/// Runs a command that removes overlayd while [`Web`] is attached, and returns its stdout.
fn removes_with_warning(machine: &Machine<'_>, remove: &[&str]) -> Result<String> {
    let done = machine.exec(remove)?;
    ensure!(done.stderr.contains("disconnects 1 attached endpoint: app/web"), "{done}");
    done.ok()
}

fn no_files_remain(machine: &Machine<'_>, except: &[&str]) -> Result<()> {
    // dpkg removes /opt with the last file in it.
    machine.run(&["mkdir", "-p", "/opt"])?;
    let files = machine.run(&["find", "/usr", "/opt", "/etc", "-xdev", "-name", "*overlayd*"])?;
    // The machine has this host's files, and the binary under test can be among them.
    let binary = binary()?;
    let directory = binary.parent().context("the binary has no directory")?;
    let installed = files.lines().filter(|file| !Path::new(file).starts_with(directory));
    ensure!(installed.eq(except.iter().copied()), "these files remain: {files}");
    Ok(())
}

const CONFIG: &str = "/etc/overlayd/config.yaml";
const IDENTITY: &str = "/var/lib/overlayd/passport";
