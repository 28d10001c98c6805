//! `node add` and `node upgrade`: their refusals, interruptions, and the ways to log in.

use anyhow::{Result, ensure};
use integration::{BareHost, Lab, Laptop, Release, Scenario, binary, eventually};
use rustix::process::Signal;

use super::{full, leaves_nothing, make_release, write_stack};
use crate::deploy::fleet::RUN;
use crate::machine::package;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        full("node_add_checks_before_any_change", 2, refusals),
        full("node_add_resumes_after_a_kill", 2, resumes),
        full("node_add_uses_sudo_a_url_and_another_address", 2, sudo_and_url),
        full("node_upgrade_stops_at_an_unhealthy_host", 2, upgrade_stops)
            .needs_release(Release::Previous),
    ]
}

const ADD_BOTH: &str = "overlayd node add --init --from dist root@192.0.2.1 root@192.0.2.2";
const HAS_NO_STAGING: &str = "! ls -d /var/lib/overlayd-staging.*";

fn refusals(lab: &Lab) -> Result<()> {
    let (hosts, laptop) = (BareHost::start_all(lab)?, Laptop::new(lab)?);
    let version = env!("CARGO_PKG_VERSION");
    let tarball = format!("overlayd-{version}-linux-$(dpkg --print-architecture).tar.gz");
    let corrupt = format!("echo a >{tarball}; sha256sum *.gz >SHA256SUMS; echo b >{tarball}");
    laptop.sh(&format!("mkdir dist; cd dist; {corrupt}"))?.ok()?;
    let refuses = |command: &str, words: &[&str]| {
        laptop.sh(&format!("({command}) >&2"))?.explains(1, words)?;
        let is_bare = "! ls -d /usr/bin/overlayd /var/lib/overlayd* /run/overlayd* | grep .";
        hosts.iter().try_for_each(|host| host.sh(is_bare).map(drop))
    };
    // The checksum is the last check.
    let passed = ["its checksum is"];
    let known_keys = |count| laptop.sh(&format!("test $(wc -l <.ssh/known_hosts) = {count}"))?.ok();

    laptop.write(".ssh/config", "StrictHostKeyChecking no\nLogLevel QUIET\nHashKnownHosts yes")?;
    laptop.write(".ssh/known_hosts", "")?;
    let fingerprint = hosts[0].fingerprint()?;
    let pinned =
        format!("{ADD_BOTH} --fingerprint {fingerprint} --fingerprint {}", hosts[1].fingerprint()?);
    let answering = |lines: &str| format!("printf '{lines}' | script -qec '{ADD_BOTH}' /dev/null");
    refuses(&format!("yes | {ADD_BOTH}"), &["192.0.2.1 is unknown", &fingerprint])?;
    refuses(&format!("{ADD_BOTH} --fingerprint SHA256:{}", "A".repeat(43)), &["matches no"])?;
    known_keys(0)?;
    refuses(&answering("yes\nno\n"), &["192.0.2.2 was not confirmed"])?;
    known_keys(1)?;
    laptop.allow(lab.host(2))?;
    refuses(&pinned, &passed)?;
    known_keys(2)?;

    laptop.sh("cp .ssh/known_hosts trusted")?.ok()?;
    laptop.write(".ssh/known_hosts", &format!("192.0.2.1 {}", laptop.public_key()?))?;
    refuses(&pinned, &["the host key of 192.0.2.1 has changed"])?;
    refuses(&answering("yes\n"), &["the host key of 192.0.2.1 has changed"])?;
    known_keys(1)?;
    laptop.sh("cp trusted .ssh/known_hosts")?.ok()?;

    refuses(&format!("{ADD_BOTH} --recovery-key trusted"), &["trusted already exists"])?;
    refuses(&format!("{ADD_BOTH} --recovery-key /key"), &["cannot write the recovery key"])?;
    for (path, reason) in [
        ("/usr/sbin/nft", "nft is not installed"),
        ("/run/systemd/system", "does not run systemd"),
        ("/run/docker.sock", "cannot use Docker on 192.0.2.2"),
    ] {
        hosts[1].sh(&format!("mv {path} {path}.away"))?;
        refuses(ADD_BOTH, &[reason])?;
        hosts[1].sh(&format!("mv {path}.away {path}"))?;
    }
    laptop.sh("! ls -A | grep recovery")?.ok()?;
    leaves_nothing(lab, &laptop)
}

/// Wraps a program. It logs the call, and holds it while `/run/gate` has its first two words.
/// `join` first reads its token, which the client sends only after the remote script has started.
const GATE: &str = r#"
echo "${0##*/} $* $(env)" >>/run/calls
[ "$1" != join ] || exec <<END
$(cat)
END
while [ "$(cat /run/gate 2>/dev/null)" = "${0##*/} $1" ]; do touch /run/held; sleep 0.1; done
exec "/usr/bin/${0##*/}" "$@""#;

