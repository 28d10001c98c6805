//! Data that released binaries wrote: the fixtures in `tests/data`, running endpoints, and damaged
//! state files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Finished, Host, Lab, Namespace, Release, Scenario, eventually,
    eventually_empty, fetch_compose,
};
use serde_json::{Value, json};

use crate::discovery::get;
use crate::names::SERVER;
use crate::restored::problem;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let with_docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("migration::data_of_c01ca53_opens_whole", 2, |lab| {
            opens_whole(lab, "c01ca53", Archive::Original)
        }),
        Scenario::new("migration::data_of_109a418_opens_whole", 2, |lab| {
            opens_whole(lab, "109a418", Archive::Original)
        }),
        Scenario::new("migration::data_of_6f949a0a_opens_whole", 2, |lab| {
            opens_whole(lab, "6f949a0a", Archive::Original)
        }),
        Scenario::new("migration::data_of_033f7ad9_opens_whole", 2, |lab| {
            opens_whole(lab, "033f7ad9", Archive::Original)
        }),
        Scenario::new("migration::data_of_d38cd084_opens_whole", 2, |lab| {
            opens_whole(lab, "d38cd084", Archive::Original)
        }),
        Scenario::new("migration::data_of_c01ca53_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "c01ca53", Archive::Upgraded)
        }),
        Scenario::new("migration::data_of_109a418_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "109a418", Archive::Upgraded)
        }),
        Scenario::new("migration::data_of_6f949a0a_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "6f949a0a", Archive::Upgraded)
        }),
        Scenario::new("migration::data_of_033f7ad9_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "033f7ad9", Archive::Upgraded)
        }),
        Scenario::new("migration::data_of_d38cd084_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "d38cd084", Archive::Upgraded)
        }),
        Scenario::new("migration::data_of_4d9c86c2_opens_whole", 2, |lab| {
            opens_whole(lab, "4d9c86c2", Archive::Original)?;
            has_shared_state(lab)
        })
        .needs(&with_docker),
        Scenario::new("migration::backup_of_4d9c86c2_is_restored_whole", 2, backup_with_releases)
            .needs(&with_docker),
        Scenario::new("migration::backup_of_format_1_is_restored_whole", 2, backup_of_a_worker),
        Scenario::new("migration::home_directory_of_d38cd084_keeps_its_release", 1, home_directory)
            .needs(&with_docker),
        Scenario::new("migration::running_endpoints_are_adopted", 2, running_endpoints)
            .full_tier()
            .needs(&with_docker)
            .needs_release(Release::Previous),
        Scenario::new("migration::the_previous_release_reads_local_state", 1, rollback)
            .needs_release(Release::Previous),
        Scenario::new("migration::damaged_local_state_is_never_silent", 1, damaged_local_state),
    ]
}

/// Checks everything that `generate.sh` stores at the fixture's protocol level.
fn opens_whole(lab: &Lab, commit: &str, archive: Archive) -> Result<()> {
    let cluster = ReleasedCluster::open(lab, commit, archive)?;
    if commit == "c01ca53" {
        works_without_settings(lab, &cluster)?;
    } else {
        keeps_encryption(lab, &cluster)?;
    }
    if cluster.stored_level >= Some(4) {
        keeps_lists(lab, &cluster)?;
    }
    applies_unchanged(lab.host(1))?;
    keeps_creators(lab)?;
    raises_the_level(lab, &cluster)
}

/// The stack that `generate.sh` applies.
const SHOP: &str = "name: shop
services:
  web: {networks: [app], ports: ['8080:80']}
  db:
    networks: [back]
    deploy: {replicas: 1, endpoint_mode: dnsrr}
    x-overlayd: {healthcheck: {tcp: 5432}}
networks: {app: {external: true}, back: {}}
";

/// The stack still owns its network. It also does if the stored name is the key in lower case.
fn applies_unchanged(manager: &Host) -> Result<()> {
    run_with_stack(manager, "diff", SHOP)?.prints(&["Nothing to change"])?;
    run_with_stack(manager, "apply", SHOP)?.prints(&["Nothing to change"])?;

    let with_capital = SHOP.replace("back", "Back");
    run_with_stack(manager, "apply", &with_capital)?.prints(&["~ network shop_back"])?;
    let diff = run_with_stack(manager, "diff", &with_capital)?;
    ensure!(diff.stderr.contains("set `name: shop_back`"), "{diff}");
    diff.prints(&["Nothing to change"])
}

