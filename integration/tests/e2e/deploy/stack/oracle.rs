//! Deploys the files in `oracle/rules` with real Swarm and with overlayd, and compares the
//! containers. Each tool has a host and a Docker daemon of its own.
//!
//! Comments in a file control its test:
//!
//! | Comment | Meaning |
//! |---|---|
//! | `# arguments: TEXT` | Replaces `-c FILE` in the command line, which a shell runs |
//! | `# both: FACT` | Both tools give this fact, which shows that the file exercises its rule |
//! | `# swarm: FACT`, `# overlayd: FACT` | A difference that the migration guide lists |
//! | `# swarm sometimes: FACT` | Swarm gives some of these facts, which differ between its runs |
//! | `# both refuse: TEXT` | Both tools fail, and their errors contain the text |
//! | `# overlayd refuses: TEXT` | Only overlayd fails, as the migration guide says |

mod facts;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use integration::{Engine, Feature, Finished, Lab, Scenario, binary, eventually};

use self::facts::Facts;
use crate::deploy::fleet::{Fleet, RUN};
use crate::deploy::{needs, scenario};
use crate::docker::TIMEOUT;

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/deploy/stack/oracle/rules");

/// The environment of both tools.
const VARIABLES: [(&str, &str); 4] =
    [("SET", "from the shell"), ("EMPTY", ""), ("DOLLARS", "a$b$$c${d}"), ("TWO", "2")];

/// Builds an image that has a default for each setting that a file can override. Its shell stays
/// the first process, because `exec` would drop variables with unusual names.
const IMAGE: &str = r#"
mkdir -p root/bin root/seeded
cp /bin/busybox root/bin/
for program in sh sleep true; do ln -s busybox root/bin/$program; done
echo seed >root/seeded/seed
printf '#!/bin/sh\nsleep 3600\nexit\n' >root/bin/idle
chmod +x root/bin/idle
tar -C root -c . | docker import -c 'ENTRYPOINT ["idle", "image-entrypoint"]' \
    -c 'CMD ["image-command"]' -c 'ENV IN_IMAGE=image' -c 'LABEL in-image=image' \
    -c 'STOPSIGNAL SIGKILL' - ovt-idle:1
docker volume create ovt-external
"#;

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [&needs()[..], &[Feature::CurrentDocker]].concat();
    let group = |name: &str, test| {
        scenario(&format!("stack::swarm_agrees_on_{name}"), 2, test).needs(&needs)
    };
    vec![
        group("common_rules", |lab| compare_group(lab, "common-")).full_tier(),
        group("loading", |lab| compare_group(lab, "load-")).full_tier(),
        group("processes", |lab| compare_group(lab, "process-")).full_tier(),
        group("mounts", |lab| compare_group(lab, "mount-")).full_tier(),
    ]
}

/// Compares the files whose names start with `prefix`, and reports all that fail.
/// `OVERLAYD_SWARM_RULES` replaces the prefix with a comma-separated list of others.
fn compare_group(lab: &Lab, prefix: &str) -> Result<()> {
    let prefixes = std::env::var("OVERLAYD_SWARM_RULES").unwrap_or_else(|_| prefix.into());
    let mut rules = Rule::read_all()?;
    rules.retain(|rule| prefixes.split(',').any(|prefix| rule.name.starts_with(prefix)));
    ensure!(!rules.is_empty(), "no file in {RULES} starts with {prefixes}");

    let fleet = start_fleet(lab)?;
    let (overlayd, swarm) = (&fleet.engines[0], &fleet.engines[1]);
    let mut failures = Vec::new();
    for rule in &rules {
        if let Err(error) = rule.compare(overlayd, swarm) {
            failures.push(format!("{}.yml: {error:#}", rule.name));
        }
    }
    swarm.docker(&["swarm", "leave", "--force"])?;
    let (failed, all) = (failures.len(), rules.len());
    ensure!(failed == 0, "{failed} of {all} files fail:\n{}", failures.join("\n"));
    Ok(())
}

