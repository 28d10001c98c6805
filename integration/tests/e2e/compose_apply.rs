//! A file that works under plain Compose also works after `overlayd apply` and
//! `docker compose up`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use integration::{COMPOSE, Engine, Feature, Finished, Lab, Scenario, eventually, fetch_compose};

use crate::docker::TIMEOUT;
use crate::stacks::at_once;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::SERVICES, &[Feature::Docker]].concat();
    vec![
        Scenario::new("compose_apply::compose_runs_the_applied_file", 2, run)
            .full_tier()
            .needs(&needs),
    ]
}

/// `first` has an automatic address and starts before the services with static ones.
const FILE: &str = r#"
x-server: &server
  image: image
  command: [httpd, -f, -h, /www]
  stop_grace_period: 0s
services:
  first:
    <<: *server
    command: [sh, -c, "sleep 1; : >/state/ready; exec httpd -f -h /www"]
    healthcheck: {test: [CMD, test, -e, /state/ready], interval: 300ms, retries: 100}
    volumes: ["./state:/state"]
    deploy: {replicas: 1}
  db:
    <<: *server
    command: [sh, -c, "test -e /state/ready && exec httpd -f -h /www"]
    volumes: ["./state:/state:ro"]
    depends_on: {first: {condition: service_healthy}}
    networks: {default: {ipv4_address: 172.29.6.2}}
  far:
    <<: *server
    profiles: [far]
    networks: {default: {ipv4_address: 172.29.6.3}}
  vpn:
    <<: *server
    command: [sleep, "600"]
    ports: ["28081:80"]
  app: {<<: *server, network_mode: "service:vpn"}
  offline: {<<: *server, network_mode: none}
  store: {<<: *server, volumes: ["./data:/data"]}
  sick:
    <<: *server
    healthcheck: {test: [CMD, sh, -c, "echo s3cret; exit 1"], interval: 1s, retries: 1}
networks:
  default: {ipam: {config: [{subnet: 172.29.6.0/24}]}}
"#;

/// The applied project, running on the first engine.
struct Project<'a> {
    lab: &'a Lab,
    engines: Vec<Engine<'a>>,
    directory: PathBuf,
    /// The standard output and standard error of `apply`.
    printed: String,
}

fn run(lab: &Lab) -> Result<()> {
    let project = Project::start(lab)?;
    static_addresses(&project)?;
    sidecars(&project)?;
    bind_mounts(&project)?;
    masked_health_check(&project)?;
    override_file(&project)
}

impl<'a> Project<'a> {
    fn start(lab: &'a Lab) -> Result<Self> {
        let engines = at_once(lab.hosts(), Engine::start)?;
        lab.form_cluster()?;
        fetch_compose(lab)?;
        // The space tests the quoting of the printed command.
        let directory = lab.host(1).home().join("my shop");
        std::fs::create_dir_all(&directory)?;
        let file = directory.join("compose.yaml");
        std::fs::write(&file, FILE)?;
        let applied =
            lab.host(1).overlayd(&["apply", "-p", "shop", "-f", &file.to_string_lossy()])?;
        ensure!(applied.code == 0, "{applied:?}");
        let project = Self { lab, engines, directory, printed: applied.stdout + &applied.stderr };
        for engine in &project.engines {
            engine.has_network("shop_default")?;
        }
        let rollout = format!("    overlayd rollout -f '{}' -p shop app db first ", file.display());
        ensure!(project.printed.contains(&rollout), "{}", project.printed);
        project.shell(0, "docker compose -p shop up -d")?;
        Ok(project)
    }

    /// Runs a `docker compose` command line in the project's directory.
    fn shell(&self, engine: usize, line: &str) -> Result<()> {
        let engine = &self.engines[engine];
        let mut command = engine.host.command("sh");
        command.args(["-c", &format!("docker() {{ shift; \"$0\" \"$@\"; }}; {line}"), COMPOSE]);
        command.env("DOCKER_HOST", format!("unix://{}", engine.at("docker.sock")));
        command.current_dir(&self.directory);
        engine.host.spawn_command(command)?.wait(TIMEOUT)?.ok().map(drop)
    }