fn run_with_stack(manager: &Host, command: &str, stack: &str) -> Result<Finished> {
    fs::write(manager.home().join("shop.yaml"), stack)?;
    manager.overlayd(&[command, "--prune", "-f", "shop.yaml"])
}

/// The worker may change the network that it has created, and no other.
fn keeps_creators(lab: &Lab) -> Result<()> {
    let worker = lab.host(2);
    let update = |network| worker.overlayd(&["network", "update", network, "--ipv4-only-dns"]);
    update("internal")?.ok()?;
    ensure!(worker.json(&["network", "inspect", "internal"])?["ipv4_only_dns"] == true);
    update("app")?.explains(1, &["only what it created"])
}

/// The data has `local.redb`, a reserved network name, and no cluster settings.
fn works_without_settings(lab: &Lab, cluster: &ReleasedCluster) -> Result<()> {
    let (manager, worker) = (lab.host(1), lab.host(2));
    ensure!(manager.data_dir().join("local.redb.migrated").exists(), "no copy was kept");

    // The stack's network has another project label, which the first `apply` replaces in place.
    run_with_stack(manager, "apply", SHOP)?.prints(&["~ network shop_back", "overlayd.project"])?;

    // The network name `host` is ambiguous, and the error names the network's id.
    let id = cluster.id("network", "host")?;
    let by_id = format!("overlayd run --network {id}");
    for flags in [&[][..], &["--name", "old"]] {
        let args = [&["run", "--network", "host"], flags, &["--", "true"]].concat();
        manager.overlayd(&args)?.explains(125, &["ambiguous", &by_id])?;
    }
    let links = manager.overlayd(&["run", "--network", id, "--", "ip", "-br", "addr"])?.ok()?;
    ensure!(links.contains("eth0") && !links.contains(&manager.address()), "{links}");
    ensure!(notices(manager)?.contains(&by_id), "status does not name the id");
    let file = format!(
        "{{name: old, services: {{s: {{networks: [n]}}}}, networks: {{n: {{external: true, name: {id}}}}}}}"
    );
    fs::write(manager.home().join("old.yaml"), file)?;
    manager.overlayd(&["apply", "-f", "old.yaml"])?.ok()?;

    // The release had no settings: workers get the defaults, and the suggested commands restore
    // what they could do.
    ensure!(worker.json(&["status"])?["workers_may"] == "networks=32,serve");
    let web = cluster.namespace("web1")?;
    ensure!(resolve(web, "api.example").is_err(), "a worker's dotted name resolves on h1");
    run_suggested(manager, &notices(manager)?)?;
    eventually("the dotted name resolves", TIMEOUT, || resolve(web, "api.example"))?;
    let file =
        "{name: blog, services: {wiki: {networks: [app]}}, networks: {app: {external: true}}}";
    fs::write(worker.home().join("blog.yaml"), file)?;
    let apply = || worker.overlayd(&["apply", "-f", "blog.yaml"]);
    run_suggested(manager, &apply()?.fails(1)?)?;
    eventually("the worker may apply", TIMEOUT, || apply()?.ok()).map(drop)
}

/// The stored lists are enforced, and the discovery socket is served.
fn keeps_lists(lab: &Lab, cluster: &ReleasedCluster) -> Result<()> {
    let (h1, h2, web) = (lab.host(1), lab.host(2), cluster.namespace("web1")?);
    let serve = |mut command: Command| {
        command.args(&SERVER[1..]).current_dir(h1.home());
        h1.spawn_command(command)
    };
    let _servers = [serve(web.command(SERVER[0]))?, serve(lab.fabric().command(SERVER[0]))?];
    let published = format!("{}:8081", h1.address());
    eventually("what the lists allow works", TIMEOUT, || {
        fetch(lab.fabric(), &published)?;
        fetch(web, lab.outside())?;
        fetch(h2.namespace(), lab.router())
    })?;
    ensure!(fetch(h2.namespace(), &published).is_err(), "`sources` is lost");
    ensure!(fetch(web, lab.router()).is_err(), "`allow_to` is lost");
    eventually("the socket shows the endpoint's label", TIMEOUT, || {
        let shown = get(h1, &h1.discovery_socket("app"), "/containers/web1/json")?;
        ensure!(shown["Config"]["Labels"]["version"] == "1", "{shown}");
        Ok(())
    })
}

