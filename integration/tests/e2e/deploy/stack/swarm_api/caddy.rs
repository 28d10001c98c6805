//! Replays the requests of caddy-docker-proxy from its container, and reads the fields that it reads.

use anyhow::{Context, Result, ensure};
use integration::{Lab, eventually};
use serde_json::Value;

use super::{CURL, deploy, exec, start};
use crate::deploy::fleet::RUN;

/// The proxy is on host 1, and the site `web` on host 2. The Swarm socket lists the container of `near`.
const STACK: &str = r#"
services:
  caddy:
    <<: *idle
    environment: [CADDY_INGRESS_NETWORKS=proxy]
    volumes: ["DOCKER:/var/run/docker.sock"]
    networks: [NETWORKS]
    deploy: {<<: *quick, placement: {constraints: [node.hostname == h1]}}
  web:
    <<: *idle
    environment: ["TASK={{.Task.ID}}"]
    networks: [proxy]
    deploy:
      <<: *quick
      placement: {constraints: [node.hostname == h2]}
      labels:
        caddy: "{{.Spec.Name}}.example"
        caddy.reverse_proxy: "{{upstreams 80}}"
  near:
    <<: *idle
    networks: [proxy]
    deploy:
      <<: *quick
      placement: {constraints: [node.hostname == h1]}
      labels: {caddy: near.example, caddy.reverse_proxy: "{{upstreams 80}}"}
networks: {proxy: {external: true}}
"#;

/// The filter `"desired-state":{"running":true}`.
const RUNNING: &str = "%22desired-state%22:%7B%22running%22:true%7D";

pub(super) fn finds_its_sites(lab: &Lab) -> Result<()> {
    let fleet = start(lab, &[])?;
    for (name, networks) in [("one", "proxy"), ("two", "default, proxy")] {
        deploy(&fleet, name, &STACK.replace("NETWORKS]", &format!("{networks}]")))?.ok()?;
        eventually("Caddy finds the site's task", RUN, || replay(lab, name))?;
    }
    let outgrown = STACK.replace("NETWORKS]", "default, proxy]");
    deploy(&fleet, "one", &outgrown)?.explains(1, &["only network proxy", "docker_socket: swarm"])
}

fn replay(lab: &Lab, stack: &str) -> Result<()> {
    let caddy = format!("{stack}_caddy");
    let web = format!("{stack}_web");
    let own = format!("docker ps --no-trunc -qlf label=com.docker.swarm.service.name={caddy}");
    let own = lab.host(1).exec(&["sh", "-c", &own])?;
    let paths = [
        &format!("containers/{}/json", own.trim()),
        "networks",
        "info",
        "configs",
        "containers/json",
        "services",
        &format!("tasks?filters=%7B%22service%22:%7B%22{web}%22:true%7D,{RUNNING}%7D"),
    ];
    // One process sends all requests, because the containers' labels depend on the earlier ones.
    let urls = paths.map(|path| format!("docker/v1.44/{path}")).join(" ");
    let text = exec(lab, 1, &caddy, &format!("{CURL} -f {urls}"))?;
    let documents: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let [own, networks, info, _, containers, services, tasks] = &documents[..] else {
        anyhow::bail!("a request has failed: {text}");
    };
    ensure!(info["Swarm"]["LocalNodeState"] == "active", "{info}");
    let service =
        services.as_array().into_iter().flatten().find(|service| service["Spec"]["Name"] == web);
    let service = service.with_context(|| format!("no {web} in {services}"))?;
    ensure!(service["Spec"]["Labels"]["caddy"] == "{{.Spec.Name}}.example", "{service}");
    ensure!(containers.to_string().contains("near"), "a container is missing: {containers}");
    ensure!(!containers.to_string().contains("upstreams"), "a site is read twice: {containers}");

    let network = own["NetworkSettings"]["Networks"]["proxy"]["NetworkID"].as_str();
    let network = network.with_context(|| format!("no network in {own}"))?;
    let mut listed = networks.as_array().into_iter().flatten();
    ensure!(listed.any(|item| item["Name"] == "proxy" && item["Id"] == network), "{networks}");
    let inspected = exec(lab, 1, &caddy, &format!("{CURL} -f docker/v1.44/networks/{network}"))?;
    let inspected: Value = serde_json::from_str(&inspected)?;
    ensure!(inspected["Name"] == "proxy" && inspected["Id"] == network, "{inspected}");
    let task = &tasks[0];
    let attachment = &task["NetworksAttachments"][0];
    ensure!(task["Status"]["State"] == "running", "{task}");
    ensure!(attachment["Network"]["ID"] == network && attachment["Addresses"][0].is_string());
    let id = exec(lab, 2, &web, "sh -c 'echo $TASK'")?;
    ensure!(task["ID"] == id.trim(), "{id} is not the ID of {task}");
    Ok(())
}
