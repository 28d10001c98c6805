//! `volume ls`, `volume move` and `node retire`.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Feature, Host, Lab, Scenario, eventually};
use rustix::process::Signal;

use super::releases::run;
use super::team::shell;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::images::containerd;
use crate::deploy::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let full = |name: &str, hosts, test| {
        scenario(&format!("stack::volumes::{name}"), hosts, test).full_tier()
    };
    vec![
        full("a_move_keeps_all_attributes", 2, |lab| attributes(&Fleet::start(lab)?)),
        full("a_move_works_with_the_containerd_store", 2, |lab| {
            attributes(&Fleet::start_with(lab, containerd)?)
        })
        .needs(&[&needs()[..], &[Feature::CurrentDocker]].concat()),
        full("a_failed_or_killed_move_loses_nothing", 2, failures),
        full("a_busy_volume_is_copied_ahead_without_its_holes", 2, |lab| busy(lab, None)),
        full("rsync_copies_alone_to_a_host_without_patch_blocks", 2, |lab| {
            busy(lab, Some("exit 2"))
        }),
        full("rsync_copies_alone_if_docker_cannot_mount_the_binary", 2, |lab| {
            busy(lab, Some("echo /ovt-missing; exit"))
        }),
        full("rsync_copies_alone_if_the_binary_cannot_run_in_the_helper", 2, |lab| {
            busy(lab, Some("echo /bin/false; exit"))
        }),
        full("a_move_that_cannot_succeed_stops_nothing", 2, refusals),
        full("an_interrupted_move_names_its_command", 2, interruption),
        full("a_node_retires_once_its_data_is_adopted", 2, adoption),
    ]
}

const STACK: &str = "
services:
  db:
    <<: *server
    environment: [PAGE=db]
    ports: ['80:80']
    volumes: ['data:/data', /anonymous]
    deploy: {<<: *quick, placement: {constraints: [node.labels.db == true]}}
volumes: {data: {}}
networks: {default: {driver_opts: {encrypted: 'true'}}}
";

const FILL: &str = r#"
mkdir -m 2750 directory
echo row >directory/file
echo odd >"$(printf -- '-a\n*\377')"
ln directory/file hard
ln -s /etc/passwd absolute
ln -s ../../nowhere dangling
mkfifo pipe
mknod null c 1 3
truncate -s 100M sparse
echo end >>sparse
chown -hR 999:70 .
chmod 4711 hard
chmod 700 .
python3 -c "
import os
for name in ['user.note', 'trusted.note']:
    os.setxattr('hard', name, b'\0value')
acl = '02000000 01000700ffffffff 02000500e8030000 04000500ffffffff 10000500ffffffff 20000000ffffffff'
os.setxattr('directory', 'system.posix_acl_default', bytes.fromhex(acl))
os.setxattr('sparse', 'security.capability', bytes.fromhex('0100000200040000' + '00' * 12))"
"#;

const DESCRIBE: &str = r#"
find . -printf '%p %y %m %U %G %n %l %T@\n' | sort | cat -v
cksum hard sparse
[ "$(du -k sparse | cut -f 1)" -lt 1024 ]
python3 -c "
import os
for path in ['hard', 'directory', 'sparse']:
    print([(name, os.getxattr(path, name)) for name in sorted(os.listxattr(path))])"
"#;

const WITHOUT_RSYNC: &str = "command() { false; }";

const MOVE_TO_H1: &str = "overlayd volume move shop_data --to h1";

fn in_volume(host: &Host, script: &str) -> Result<String> {
    shell(
        host,
        &format!(
            "path=$(docker volume inspect -f '{{{{.Mountpoint}}}}' shop_data); cd $path; {script}"
        ),
    )?
    .ok()
}

