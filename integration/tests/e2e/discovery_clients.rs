//! Prometheus and the `docker` command read the discovery socket, and the requests of
//! caddy-docker-proxy and docker-gen are replayed. Host 3 is a worker.

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Host, Job, Lab, Scenario, docker_client, eventually};
use serde_json::{Value, json};

use crate::discovery::{get, has_running};
use crate::docker::TIMEOUT;
use crate::services::write;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let name = "discovery_clients::see_what_every_host_may_show";
    vec![Scenario::new(name, 3, run).needs(&needs).full_tier()]
}

fn run(lab: &Lab) -> Result<()> {
    let engines = lab.hosts().iter().map(Engine::start).collect::<Result<Vec<_>>>()?;
    lab.form_cluster()?;
    let h1 = lab.host(1);
    h1.overlayd(&["network", "create", "proxy"])?.ok()?;
    let mut ids = Vec::new();
    for engine in &engines {
        engine.has_network("proxy")?;
        ids.push(start(engine, &format!("on-{}", engine.host.name()), "web.example")?);
    }
    // The containers already run when discovery is turned on.
    h1.overlayd(&["network", "update", "proxy", "--discovery"])?.ok()?;
    workers_need_permission(lab)?;

    start(&engines[0], "oversized", &"x".repeat(20_000))?;
    h1.expect_problem("discovery_withheld", true)?;
    has_running(h1, &h1.discovery_socket("proxy"), &NAMES)?;

    prometheus(lab)?;
    replay(h1, &ids[1])?;
    docker_command(h1, &engines[1], &ids[1])
}

/// Starts a web server with an empty page of metrics, and returns its ID. Nothing that is called
/// `hidden` may appear on the socket.
fn start(engine: &Engine<'_>, name: &str, site: &str) -> Result<String> {
    let line = format!(
        "run -d --network proxy --name {name} --expose 81 -l caddy={site} -l prometheus.job=web \
         -l note=hidden -e VIRTUAL_HOST=web.example -e PASSWORD=hidden -v /hidden image sh -c"
    );
    let script = ": >/hidden/metrics; exec httpd -f -p 81 -h /hidden";
    engine.docker(&line.split(' ').chain([script]).collect::<Vec<_>>())
}

fn workers_need_permission(lab: &Lab) -> Result<()> {
    let (h1, h3) = (lab.host(1), lab.host(3));
    let socket = h1.discovery_socket("proxy");
    h3.expect_problem("discovery_labels_ignored", true)?;
    let shown = eventually("it responds", TIMEOUT, || get(h1, &socket, "/containers/on-h3/json"))?;
    ensure!(!shown.to_string().contains("web.example"), "{shown}");

    h1.overlayd(&["cluster", "set", "workers-may=serve,discovery"])?.ok()?;
    h3.expect_problem("discovery_labels_ignored", false)?;
    eventually("the worker's labels appear", TIMEOUT, || {
        let shown = get(h1, &socket, "/containers/on-h3/json")?;
        ensure!(shown["Config"]["Labels"]["caddy"] == "web.example", "{shown}");
        Ok(())
    })
}

fn prometheus(lab: &Lab) -> Result<()> {
    // Lab hosts have no internet access, so the download comes first.
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/prometheus.sh");
    let output = lab.command(program).arg("--version").output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let host = lab.host(1);
    let config = json!({"scrape_configs": [{
        "job_name": "web",
        "scrape_interval": "1s",
        "docker_sd_configs": [{
            "host": url(host),
            "refresh_interval": "5s",
            "filters": [{"name": "label", "values": ["prometheus.job=web"]}],
        }],
    }]});
    let config = write(host, "prometheus.yml", &config.to_string())?;
    let data = host.home().join("metrics").display().to_string();
    let words = [
        program,
        "--config.file",
        &config,
        "--storage.tsdb.path",
        &data,
        "--web.listen-address=127.0.0.1:9090",
    ];
    let sandbox = host.run("proxy", "prometheus", &words)?;
    eventually("Prometheus scrapes a target on each host", TIMEOUT, || {
        let page = sandbox.curl("http://127.0.0.1:9090/api/v1/targets")?;
        let page: Value = serde_json::from_str(&page)?;
        let targets = page["data"]["activeTargets"].as_array().context("no targets")?;
        ensure!(
            targets.len() == 3 && targets.iter().all(|target| target["health"] == "up"),
            "{page}"
        );
        Ok(())
    })
}

