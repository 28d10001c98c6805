//! The guide "Serve HTTPS" and its example, with Traefik and Pebble. Host 2 runs the issuer.

mod pebble;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use integration::recipes::{code_block, set_connected};
use integration::{
    Feature, Finished, Host, Job, Lab, Namespace, Scenario, binary, eventually, traefik_binary,
};

use self::pebble::Pebble;
use crate::deploy::fleet::{Fleet, RUN};
use crate::transcript::run_step;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/recipes/https");
const SHOP: &str = "shop.example";
const BLOG: &str = "blog.example";
const EXPORTER: &str = "exporter.acme.overlay.internal";

/// Labels for the second site that route one of its paths to the exporter.
const ROUTE_TO_EXPORTER: &str = "labels:
      - traefik.http.routers.blog.service=blog
      - traefik.http.services.blog.loadbalancer.server.port=80
      - traefik.http.routers.keys.rule=Host(`blog.example`) && Path(`/certificates`)
      - traefik.http.routers.keys.service=keys
      - traefik.http.services.keys.loadbalancer.server.url=https://exporter.acme.overlay.internal";

/// curl's exit code for a connection that could not be opened.
const NO_CONNECTION: i32 = 7;
/// curl's exit code for a certificate that it could not verify.
const UNTRUSTED: i32 = 60;

pub(super) fn scenarios() -> Vec<Scenario> {
    let programs = [Feature::Docker, Feature::Ssh, Feature::Traefik, Feature::Pebble];
    let scenario =
        Scenario::new("recipes::https::edges_serve_the_issuers_certificates", 2, run).full_tier();
    vec![scenario.needs(&[Feature::OVERLAY, &programs].concat())]
}

fn run(lab: &Lab) -> Result<()> {
    let guide = fs::read_to_string(format!("{REPOSITORY}/docs/guides/serve-https.md"))?;
    let recipe = Recipe::prepare(lab, code_block(&guide, "ini")?)?;
    follow(&recipe, &guide).with_context(|| recipe.logs())
}

fn follow(recipe: &Recipe<'_>, guide: &str) -> Result<()> {
    let [h1, h2] = [1, 2].map(|n| recipe.lab.host(n));
    let scripts = guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let [add_site, read_log, set_up] = Vec::from_iter(scripts)[..] else {
        bail!("expected three scripts")
    };
    recipe.sh(set_up)?;
    incomplete_store_is_not_exported(recipe)?;
    challenges_need_no_site(recipe)?;

    let shop = code_block(guide, "yaml")?.replace("image:", "pull_policy: never\n    image:");
    let blog = shop.replace("shop", "blog").replace("labels:", ROUTE_TO_EXPORTER);
    fs::write(h1.home().join("shop.yaml"), shop)?;
    fs::write(h1.home().join("blog.yaml"), blog)?;
    recipe.ca.add_record(SHOP, h1)?;
    recipe.sh(add_site)?;
    recipe.has_certificate(SHOP, &[])?;
    let ingress = format!("::{}:", h1.address());
    run_step(guide, "curl", |line| {
        let mut arguments = vec!["--connect-to", ingress.as_str()];
        arguments.extend(line.split(' ').skip(1));
        recipe.curl(recipe.lab.fabric(), &arguments)
    })?;

    // The second site gets its DNS record only after an order has failed.
    recipe.sh(&add_site.replace("shop", "blog"))?;
    eventually("the issuer logs the failed order", RUN, || {
        let log = recipe.sh(read_log)?;
        ensure!(log.lines().any(|line| line.contains("Unable to obtain") && line.contains(BLOG)));
        Ok(())
    })?;
    recipe.get(h1, BLOG, "/")?.fails(UNTRUSTED)?;
    recipe.ca.add_record(BLOG, h2)?;
    recipe.has_certificate(BLOG, &[])?;

    keys_stay_private(recipe)?;
    update_refuses_no_connection(recipe)?;
    let serials = recipe.has_certificate(SHOP, &[])?;
    recipe.has_certificate(SHOP, &serials).context("renewal")?;
    issuers_host_fails(recipe)
}

/// Runs before the first site exists, when the issuer does not write the file.
fn incomplete_store_is_not_exported(recipe: &Recipe<'_>) -> Result<()> {
    let store = recipe.fleet.engines[1].at("data/volumes/https_acme/_data/acme.json");
    let (edge, complete) = (recipe.namespace(1, "edge")?, fs::read(&store)?);
    for incomplete in ["", r#"{"acme": {"Certificates": ["#] {
        fs::write(&store, incomplete)?;
        recipe.export(&edge, &["--cert", "exporter.pem"])?.explains(22, &["503"])?;
    }
    fs::write(&store, complete)?;
    recipe.export(&edge, &["--cert", "exporter.pem"])?.ok().map(drop)
}