/// Runs `script` in the helper container of `host`, before each measurement.
fn before_measuring(fleet: &Fleet<'_>, host: usize, script: &str) -> Result<()> {
    let hook = format!(r#"case $* in *has_rsync*) set -- exec -i "$3" sh -c "{script}; $6"; esac"#);
    fleet.intercept_docker(host, &hook)
}

/// Deploys `stack` with its data on h2, and allows h1 too.
fn deploy(fleet: &Fleet<'_>, stack: &str) -> Result<()> {
    run(fleet, 1, "node update h2 --label-add db=true")?;
    fleet.stack_deploy(stack, &[])?.ok()?;
    shell(fleet.lab.host(1), "overlayd volume move shop_data --to h1")?
        .explains(1, &["constraints exclude"])?;
    run(fleet, 1, "node update h1 --label-add db=true").map(drop)
}

/// The rows of `volume ls` for the named volume.
fn listing(fleet: &Fleet<'_>) -> Result<Vec<String>> {
    let table = run(fleet, 1, "volume ls shop")?;
    let rows = table.lines().filter(|line| line.contains("shop_data"));
    Ok(rows.map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect())
}

/// Requires that only `host` has a container of `db`, which serves, and that no helper is left.
fn serves_on(fleet: &Fleet<'_>, host: usize) -> Result<()> {
    fleet.has("db", if host == 1 { &[1, 0] } else { &[0, 1] })?;
    for host in fleet.lab.hosts() {
        shell(host, "! { docker ps -a; docker images; } | grep overlayd-move")?.ok()?;
    }
    let url = format!("http://{}/", fleet.lab.host(1).address());
    eventually("db serves", RUN, || fleet.lab.fabric().exec(&["curl", "-fsm", "2", &url])).map(drop)
}

fn attributes(fleet: &Fleet<'_>) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| fleet.lab.host(number));
    deploy(fleet, STACK)?;
    in_volume(h2, FILL)?;
    fleet.exec(2, "db", "echo kept >/anonymous/file")?;
    let moves_intact = |from: &Host, to: &Host, progress: &str| {
        let before = in_volume(from, DESCRIBE)?;
        let moved = shell(h1, &format!("overlayd volume move shop_data --to {}", to.name()))?;
        ensure!(
            !moved.stderr.contains("takes over") && !moved.stderr.contains("warning"),
            "{moved}"
        );
        moved.explains(0, &[progress, "verified"])?;
        for host in [from, to] {
            let after = in_volume(host, DESCRIBE)?;
            ensure!(after == before, "{before}\n{after}");
        }
        Ok(())
    };

    moves_intact(h2, h1, "copying ahead")?;
    serves_on(fleet, 1)?;
    let rows = listing(fleet)?;
    ensure!(rows == ["shop h1 shop_data in use shop_db", "shop h2 shop_data old -"], "{rows:?}");

    in_volume(h1, "echo more >>hard; rm pipe")?;
    before_measuring(fleet, 2, WITHOUT_RSYNC)?;
    moves_intact(h1, h2, "without rsync")?;
    serves_on(fleet, 2)?;
    ensure!(fleet.exec(2, "db", "busybox cat /anonymous/file")? == "kept");
    ensure!(fleet.stack_deploy(STACK, &[])?.ok()?.contains("shop is up to date"));
    Ok(())
}

/// Reading the holes of `huge` would exceed the test's time limit. The script `locate` replaces
/// `overlayd patch-blocks` on the new host.
fn busy(lab: &Lab, locate: Option<&str>) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    deploy(&fleet, STACK)?;
    in_volume(h2, "head -c 30M /dev/urandom >base; truncate -s 4T huge; truncate -s 60M base")?;
    let churn = "cd /data; n=0; while busybox sleep 0.02; do
        n=$((n + 1)); echo >tmp$n; busybox rm -f tmp$((n - 2)); echo $n >>huge
        echo $n | busybox dd of=base bs=8k seek=$((n % 7000)) conv=notrunc; done";
    let running = fleet.engines[1].docker(&["ps", "-q"])?;
    fleet.engines[1].docker(&["exec", "-d", running.trim(), "sh", "-c", churn])?;
    eventually("db writes", RUN, || in_volume(h2, "ls tmp*"))?;

    // The receiver lists the files that it has patched, and the hollow ones.
    let excluded = h1.home().join("excluded");
    let save = format!("docker exec $3 cat /tmp/excluded >{}", excluded.display());
    fleet.intercept_docker(1, &format!("case $* in *cksum*) {save};; esac"))?;
    if let Some(locate) = locate {
        let program = fs::read_to_string(h1.programs().join("overlayd"))?;
        h1.add_program(
            "overlayd",
            &format!("[ $1 != patch-blocks ] || {{ {locate}; }}\n{program}"),
        )?;
    }

    let moved = shell(h1, MOVE_TO_H1)?;
    ensure!(moved.code == 0 && !moved.stderr.contains("takes over"), "{moved}");
    ensure!(moved.stderr.contains("h1 cannot run") == locate.is_some(), "{moved}");
    let describe = "ls; cksum base; tail -c 100 huge | cksum; find base -printf '%S' | cut -c 1-2";
    ensure!(in_volume(h1, describe)? == in_volume(h2, describe)?);
    let excluded = fs::read_to_string(excluded)?;
    ensure!(excluded.contains("/shop_data/base") == locate.is_none(), "{excluded}");
    serves_on(&fleet, 1)
}

