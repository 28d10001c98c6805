//! The commands that free space, on the only manager, whose one ext4 file system is full.

use anyhow::{Result, ensure};
use integration::{Host, Lab};

use super::service::{Service, fleet_with_one_manager, with_anchors};
use crate::deploy::fleet::RUN;

const STACK: &str = "
services:
  app: {<<: *idle, deploy: {<<: *quick, replicas: 2}}
  noisy: {<<: *idle, deploy: {<<: *quick, placement: {constraints: [node.hostname == h1]}}}
";

/// Puts the data of Docker, the agent and the deployer on one disk.
const MOUNT: &str = r#"
truncate -s 512M disk.img
mkfs.ext4 -q -b 4096 disk.img
mkdir disk
mount -o loop disk.img disk
for path in docker/data .local "$OVERLAYD_DATA_DIR" "$OVERLAYD_DATA_DIR-shared"; do
    mkdir -p "$path"
    mount --bind "$(mktemp -d disk/ovt-XXXX)" "$path"
done
mkdir -p disk/tmp "disk$0"
"#;

/// Fills the disk, and runs a command that has its `/tmp` there, with the lab's directory `$0`.
const ON_FULL_DISK: &str = r#"
sync -f disk
cat /dev/zero >>disk/filler 2>/dev/null || sync -f disk
while mktemp -d disk/ovt-XXXXXX >/dev/null 2>&1; do :; done
mount --rbind "$0" "disk$0"
mount --rbind disk/tmp /tmp
mount -t tmpfs ovt-memory /dev/shm
exec overlayd "$@"
"#;

fn on_full_disk(lab: &Lab, host: &Host, line: &str) -> Result<String> {
    let mut command = host.command("unshare");
    command.args(["--mount", "sh", "-ec", ON_FULL_DISK]).arg(lab.directory()).args(line.split(' '));
    host.spawn_command(command)?.wait(RUN)?.ok()
}

pub(super) fn commands(lab: &Lab) -> Result<()> {
    let manager = lab.host(1);
    manager.exec(&["sh", "-ec", MOUNT, &lab.directory().to_string_lossy()])?;
    let fleet = fleet_with_one_manager(lab)?;
    fleet.write(1, &with_anchors(STACK))?;
    fleet.overlayd(1, &["up", "--save"])?.ok()?;
    let run = |line| on_full_disk(lab, manager, line);

    ensure!(run("stack ps shop")?.matches("Running").count() >= 3);
    run("service logs shop_noisy")?;
    run("image prune")?;
    run("service scale shop_noisy=0")?;
    fleet.has("noisy", &[0, 0])?;
    ensure!(run("stack history shop")?.contains("scale"));
    run("node drain h1 --move")?;
    fleet.has("app", &[0, 2])?;
    Service::new(&fleet, "app").has_ready(2)?;
    run("stack rm shop")?;
    fleet.has("app", &[0, 0])
}