/// A stored level below 6 counts as 6. Raising it keeps a deployed stack's records.
fn raises_the_level(lab: &Lab, cluster: &ReleasedCluster) -> Result<()> {
    let manager = lab.host(1);
    lab.converged()?;
    let raised = manager.overlayd(&["cluster", "raise-level"])?;
    if let Some(project) = cluster.listing.get("project") {
        ensure_contains(&deployed_project(manager)?, project, "project")?;
    }
    raised.prints(&["from 6 to "])
}

/// Host 1 has lost its disk. The backup has format 2.
fn backup_with_releases(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let mut cluster = ReleasedCluster::unpack(lab, "4d9c86c2", Archive::Original)?;
    h1.exec(&["sh", "-c", "rm -r $OVERLAYD_DATA_DIR $OVERLAYD_DATA_DIR-shared"])?;
    // A backup omits the running sandboxes.
    remove_fields(&mut cluster.listing["endpoint"], &LOCAL_ENDPOINT_FIELDS);

    let backup = fixture("4d9c86c2.backup");
    h1.overlayd(&["restore", &backup.to_string_lossy()])?.ok()?;
    h1.start_agent(&[])?;
    cluster.compare(h1)?;
    h2.start_agent(&[])?;
    lab.all_alive()?;
    h1.expect_problem("waiting_for_peer", false)?;
    has_shared_state(lab)
}

/// Host 2 has lost its disk. The backup has format 1.
fn backup_of_a_worker(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let cluster = ReleasedCluster::unpack(lab, "4d9c86c2", Archive::Original)?;
    fs::remove_dir_all(h2.data_dir())?;

    let backup = fixture("4d9c86c2.worker.backup");
    h2.overlayd(&["restore", &backup.to_string_lossy()])?.ok()?;
    h2.start_agent(&[])?;
    cluster.compare(h2)?;
    h1.start_agent(&[])?;
    lab.all_alive()?;
    h2.expect_problem("waiting_for_peer", false)
}