    /// Runs `overlayd` in the project's directory.
    fn overlayd(&self, args: &[&str]) -> Result<Finished> {
        let host = self.lab.host(1);
        let mut command = host.command(integration::binary()?);
        command.args(args);
        command.current_dir(&self.directory);
        host.spawn_command(command)?.wait(TIMEOUT)
    }

    fn inspect(&self, engine: usize, service: &str, field: &str) -> Result<String> {
        let (container, format) = (format!("shop-{service}-1"), format!("{{{{{field}}}}}"));
        self.engines[engine].docker(&["inspect", "--format", &format, &container])
    }

    fn problems(&self) -> Result<String> {
        Ok(self.lab.host(1).json(&["status"])?["problems"].to_string())
    }
}

/// A static address is not allocated to a VIP or to a container that starts earlier. Another host
/// can use a static address from the first host's range.
fn static_addresses(project: &Project<'_>) -> Result<()> {
    project.shell(1, "docker compose -p shop up -d --no-deps far")?;
    for (engine, service, expected) in [(0, "db", "172.29.6.2"), (1, "far", "172.29.6.3")] {
        let field = ".NetworkSettings.Networks.shop_default.IPAddress";
        let address = project.inspect(engine, service, field)?;
        ensure!(address == expected, "{service} has {address}");
    }
    Ok(())
}

fn sidecars(project: &Project<'_>) -> Result<()> {
    ensure!(project.inspect(0, "offline", ".State.Running")? == "true");
    // `depends_on` holds among the listed services: `db` exits if it starts before `first` is
    // healthy.
    ensure!(project.inspect(0, "db", ".State.Running")? == "true", "db did not wait");
    let url = format!("http://{}:28081/", project.lab.host(1).address());
    eventually("the sidecar responds on its owner's port", TIMEOUT, || {
        project.lab.fabric().exec(&["curl", "-sSf", "-m", "2", &url]).map(drop)
    })
}

fn bind_mounts(project: &Project<'_>) -> Result<()> {
    ensure!(project.printed.contains("writable bind mount in store:"), "{}", project.printed);
    ensure!(!project.problems()?.contains("service_split_data"));
    project.shell(1, "docker compose -p shop up -d --no-deps store")?;
    eventually("status reports the two data sets", TIMEOUT, || {
        let problems = project.problems()?;
        ensure!(
            problems.contains("service_split_data") && problems.contains("shop_store"),
            "{problems}"
        );
        Ok(())
    })
}

/// A secret in a health check's command is masked, also in the check's output and on other hosts.
fn masked_health_check(project: &Project<'_>) -> Result<()> {
    ensure!(!project.printed.contains("s3cret"), "{}", project.printed);
    let inspect = || project.lab.host(2).overlayd(&["service", "inspect", "shop_sick"])?.ok();
    eventually("the check's output is shown", TIMEOUT, || {
        let text = inspect()?;
        ensure!(text.contains("status 1: ***") && !text.contains("s3cret"), "{text}");
        Ok(())
    })
}

/// An override file restricts the port to loopback. `diff -f` reports that it skips the override
/// file, and `apply` without `-f` reads it.
fn override_file(project: &Project<'_>) -> Result<()> {
    let restricted = "services: {vpn: {ports: !override ['127.0.0.1:28081:80']}}";
    std::fs::write(project.directory.join("compose.override.yaml"), restricted)?;
    let skipped = project.overlayd(&["diff", "-p", "shop", "-f", "compose.yaml"])?;
    ensure!(skipped.code == 0 && skipped.stderr.contains("compose.override.yaml"), "{skipped:?}");

    // The running container has the port on all addresses, which must not block the change.
    let applied = project.overlayd(&["apply", "-p", "shop"])?;
    ensure!(applied.code == 0 && applied.stderr.contains("keep their old ports"), "{applied:?}");
    project.shell(0, "docker compose -p shop up -d --no-deps vpn app")?;
    eventually("the port responds on loopback only", TIMEOUT, || {
        for host in project.lab.hosts() {
            let url = format!("http://{}:28081/", host.address());
            ensure!(project.lab.fabric().exec(&["curl", "-sSf", "-m", "1", &url]).is_err());
            host.exec(&["curl", "-sSf", "-m", "2", "http://127.0.0.1:28081/"])?;
        }
        Ok(())
    })
}
