//! The guide "Encrypt secrets in the repository", with its commands and its example, on a laptop.
//! Hosts 1 and 2 are managers.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use integration::recipes::code_block;
use integration::{Feature, Finished, Lab, Laptop, Scenario, recipe_program};

use super::fleet::{Fleet, RUN};
use crate::transcript::check_output;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The end of every secret. Shells, YAML and Compose must not interpret it.
const SUFFIX: &str = " $HOME ${x} \"'\\ #=ü\nsecond line\n";
const PROFILE: &str = r#"
export PATH="$HOME/bin:$PATH" SOPS_DISABLE_VERSION_CHECK=1 EDITOR="sh $HOME/bin/editor""#;

pub(super) fn scenarios() -> Vec<Scenario> {
    let needs = [&super::needs()[..], &[Feature::Sops]].concat();
    [
        Scenario::new("recipes::secrets::up_leaves_only_the_services_files", 3, up),
        Scenario::new("recipes::secrets::stack_deploy_also_leaves_releases", 3, stack_deploy),
        Scenario::new("recipes::secrets::only_listed_keys_decrypt", 1, access),
    ]
    .map(|scenario| scenario.needs(&needs).full_tier())
    .into()
}

fn up(lab: &Lab) -> Result<()> {
    let (fleet, checkout) = (start_fleet(lab)?, Checkout::new(lab)?);
    let tokens = deploy_and_change(&fleet, &checkout, "overlayd up", 0)?;

    // The search finds what the guide warns of, and Base64 at each offset.
    let (host, token) = (lab.host(3), random_token()?);
    let leak = "docker create -e KEY=$0 busybox sh
        for prefix in a ab abc; do echo $prefix$0 | base64 >leak-$prefix; done";
    host.exec(&["sh", "-ec", leak, &token])?;
    let found = find_cleartext(lab, &token)?;
    for name in ["config.v2.json", "docker-output", "docker-calls", "leak-a", "leak-ab", "leak-abc"]
    {
        ensure!(found.iter().any(|path| path.ends_with(name)), "no {name} in {found:#?}");
    }

    checkout.sh("overlayd down")?.ok()?;
    tokens.iter().try_for_each(|token| has_copies(&fleet, token, &[], 0))
}

fn stack_deploy(lab: &Lab) -> Result<()> {
    let (fleet, checkout) = (start_fleet(lab)?, Checkout::new(lab)?);
    let [password, old_key, new_key] = deploy_and_change(&fleet, &checkout, "stack deploy", 1)?;

    checkout.sh("rm -r .config/sops; overlayd stack rollback shop")?.ok()?;
    // A rollback keeps the current value of a secret.
    is_delivered(&fleet, "web", "api_key", &new_key)?;
    // Scaling keeps the previous version, and so its secrets.
    for replicas in [2, 3] {
        checkout.sh(&format!("overlayd service scale shop_worker={replicas}"))?.ok()?;
        has_copies(&fleet, &old_key, &[], 1)?;
        has_copies(&fleet, &new_key, &[("web", "api_key")], 2)?;
    }
    checkout.sh("overlayd stack rm shop")?.ok()?;
    [password, old_key, new_key].iter().try_for_each(|token| has_copies(&fleet, token, &[], 0))
}

/// Deploys with the guide's `command`, which saves `releases` each time, and changes the API key.
/// Returns the tokens of the password, the old key and the new key.
fn deploy_and_change(
    fleet: &Fleet<'_>,
    checkout: &Checkout<'_>,
    command: &str,
    releases: usize,
) -> Result<[String; 3]> {
    let [password, old_key, new_key] = [random_token()?, random_token()?, random_token()?];
    let deploy = |key: &str| {
        let deployment = checkout.run_block(command)?;
        if key == new_key {
            check_output(code_block(&checkout.guide, "text")?, &deployment)?;
        }
        deployment.ok()?;
        // The output goes to files that the search covers.
        checkout.sh("overlayd stack ps shop --json; overlayd service ls --json")?.ok()?;
        checkout.laptop.has_no_leftovers()?;
        is_delivered(fleet, "web", "api_key", key)?;
        is_delivered(fleet, "web", "db_password", &password)?;
        is_delivered(fleet, "worker", "db_password", &password)?;
        has_copies(fleet, key, &[("web", "api_key")], releases)?;
        anyhow::Ok([starts(fleet, "web")?, starts(fleet, "worker")?])
    };
    checkout.edit(&password, &old_key)?;
    let first = deploy(&old_key)?;
    checkout.run_block("sops rotate")?.ok()?;
    ensure!(deploy(&old_key)? == first, "a new ciphertext has replaced containers");

    checkout.edit(&password, &new_key)?;
    let [web, worker] = deploy(&new_key)?;
    ensure!(web.is_disjoint(&first[0]) && worker == first[1], "{first:?}, then {web:?} {worker:?}");
    has_copies(fleet, &old_key, &[], releases).context("the old key")?;
    let mounts = [("web", "db_password"), ("worker", "db_password")];
    has_copies(fleet, &password, &mounts, 2 * releases)?;
    Ok([password, old_key, new_key])
}

