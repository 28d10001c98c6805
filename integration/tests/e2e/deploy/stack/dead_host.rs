//! A host fails under a Swarm file that has no `x-overlayd` key.

use anyhow::{Context, Result, ensure};
use integration::{Feature, Lab, Scenario, eventually};

use crate::compose::image;
use crate::deploy::fleet::{Fleet, RUN, SITE};
use crate::deploy::{needs, scenario};
use crate::discovery_traefik::{addresses, serves_at};
use crate::services::write;

/// `web` serves its secret. Both services may run on either of hosts 2 and 3.
const STACK: &str = r#"
x-placement: &placement {constraints: [node.hostname != h1]}
services:
  web:
    <<: *server
    command: [httpd, -f, -h, /run/secrets]
    ports: ["80:80"]
    secrets: [{source: password, target: index.html}]
    deploy: {replicas: 2, placement: *placement}
  db:
    image: postgres:15
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 3s, retries: 300}
    deploy: {placement: *placement}
volumes:
  data: {}
secrets:
  password: {external: true}
"#;

const PASSWORD: &str = "pa$word";

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [&needs()[..], &[Feature::Servers]].concat();
    let name = "stack::a_stateless_replica_fails_over_and_the_database_stays";
    vec![scenario(name, 3, outage_and_return).needs(&needs).full_tier()]
}

fn outage_and_return(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    image(&fleet.engines[0], "db")?;
    lab.host(1).exec(&["mkdir", "secrets"])?;
    write(lab.host(1), "secrets/password", PASSWORD)?;
    fleet.stack_deploy(STACK, &["--secrets-dir", "secrets"])?.ok()?;
    let sql = |query: &str| {
        let psql = ["psql", "host=db user=postgres connect_timeout=10", "-Atc", query];
        fleet.overlayd(1, &[&["run", "--network", "shop_default", "--"], &psql[..]].concat())?.ok()
    };
    sql("create table orders as select pg_read_file('/run/secrets/password') as item")?;

    let databases = fleet.containers("db")?;
    ensure!(databases.concat().len() == 1, "the database has a standby: {databases:?}");
    let index = databases.iter().position(|ids| !ids.is_empty()).context("no database")?;
    let (failing, surviving) = (&fleet.engines[index], &fleet.engines[3 - index]);
    let survivor_runs = |expected: &[&str]| {
        eventually(&format!("the other host runs {expected:?}"), RUN, || {
            let format = r#"{{.Label "com.docker.compose.service"}}"#;
            let healthy = surviving.docker(&["ps", "-f", "health=healthy", "--format", format])?;
            ensure!(healthy.lines().eq(expected.iter().copied()), "{healthy}");
            let web = lab.host(1).json(&["service", "inspect", "shop_web"])?;
            ensure!(web["ready"] == 2, "{web}");
            Ok(())
        })
    };
    survivor_runs(&["web"])?;

    lab.power_off(failing)?;
    survivor_runs(&["web", "web"])?;
    serves_at(lab, addresses(lab)?[0], SITE, PASSWORD)?;

    lab.boot(failing)?;
    let item = eventually("the database is back", RUN, || sql("select item from orders"))?;
    ensure!(item.trim() == PASSWORD, "the table has {item:?}");
    survivor_runs(&["web"])?;
    ensure!(fleet.containers("db")? == databases, "the database was replaced");
    ensure!(surviving.docker(&["volume", "ls", "--quiet"])?.is_empty(), "a second volume exists");
    Ok(())
}
