//! The terminal sessions of the guide "Publish behind a proxy", with the real Traefik.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::Result;
use integration::recipes::code_block;
use integration::{Feature, Lab, Scenario, traefik_binary};

use crate::deploy::fleet::{Fleet, RUN};
use crate::transcript::{IMPORT_IMAGES, steps};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// Imports an image with only the dynamic loader. Traefik is mounted, because Docker copies an
/// image for each container.
const IMPORT_TRAEFIK: &str = r#"
mkdir -p traefik/bin
cp -L --parents "$(ldd /bin/sh | grep -o '/[^ ]*/ld-[^ ]*')" traefik/
tar -C traefik -c . | docker import -c 'EXPOSE 80' \
    -c 'ENTRYPOINT ["/bin/traefik", "--global.checknewversion=false"]' - traefik:v3"#;

pub(super) fn scenarios() -> Vec<Scenario> {
    let programs = [Feature::Docker, Feature::Ssh, Feature::Traefik];
    let scenario = Scenario::new("recipes::traefik::a_site_is_published_as_shown", 2, publish);
    vec![scenario.needs(&[Feature::SERVICES, &programs].concat()).full_tier()]
}

fn publish(lab: &Lab) -> Result<()> {
    let guide = fs::read_to_string(format!("{REPOSITORY}/docs/guides/publish-behind-a-proxy.md"))?;
    let fleet = Fleet::start(lab)?;
    for engine in &fleet.engines {
        engine.host.exec(&["sh", "-c", IMPORT_IMAGES])?;
        engine.host.exec(&["sh", "-ec", IMPORT_TRAEFIK])?;
        // The daemon sees this link as /run/overlayd.
        symlink(engine.host.run_dir(), engine.at("machine/overlayd"))?;
    }
    let h1 = lab.host(1);
    let volumes = format!("volumes: ['{}:/bin/traefik:ro', ", traefik_binary()?.display());
    let stack = code_block(&guide, "yaml")?
        .replace("volumes: [", &volumes)
        .replace("image:", "pull_policy: never\n    image:");
    fs::write(h1.home().join("compose.yaml"), stack)?;
    for step in steps(&guide)? {
        let line = step.command.replace("/run/overlayd", "$OVERLAYD_RUN_DIR");
        step.run(|| {
            let mut command = h1.command("sh");
            command.args(["-c", &line]);
            h1.spawn_command(command)?.wait(RUN)
        })?;
    }
    Ok(())
}