/// An edge forwards a challenge even if it has not yet seen the site, and redirects other paths.
fn challenges_need_no_site(recipe: &Recipe<'_>) -> Result<()> {
    let issuer = format!("docker logs {} 2>&1", recipe.container(2, "issuer")?);
    for host in recipe.lab.hosts() {
        let (url, token) = (format!("http://{}/", host.address()), format!("via-{}", host.name()));
        eventually("the issuer gets the challenge", RUN, || {
            let challenge = format!("{url}.well-known/acme-challenge/{token}");
            recipe.curl(recipe.lab.fabric(), &[&challenge])?.explains(22, &["404"])?;
            ensure!(recipe.lab.host(2).exec(&["sh", "-c", &issuer])?.contains(&token));
            Ok(())
        })?;
        let redirect = recipe.curl(recipe.lab.fabric(), &["-w", "%{redirect_url}", &url])?.ok()?;
        ensure!(redirect.ends_with(&url.replace("http", "https")), "{redirect}");
    }
    Ok(())
}

fn keys_stay_private(recipe: &Recipe<'_>) -> Result<()> {
    let (h1, edge) = (recipe.lab.host(1), recipe.namespace(1, "edge")?);
    eventually("an edge gets the keys", RUN, || {
        ensure!(recipe.export(&edge, &["--cert", "exporter.pem"])?.ok()?.contains("PRIVATE KEY"));
        Ok(())
    })?;
    // A route from a label has a proxy's address, but not its client certificate.
    for proxy in [edge, recipe.namespace(2, "issuer")?] {
        for credentials in [&[][..], &["--cert", "pebble.pem"]] {
            let refused = recipe.export(&proxy, credentials)?;
            ensure!(![0, NO_CONNECTION].contains(&refused.code), "{refused}");
        }
    }
    recipe.get(h1, BLOG, "/certificates")?.explains(22, &["error: 50"])?;

    let label = "com.docker.compose.service=other";
    let other = ["run", "--detach", "--network", "acme", "--label", label, "nginx"];
    recipe.fleet.engines[0].docker(&other)?;
    recipe.lab.converged()?;
    let other = recipe.namespace(1, "other")?;
    recipe.export(&other, &["--cert", "exporter.pem"])?.fails(NO_CONNECTION).map(drop)
}

fn update_refuses_no_connection(recipe: &Recipe<'_>) -> Result<()> {
    let before = recipe.fleet.containers("edge")?.concat();
    let mut update = recipe.spawn("REVISION=2 overlayd up")?;
    let mut is_running = true;
    while is_running {
        is_running = update.is_running()?;
        recipe.lab.hosts().iter().try_for_each(|host| recipe.serves_steadily(host))?;
    }
    update.wait(RUN)?.ok()?;
    let after = recipe.fleet.containers("edge")?.concat();
    ensure!(after.len() == 2 && !after.iter().any(|id| before.contains(id)), "{after:?}");
    Ok(())
}

fn issuers_host_fails(recipe: &Recipe<'_>) -> Result<()> {
    let (lab, edge) = (recipe.lab, recipe.container(1, "edge")?);
    let [h1, h2] = [1, 2].map(|n| lab.host(n));
    let has_ready_edges = |count: usize| {
        let service = h1.json(&["service", "inspect", "https_edge"])?;
        ensure!(service["ready"] == count, "{service}");
        Ok(())
    };
    let failed_polls = || -> Result<usize> {
        Ok(recipe.sh(&format!("docker logs {edge}"))?.matches("cannot fetch configuration").count())
    };
    let before = failed_polls()?;
    set_connected(lab, h2, false)?;
    eventually("host 1 and its edge have noticed", RUN, || {
        ensure!(failed_polls()? > before);
        has_ready_edges(1)
    })?;
    eventually("the running edge serves", RUN, || recipe.serves_steadily(h1))?;

    h1.exec(&["sh", &format!("{FIXTURES}/copy-edge.sh"), &edge])?;
    let (new_edge, site) = (recipe.namespace(1, "edge")?, format!("Host: {SHOP}"));
    eventually("the new edge has the sites", RUN, || {
        recipe.curl(&new_edge, &["--insecure", "-H", &site, "https://127.0.0.1/"])?.ok()
    })?;
    recipe.curl(&new_edge, &["http://127.0.0.1:8082/"])?.explains(22, &["404"])?;
    recipe.serves_steadily(h1)?;
    has_ready_edges(1)?;

    set_connected(lab, h2, true)?;
    eventually("the new edge gets traffic", RUN, || has_ready_edges(3))?;
    recipe.has_certificate(SHOP, &[]).map(drop)
}

/// A cluster and a CA, with the example in the home directory of host 1.
struct Recipe<'a> {
    lab: &'a Lab,
    fleet: Fleet<'a>,
    ca: Pebble<'a>,
}