fn access(lab: &Lab) -> Result<()> {
    let checkout = Checkout::new(lab)?;
    checkout.edit("ovt-password", "ovt-key")?;
    // sops quotes this name in the file.
    checkout.sh(r#"sops set secrets.yaml '["no"]' '"ovt-quoted "'"#)?.ok()?;
    checkout.sh("age-keygen -o ci.key")?.ok()?;
    let ci_job = |script: &str| {
        let key = "XDG_CONFIG_HOME=/nonexistent SOPS_AGE_KEY=$(cat ci.key)";
        let run = checkout.sh(&format!("{key} ./with-secrets secrets.yaml sh -c '{script}'"))?;
        checkout.laptop.has_no_leftovers().map(|()| run)
    };
    ci_job("true")?.explains(128, &["data key"])?;

    checkout.sh(r#"sed -i "/age:/s/$/,$(age-keygen -y ci.key)/" .sops.yaml"#)?.ok()?;
    checkout.run_block("updatekeys")?.ok()?;
    let seen = ci_job("cd $OVERLAYD_SECRETS_DIR; stat -c %a .; cat no api_key")?.ok()?;
    ensure!(seen.starts_with("700\novt-quoted ovt-key"), "{seen}");
    ci_job("exit 3")?.explains(3, &[])?;
    ci_job("kill -INT $PPID")?.explains(1, &[])?;

    checkout.sh("sed -i 's/,.*//' .sops.yaml")?.ok()?;
    checkout.run_block("updatekeys")?.ok()?;
    ci_job("true")?.explains(128, &["data key"])
}

/// A laptop with the example, sops and a key.
struct Checkout<'a> {
    laptop: Laptop<'a>,
    guide: String,
}

impl<'a> Checkout<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        let (laptop, repository) = (Laptop::new(lab)?, Path::new(REPOSITORY));
        laptop.write("bin/editor", r#"printf %s "$OVT_TEXT" >"$1""#)?;
        for name in ["sops", "age-keygen"] {
            fs::copy(recipe_program(name)?, laptop.home().join("bin").join(name))?;
        }
        for file in fs::read_dir(repository.join("deploy/examples/secrets"))? {
            let file = file?;
            fs::copy(file.path(), laptop.home().join(file.file_name()))?;
        }
        let guide = fs::read_to_string(repository.join("docs/guides/encrypt-secrets.md"))?;
        let checkout = Self { laptop, guide };
        checkout.run_block("age-keygen")?.ok()?;
        Ok(checkout)
    }

    fn sh(&self, script: &str) -> Result<Finished> {
        self.laptop.sh(&format!("{PROFILE}\n{script}"))
    }

    /// The guide's shell block that contains `words`.
    fn block(&self, words: &str) -> Result<&str> {
        let mut blocks = self.guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        blocks.find(|block| block.contains(words)).with_context(|| format!("no `{words}` block"))
    }

    fn run_block(&self, words: &str) -> Result<Finished> {
        self.sh(self.block(words)?)
    }

    /// Enters both secrets. They travel in a variable, because the lab records command lines.
    fn edit(&self, password: &str, key: &str) -> Result<()> {
        let quoted = |token: &str| serde_json::to_string(&format!("{token}{SUFFIX}"));
        let text = code_block(&self.guide, "yaml")?
            .replace("\"PASSWORD\"", &quoted(password)?)
            .replace("\"KEY\"", &quoted(key)?);
        let mut command = self.laptop.command("sh");
        command.args(["-ec", &format!("{PROFILE}\n{}", self.block("sops edit")?)]);
        command.env("OVT_TEXT", text);
        self.laptop.spawn_command(command)?.wait(RUN)?.ok().map(drop)
    }
}

