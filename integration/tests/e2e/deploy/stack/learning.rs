//! `policy learn` prints YAML that locks a deployed stack down under load.

use anyhow::{Context, Result, ensure};
use integration::{Internet, Job, Lab, Namespace, Scenario};

use crate::allow_to::site::{idle, namespace};
use crate::deploy::fleet::Fleet;
use crate::deploy::scenario;
use crate::policies::learning::{connect, is_denied, learn, run_commands, under_load};
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    let new = |name: &str, test| scenario(&format!("stack::learning::{name}"), 2, test).full_tier();
    vec![
        new("the_yaml_locks_a_stack_down", stack_alone),
        new("the_file_takes_over_from_the_commands", with_other_endpoints),
    ]
}

const STACK: &str = "
x-on-h1: &h1 {<<: *quick, placement: {constraints: [node.hostname == h1]}}
x-on-h2: &h2 {<<: *quick, placement: {constraints: [node.hostname == h2]}}
services:
  web: {<<: *idle, deploy: *h2, networks: [front]}
  Api: {<<: *idle, deploy: *h1, networks: [front, back]}
  db: {<<: *idle, deploy: *h2, networks: [back]}
networks: {front: {}, back: {}}
";

fn stack_alone(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let ([web, api, db], _servers) = deploy(&fleet)?;
    let containers = fleet.containers("db")?;
    let to_db = |port| vip(lab, "db", "shop_back", port);
    let paths = [
        (web.clone(), vip(lab, "api", "shop_front", 80)?),
        (api.clone(), to_db(443)?),
        (db, vip(lab, "api", "shop_back", 8000)?),
    ];
    under_load(&paths, || {
        let yaml = learn(lab, "shop_back", &paths)?;
        ensure!(yaml.contains(r#"allow_from: ["db:8000", "web:80"]"#), "{yaml}");
        deploy_with(&fleet, &yaml)
    })?;
    is_denied(&api, &to_db(80)?)?;
    is_denied(&web, &vip(lab, "api", "shop_front", 8000)?)?;
    ensure!(fleet.containers("db")? == containers, "the lock-down has replaced a container");
    let rule = "allow_from of service shop_db (api on 443/tcp)";
    fleet.overlayd(1, &["why", "shop_api", "db:443"])?.prints(&[rule])?;

    // A rollback restores the ports of the release.
    let changed = r#"services: {db: {x-overlayd: {allow_from: ["api:80"]}}}"#;
    deploy_with(&fleet, changed)?;
    is_denied(&api, &to_db(443)?)?;
    fleet.overlayd(1, &["stack", "rollback", "shop"])?.ok()?;
    lab.converged()?;
    connect(&paths)?;
    is_denied(&api, &to_db(80)?)
}

fn with_other_endpoints(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let ([_, api, db], _servers) = deploy(&fleet)?;
    let job = idle(lab.host(1), "shop_back", "job", &[])?;
    let _server = Internet::serve(lab, &namespace(&job))?;
    let to_db = |port| vip(lab, "db", "shop_back", port);
    let paths =
        [(api, to_db(443)?), (namespace(&job), to_db(80)?), (db, format!("{}:8000", job.v4()))];
    under_load(&paths, || {
        let output = learn(lab, "shop_back", &paths)?;
        let check = || connect(&paths).map(drop);
        run_commands(lab, &output, check)?;
        let yaml = &output[output.find("services:").context(output.clone())?..];
        deploy_with(&fleet, yaml)?;
        run_commands(lab, &yaml.replace("#   ", ""), check)
    })?;
    let policies = lab.host(1).overlayd(&["policy", "ls", "-q"])?.ok()?;
    ensure!(policies.lines().count() == 1, "only job needs a policy: {policies}");
    is_denied(&namespace(&job), &to_db(443)?)
}

/// Deploys [`STACK`], and starts echo servers in the containers of `web`, `Api` and `db`.
fn deploy(fleet: &Fleet<'_>) -> Result<([Namespace; 3], Vec<Job>)> {
    fleet.stack_deploy(STACK, &[])?.ok()?;
    let inside = |host: usize, service| -> Result<Namespace> {
        let containers = fleet.containers(service)?;
        let id = containers[host - 1].first().context("the service has no container")?;
        Ok(Namespace::of_process(fleet.engines[host - 1].pid(id)?))
    };
    let all = [inside(2, "web")?, inside(1, "Api")?, inside(2, "db")?];
    let servers = all.iter().map(|namespace| Internet::serve(fleet.lab, namespace));
    let servers = servers.collect::<Result<_>>()?;
    Ok((all, servers))
}

fn deploy_with(fleet: &Fleet<'_>, yaml: &str) -> Result<()> {
    write(fleet.lab.host(1), "learned.yml", yaml)?;
    fleet.stack_deploy(STACK, &["-c", "learned.yml"])?.ok().context(yaml.to_owned())?;
    fleet.lab.converged()
}

fn vip(lab: &Lab, service: &str, network: &str, port: u16) -> Result<String> {
    let service = lab.host(1).json(&["service", "inspect", &format!("shop_{service}")])?;
    let mut networks = service["networks"].as_array().into_iter().flatten();
    let vip = networks.find(|on| on["network"] == network).and_then(|on| on["vips"][0].as_str());
    Ok(format!("{}:{port}", vip.with_context(|| format!("no VIP in {service}"))?))
}