fn resumes(lab: &Lab) -> Result<()> {
    let (hosts, laptop) = (BareHost::start_all(lab)?, Laptop::new(lab)?);
    make_release(lab, &laptop)?;
    for host in &hosts {
        ["overlayd", "systemctl"].iter().try_for_each(|name| host.add_program(name, GATE))?;
    }
    let kill_at = |host: &BareHost<'_>, call: &str| {
        host.sh(&format!("rm -f /run/held; echo {call} >/run/gate"))?;
        let job = laptop.spawn(&ADD_BOTH.split(' ').skip(1).collect::<Vec<_>>())?;
        eventually(call, RUN, || {
            host.sh("test -e /run/held").map_err(|error| error.context(job.stderr()))
        })?;
        job.stop(Signal::KILL, RUN)?;
        host.sh("rm /run/gate")
    };
    kill_at(&hosts[0], "systemctl enable")?;
    kill_at(&hosts[0], "overlayd doctor")?;
    kill_at(&hosts[1], "systemctl restart")?;
    // This is the state after a kill just behind the cluster's creation.
    laptop.sh("mv overlayd-recovery-*.key overlayd-recovery-192.0.2.1.pending")?.ok()?;
    hosts[0].sh("overlayd node update h1 --label-rm overlayd.ssh")?;
    kill_at(&hosts[1], "overlayd join")?;
    eventually("the join", RUN, || hosts[1].sh("overlayd node ls"))?;
    let tokens = hosts[0].sh("overlayd token ls --json")?;
    let tokens: Vec<serde_json::Value> = serde_json::from_str(&tokens)?;
    let [token] = &tokens[..] else { anyhow::bail!("{tokens:?}") };
    ensure!(token["uses_left"] == 0 && token["expires_seconds"].as_u64() <= Some(600), "{token}");

    laptop.sh(ADD_BOTH)?.prints(&["h2 is already a worker"])?;
    hosts[0].sh("overlayd node inspect h2 | grep overlayd.ssh=ssh://192.0.2.2")?;
    hosts[0].sh("test -z $(overlayd token ls -q); ! overlayd node inspect h1 | grep joining")?;
    laptop.sh(&format!("{ADD_BOTH} --role manager"))?.explains(1, &["node promote h2"])?;
    // A host's claim to be an existing node does not make it that node's destination.
    hosts[0].sh("overlayd node update h2 --label-rm overlayd.ssh")?;
    laptop.sh(&format!("{ADD_BOTH} 2>&1 | grep 'node update h2'"))?.ok()?;
    hosts[0].sh("! overlayd node inspect h2 | grep overlayd.ssh")?;

    let key =
        laptop.sh("test $(stat -c %a *recovery*) = 600; cat overlayd-recovery-*.key")?.ok()?;
    for host in &hosts {
        host.sh("test $(grep -c '^systemctl restart' /run/calls) = 1; ! grep OVL1 /run/calls")?;
        host.sh(&format!("! grep -rl {} /root /tmp /var/lib/overlayd", key.trim()))?;
        host.sh(HAS_NO_STAGING)?;
    }
    laptop.allow(lab.host(2))?;
    laptop.sh("overlayd -H ssh://root@192.0.2.2 node promote --recovery-key *.key")?.ok()?;
    refuses_another_clusters_member(&laptop, &hosts[1])?;
    leaves_nothing(lab, &laptop)
}

fn refuses_another_clusters_member(laptop: &Laptop<'_>, host: &BareHost<'_>) -> Result<()> {
    host.sh("overlayd node leave")?;
    eventually("a new cluster", RUN, || host.sh("overlayd init --name ovt-other"))?;
    let add = "overlayd node add --from dist root@192.0.2.2";
    laptop.sh(add)?.explains(1, &["another cluster, ovt-other"])?;
    laptop.sh(&format!("{add} --init"))?.explains(1, &["another cluster, ovt-other"])?;
    host.sh("systemctl stop overlayd")?;
    laptop.sh(add)?.explains(1, &["may be a member of another cluster"])
}

/// Installs Debian's sudo, and gives Docker's socket to its group. Only `ovt-admin` can log in.
const ADD_ADMIN: &str = "
cp -a /usr/local/sshd/sudo/etc /usr/local/sshd/sudo/usr /
chmod u+s /usr/bin/sudo; chmod 440 /etc/sudoers
useradd -m -p '*' ovt-admin
groupadd -f docker; chgrp docker /run/docker.sock
sed -i '/^root:/s,/bin/sh,/bin/false,' /etc/passwd";