/// Checks the secret, the config, the saved release and the job key that `generate.sh` stores.
fn has_shared_state(lab: &Lab) -> Result<()> {
    let h1 = lab.host(1);
    h1.stop_agent()?;
    let _engine = start_docker(lab)?;
    h1.start_agent(&[])?;
    let secrets =
        h1.overlayd(&["secret", "ls", "-f", "label=tier=db", "--format", "{{.Name}}"])?.ok()?;
    ensure!(secrets.trim() == "password", "{secrets}");
    h1.overlayd(&["config", "inspect", "site"])?.prints(&[r#""Data": "bGlzdGVuIDgwCg==""#])?;
    let releases = h1.json(&["stack", "history", "deployed"])?;
    let expected = json!([{"number": 1, "author": "root@h1", "managers": ["h1"]}]);
    ensure_contains(&releases, &expected, "releases")?;
    let job_keys = fs::read_to_string(h1.state_directory().join("deployed/jobs/keys"))?;
    ensure!(job_keys.lines().count() == 1, "{job_keys}");
    Ok(())
}

/// The release moves to the shared directory at its owner's next command, and the files that
/// containers mount stay until the stack is removed.
fn home_directory(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    extract(lab, "d38cd084.home.tar.xz")?;
    let files_at_home = |part: &str| {
        host.exec(&["find", ".local", "-type", "f", "-path", &format!("*/shop/{part}/*")])
    };
    let mounted = files_at_home("files")?;
    let release = files_at_home("releases")?;
    ensure!(!mounted.is_empty() && !release.is_empty(), "nothing can move");
    let _engine = start_docker(lab)?;
    host.start_agent(&[])?;
    let colleague = host.home().join("colleague");
    fs::create_dir(&colleague)?;
    let run_with_home = |home: &Path, line: &str| {
        let mut command = host.command(integration::binary()?);
        command.args(line.split(' ')).env("HOME", home);
        host.spawn_command(command)?.wait(TIMEOUT)
    };
    let has_release = |home: &Path| {
        let releases = run_with_home(home, "stack history shop --json")?.ok()?;
        let expected = json!([{"number": 1, "managers": ["h1"]}]);
        ensure_contains(&serde_json::from_str(&releases)?, &expected, "releases")
    };
    run_with_home(&colleague, "stack rollback shop --to 1")?
        .explains(1, &["the user who deployed it"])?;

    // One of two different copies is damaged, so the original stays.
    let digest = Path::new(release.trim()).file_name().context("a release has a name")?;
    let releases = host.state_directory().join("shop/releases");
    fs::create_dir_all(&releases)?;
    fs::write(releases.join(digest), "damaged")?;
    has_release(&host.home())?;
    ensure!(files_at_home("releases")? == release, "the only intact copy is gone");
    fs::remove_file(releases.join(digest))?;

    has_release(&host.home())?;
    ensure!(files_at_home("releases")?.is_empty(), "the release has not moved");
    ensure!(files_at_home("files")? == mounted, "a mounted file has moved");
    has_release(&colleague)?;
    host.overlayd(&["stack", "rm", "shop"])?.ok()?;
    ensure!(files_at_home("files")?.is_empty(), "the stack's files outlast it");
    Ok(())
}

/// Gives host 1 Docker. Without it, the commands that read saved files treat a host as unreachable.
fn start_docker(lab: &Lab) -> Result<Engine<'_>> {
    fetch_compose(lab)?;
    let engine = Engine::start(lab.host(1))?;
    engine.install_client()?;
    Ok(engine)
}

fn deployed_project(host: &Host) -> Result<Value> {
    get(host, &host.run_dir().join("api.sock"), "/v1/projects/deployed")
}

/// The encrypted network, its policy and the cluster's default still apply.
fn keeps_encryption(lab: &Lab, cluster: &ReleasedCluster) -> Result<()> {
    let (h1, vault) = (lab.host(1), cluster.namespace("vault")?);
    let mut server = vault.command(SERVER[0]);
    server.args(&SERVER[1..]).current_dir(h1.home());
    let _server = h1.spawn_command(server)?;
    let reader = cluster.namespace("reader")?;
    eventually("the encrypted network carries traffic", TIMEOUT, || {
        fetch(reader, &resolve(reader, "vault")?)
    })?;
    h1.overlayd(&["policy", "test", "reader", "vault:81"])?.fails(1)?;
    ensure!(h1.json(&["network", "create", "new"])?["encrypted"] == true, "the setting is lost");
    Ok(())
}

/// A release's data directories in `tests/data`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Archive {
    /// As the release wrote them.
    Original,
    /// After one start of 4d9c86c2, at the same protocol level.
    Upgraded,
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)
}

fn extract(lab: &Lab, archive: &str) -> Result<()> {
    let mut tar = lab.command("tar");
    tar.arg("-xf").arg(fixture(archive)).current_dir(lab.directory());
    ensure!(tar.status()?.success(), "cannot unpack {archive}");
    Ok(())
}

/// The cluster of `tests/data`, running the binary under test.
struct ReleasedCluster {
    /// The release's output for each list command.
    listing: Value,
    /// The protocol level, if the release listed one.
    stored_level: Option<u64>,
    /// The namespaces of the endpoints that were attached by path.
    namespaces: Vec<(&'static str, Namespace)>,
}

impl ReleasedCluster {
    fn unpack(lab: &Lab, commit: &str, archive: Archive) -> Result<Self> {
        let file = match archive {
            Archive::Original => format!("{commit}.tar.xz"),
            Archive::Upgraded => format!("{commit}-4d9c86c2.tar.xz"),
        };
        extract(lab, &file)?;
        // The listing has paths below the directory that generate.sh used.
        let listing = fs::read_to_string(fixture(&format!("{commit}.json")))?
            .replace("/run/ovt", &lab.directory().to_string_lossy());
        let mut listing: Value = serde_json::from_str(&listing)?;
        if archive == Archive::Upgraded {
            remove_exited_endpoints(&mut listing)?;
        }
        let cluster = listing["status"]["cluster"].as_object_mut().context("no cluster")?;
        let stored_level = cluster.remove("level").and_then(|level| level.as_u64());
        Ok(Self { listing, stored_level, namespaces: Vec::new() })
    }

