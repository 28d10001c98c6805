//! The installers on a running cluster below protocol level 6: the previous release, started on
//! archived data of level 5.

use anyhow::{Result, ensure};
use integration::{Feature, Lab, Release, Scenario, eventually};

use super::has_manual;
use crate::machine::{Machine, TIMEOUT, build, build_as, package, repository, share, shared};

pub(super) fn scenarios() -> Vec<Scenario> {
    let systemd = [Feature::OVERLAY, &[Feature::Systemd]].concat();
    let packages = [Feature::OVERLAY, &[Feature::Packages]].concat();
    vec![
        Scenario::new("package::installers_refuse_until_the_level_is_raised", 2, until_raised)
            .needs(&systemd)
            .needs_release(Release::Previous),
        Scenario::new("package::refused_deb_keeps_the_installed_package", 1, deb)
            .needs(&packages)
            .needs_release(Release::Previous),
        Scenario::new("package::refused_rpm_keeps_the_installed_package", 1, rpm)
            .needs(&packages)
            .needs_release(Release::Previous),
    ]
}

fn until_raised(lab: &Lab) -> Result<()> {
    let deb = build(lab)?;
    share(lab, &Release::Previous.binary()?, "previous")?;
    let machine = boot_with_old_data(lab)?;
    machine.run(&["/mnt/previous", "install"])?;

    let agent = machine.pid_of("overlayd")?;
    refuses(&machine, &["/mnt/overlayd", "install"])?;
    refuses(&machine, &["dpkg", "--install", &deb])?;
    let over_ssh = ["/mnt/overlayd", "node", "upgrade", "--from", "/mnt"];
    machine.exec(&over_ssh)?.explains(1, &["below protocol level 6", "cluster raise-level"])?;
    ensure!(machine.pid_of("overlayd")? == agent, "the agent was restarted");

    // The remedy, whose first step the new binary can take too.
    machine.run(&["/mnt/overlayd", "install", "--no-start", "--binary", "/mnt/previous"])?;
    let h2 = lab.host(2);
    let archive = repository().join(ARCHIVE).to_string_lossy().into_owned();
    h2.exec(&["tar", "-C", &lab.directory().to_string_lossy(), "-xf", &archive, "h2"])?;
    h2.install(Some(Release::Previous));
    h2.start_agent(&[])?;
    eventually("the level is raised", TIMEOUT, || {
        machine.run(&["overlayd", "cluster", "raise-level"])
    })?;
    machine.run(&["dpkg", "--install", &deb])?;
    machine.run(&["cmp", "/mnt/overlayd", "/usr/bin/overlayd"])?;
    has_manual(&machine, "/usr")
}

fn deb(lab: &Lab) -> Result<()> {
    let new = build(lab)?;
    let old = package(lab, "deb", &Release::Previous.binary()?, &shared(lab))?;
    let machine = boot_with_old_data(lab)?;
    machine.run(&["dpkg", "--install", &format!("/mnt/{old}")])?;
    // The released postinst also runs after an aborted upgrade, and restarts the agent.
    let as_released = "s/ configure | / configure | abort-upgrade | /";
    machine.run(&["sed", "-i", as_released, "/var/lib/dpkg/info/overlayd.postinst"])?;
    let keeper = machine.pid_of("overlayd-keeper")?;

    refuses(&machine, &["dpkg", "--install", &new])?;
    let query = ["dpkg-query", "--show", "--showformat", "${Version} ${Status}", "overlayd"];
    let installed = machine.run(&query)?;
    let version = Release::Previous.version();
    ensure!(installed == format!("{version} install ok installed"), "{installed}");
    ensure!(machine.pid_of("overlayd-keeper")? == keeper, "the keeper was restarted");
    machine.run(&["systemctl", "is-active", "overlayd"])?;

    machine.run(&["systemctl", "stop", "overlayd"])?;
    machine.run(&["dpkg", "--install", &new])?;
    machine.run(&["cmp", "/mnt/overlayd", "/usr/bin/overlayd"]).map(drop)
}

fn rpm(lab: &Lab) -> Result<()> {
    let new = build_as(lab, "rpm")?;
    let old = package(lab, "rpm", &Release::Previous.binary()?, &shared(lab))?;
    let machine = boot_with_old_data(lab)?;
    machine.run(&["rpm", "--install", "--nodeps", &format!("/mnt/{old}")])?;
    let agent = machine.pid_of("overlayd")?;

    refuses(&machine, &["rpm", "--upgrade", "--nodeps", &new])?;
    let installed = machine.run(&["rpm", "--query", "--queryformat", "%{VERSION}", "overlayd"])?;
    ensure!(installed == Release::Previous.version(), "{installed}");
    ensure!(machine.pid_of("overlayd")? == agent, "the agent was restarted");
    Ok(())
}

/// Boots host 1, with the data directory of the archive's manager.
fn boot_with_old_data(lab: &Lab) -> Result<Machine<'_>> {
    let machine = Machine::boot(lab, lab.host(1))?;
    let unpack = "mkdir /var/lib/overlayd && \
        tar -C /var/lib/overlayd --strip-components 2 -xf /srv/$0 h1/data";
    machine.run(&["sh", "-c", unpack, ARCHIVE])?;
    Ok(machine)
}

/// Checks that the command fails, names the remedy, and writes none of the installed files.
fn refuses(machine: &Machine<'_>, install: &[&str]) -> Result<()> {
    let list = "find /usr/bin/overlayd* /usr/lib/systemd/system/overlayd* /etc/overlayd \
        /usr/share/doc/overlayd /usr/share/man/man1/overlayd* -printf '%p %i %T@\\n' | sort";
    let before = machine.run(&["sh", "-c", list])?;
    let refused = machine.exec(install)?;
    let is_explained = ["protocol level 5", "overlayd cluster raise-level"]
        .iter()
        .all(|words| refused.stderr.contains(words));
    ensure!(refused.code != 0 && is_explained, "{refused}");
    ensure!(machine.run(&["sh", "-c", list])? == before, "{install:?} changed files");
    Ok(())
}

const ARCHIVE: &str = "integration/tests/data/d38cd084-4d9c86c2.tar.xz";
