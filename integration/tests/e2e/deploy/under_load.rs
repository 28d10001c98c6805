//! Updates of Traefik, three nginx replicas, a migration job and PostgreSQL, under steady requests
//! through the routing mesh.

use anyhow::{Result, ensure};
use integration::{HttpLoad, Lab, Traefik, eventually};
use rustix::process::Signal;

use super::fleet::{Fleet, RUN, SITE};
use crate::compose::image;
use crate::discovery_traefik::{addresses, serves};
use crate::docker::TIMEOUT;
use crate::services::write;

const STACK: &str = r#"
x-traefik: &traefik TRAEFIK
x-check: &check {interval: 3s, retries: 300}
services:
  proxy:
    <<: *traefik
    pull_policy: never
    environment: [RELEASE=proxy-1]
    healthcheck: {<<: *check, test: "curl -fsH 'Host: shop.example' http://127.0.0.1:8000/"}
    depends_on: [web]
  web:
    image: nginx:stable
    pull_policy: never
    volumes: ["./web.conf:/etc/nginx/conf.d/web.conf:ro", "/bin/busybox:/busybox:ro"]
    healthcheck: {<<: *check, test: [CMD, /busybox, wget, -qO-, "http://127.0.0.1/"]}
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy:
      replicas: 3
      labels:
        - traefik.http.routers.web.rule=Host(`shop.example`)
        - traefik.http.services.web.loadbalancer.server.port=80
  migrate:
    image: guestbook-api
    pull_policy: never
    command:
      - python3
      - -c
      - |
        import psycopg2
        with psycopg2.connect(host="db", user="postgres") as db:
            db.cursor().execute("create table orders (item text)")
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres:15
    pull_policy: never
    environment: [RELEASE=db-1]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {<<: *check, test: [CMD, pg_isready, -h, 127.0.0.1]}
    deploy: {placement: {constraints: [node.hostname == h2]}}
volumes:
  data: {}
networks:
  default:
    x-overlayd: {discovery: true}
"#;

pub(super) fn updates(lab: &Lab) -> Result<()> {
    let (fleet, mut stack) = deploy(lab)?;
    let others = || ["proxy", "migrate", "db"].map(|service| fleet.containers(service));
    let before = others();
    let load = HttpLoad::start(lab.fabric(), &addresses(lab)?, SITE);
    for page in ["v2", "v3", "v4", "v5", "v6"] {
        if page == "v3" {
            stack = stack.replace("rule=", "rule=Host(`new.example`) || ");
        }
        set_page(lab, page)?;
        fleet.up(&stack)?.ok()?;
        gets_only(&load, page)?;
    }
    serves(lab, "new.example", "v6")?;
    fleet.has("web", &[1, 1, 1])?;
    for (before, after) in before.into_iter().zip(others()) {
        ensure!(before? == after?, "an unchanged service was replaced");
    }
    ensure!(fleet.logins() == [0, 6, 6], "SSH logins of six runs: {:?}", fleet.logins());
    while load.requests() < 10_000 {
        load.has_lost_nothing()?;
    }
    gets_only(&load, "v6")
}

pub(super) fn scaling_and_kill(lab: &Lab) -> Result<()> {
    let (fleet, stack) = deploy(lab)?;
    let load = HttpLoad::start(lab.fabric(), &addresses(lab)?, SITE);
    for each in [2, 1] {
        fleet.up(&stack.replace("replicas: 3", &format!("replicas: {}", 3 * each)))?.ok()?;
        fleet.has("web", &[each; 3])?;
        gets_only(&load, "v1")?;
    }

    set_page(lab, "v2")?;
    // The delay holds the run after its first replica.
    let slow = stack.replace("replicas: 3", "replicas: 3\n      update_config: {delay: 1h}");
    let mut killed = fleet.spawn_up(&slow)?;
    killed.until("a drained container", RUN, |output| output.find(": drained"))?;
    killed.stop(Signal::KILL, TIMEOUT)?;
    load.has_lost_nothing()?;
    fleet.up(&stack)?.ok()?;
    fleet.has("web", &[1, 1, 1])?;
    fleet.is_up_to_date(1, &stack)?;
    gets_only(&load, "v2")
}