impl<'a> Recipe<'a> {
    fn prepare(lab: &'a Lab, variables: &str) -> Result<Self> {
        let (fleet, h1) = (Fleet::start(lab)?, lab.host(1));
        for engine in &fleet.engines {
            engine.host.exec(&["sh", &format!("{FIXTURES}/images.sh")])?;
            // The daemon sees this link as /run/overlayd.
            symlink(engine.host.run_dir(), engine.at("machine/overlayd"))?;
        }
        let ca = Pebble::start(lab, &h1.home().join("pebble.pem"))?;
        h1.add_program("overlayd", &format!("exec {} \"$@\"", binary()?.display()))?;
        h1.exec(&["cp", "-r", &format!("{REPOSITORY}/deploy/examples/https/."), "."])?;
        fs::copy(
            Path::new(FIXTURES).join("override.yaml"),
            h1.home().join("compose.override.yaml"),
        )?;
        let variables = format!(
            "{variables}ACME_SERVER={}\nTRAEFIK={}\n",
            ca.directory_url(),
            traefik_binary()?.display()
        );
        fs::write(h1.home().join(".env"), variables)?;
        Ok(Self { lab, fleet, ca })
    }

    fn spawn(&self, script: &str) -> Result<Job> {
        let mut command = self.lab.host(1).command("sh");
        command.args(["-ec", &format!("exec 2>&1\n{script}")]);
        self.lab.host(1).spawn_command(command)
    }

    fn sh(&self, script: &str) -> Result<String> {
        self.spawn(script)?.wait(RUN)?.ok()
    }

    /// The last lines of every container's log, for a failure's report.
    fn logs(&self) -> String {
        let script = "docker ps -a --format {{.Names}} | xargs -rtn1 docker logs --tail 15 2>&1";
        self.lab.hosts().iter().flat_map(|host| host.exec(&["sh", "-c", script])).collect()
    }

    /// The ID of a service's newest container on a host.
    fn container(&self, host: usize, service: &str) -> Result<String> {
        let id = self.fleet.containers(service)?[host - 1].first().cloned();
        id.with_context(|| format!("h{host} has no container of {service}"))
    }

    fn namespace(&self, host: usize, service: &str) -> Result<Namespace> {
        self.fleet.engines[host - 1].namespace(&self.container(host, service)?)
    }

    /// Runs a curl that trusts Pebble's root.
    fn curl(&self, from: &Namespace, arguments: &[&str]) -> Result<Finished> {
        let mut command = from.command("curl");
        command.args(["-fsS", "--noproxy", "*", "--max-time", "30", "--fail-early"]);
        command.arg("--cacert").arg(&self.ca.root).args(arguments);
        command.current_dir(self.lab.host(1).home());
        Job::start(command, &self.lab.directory())?.wait(RUN)
    }

    /// Requests a page from outside the cluster.
    fn get(&self, ingress: &Host, site: &str, path: &str) -> Result<Finished> {
        let (to, url) = (format!("::{}:", ingress.address()), format!("https://{site}{path}"));
        let paced = ["--http1.1", "-H", "Connection: close", "--rate", "20/s"];
        self.curl(self.lab.fabric(), &[&paced[..], &["--connect-to", &to, &url]].concat())
    }

    /// Requires that ten connections in a row get the page.
    fn serves_steadily(&self, ingress: &Host) -> Result<()> {
        let pages = self.get(ingress, SHOP, "/?[1-10]")?.ok()?;
        ensure!(pages.matches("welcome").count() == 10, "{pages}");
        Ok(())
    }

    /// Requests the certificates and keys from the exporter.
    fn export(&self, from: &Namespace, credentials: &[&str]) -> Result<Finished> {
        let format = "::{{.NetworkSettings.Networks.acme.IPAddress}}:";
        let inspect = ["inspect", "-f", format, &self.container(2, "exporter")?];
        let to = self.fleet.engines[1].docker(&inspect)?;
        let url = format!("https://{EXPORTER}/certificates");
        self.curl(
            from,
            &[credentials, &["--cacert", "exporter.pem", "--connect-to", &to, &url]].concat(),
        )
    }

    /// Waits until each edge serves `site` with a valid certificate whose serial number is not in
    /// `outdated`. Returns the serial numbers.
    fn has_certificate(&self, site: &str, outdated: &[String]) -> Result<Vec<String>> {
        let url = format!("https://{site}/");
        let serial_on = |host| {
            let edge = self.namespace(host, "edge")?;
            eventually(&format!("h{host} has a new certificate for {site}"), RUN, || {
                let request = ["--connect-to", "::127.0.0.1:", "-w", "%{certs}", &url];
                let output = self.curl(&edge, &request)?.ok()?;
                let serial = output.lines().find(|line| line.starts_with("Serial Number"));
                let serial = serial.context("curl printed no serial number")?.to_owned();
                ensure!(!outdated.contains(&serial), "it still has {serial}");
                Ok(serial)
            })
        };
        [1, 2].into_iter().map(serial_on).collect()
    }
}
