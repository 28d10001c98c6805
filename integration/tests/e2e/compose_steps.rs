//! After each ordinary change to a stack, the steps that `apply` prints make the running stack
//! match the file.

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Host, Lab, Scenario, eventually, fetch_compose};

use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("compose_steps::the_printed_steps_follow_each_edit", 1, run)
            .full_tier()
            .needs(&needs),
    ]
}

/// The cluster refuses the network `unused`, because it contains the host's address.
const FILE: &str = r#"
services:
  NAME:
    image: image
    command: [httpd, -f, -h, /www]
    stop_grace_period: 0s
    ports: ["PORT:80"]
  job: {image: image, command: [sh, -c, ":"], restart: "no"}
networks:
  unused: {ipam: {config: [{subnet: HOST/24}]}}
"#;

fn run(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let engine = Engine::start(host)?;
    lab.form_cluster()?;
    fetch_compose(lab)?;
    engine.install_client()?;
    let file = host.home().join("compose.yaml");
    let write = |name: &str, port: &str| {
        let text = FILE.replace("HOST", &host.address());
        std::fs::write(&file, text.replace("NAME", name).replace("PORT", port))
    };
    let get = |port: &str| {
        let url = format!("http://{}:{port}/", host.address());
        lab.fabric().exec(&["curl", "-sSf", "-m", "2", &url])
    };
    let apply = || -> Result<String> {
        let done =
            host.overlayd(&["apply", "--prune", "-p", "shop", "-f", &file.to_string_lossy()])?;
        ensure!(done.code == 0 && done.stderr.contains("shop_unused is skipped"), "{done}");
        let steps: Vec<_> = done.stderr.lines().filter(|line| line.starts_with("    ")).collect();
        Ok(steps.join("\n"))
    };
    write("web", "28081")?;
    shell(host, "docker compose -p shop up -d web")?;

    // The stack moves from plain Compose, then changes its port, and then renames its service.
    for (name, port, closed) in
        [("web", "28081", "28082"), ("web", "28082", "28081"), ("site", "28082", "28081")]
    {
        write(name, port)?;
        let steps = apply()?;
        if name == "site" {
            // The manual leaves the container of a renamed service to the user.
            shell(host, "docker compose -p shop rm --stop --force web")?;
        }
        shell(host, &steps)?;
        eventually("only the file's container and port remain", TIMEOUT, || {
            let endpoints = host.json(&["endpoint", "ls"])?;
            let first = endpoints[0]["name"].as_str().unwrap_or_default();
            let is_alone = first.starts_with(&format!("shop-{name}-")) && endpoints[1].is_null();
            ensure!(is_alone && get(closed).is_err(), "{steps}\n{endpoints}");
            get(port).map(drop)
        })?;
    }
    let steps = apply()?;
    ensure!(steps.is_empty(), "an unchanged file needs no step: {steps}");
    Ok(())
}

/// Runs a script of `docker` and `overlayd` commands in the directory of the Compose file.
fn shell(host: &Host, script: &str) -> Result<()> {
    host.spawn_command(host.script(script)?)?.wait(TIMEOUT)?.ok().map(drop)
}
