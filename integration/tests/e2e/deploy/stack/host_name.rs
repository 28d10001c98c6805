//! A server that binds to its own host name can be reached, as in Swarm.

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let current = [&needs()[..], &[Feature::CurrentDocker]].concat();
    vec![
        scenario("stack::a_server_binds_to_its_host_name", 1, system_docker),
        scenario("stack::a_server_binds_to_its_host_name_on_current_docker", 1, current_docker)
            .full_tier()
            .needs(&current),
    ]
}

/// `web` binds to the first address that glibc returns for its host name, and serves the whole
/// list. `any` listens on `::`.
const STACK: &str = r#"
services:
  web:
    <<: *idle
    command:
      - sh
      - -c
      - set -- $$(/glibc/hostname -i); echo $$* >/tmp/index.html; exec httpd -f -p [$$1]:80 -h /tmp
    environment: {RESOLV_MULTI: 'on'}
    volumes: ['/bin/hostname:/glibc/hostname:ro']
    ports: ['8080:80']
  any: {<<: *idle, command: [httpd, -f, -p, '[::]:80', -h, /www], ports: ['8081:80']}
"#;

fn system_docker(lab: &Lab) -> Result<()> {
    serves(&Fleet::start(lab)?)
}

fn current_docker(lab: &Lab) -> Result<()> {
    serves(&Fleet::start_with(lab, |host| Engine::start_current(host))?)
}

fn serves(fleet: &Fleet<'_>) -> Result<()> {
    let host = fleet.lab.host(1);
    fleet.stack_deploy(STACK, &[])?.ok()?;
    let address = fleet.exec(1, "web", "ip -4 -o addr show eth0 | busybox awk '{print $4}'")?;
    let address = address.split('/').next().unwrap_or_default();
    let from_outside = |url: String| {
        eventually(&format!("{url} responds"), RUN, || {
            fleet.lab.fabric().exec(&["curl", "-fsS", "--max-time", "2", &url])
        })
    };

    let printed = fleet.exec(1, "web", "/glibc/hostname -i")?;
    ensure!(printed.trim() == address, "hostname -i prints {printed}, not {address}");
    let page = from_outside(format!("http://{}:8080/", host.address()))?;
    ensure!(page.trim() == address, "at its start, the server saw {page}");
    eventually("the VIP responds", RUN, || fleet.exec(1, "any", "curl -fsS -m 2 http://web/"))?;
    from_outside(format!("http://[{}]:8081/", host.address_v6())).map(drop)
}
