//! A restriction that a file states is enforced or refused.

use anyhow::{Result, ensure};
use integration::{Lab, Scenario, eventually};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    let new = |name: &str, test| scenario(&format!("stack::restrictions::{name}"), 1, test);
    vec![
        new("an_external_network_must_comply", external_network).full_tier(),
        new("up_publishes_no_internal_service", internal).full_tier(),
    ]
}

fn external_network(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.overlayd(1, &["network", "create", "open"])?.ok()?;
    fleet.overlayd(1, &["network", "create", "closed", "--internal"])?.ok()?;
    for (network, code, words) in [("open", 1, &["lacks `internal`"][..]), ("closed", 0, &[])] {
        let stack = format!(
            "services: {{app: *idle}}\nnetworks: {{default: {{name: {network}, external: true, internal: true}}}}"
        );
        fleet.write(1, &stack)?;
        for command in ["up", "apply"] {
            fleet.overlayd(1, &[command, "--dry-run"])?.explains(code, words)?;
        }
        fleet.stack_deploy(&stack, &["--dry-run"])?.explains(code, words)?;
    }
    Ok(())
}

const PORTS: &str = r#"
services:
  private:
    <<: *server
    ports: ["8080:80", {target: 80, published: 8081, mode: host}]
    networks: [back]
  public: {<<: *server, ports: ["8082:80"], networks: [back, default]}
networks:
  back: {internal: true}
"#;

fn internal(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.up(PORTS)?.explains(0, &["not published"])?;
    let get = |port: u16| {
        let url = format!("http://{}:{port}/", lab.host(1).address());
        lab.fabric().exec(&["curl", "-fsS", "-m", "3", &url])
    };
    eventually("the public service responds", RUN, || get(8082).map(drop))?;
    for port in [8080, 8081] {
        ensure!(get(port).is_err(), "port {port} of the internal service is published");
    }
    Ok(())
}
