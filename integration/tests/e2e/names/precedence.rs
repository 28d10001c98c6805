//! Aliases, links and invalid names, and which of several equal names DNS returns.

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Sandbox, eventually, eventually_contains};

use super::dig::{
    IDLE, SOON, expect_addresses, expect_all_resolve_to, expect_missing, expect_pointer, records,
};

/// `web` has the alias `db` and a link `db`, and a service has that name too. Its backend never
/// passes the health check.
const SHOP: &str = "\
name: shop
services:
  web:
    hostname: front
    container_name: shop-front
    networks: {default: {aliases: [www., '*.example.com', shared, db]}}
    links: ['postgres:db']
    external_links: ['cache:kv', 'archive:far']
    x-overlayd: {vip: 10.77.0.201, healthcheck: {tcp: 80, interval: 500ms, retries: 1}}
  postgres:
    networks: {default: {aliases: [shared]}}
    x-overlayd: {vip: 10.77.0.202}
  db: {x-overlayd: {vip: 10.77.0.203}}
  not..valid: {x-overlayd: {vip: 10.77.0.204}}
networks:
  default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
";
const WEB: &str = "10.77.0.201";
const POSTGRES: &str = "10.77.0.202";
const DB: &str = "10.77.0.203";
const NOT_VALID: &str = "10.77.0.204";

/// A worker's project. One link has a new name, and the other the name of a service.
const BLOG: &str = "\
name: blog
services:
  app: {networks: [shop], external_links: ['postgres:pg', 'postgres:db']}
networks:
  shop: {external: true, name: shop_default}
";

const NETWORK: &str = "shop_default";

pub(super) fn aliases_and_links(lab: &Lab) -> Result<()> {
    let [manager, worker] = [1, 2].map(|number| lab.host(number));
    let _upstream = lab.name_server("www.example", lab.outside().parse()?)?;
    let permissions = ["--trusted", Lab::TRUSTED, "--workers-may", "serve,services"];
    lab.form_cluster_with(1, &permissions)?;
    worker.start_agent(&[])?;
    worker.join(manager)?;
    manager.apply(SHOP)?;
    manager.overlayd(&["network", "create", "other..net"])?.ok()?;

    let web = manager.run_with(NETWORK, "w1", &["--service", "shop_web"], IDLE)?;
    let client =
        manager.run_with(NETWORK, "front", &["--alias", "pool", "--alias", "cache"], IDLE)?;
    let cache = worker.run_with(NETWORK, "cache", &["--alias", "pool"], IDLE)?;
    let archive = manager.run("other..net", "archive", IDLE)?;

    // An endpoint's alias resolves to all that have it, unless it is an endpoint's name.
    expect_addresses(&client, "pool", &[client.v4(), cache.v4()])?;
    expect_addresses(&client, "cache", &[cache.v4()])?;
    service_aliases(&client)?;
    own_names(manager, &web)?;

    expect_addresses(&web, "db", &[POSTGRES])?;
    expect_addresses(&web, "kv", &[cache.v4()])?;
    expect_missing(&client, "kv")?;
    expect_missing(&web, "far").context("the link's target is on another network")?;
    links_of_a_worker(manager, worker)?;

    // A network's ID replaces a name that is invalid in DNS.
    let network = manager.json(&["network", "inspect", "other..net"])?;
    let qualified = format!("archive.{}", network["id"].as_str().context("no ID")?);
    expect_addresses(&archive, &qualified, &[archive.v4()])?;
    expect_pointer(&archive, archive.v4(), &format!("{qualified}."))
}

/// `client` is no backend, and its endpoint name is `front`.
fn service_aliases(client: &Sandbox) -> Result<()> {
    let names = ["web", "web.shop_default.overlay.internal", "www", "shop-front", "front"];
    expect_all_resolve_to(client, &names, WEB)?;
    expect_addresses(client, "shared", &[WEB, POSTGRES])?;
    expect_addresses(client, "db", &[DB])?;
    for name in ["*.example.com", "any.example.com"] {
        expect_missing(client, name)?;
    }
    expect_pointer(client, WEB, "web.shop_default.")?;
    let pointers = records(client, &["-x", NOT_VALID])?;
    ensure!(pointers.is_empty(), "an invalid service name has a PTR record: {pointers:?}");
    Ok(())
}

fn own_names(host: &Host, web: &Sandbox) -> Result<()> {
    eventually_contains("the backend fails its check", SOON, "unhealthy", || {
        host.overlayd(&["service", "ps", "shop_web"])?.ok()
    })?;
    expect_all_resolve_to(web, &["web", "shop_web", "www", "front"], web.v4())?;
    eventually("a shared alias has the backend's address first", SOON, || {
        let found = records(web, &["shared"])?;
        ensure!(found.first().is_some_and(|first| first == web.v4()), "{found:?}");
        ensure!(found.iter().any(|address| address == POSTGRES), "{found:?}");
        Ok(())
    })
}

fn links_of_a_worker(manager: &Host, worker: &Host) -> Result<()> {
    worker.apply(BLOG)?;
    for (host, db) in [(worker, POSTGRES), (manager, DB)] {
        let name = format!("app-{}", host.name());
        let app = host.run_with(NETWORK, &name, &["--service", "blog_app"], IDLE)?;
        expect_addresses(&app, "pg", &[POSTGRES])?;
        expect_addresses(&app, "db", &[db])?;
    }
    Ok(())
}