pub(super) fn rollbacks(lab: &Lab) -> Result<()> {
    let (fleet, stack) = deploy(lab)?;
    let load = HttpLoad::start(lab.fabric(), &addresses(lab)?, SITE);
    let before = fleet.containers("web")?;
    write(lab.host(1), "web.conf", "nonsense;")?;
    let other_rule = stack.replace("`shop.example`", "`other.example`");
    fleet.up(&other_rule)?.explains(1, &["unknown directive", "rolled back"])?;
    gets_only(&load, "v1")?;

    // This job fails when every replica of web has already been replaced.
    let job = "services:\n  smoke: {<<: *idle, command: [test], depends_on: [web], \
               deploy: {mode: replicated-job}}";
    set_page(lab, "v2")?;
    fleet.up(&stack.replace("services:", job))?.explains(1, &["smoke", "rolled back"])?;
    gets_only(&load, "v1")?;
    ensure!(fleet.containers("web")? == before, "the rollback left other containers");
    Ok(())
}

pub(super) fn database_and_proxy(lab: &Lab) -> Result<()> {
    let (fleet, stack) = deploy(lab)?;
    let sql = |query: &str| {
        let psql = ["psql", "-h", "db", "-U", "postgres", "-Atc", query];
        fleet.overlayd(3, &[&["run", "--network", NETWORK, "--"], &psql[..]].concat())?.ok()
    };
    sql("insert into orders values ('tea')")?;
    let mut events = lab.host(2).command("docker");
    events.args(["events", "--format", "{{.Action}}"]);
    events.args(["--filter", "label=com.docker.compose.service=db"]);
    let mut events = lab.host(2).spawn_command(events)?;
    events.until("the event of a health check", TIMEOUT, |output| output.find("exec_"))?;

    let proxy = fleet.containers("proxy")?;
    let load = HttpLoad::without_keep_alive(lab.fabric(), &addresses(lab)?, SITE);
    fleet.up(&stack.replace("db-1", "db-2").replace("proxy-1", "proxy-2"))?.ok()?;
    gets_only(&load, "v1")?;
    ensure!(fleet.containers("proxy")? != proxy, "the proxy was not replaced");
    fleet.has("proxy", &[1, 0, 0])?;
    fleet.has("db", &[0, 1, 0])?;
    ensure!(sql("select item from orders")?.trim() == "tea", "the data is lost");
    eventually("the old server exited before the new one started", TIMEOUT, || {
        let (output, expected) = (events.stdout(), ["die", "start"]);
        ensure!(output.lines().filter(|line| expected.contains(line)).eq(expected), "{output}");
        Ok(())
    })
}

/// Deploys the stack with images that only host 1 has, and returns its text.
fn deploy(lab: &Lab) -> Result<(Fleet<'_>, String)> {
    let fleet = Fleet::start(lab)?;
    ["web", "api", "db"].into_iter().try_for_each(|tier| image(&fleet.engines[0], tier))?;
    let stack = STACK.replace("TRAEFIK", &Traefik::compose_service(NETWORK)?);
    set_page(lab, "v1")?;
    fleet.up(&stack)?.ok()?;
    fleet.has("web", &[1, 1, 1])?;
    serves(lab, SITE, "v1")?;
    Ok((fleet, stack))
}

fn set_page(lab: &Lab, page: &str) -> Result<()> {
    let config = format!("server {{ listen 80; access_log off; return 200 {page}; }}");
    write(lab.host(1), "web.conf", &config).map(drop)
}

/// Requires that no request has failed, and that new ones get `page`.
pub(super) fn gets_only(load: &HttpLoad, page: &str) -> Result<()> {
    let pages = load.has_lost_nothing()?;
    ensure!(pages.iter().eq([page]), "expected only {page}, got {pages:?}");
    Ok(())
}

const NETWORK: &str = "shop_default";