fn sudo_and_url(lab: &Lab) -> Result<()> {
    let (hosts, laptop) = (BareHost::start_all(lab)?, Laptop::new(lab)?);
    make_release(lab, &laptop)?;
    let mut server = laptop.command("python3");
    server.args("-u -m http.server --bind 127.0.0.1 --directory dist".split(' '));
    laptop.namespace().ip(&["link", "set", "lo", "up"])?;
    let mut server = laptop.spawn_command(server)?;
    server.until("a web server", RUN, |output| output.find("Serving HTTP"))?;
    let run = |line: &str| laptop.sh(&format!("OVERLAYD_HOST=ssh://ovt-admin@192.0.2.1; {line}"));

    let init = "overlayd node add --init ovt-admin@192.0.2.1 --from http://127.0.0.1:8000";
    hosts.iter().try_for_each(|host| host.sh(ADD_ADMIN).map(drop))?;
    run(&format!("{init}/absent"))?.explains(1, &["SHA256SUMS", "404"])?;
    run(&init.replace("127.0.0.1", "192.0.2.1"))?.explains(1, &["needs HTTPS"])?;
    run(init)?.explains(1, &["cannot become root", "a password is required"])?;
    hosts[0].sh("echo 'ovt-admin ALL=NOPASSWD: ALL' >>/etc/sudoers")?;
    run(&format!("{init} --pool nonsense"))?.explains(1, &["pool"])?;
    run("! ls -A | grep recovery")?.ok()?;
    run(&format!("{init} --name ovt-site --recovery-key site.key; test -s site.key"))?.ok()?;

    // The second host has another user, and no sshd on the address that it advertises.
    hosts[1]
        .sh("usermod -l ovt-other ovt-admin; echo 'ovt-other ALL=NOPASSWD: ALL' >>/etc/sudoers")?;
    hosts[1].sh("ip addr add 192.0.2.102/24 dev eth0")?;
    let add = "overlayd node add --role manager --advertise 192.0.2.102 ovt-other@192.0.2.2";
    hosts[1].add_program("nft", "echo no nf_tables >&2; exit 1")?;
    run(add)?.explains(1, &["`overlayd doctor` found problems", "no nf_tables"])?;
    hosts[1].sh("rm /usr/local/bin/nft; overlayd status --json | grep unjoined")?;
    run(add)?.prints(&["h2 joined cluster ovt-site as a manager"])?;
    run("overlayd node ls | grep 192.0.2.102; test \"$(overlayd token ls --json)\" = []")?.ok()?;
    write_stack(&laptop, "services: {idle: {<<: *idle, deploy: {mode: global}}}")?;
    run("overlayd up")?.ok()?;
    hosts.iter().try_for_each(|host| host.sh("docker ps | grep idle").map(drop))
}

/// A `systemctl` after whose restart the host is cut off from its peers' agents.
const BLOCKS_GOSSIP: &str = r#"
[ "$1" != restart ] || nft 'add table ip ovt; add chain ip ovt in { type filter hook input priority 0; }
    add rule ip ovt in udp dport 7947 drop'
exec /usr/bin/systemctl "$@""#;

fn upgrade_stops(lab: &Lab) -> Result<()> {
    let (hosts, laptop) = (BareHost::start_all(lab)?, Laptop::new(lab)?);
    make_release(lab, &laptop)?;
    package(lab, "tar", &Release::Previous.binary()?, &laptop.home().join("old"))?;
    laptop.sh("overlayd node add --init --from old root@192.0.2.1")?.ok()?;
    // The manager adds the second host, without `-H`.
    hosts[0].install(&binary()?, "/usr/local/bin/new")?;
    hosts[0].install(&laptop.home().join(".ssh/id_ed25519"), "/root/.ssh/id_ed25519")?;
    let add = format!("new node add 192.0.2.2 --fingerprint {}", hosts[1].fingerprint()?);
    hosts[0].sh(&format!("chmod 600 /root/.ssh/id_ed25519; {add}"))?;

    let (old, upgrade) =
        (Release::Previous.version(), "overlayd node upgrade --monitor 1s --from dist");
    hosts[1].add_program("systemctl", BLOCKS_GOSSIP)?;
    let words = ["stopped at h2, and did not change h1", "not healthy", "journalctl"];
    let words = [&words[..], &["h2 has not recovered"]].concat();
    laptop.sh(&format!("{upgrade} --timeout 2s"))?.explains(1, &words)?;
    for host in &hosts {
        host.sh(&format!("overlayd --version | grep -F {old}"))?;
    }
    // An unhealthy host that is already current stops a run too.
    hosts[1].install(&binary()?, "/usr/local/bin/new")?;
    hosts[1].sh("new install")?;
    laptop.sh(&format!("{upgrade} --timeout 2s"))?.explains(1, &words[..3])?;
    hosts[0].sh(&format!("overlayd --version | grep -F {old}"))?;
    laptop.sh(&format!("{upgrade} --timeout 2s h2"))?.explains(1, &["stopped at h2"])?;
    hosts[1].sh("nft delete table ip ovt")?;
    let output = laptop.sh(upgrade)?.ok()?;
    ensure!(output.starts_with("h2 already runs"), "{output}");
    ensure!(output.contains(&format!("h1 was upgraded from {old}")), "{output}");
    let status: serde_json::Value = serde_json::from_str(&hosts[0].sh("overlayd status --json")?)?;
    ensure!(status["version"] != old && status["cluster"]["level"] == Release::Previous.level());

    laptop.sh("overlayd node upgrade --from old")?.explains(1, &["cannot downgrade h2"])?;
    laptop.sh(&format!("{upgrade} --ssh-host h2=192.0.2.1"))?.explains(1, &["is not that node"])?;
    let output = hosts[0].sh("overlayd node upgrade")?;
    ensure!(output.matches("already runs").count() == 2, "{output}");
    leaves_nothing(lab, &laptop)
}