    /// Compares each host's data with the listing, then starts both hosts and checks the names and
    /// ports that all releases have.
    fn open(lab: &Lab, commit: &str, archive: Archive) -> Result<Self> {
        let mut cluster = Self::unpack(lab, commit, archive)?;
        cluster.mount_sandboxes(lab)?;

        // Start the hosts one at a time, so that neither can get records from the other. A host
        // writes nothing until it has reached a peer after booting, so the endpoints whose
        // processes are gone are still listed.
        let (h1, h2) = (lab.host(1), lab.host(2));
        h2.start_agent(&[])?;
        cluster.compare(h2)?;
        h2.stop_agent()?;
        h1.start_agent(&[])?;
        cluster.compare(h1)?;
        h2.start_agent(&[])?;
        lab.all_alive()?;
        for host in [h1, h2] {
            eventually(&format!("{} may write again", host.name()), TIMEOUT, || {
                let waiting = problem(host, "waiting_for_peer")?;
                ensure!(waiting.is_none(), "{waiting:?}");
                Ok(())
            })?;
        }

        let mut server = cluster.namespace("web1")?.command(SERVER[0]);
        server.args(&SERVER[1..]).current_dir(h1.home());
        let _server = h1.spawn_command(server)?;
        let client = cluster.namespace("client")?;
        for name in ["web1", "www", "web"] {
            eventually(&format!("{name} serves"), TIMEOUT, || {
                fetch(client, &resolve(client, name)?)
            })?;
        }
        for port in [format!("{}:8081", h1.address()), format!("{}:8080", h2.address())] {
            eventually(&format!("{port} is published"), TIMEOUT, || fetch(lab.fabric(), &port))?;
        }
        Ok(cluster)
    }

    /// Provides a namespace at each stored path, and mounts it in the run directory as the release
    /// had it.
    fn mount_sandboxes(&mut self, lab: &Lab) -> Result<()> {
        let attached = [
            (1, "web1", "name", "web1"),
            (1, "vault", "name", "vault"),
            (2, "reader", "name", "reader"),
            (2, "dotted", "name", "api.example"),
            (2, "client", "aliases", "client"),
        ];
        for (number, file, field, value) in attached {
            let mut endpoints = self.listing["endpoint"].as_array().into_iter().flatten();
            let is_it = |one: &&Value| one[field] == value || one[field][0] == value;
            let Some(id) = endpoints.find(is_it).and_then(|one| one["id"].as_str()) else {
                continue;
            };
            let (host, namespace) = (lab.host(number), lab.namespace(file)?);
            symlink(namespace.path(), host.home().join(format!("{file}.netns")))?;
            let mounts = host.run_dir().join("netns");
            fs::create_dir_all(&mounts)?;
            let mount = mounts.join(format!("sb-{}", &id[..8]));
            fs::write(&mount, "")?;
            let mut bind = lab.command("mount");
            ensure!(bind.arg("--bind").arg(namespace.path()).arg(mount).status()?.success());
            self.namespaces.push((file, namespace));
        }
        Ok(())
    }

    fn compare(&self, host: &Host) -> Result<()> {
        for (command, listed) in self.listing.as_object().context("not an object")? {
            let mut listed = listed.clone();
            let found = match command.as_str() {
                "status" => host.json(&["status"])?,
                "project" => deployed_project(host)?,
                _ => host.json(&[command, "ls"])?,
            };
            // The listing comes from h1.
            if command == "endpoint" && host.name() != "h1" {
                remove_fields(&mut listed, &LOCAL_ENDPOINT_FIELDS);
            }
            ensure_contains(&found, &listed, &format!("{}: {command}", host.name()))?;
        }
        Ok(())
    }