fn refusals(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    let small_disk = "truncate -s 512M disk; mkfs.ext4 -q -b 1024 -I 128 -N 3000 disk
        mkdir -p docker/data; mount -o loop disk docker/data";
    shell(h1, small_disk)?.ok()?;
    let fleet = Fleet::start(lab)?;
    deploy(&fleet, STACK)?;
    let started =
        || shell(h2, "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -q)")?.ok();
    let before = started()?;

    in_volume(h2, "mkdir many; cd many; touch $(seq 4000)")?;
    shell(h1, MOVE_TO_H1)?.explains(1, &["too few inodes"])?;
    // An inode of 128 bytes stores no time after 2038.
    in_volume(h2, "rm -r many; touch -d 2040-01-01 future")?;
    shell(h1, MOVE_TO_H1)?.explains(1, &["cannot store the time of a file"])?;
    // On ext4, the attributes of a file must fit into one block.
    let attribute = r#"python3 -c "import os; os.setxattr('.', 'user.note', b'x' * 2000)""#;
    in_volume(h2, &format!("rm future; {attribute}"))?;
    shell(h1, MOVE_TO_H1)?.explains(1, &["user.note", "the data stays on h2"])?;
    before_measuring(&fleet, 2, WITHOUT_RSYNC)?;
    shell(h1, MOVE_TO_H1)?.explains(1, &["without rsync", "user.note"])?;
    // A case-insensitive file system shows the probe under this name too.
    before_measuring(&fleet, 1, "touch /space/probe")?;
    in_volume(h2, "touch Rows ROWS")?;
    shell(h1, MOVE_TO_H1)?.explains(1, &["differ only in case", "shop_data/rows"])?;
    before_measuring(&fleet, 1, "chown() { true; }")?;
    shell(h1, MOVE_TO_H1)?.explains(1, &["cannot store the owners and modes", "0:0"])?;
    ensure!(started()? == before, "db was restarted");
    Ok(())
}

fn interruption(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let h1 = lab.host(1);
    deploy(&fleet, STACK)?;
    let (hold, reached) = (h1.home().join("hold"), h1.home().join("reached"));
    fs::write(&hold, "")?;
    let wait =
        format!("touch {}; while [ -e {} ]; do sleep 0.1; done", reached.display(), hold.display());
    fleet.intercept_docker(1, &format!("case $* in *cksum*) {wait};; esac"))?;
    let moving = h1.spawn(&["volume", "move", "shop_data", "--to", "h1"])?;
    eventually("the copy is verified", RUN, || Ok(fs::metadata(&reached)?))?;
    let status = || shell(h1, "overlayd status --check");
    ensure!(!status()?.stdout.contains(MOVE_TO_H1));

    moving.stop(Signal::INT, RUN)?.explains(1, &["interrupted", MOVE_TO_H1])?;
    fs::remove_file(hold)?;
    eventually("status reports the move", RUN, || {
        let status = status()?;
        ensure!(status.code == 1 && status.stdout.contains(MOVE_TO_H1), "{status}");
        Ok(())
    })?;
    shell(h1, MOVE_TO_H1)?.ok()?;
    serves_on(&fleet, 1)?;
    eventually("status is clean", RUN, || status()?.ok()).map(drop)
}

