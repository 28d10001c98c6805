//! Daily operations on a Swarm file's services, under steady requests.

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, HttpLoad, Lab, Scenario, Traefik};

use crate::deploy::fleet::{Fleet, SITE};
use crate::deploy::under_load::gets_only;
use crate::deploy::{needs, scenario};
use crate::discovery_traefik::{addresses, serves, serves_at};
use crate::docker::TIMEOUT;

/// Traefik on host 1, and `web`, which accepts connections only from it.
const STACK: &str = r#"
x-traefik: &traefik TRAEFIK
services:
  proxy:
    <<: *traefik
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h1]}}
  web:
    <<: *server
    environment: [PAGE=v1]
    deploy:
      replicas: REPLICAS
      labels:
        - traefik.http.routers.web.rule=Host(`shop.example`)
        - traefik.http.services.web.loadbalancer.server.port=80
    x-overlayd: {allow_from: [proxy]}
networks:
  default:
    driver: overlay
    driver_opts: {encrypted: ""}
    x-overlayd: {discovery: true}
"#;

const NETWORK: &str = "shop_default";

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [&needs()[..], &[Feature::Traefik]].concat();
    let full = |name: &str, hosts, test| scenario(name, hosts, test).needs(&needs).full_tier();
    vec![
        full("stack::daily_operations_lose_no_request", 3, daily_operations),
        full("stack::two_replicas_that_stop_first_lose_no_request", 2, stop_first_update),
        full("stack::updates_behind_a_starved_traefik_lose_no_request", 1, starved_traefik),
    ]
}

fn daily_operations(lab: &Lab) -> Result<()> {
    let fleet = Fleet::without_agents(lab, |host| Engine::start(host))?;
    lab.form_cluster_of(2)?;
    let stack = deploy(&fleet, 3)?;
    let members = &addresses(lab)?[..2];
    members.iter().try_for_each(|address| serves_at(lab, *address, SITE, "v1"))?;
    let load = HttpLoad::start(lab.fabric(), members, SITE);
    let operate = |host, args: &[&str], page| {
        fleet.overlayd(host, args)?.ok()?;
        gets_only(&load, page).with_context(|| args.join(" "))
    };

    let starts = || Ok::<_, anyhow::Error>(replicas(&fleet, "{{.State.StartedAt}}")?.concat());
    let before = starts()?;
    operate(1, &["service", "restart", "shop_web"], "v1")?;
    let after = starts()?;
    let are_new = after.iter().all(|start| !before.contains(start));
    ensure!(after.len() == 3 && are_new, "started at {before:?}, then at {after:?}");

    fleet.stack_deploy(&stack.replace("PAGE=v1", "PAGE=v2"), &[])?.ok()?;
    gets_only(&load, "v2")?;
    // The hosts share a file system, so host 2 could otherwise read the file.
    lab.host(1).exec(&["rm", "stack.yml"])?;
    operate(2, &["stack", "rollback", "shop"], "v1")?;

    join_third_host(lab)?;
    operate(1, &["stack", "rebalance", "shop"], "v1")?;
    let counts = replica_counts(&fleet)?;
    ensure!(counts == [1, 1, 1], "replicas after the rebalance: {counts:?}");

    operate(1, &["node", "drain", "h2", "--move"], "v1")?;
    let counts = replica_counts(&fleet)?;
    ensure!(counts == [1, 0, 2] || counts == [2, 0, 1], "replicas after the drain: {counts:?}");
    ensure!(fleet.containers("web")?[1].is_empty(), "a container is left on the drained node");

    is_still_restricted(&fleet)?;
    while load.requests() < 5_000 {
        load.has_lost_nothing()?;
    }
    gets_only(&load, "v1")?;
    println!("none of {} requests failed", load.requests());
    Ok(())
}

fn stop_first_update(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = deploy(&fleet, 2)?;
    serves(lab, SITE, "v1")?;
    let mut events = lab.host(2).command("docker");
    events.args(["events", "--format", "{{.Action}}"]);
    events.args(["--filter", "label=com.docker.compose.service=web"]);
    let mut events = lab.host(2).spawn_command(events)?;
    events.until("the event of a health check", TIMEOUT, |output| output.find("exec_"))?;

    let load = HttpLoad::start(lab.fabric(), &addresses(lab)?, SITE);
    fleet.stack_deploy(&stack.replace("PAGE=v1", "PAGE=v2"), &[])?.ok()?;
    gets_only(&load, "v2")?;
    events.until("the start of the new replica", TIMEOUT, |output| output.find("\nstart\n"))?;
    let (output, expected) = (events.stdout(), ["die", "start"]);
    ensure!(output.lines().filter(|line| expected.contains(line)).eq(expected), "{output}");
    Ok(())
}

fn starved_traefik(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let stack = deploy(&fleet, 3)?;
    serves(lab, SITE, "v1")?;
    // Each reload lasts until the next second without a limit.
    let script = r#"while docker update --cpus 0.01 "$0" && sleep 9 && docker update --cpus 1 "$0"
        do sleep 1; done"#;
    let mut limiter = lab.host(1).command("sh");
    limiter.args(["-c", script, &fleet.containers("proxy")?[0][0]]);
    let mut limiter = lab.host(1).spawn_command(limiter)?;
    limiter.until("Traefik is limited", TIMEOUT, |output| output.find('\n'))?;

    let load = HttpLoad::start(lab.fabric(), &addresses(lab)?, SITE);
    fleet.stack_deploy(&stack.replace("PAGE=v1", "PAGE=v2"), &[])?.ok()?;
    gets_only(&load, "v2")
}

/// Deploys [`STACK`], and returns its text.
fn deploy(fleet: &Fleet<'_>, replicas: usize) -> Result<String> {
    let stack = STACK
        .replace("TRAEFIK", &Traefik::compose_service(NETWORK)?)
        .replace("REPLICAS", &replicas.to_string());
    fleet.stack_deploy(&stack, &[])?.ok()?;
    Ok(stack)
}

fn join_third_host(lab: &Lab) -> Result<()> {
    lab.host(3).start_agent(&[])?;
    lab.host(3).join(lab.host(1))?;
    lab.all_alive()
}

/// Requires that the network is encrypted, and that only the proxy can connect to each replica.
fn is_still_restricted(fleet: &Fleet<'_>) -> Result<()> {
    let network = fleet.lab.host(3).json(&["network", "inspect", NETWORK])?;
    ensure!(network["encrypted"] == true, "{network}");
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    for address in replicas(fleet, format)?.concat() {
        ensure!(fleet.exec(1, "proxy", &format!("curl -sS -m 30 {address}"))? == "v1");
        let curl = ["run", "--network", NETWORK, "--", "curl", "-sS", "-m", "30", &address];
        fleet.overlayd(3, &curl)?.explains(7, &["Failed to connect"])?;
    }
    Ok(())
}

/// A `docker inspect` format for each running replica of `web`, by host. Standbys have no slot.
fn replicas(fleet: &Fleet<'_>, format: &str) -> Result<Vec<Vec<String>>> {
    let script = r#"docker ps -q -f label=com.docker.compose.service=web -f label=io.overlayd.slot |
        xargs -r docker inspect -f "$0""#;
    let outputs = fleet.lab.hosts().iter().map(|host| host.exec(&["sh", "-c", script, format]));
    outputs.map(|output| Ok(output?.lines().map(String::from).collect())).collect()
}

fn replica_counts(fleet: &Fleet<'_>) -> Result<Vec<usize>> {
    Ok(replicas(fleet, "{{.Id}}")?.iter().map(Vec::len).collect())
}
