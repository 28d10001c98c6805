//! After each ordinary change to a stack, the steps that `apply` prints make the running stack
//! match the file.

use anyhow::{Result, ensure};
use integration::{
    COMPOSE, Engine, Feature, Lab, Scenario, docker_client, eventually, fetch_compose,
};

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
    shell(&engine, "docker compose -p shop up -d web")?;

    // The stack moves from plain Compose, then changes its port, and then renames its service.
    for (name, port, closed) in
        [("web", "28081", "28082"), ("web", "28082", "28081"), ("site", "28082", "28081")]
    {
        write(name, port)?;
        let steps = apply()?;
        shell(&engine, &steps)?;
        eventually("only the file's container and port remain", TIMEOUT, || {
            let endpoints = host.json(&["endpoint", "ls"])?;
            let is_alone =
                endpoints[0]["name"] == format!("shop-{name}-1") && endpoints[1].is_null();
            ensure!(is_alone && get(closed).is_err(), "{steps}\n{endpoints}");
            get(port).map(drop)
        })?;
    }
    let steps = apply()?;
    ensure!(steps.is_empty(), "the finished job needs no step: {steps}");
    Ok(())
}

/// Runs a script of `docker` commands in the directory of the Compose file.
fn shell(engine: &Engine<'_>, script: &str) -> Result<()> {
    let docker = r#"docker() { if [ "$1" = compose ]; then shift; "$0" "$@"; else command "$CLIENT" "$@"; fi; }"#;
    let mut command = engine.host.command("sh");
    command.args(["-ec", &format!("{docker}\n{script}"), COMPOSE]);
    command.env("CLIENT", docker_client());
    command.env("DOCKER_HOST", format!("unix://{}", engine.at("docker.sock")));
    command.current_dir(engine.host.home());
    engine.host.spawn_command(command)?.wait(TIMEOUT)?.ok().map(drop)
}