fn failures(lab: &Lab) -> Result<()> {
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    shell(h1, "truncate -s 512M disk; mkfs.ext4 -q disk; mkdir -p docker/data; mount -o loop disk docker/data")?.ok()?;
    let fleet = Fleet::start(lab)?;
    deploy(&fleet, STACK)?;
    let to_h1 = || shell(h1, "overlayd volume move shop_data --to h1");
    let hook = h1.home().join("hook");
    let on_docker = |pattern: &str, action: &str| {
        fs::write(&hook, format!("case $* in {pattern}) {action};; esac"))
    };
    fs::write(&hook, "")?;
    fleet.intercept_docker(1, &format!(". {}", hook.display()))?;

    in_volume(h2, "fallocate -l 512M rows")?;
    to_h1()?.explains(1, &["too little space"])?;
    in_volume(h2, "echo 0 >rows")?;
    shell(h2, "docker create --name other -v shop_data:/data image sh")?.ok()?;
    to_h1()?.explains(1, &["other on h2 mounts it too"])?;
    shell(h2, "docker rm other")?.ok()?;
    let damage = format!("echo 1 >{}", fleet.engines[0].at("data/volumes/shop_data/_data/rows"));
    for (pattern, action, error) in
        [("*cksum*", &*damage, "differs from the original"), ("start*", "exit 1", "cannot start")]
    {
        on_docker(pattern, action)?;
        to_h1()?.explains(1, &[error, "the data stays on h2"])?;
        serves_on(&fleet, 2)?;
        ensure!(fleet.engines[0].docker(&["volume", "ls", "-q"])?.is_empty());
    }

    fleet.exec(2, "db", "echo 1 >>/data/rows; echo 2 >/anonymous/rows")?;
    for pattern in ["*--rsh*", "*cksum*", "compose*create*", "start*"] {
        on_docker(pattern, "touch reached; while [ -e reached ]; do sleep 0.1; done")?;
        let killed = h1.spawn(&["volume", "move", "shop_data", "--to", "h1"])?;
        let reached = h1.home().join("reached");
        eventually(pattern, RUN, || Ok(fs::metadata(&reached)?))?;
        killed.stop(Signal::KILL, RUN)?;
        fs::write(&hook, "")?;
        fs::remove_file(reached)?;
        fleet.engines[1].docker(&["container", "prune", "-f"])?;
    }
    fleet.has("db", &[1, 0])?;
    to_h1()?.ok()?;
    serves_on(&fleet, 1)?;
    ensure!(fleet.exec(1, "db", "busybox cat /data/rows /anonymous/rows")? == "0\n1\n2");
    Ok(())
}

fn adoption(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let [h1, h2] = [1, 2].map(|number| lab.host(number));
    let others = "services:
  web: {<<: *idle, deploy: {<<: *quick, replicas: 2}}
  monitor: {<<: *idle, deploy: {<<: *quick, mode: global}}
  init: {image: image, command: [sh, -c, 'echo run >>/data/rows'], volumes: ['data:/data'], deploy: {mode: replicated-job}}";
    let files = lab.directory().join("files-").display().to_string();
    let stack = STACK
        .replace("services:", others)
        .replace("/anonymous", &format!("'{files}{{{{.Node.Hostname}}}}:/files'"));
    fs::create_dir(format!("{files}h2"))?;
    deploy(&fleet, &stack)?;
    let overlayd = |line: &str| shell(h1, &format!("overlayd {line}"));

    let refused = overlayd("node retire h2")?;
    ensure!(
        refused.code == 1 && refused.stdout == "overlayd volume move shop_data --to NODE\n",
        "{refused}"
    );
    overlayd("node retire h2 --abandon-data")?
        .explains(1, &["nothing was changed", "db: stays on h2"])?;
    fleet.has("web", &[2, 2])?;
    overlayd("volume move shop_data --to h1")?.explains(1, &["host path", "--adopt"])?;
    shell(h1, "docker volume create shop_data")?.ok()?;
    in_volume(h1, "echo mine >rows")?;
    overlayd("volume move shop_data --to h1")?.explains(1, &["has a volume shop_data already"])?;
    let adopt = || overlayd("volume move shop_db --to h1 --adopt");
    adopt()?.explains(1, &["still runs on h2"])?;
    shell(h2, "docker stop $(docker ps -qf name=db)")?.ok()?;
    adopt()?.explains(1, &["h1 has no", "files-h1"])?;
    fs::create_dir(format!("{files}h1"))?;
    adopt()?.ok()?;
    shell(h1, "docker stop $(docker ps -qf name=db)")?.ok()?;
    let back = overlayd("volume move shop_db --to h2 --adopt --dry-run")?.ok()?;
    ensure!(
        back.contains("shop_data: delete the old copy on h2, and copy from h1 to h2"),
        "{back}"
    );
    adopt()?.ok()?;
    serves_on(&fleet, 1)?;
    fleet.stack_deploy(&stack, &[])?.ok()?;

    overlayd("node retire h2 --dry-run")?.ok()?;
    fleet.has("web", &[2, 2])?;
    overlayd("node retire h2")?.explains(0, &["h2: deleted the saved releases"])?;
    fleet.has("web", &[2, 0])?;
    ensure!(fleet.engines[1].docker(&["ps", "-aq"])?.is_empty());
    ensure!(run(&fleet, 1, "node ls -q")?.lines().count() == 1);
    let again = fleet.stack_deploy(&stack, &[])?;
    ensure!(
        again.stdout.contains("monitor: unchanged") && !again.stderr.contains("warning"),
        "{again}"
    );
    ensure!([in_volume(h1, "cat rows")?, in_volume(h2, "cat rows")?] == ["mine\n", "run\n"]);
    run(&fleet, 1, "stack rm shop").map(drop)
}