    fn id(&self, command: &str, name: &str) -> Result<&str> {
        let mut items = self.listing[command].as_array().into_iter().flatten();
        let id = items.find(|item| item["name"] == name).and_then(|item| item["id"].as_str());
        id.with_context(|| format!("no {command} {name} is listed"))
    }

    fn namespace(&self, name: &str) -> Result<&Namespace> {
        let found = self.namespaces.iter().find(|(known, _)| *known == name);
        found.map(|(_, namespace)| namespace).with_context(|| format!("no endpoint {name}"))
    }
}

/// The fields that only an endpoint's own host knows.
const LOCAL_ENDPOINT_FIELDS: [&str; 3] = ["pid", "ifname", "netns"];

/// Removes the endpoints whose processes did not survive the boot in `upgrade.sh`, and the fields
/// that count them.
fn remove_exited_endpoints(listing: &mut Value) -> Result<()> {
    let endpoints = listing["endpoint"].as_array_mut().context("no endpoints are listed")?;
    endpoints.retain(|endpoint| {
        let name = endpoint["name"].as_str().unwrap_or_default();
        !["job", "container"].contains(&name) && !name.starts_with("deployed-")
    });
    remove_fields(&mut listing["network"], &["endpoints"]);
    remove_fields(&mut listing["service"], &["backends", "missing", "failover"]);
    Ok(())
}

fn remove_fields(list: &mut Value, fields: &[&str]) {
    for item in list.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        item.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

/// Requires `found` to equal `expected`, except that its objects may have more fields.
fn ensure_contains(found: &Value, expected: &Value, path: &str) -> Result<()> {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) if !path.ends_with(".labels") => {
            for (field, expected) in expected {
                let path = format!("{path}.{field}");
                let found = found.get(field).with_context(|| format!("{path} is missing"))?;
                ensure_contains(found, expected, &path)?;
            }
        }
        (Value::Array(found), Value::Array(expected)) if found.len() == expected.len() => {
            for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
                ensure_contains(found, expected, &format!("{path}[{index}]"))?;
            }
        }
        _ => ensure!(found == expected, "{path} is {found}, and the release listed {expected}"),
    }
    Ok(())
}

/// The previous release attaches an endpoint of each kind, and its agents and keepers stop.
fn running_endpoints(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let engine = Engine::start(h1)?;
    lab.hosts().iter().for_each(|host| host.install(Some(Release::Previous)));
    lab.form_cluster()?;
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    lab.converged()?;
    engine.has_network("app")?;
    let web = h1.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let docker_run = ["run", "-d", "--network", "app", "--name", "box", "-p", "8081:80", "image"];
    engine.docker(&[&docker_run[..], &["httpd", "-f", "-h", "/www"]].concat())?;
    let client = h2.run("app", "client", &["sleep", "infinity"])?;
    let cni = lab.namespace("cni")?;
    let plugin = h2.home().join("overlayd-cni");
    symlink(Release::Previous.binary()?, &plugin)?;
    let call_cni = |command: &str| {
        let config = r#"{"cniVersion":"1.1.0","name":"app","type":"overlayd-cni","network":"app"}"#;
        let script = format!(
            "echo '{config}' | CNI_COMMAND={command} CNI_CONTAINERID=pod CNI_IFNAME=eth0 CNI_PATH=. CNI_NETNS={} ./overlayd-cni",
            cni.path().display()
        );
        h2.exec(&["sh", "-c", &script])
    };
    call_cni("ADD")?;
    let everything_works = || {
        eventually("names and ports work", TIMEOUT, || {
            for name in ["web", "box"] {
                client.curl(&format!("http://{name}/"))?;
                fetch(&cni, &resolve(&cni, name)?)?;
            }
            engine.docker(&["exec", "box", "curl", "-fsS", "-m", "2", "http://web/"])?;
            web.resolve("pod", 4)?;
            fetch(lab.fabric(), &format!("{}:8080", h1.address()))?;
            fetch(lab.fabric(), &format!("{}:8081", h1.address()))
        })
    };
    // An interface that was created again has another index.
    let interfaces = || -> Result<[String; 3]> {
        let show = ["ip", "-o", "link", "show", "eth0"];
        let in_box = engine.docker(&[&["exec", "box"], &show[..]].concat())?;
        Ok([web.exec(&show)?, cni.exec(&show)?, in_box])
    };
    everything_works()?;
    let before = interfaces()?;

    for host in lab.hosts() {
        host.stop_agent()?;
        host.kill_keeper()?;
        host.install(None);
    }
    lab.hosts().iter().try_for_each(|host| host.start_agent(&[]))?;
    lab.all_alive()?;
    lab.converged()?;
    everything_works()?;
    ensure!(interfaces()? == before, "interfaces were replaced: {before:?}");
    for host in lab.hosts() {
        host.expect_no_drift(TIMEOUT)?;
    }

    // Each adopted endpoint can also be removed.
    fs::remove_file(&plugin)?;
    symlink(integration::binary()?, &plugin)?;
    call_cni("DEL")?;
    engine.docker(&["rm", "--force", "box"])?;
    drop((web, client));
    eventually_empty("no endpoint is left", TIMEOUT, || h1.list(&["endpoint", "ls"]))
}

