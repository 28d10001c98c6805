//! A manager deploys to a host behind NAT, with SSH through the hub.

use anyhow::Result;
use integration::{Engine, Lab, Laptop, eventually_contains};

use super::sites::Site;
use super::{TIMEOUT, expect_relayed, set_hub};
use crate::deploy::fleet::Fleet;
use crate::services::write;

const STACK: &str = "
services:
  web:
    image: image
    stop_signal: SIGKILL
    command: [sh, -c, 'echo from home >/tmp/index.html; exec httpd -f -p 80 -h /tmp']
    ports: ['8080:80']
    deploy:
      update_config: {monitor: 100ms}
      placement: {constraints: [node.hostname == h2]}
";

pub(super) fn behind_nat(lab: &Lab) -> Result<()> {
    let mut fleet = Fleet::without_agents(lab, |host| Engine::start(host))?;
    let _site = Site::new(lab, &[2])?;
    fleet.servers[1].configure("ListenAddress 0.0.0.0")?;
    lab.form_cluster()?;
    set_hub(lab, "h1")?;
    let h1 = lab.host(1);
    expect_relayed(h1, &["h2"])?;

    write(h1, "stack.yml", STACK)?;
    let deploy = ["stack", "deploy", "--resolve-image", "never", "-c", "stack.yml", "shop"];
    fleet.overlayd(1, &deploy)?.ok()?;
    fleet.has("web", &[0, 1])?;
    let url = format!("http://{}:8080/", h1.address());
    eventually_contains("the hub serves the site", TIMEOUT, "from home", || {
        lab.fabric().exec(&["curl", "-sSf", "-m", "3", &url])
    })?;

    // A laptop has no link to the hub, and logs in through the manager.
    let laptop = Laptop::new(lab)?;
    let read_page = ["service", "exec", "shop_web", "--", "busybox", "cat", "/tmp/index.html"];
    laptop.overlayd(&read_page)?.prints(&["from home"])?;

    // A running container follows the MTU, which the hub had lowered.
    let mtu = || fleet.exec(2, "web", "busybox cat /sys/class/net/eth0/mtu");
    eventually_contains("the MTU fits the hub", TIMEOUT, "1290", mtu)?;
    set_hub(lab, "none")?;
    eventually_contains("the MTU rises", TIMEOUT, "1370", mtu)
}
