//! The guide "Deploy from CI", with the commands in its text.

use std::fs;

use anyhow::{Result, bail, ensure};
use integration::recipes::{code_block, read_guide};
use integration::{Finished, Lab, Laptop, Registry, Scenario};

use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::images::NATIVE;
use crate::transcript::check_output;

const REGISTRY: &str = include_str!("../../../../src/programs/registry.py");
/// `me:ovt-s3cret` in Base64.
const AUTH: &str = "bWU6b3Z0LXMzY3JldA==";
const VARIABLES: &str = r#"
unset OVERLAYD_HOST
export DEPLOY_KEY="$(cat deploy_key)" KNOWN_HOSTS="$(cat known_hosts)" DB_PASSWORD=ovt-password
export REGISTRY=127.0.0.1:5000 TAG=latest REGISTRY_USER=me REGISTRY_TOKEN=ovt-s3cret"#;
/// The registry's image has no command.
const OVERRIDE: &str = "services: {web: {command: [sleep, '3600'], stop_signal: SIGKILL}}";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![super::full("the_ci_guide_deploys_a_private_image", 2, deploys)]
}

fn deploys(lab: &Lab) -> Result<()> {
    let guide = read_guide("deploy-from-ci.md")?;
    let scripts = guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let [create_key, deploy] = Vec::from_iter(scripts)[..] else { bail!("expected two scripts") };
    let (mut fleet, laptop) = (Fleet::start(lab)?, Laptop::new(lab)?);
    let operator = lab.directory().join("operator.pub");
    fs::write(&operator, laptop.public_key()?)?;
    for server in &mut fleet.servers {
        server.configure(&format!(
            "AuthorizedKeysFile .ssh/authorized_keys {}",
            operator.display()
        ))?;
    }
    laptop.write(".ssh/config", "Host 192.0.2.2\nProxyJump root@192.0.2.1\n")?;
    laptop.sh(&format!("{create_key}\nrm -r .ssh"))?.ok()?;

    let registry = Registry::new(lab)?;
    let _servers = [registry.serve(lab.host(1))?, registry.serve(lab.host(2))?];
    registry.require_login(AUTH)?;
    registry.publish("v1", &[NATIVE])?;
    laptop.write("registry/login", &format!("Basic {AUTH}"))?;
    let mut command = laptop.command("python3");
    command.args(["-c", REGISTRY, "serve", "registry"]);
    let mut login_server = laptop.spawn_command(command)?;
    login_server.until("a listening registry", RUN, |log| log.find("listening"))?;

    laptop.write("compose.yaml", code_block(&guide, "yaml")?)?;
    laptop.write("compose.override.yaml", OVERRIDE)?;
    let job = |change: &str, flag: &str| -> Result<Finished> {
        let run = laptop.sh(&format!("{VARIABLES}\n{change}\n{} {flag}", deploy.trim_end()))?;
        let unwanted = ["\r", "\x1b", "ovt-s3cret", "ovt-password"];
        let is_printed = |text: &&str| run.stdout.contains(text) || run.stderr.contains(text);
        ensure!(!unwanted.iter().any(is_printed), "{run}");
        Ok(run)
    };
    job(r#"KNOWN_HOSTS="* $(cat deploy_key.pub)""#, "")?.explains(1, &["Host key"])?;
    job("DB_PASSWORD=", "")?.explains(1, &["DB_PASSWORD"])?;
    job("", "--ovt-unknown")?.explains(2, &["--ovt-unknown"])?;
    fleet.has("web", &[0, 0])?;

    check_output(code_block(&guide, "text")?, &job("", "")?)?;
    for host in [1, 2] {
        let seen = fleet.exec(host, "web", "echo $VERSION $(busybox cat /run/secrets/*)")?;
        ensure!(seen == "v1 ovt-password", "{seen}");
    }
    let unchanged = job("", "--dry-run")?;
    ensure!(!unchanged.stderr.contains("not checked"), "{unchanged}");
    unchanged.ok()?;
    registry.publish("v2", &[NATIVE])?;
    job("", "--dry-run")?.explains(0, &["pulls another image"])
}
