//! Daily operations from a laptop, on a Swarm stack with an encrypted network.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Laptop, Scenario, eventually, eventually_contains};

use super::{full, leaves_nothing, press_ctrl_c, ssh_activity};
use crate::deploy::fleet::{Fleet, RUN};
use crate::docker::TIMEOUT;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![full("operations::an_encrypted_stack_is_deployed_and_diagnosed", 3, encrypted_stack)]
}

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: image
    command: [httpd, -f, -h, /run/secrets]
    stop_signal: SIGKILL
    secrets: [page]
    deploy: {placement: {constraints: [node.hostname == h3]}, update_config: {monitor: 100ms}}
  client:
    image: image
    command: [sleep, "3600"]
    stop_signal: SIGKILL
    environment: ["GREETING=${GREETING}"]
    deploy: {placement: {constraints: [node.hostname == h1]}, update_config: {monitor: 100ms}}
networks:
  default: {driver: overlay, driver_opts: {encrypted: ""}}
secrets:
  page: {file: ./page}
"#;

fn encrypted_stack(lab: &Lab) -> Result<()> {
    let (fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    let mut events = laptop.spawn(&["events", "--since", "1h", "--follow"])?;
    events.until("the history", RUN, |output| output.find("node h3 joined"))?;

    laptop.write("stack.yml", STACK)?;
    laptop.write("page", "from the laptop")?;
    let deploy = "GREETING=hello overlayd stack deploy --resolve-image never -c stack.yml shop";
    laptop.sh(deploy)?.explains(0, &["cluster", "ssh://root@192.0.2.1"])?;
    fleet.has("web", &[0, 0, 1])?;
    let network = lab.host(1).json(&["network", "inspect", "shop_default"])?;
    ensure!(network["encrypted"] == true, "{network}");
    events.until("a new event", RUN, |output| output.find("shop_default created"))?;
    press_ctrl_c(events)?;

    executes_commands(&laptop)?;
    laptop.overlayd(&["why", "shop_client", "web:80"])?.ok()?;
    let closed = laptop.overlayd(&["why", "shop_client", "web:81"])?;
    ensure!(closed.code == 1 && closed.stdout.contains("listen"), "{closed}");
    serves_the_dashboard(&fleet, &laptop)?;
    leftover_checks_see_a_running_command(lab, &laptop)?;

    laptop.sh("unset OVERLAYD_HOST; overlayd -H ssh://root@192.0.2.1 stack rm shop")?.ok()?;
    fleet.has("web", &[0, 0, 0])?;
    leaves_nothing(lab, &laptop)
}

/// `client` runs on the manager, and `web` on a worker behind it.
fn executes_commands(laptop: &Laptop<'_>) -> Result<()> {
    let fetch = "echo $GREETING $(curl -fsS --max-time 60 web/page)";
    let page = laptop.overlayd(&["service", "exec", "shop_client", "sh", "-c", fetch])?.ok()?;
    ensure!(page == "hello from the laptop\n", "{page}");
    for service in ["shop_client", "shop_web"] {
        let exec = format!("overlayd service exec {service} sh -c");
        let piped = laptop.sh(&format!("echo input | {exec} 'busybox cat; exit 7'"))?;
        ensure!(piped.code == 7 && piped.stdout == "input\n", "{piped}");
        laptop.sh(&format!(r#"script -qec "{exec} 'test -t 0 && exit 9'" /dev/null"#))?.fails(9)?;
    }
    Ok(())
}

fn serves_the_dashboard(fleet: &Fleet<'_>, laptop: &Laptop<'_>) -> Result<()> {
    let mut dashboard = laptop.spawn(&["dashboard"])?;
    let url = dashboard.until("the URL", RUN, |output| {
        let line = output.split_inclusive('\n').find(|line| line.starts_with("http://127."))?;
        line.strip_suffix('\n').map(str::to_owned)
    })?;
    let (base, _token) = url.split_once('?').unwrap_or_default();
    laptop.sh(&format!("curl -fsS -c cookies '{url}'"))?.ok()?;
    let shows = |page: &str, text: &str| {
        eventually_contains(&format!("the dashboard shows {text}"), TIMEOUT, text, || {
            laptop.sh(&format!("curl -fsS -b cookies {base}{page}"))?.ok()
        })
    };
    shows("services", "shop_web")?;
    fleet.servers[0].drop_connections()?;
    fleet.overlayd(1, &["network", "create", "ovt-later"])?.ok()?;
    shows("networks", "ovt-later")?;
    press_ctrl_c(dashboard).map(drop)
}

fn leftover_checks_see_a_running_command(lab: &Lab, laptop: &Laptop<'_>) -> Result<()> {
    let logs = laptop.spawn(&["logs", "-p", "shop", "web", "--follow"])?;
    eventually("h3 has a connection and its process", TIMEOUT, || {
        let found = ssh_activity(lab.host(3))?;
        ensure!(found.contains("sshd") && found.contains("docker logs"), "{found}");
        Ok(())
    })?;
    let found = format!("{:#}", laptop.has_no_leftovers().err().context("nothing was found")?);
    ensure!(found.contains("\"ssh") && found.contains("\n/tmp/overlayd-ssh-"), "{found}");
    press_ctrl_c(logs).map(drop)
}