/// Checks the fields that caddy-docker-proxy and docker-gen read.
fn replay(host: &Host, id: &str) -> Result<()> {
    let read = |path: &str| get(host, &host.discovery_socket("proxy"), path);
    ensure!(read("/version")?["ApiVersion"] == "1.44");
    ensure!(read("/v1.44/info")?["Swarm"]["LocalNodeState"] == "inactive");
    let list = read("/containers/json?all=1&filters=%7B%22status%22%3A%5B%22running%22%5D%7D")?;
    let listed =
        list.as_array().and_then(|list| list.iter().find(|container| container["Id"] == id));
    let listed = listed.with_context(|| format!("{id} is not in {list}"))?;
    ensure!(listed["Labels"]["caddy"] == "web.example", "{listed}");

    let network = listed["NetworkSettings"]["Networks"]["proxy"]["NetworkID"].as_str();
    let network = network.context("no network ID")?;
    ensure!(read("/networks")?[0]["Id"] == network);
    ensure!(read(&format!("/v1.44/networks/{network}"))?["Name"] == "proxy");

    let shown = read(&format!("/containers/{id}/json"))?;
    ensure!(shown["Config"]["Env"] == json!(["VIRTUAL_HOST=web.example"]), "{shown}");
    ensure!(shown["NetworkSettings"]["Ports"].get("81/tcp").is_some(), "{shown}");
    ensure!(!format!("{list}{shown}").contains("hidden"), "{list}\n{shown}");
    Ok(())
}

/// Runs `ps`, `inspect` and `events` on `host`, for the container `id` of another host's `engine`.
fn docker_command(host: &Host, engine: &Engine<'_>, id: &str) -> Result<()> {
    let docker = |line: &str| -> Result<Job> {
        let mut command = host.command(docker_client());
        command.env("DOCKER_HOST", url(host)).args(line.split(' '));
        host.spawn_command(command)
    };
    let table = docker("ps")?.wait(TIMEOUT)?.ok()?;
    ensure!(NAMES.iter().all(|name| table.contains(name)) && table.contains("81/tcp"), "{table}");
    ensure!(docker("inspect --format {{.Id}} on-h2")?.wait(TIMEOUT)?.ok()?.trim() == id);
    docker("stop on-h2")?.wait(TIMEOUT)?.explains(1, &["not supported"])?;

    // The second and third streams have the filters of caddy-docker-proxy and of docker-gen.
    let streams = [
        docker("events")?,
        docker(
            "events -f scope=swarm -f scope=local -f type=service -f type=container -f type=config -f type=network",
        )?,
        docker(
            "events -f event=start -f event=stop -f event=die -f event=health_status -f event=connect -f event=disconnect",
        )?,
    ];
    // A client does not say when it has subscribed, so the container restarts until all have.
    eventually("every stream reports a restart", TIMEOUT, || {
        engine.docker(&["restart", "-t", "0", id])?;
        for events in streams.iter().map(|job| job.stdout() + &job.stderr()) {
            let has = |action| events.contains(&format!("container {action} {id}"));
            ensure!(has("die") && has("start"), "{events}");
        }
        Ok(())
    })
}

fn url(host: &Host) -> String {
    format!("unix://{}", host.discovery_socket("proxy").display())
}

const NAMES: [&str; 3] = ["on-h1", "on-h2", "on-h3"];
