//! HAProxy, nginx and PostgreSQL work with a Compose file that does not mention IPv6.

use std::fs;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Lab, Scenario, eventually, fetch_compose};

use crate::compose::{image, run};
use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("ipv4_servers::work_with_a_file_that_omits_ipv6", 1, stack)
            .full_tier()
            .needs(&needs),
    ]
}

const STACK: &str = "
x-base: &base {stop_grace_period: 0s}
services:
  lb: {<<: *base, image: haproxy, ports: ['8080:80'], volumes: ['./haproxy.cfg:/etc/haproxy.cfg:ro']}
  web: {<<: *base, image: 'nginx:stable', volumes: ['./nginx.conf:/etc/nginx/conf.d/web.conf:ro']}
  api: {<<: *base, image: image, command: [httpd, -f, -p, '0.0.0.0:80', -h, /www]}
  db: {<<: *base, image: 'postgres:15', volumes: ['./pg_hba.conf:/var/lib/postgresql/data/pg_hba.conf:ro']}
";

/// HAProxy uses only the first address of `web`.
const HAPROXY: &str = "
global
    maxconn 100
listen front
    mode http
    timeout connect 30s
    timeout client 30s
    timeout server 30s
    bind :::80 v4v6
    server web web:80
";

/// nginx uses the addresses of `api` in turn.
const NGINX: &str =
    "server { listen 80; location / { proxy_pass http://api; proxy_next_upstream off; } }";

fn stack(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    ["lb", "web", "db"].into_iter().try_for_each(|tier| image(&engine, tier))?;
    let directory = host.home().join("shop");
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("haproxy.cfg"), HAPROXY)?;
    fs::write(directory.join("nginx.conf"), NGINX)?;
    fs::write(directory.join("pg_hba.conf"), "host all all 0.0.0.0/0 trust\n")?;
    let apply = |network: &str| {
        fs::write(directory.join("compose.yaml"), format!("{STACK}{network}"))?;
        host.overlayd(&["apply", "-f", "shop/compose.yaml"])?.ok()
    };
    apply("")?;
    engine.has_network("shop_default")?;
    run(&engine, 2, &directory, &["up", "-d"])?;

    for address in [host.address(), format!("[{}]", host.address_v6())] {
        let url = format!("http://{address}:8080/");
        eventually("consecutive requests pass both proxies", TIMEOUT, || {
            let pages = lab.fabric().exec(&["curl", "-sS", "-m", "10", &url, &url])?;
            ensure!(pages.matches("hello from").count() == 2, "{pages}");
            Ok(())
        })?;
    }
    let client = host.run("shop_default", "client", &["sleep", "600"])?;
    eventually("PostgreSQL accepts the client", TIMEOUT, || {
        client.exec(&["psql", "-d", "host=db user=postgres connect_timeout=10", "-c", "select 1"])
    })?;

    // The command and the file both change the records of the running stack.
    let has_aaaa = |expected: bool| {
        eventually(&format!("names have AAAA records: {expected}"), TIMEOUT, || {
            let names = ["web", "shop-api-1", "host.docker.internal"];
            let inside = names.map(|name| client.exec(&["dig", "+short", "AAAA", name]));
            let name = "shop-api-1.shop_default.overlay.internal";
            let on_host = host.exec(&["dig", "+short", "@127.0.0.79", "AAAA", name]);
            let found = inside.into_iter().chain([on_host]).collect::<Result<Vec<_>>>()?;
            ensure!(found.iter().all(|answer| answer.contains(':') == expected), "{found:?}");
            Ok(())
        })
    };
    has_aaaa(false)?;
    host.overlayd(&["network", "update", "shop_default", "--ipv4-only-dns=false"])?.ok()?;
    has_aaaa(true)?;
    apply("networks: {default: {x-overlayd: {ipv4_only_dns: true}}}")?;
    has_aaaa(false)
}