/// Starts hosts that have the example's image, and record the arguments and variables of `docker`.
fn start_fleet(lab: &Lab) -> Result<Fleet<'_>> {
    let fleet = Fleet::start(lab)?;
    for (number, engine) in (1..).zip(&fleet.engines) {
        engine.docker(&["tag", "image", "busybox"])?;
        fleet.intercept_docker(number, r#"{ echo "$@"; env; } >>"$HOME/docker-calls""#)?;
    }
    Ok(fleet)
}

/// The part of a secret that the search looks for. No quoting changes it.
fn random_token() -> Result<String> {
    Ok(format!("ovt-{}", fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim()))
}

/// Formats each container of a service, including its standbys.
fn inspect(fleet: &Fleet<'_>, service: &str, format: &str) -> Result<BTreeSet<String>> {
    let hosts = fleet.engines.iter().zip(fleet.containers(service)?);
    let containers = hosts.flat_map(|(engine, ids)| ids.into_iter().map(move |id| (engine, id)));
    containers.map(|(engine, id)| engine.docker(&["inspect", "--format", format, &id])).collect()
}

fn starts(fleet: &Fleet<'_>, service: &str) -> Result<BTreeSet<String>> {
    inspect(fleet, service, "{{.Id}} {{.State.StartedAt}}")
}

/// Requires that every running container of a service reads exactly this secret.
fn is_delivered(fleet: &Fleet<'_>, service: &str, name: &str, token: &str) -> Result<()> {
    let script = "for id in $(docker ps -qf label=com.docker.compose.service=$0); do
        docker exec $id busybox cat /run/secrets/$1; done";
    let mut seen = String::new();
    for host in fleet.lab.hosts() {
        let output = host.command("sh").args(["-ec", script, service, name]).output()?;
        seen += str::from_utf8(&output.stdout)?;
    }
    let replicas = if service == "web" { 2 } else { 1 };
    ensure!(seen == format!("{token}{SUFFIX}").repeat(replicas), "{name} of {service}: {seen:?}");
    Ok(())
}

/// Requires that the only copies of a token are the `mounts`, given as service and secret, and a
/// number of releases on each manager.
fn has_copies(
    fleet: &Fleet<'_>,
    token: &str,
    mounts: &[(&str, &str)],
    releases: usize,
) -> Result<()> {
    let mut mounted = BTreeSet::new();
    for (service, name) in mounts {
        let source = r#"{{range .Mounts}}{{if eq .Destination "/run/secrets/NAME"}}{{.Source}}{{end}}{{end}}"#;
        let sources = inspect(fleet, service, &source.replace("NAME", name))?;
        mounted.extend(sources.into_iter().map(PathBuf::from));
    }
    let (saved, others): (BTreeSet<_>, _) = find_cleartext(fleet.lab, token)?
        .into_iter()
        .partition(|path| path.parent().is_some_and(|parent| parent.ends_with("shop/releases")));
    ensure!(others == mounted, "the cleartext is in {others:#?}, not in {mounted:#?}");
    let states = [1, 2].map(|manager| fleet.lab.host(manager).state_directory());
    let counts = states.map(|state| saved.iter().filter(|path| path.starts_with(&state)).count());
    ensure!(counts == [releases; 2] && saved.len() == 2 * releases, "releases: {saved:#?}");
    Ok(())
}

/// Searches the files and processes of the hosts, and the laptop's home. The files include the logs
/// of agents, Docker and sshd, and the output of all commands so far.
fn find_cleartext(lab: &Lab, token: &str) -> Result<BTreeSet<PathBuf>> {
    let dump = "for id in $(docker ps -aq); do docker inspect $id; docker logs $id; done \
        >>docker-output 2>&1";
    let mut searches = vec![(lab.fabric().command("bash"), "laptop")];
    for host in lab.hosts() {
        host.exec(&["sh", "-ec", dump])?;
        searches.push((host.command("bash"), host.name()));
    }
    let mut found = BTreeSet::new();
    for (mut command, machine) in searches {
        command.arg(Path::new(REPOSITORY).join("integration/src/programs/find-cleartext.sh"));
        command.args([machine, "ssh-key"].map(|name| lab.directory().join(name)));
        let output = command.env("OVT_VALUE", token).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        found.extend(str::from_utf8(&output.stdout)?.lines().map(PathBuf::from));
    }
    Ok(found)
}