/// Starts overlayd on host 1 and Swarm on host 2, with the same image, files and external objects.
fn start_fleet(lab: &Lab) -> Result<Fleet<'_>> {
    let fleet = Fleet::without_agents(lab, |host| Engine::start_current(host))?;
    for engine in &fleet.engines {
        engine.host.exec(&["sh", "-ec", IMAGE])?;
        engine.host.exec(&["cp", "-r", &format!("{RULES}/."), "."])?;
    }
    lab.form_cluster_of(1)?;
    let swarm = &fleet.engines[1];
    swarm.form_swarm(&[])?;
    swarm.docker(&["secret", "create", "password", "files/password"])?;
    swarm.docker(&["config", "create", "app.conf", "files/app.conf"])?;
    Ok(fleet)
}

/// A stack file that exercises one rule.
struct Rule {
    /// The file's stem, and the stack's name.
    name: String,
    text: String,
}

impl Rule {
    fn read_all() -> Result<Vec<Self>> {
        let mut rules = Vec::new();
        for entry in fs::read_dir(RULES)? {
            let entry = entry?;
            if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".yml") {
                rules.push(Self { name: name.into(), text: fs::read_to_string(entry.path())? });
            }
        }
        rules.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(rules)
    }

    /// The texts of the comments `# KEY: TEXT`.
    fn comments(&self, key: &str) -> Facts {
        let prefix = format!("# {key}: ");
        self.text.lines().filter_map(|line| line.strip_prefix(&prefix)).map(String::from).collect()
    }

    fn compare(&self, overlayd: &Engine<'_>, swarm: &Engine<'_>) -> Result<()> {
        let by_swarm = self.deploy(swarm, Path::new("docker"))?;
        let by_overlayd = self.deploy(overlayd, &binary()?)?;
        if let Some(reason) = self.comments("both refuse").first() {
            by_swarm.explains(1, &[reason])?;
            return by_overlayd.explains(1, &[reason]);
        }
        by_swarm.ok()?;
        self.wait_for_tasks(swarm)?;
        if let Some(reason) = self.comments("overlayd refuses").first() {
            return by_overlayd.explains(1, &[reason]);
        }

        let expected = facts::for_stack(swarm, &self.name)?;
        let stated = &self.comments("both") | &self.comments("swarm");
        let varying = &self.comments("swarm sometimes") & &expected;
        ensure!(!stated.is_empty() || !varying.is_empty(), "no fact is stated of {expected:#?}");
        let missing = &stated - &expected;
        ensure!(missing.is_empty(), "Swarm lacks {missing:#?} in {expected:#?}");

        by_overlayd.ok()?;
        let swarm_only = &self.comments("swarm") | &varying;
        let expected = &(&expected - &swarm_only) | &self.comments("overlayd");
        let found = facts::for_stack(overlayd, &self.name)?;
        let (missing, extra) = (&expected - &found, &found - &expected);
        ensure!(found == expected, "overlayd lacks {missing:#?} and adds {extra:#?}");
        Ok(())
    }

    fn deploy(&self, engine: &Engine<'_>, program: &Path) -> Result<Finished> {
        let name = &self.name;
        let arguments = self.comments("arguments").pop_first();
        let arguments = arguments.unwrap_or_else(|| format!("-c {name}.yml"));
        let script = format!(r#"exec "$0" stack deploy --resolve-image never {arguments} {name}"#);
        let mut command = engine.host.command("sh");
        command.args(["-c", &script]).arg(program);
        command.envs(VARIABLES).env("OVERLAYD_SECRETS_DIR", "files");
        engine.host.spawn_command(command)?.wait(RUN)
    }

    fn wait_for_tasks(&self, swarm: &Engine<'_>) -> Result<()> {
        let counts = ["stack", "services", "--format", "{{.Replicas}}", &self.name];
        let is_complete = |count: &str| {
            count.split_once('/').is_some_and(|(running, all)| running == all && all != "0")
        };
        eventually("Swarm runs every task", TIMEOUT, || {
            ensure!(swarm.docker(&counts)?.lines().all(is_complete));
            Ok(())
        })
        .with_context(|| {
            swarm.docker(&["stack", "ps", "--no-trunc", &self.name]).unwrap_or_default()
        })
    }
}
