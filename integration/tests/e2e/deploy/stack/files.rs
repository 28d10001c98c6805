//! How the commands read a stack's files: `stack config`, the recorded dialect, and external secrets.

use anyhow::{Result, ensure};
use integration::{Lab, Scenario};

use super::HEADER;
use crate::deploy::fleet::Fleet;
use crate::deploy::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![scenario("stack::files_are_read_in_the_recorded_dialect", 1, recorded_dialect).full_tier()]
}

/// Compose would take `WHO` from `.env`, expand the env file, and leave the service off the network.
const STACK: &str = "
services:
  web:
    <<: *idle
    env_file: web.env
    network_mode: bridge
    labels: ['who=${WHO:-swarm}']
    secrets: [key]
    configs: [page]
secrets: {key: {external: true, name: key.v2}}
configs: {page: {external: true}}
";

fn recorded_dialect(lab: &Lab) -> Result<()> {
    let (fleet, host) = (Fleet::start(lab)?, lab.host(1));
    let run = |line: &str| fleet.overlayd(1, &Vec::from_iter(line.split(' ')));
    let sees = |expected: &str| {
        let seen = fleet.exec(1, "web", r#"cat /run/secrets/key /page; echo "$PASSWORD""#)?;
        ensure!(seen.trim() == expected, "{seen}");
        Ok(())
    };
    write(host, ".env", "WHO=compose\n")?;
    write(host, "web.env", "PASSWORD=a$WHO\n")?;
    write(host, "stack.yml", &format!("{HEADER}{STACK}"))?;
    write(host, "merged.yml", &run("stack config -c stack.yml")?.ok()?)?;

    let deploy = "stack deploy --resolve-image never --secrets-dir . -c merged.yml shop";
    run(deploy)?.explains(1, &["secret `key.v2` is missing", "config `page` is missing"])?;
    write(host, "key.v2", "key ")?;
    write(host, "page", "page ")?;
    run(deploy)?.ok()?;
    sees("key page a$WHO")?;

    run("diff --prune -f stack.yml -p shop")?.explains(0, &["as Swarm does"])?;
    run("apply -f stack.yml -p shop")?.ok()?;
    write(host, "web.env", "PASSWORD=b$WHO\n")?;
    run("rollout --secrets-dir . -f stack.yml -p shop")?.ok()?;
    sees("key page b$WHO")?;
    run("down -f stack.yml -p shop")?.ok()?;
    fleet.has("web", &[0])?;

    run("up --secrets-dir . -f stack.yml -p shop")?.ok()?;
    sees("key page bcompose")
}