fn rollback(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    // Create the cluster with the released build, so that it can read the records after the
    // rollback.
    host.install(Some(Release::Previous));
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    host.switch_to(None)?;
    let web = host.run_with("app", "web", &["--dns", "192.0.2.53"], &["sleep", "infinity"])?;
    host.switch_to(Some(Release::Previous))?;
    let endpoints = host.list(&["endpoint", "ls"])?;
    ensure!(endpoints.len() == 1 && endpoints[0]["pid"] == web.pid(), "{endpoints:?}");
    Ok(())
}

fn damaged_local_state(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let web = host.run_with("app", "web", &["-p", "8080:80"], SERVER)?;
    let page = || fetch(lab.fabric(), &format!("{}:8080", host.address()));
    eventually("the port is published", TIMEOUT, page)?;
    host.stop_agent()?;
    let local = host.data_dir().join("local");
    fs::write(&local, "")?;

    let advice = format!("mv {0} {0}.damaged", local.display());
    host.spawn_agent(&[])?.wait(TIMEOUT)?.explains(1, &["is damaged", &advice])?;
    page().context("the refusal interrupted traffic")?;

    host.exec(&["sh", "-c", &advice])?;
    host.start_agent(&[])?;
    let lost = || -> Result<Option<Value>> {
        let status = host.json(&["status"])?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        Ok(problems.find(|problem| problem["code"] == "endpoints_lost").cloned())
    };
    let problem = lost()?.context("status does not report the disconnected endpoint")?;
    ensure!(problem["message"].as_str().is_some_and(|text| text.ends_with("app/web")), "{problem}");
    ensure!(notices(host)?.contains("local.damaged"), "status does not name the damaged file");
    drop(web);
    let _web = host.run("app", "web", &["sleep", "infinity"])?;
    ensure!(lost()?.is_none(), "the problem outlasts the endpoint's restart");
    Ok(())
}

fn notices(host: &Host) -> Result<String> {
    let status = host.json(&["status"])?;
    let notices = status["notices"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(notices.collect::<Vec<_>>().join("\n"))
}

/// Runs the `overlayd cluster set` command that a message suggests.
fn run_suggested(manager: &Host, message: &str) -> Result<()> {
    let rest = message.split_once("overlayd cluster set ").map(|(_, rest)| rest);
    let setting = rest.and_then(|rest| rest.split_whitespace().next());
    let setting = setting.with_context(|| format!("no command is suggested: {message}"))?;
    manager.overlayd(&["cluster", "set", setting])?.ok().map(drop)
}

/// Returns a name's IPv4 address, from the sandbox's own DNS server.
fn resolve(sandbox: &Namespace, name: &str) -> Result<String> {
    let answer = sandbox.exec(&["dig", "+short", "+tries=1", "@127.0.0.11", name])?;
    let address = answer.lines().next();
    Ok(address.with_context(|| format!("{name} does not resolve"))?.to_owned())
}

fn fetch(from: &Namespace, address: &str) -> Result<()> {
    let page = from.exec(&["curl", "-fsS", "-m", "2", &format!("http://{address}/")])?;
    ensure!(page == "hello from h1\n", "{page}");
    Ok(())
}

const TIMEOUT: Duration = Duration::from_secs(30);
