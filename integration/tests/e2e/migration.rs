//! Data that released binaries wrote: the fixtures in `tests/data`.

mod checks;
mod local_state;
mod released_cluster;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use integration::{
    Engine, Feature, Finished, Host, Lab, Release, Scenario, eventually, fetch_compose,
};
use serde_json::json;

use crate::discovery::get;
use crate::names::SERVER;
use checks::{TIMEOUT, fetch, notices, resolve};
use released_cluster::{
    Archive, LOCAL_ENDPOINT_FIELDS, ReleasedCluster, deployed_project, ensure_contains, extract,
    fixture, remove_fields,
};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let with_docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let mut scenarios = vec![
        Scenario::new("migration::data_of_c01ca53_opens_whole", 2, |lab| {
            opens_whole(lab, "c01ca53", Archive::Original)
        })
        .full_tier(),
        Scenario::new("migration::data_of_109a418_opens_whole", 2, |lab| {
            opens_whole(lab, "109a418", Archive::Original)
        })
        .full_tier(),
        Scenario::new("migration::data_of_6f949a0a_opens_whole", 2, |lab| {
            opens_whole(lab, "6f949a0a", Archive::Original)
        })
        .full_tier(),
        Scenario::new("migration::data_of_033f7ad9_opens_whole", 2, |lab| {
            opens_whole(lab, "033f7ad9", Archive::Original)
        })
        .full_tier(),
        Scenario::new("migration::data_of_d38cd084_opens_whole", 2, |lab| {
            opens_whole(lab, "d38cd084", Archive::Original)
        })
        .full_tier(),
        Scenario::new("migration::data_of_c01ca53_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "c01ca53", Archive::Upgraded)
        })
        .full_tier(),
        Scenario::new("migration::data_of_109a418_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "109a418", Archive::Upgraded)
        })
        .full_tier(),
        Scenario::new("migration::data_of_6f949a0a_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "6f949a0a", Archive::Upgraded)
        })
        .full_tier(),
        Scenario::new("migration::data_of_033f7ad9_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "033f7ad9", Archive::Upgraded)
        })
        .full_tier(),
        Scenario::new("migration::data_of_d38cd084_opens_whole_after_4d9c86c2", 2, |lab| {
            opens_whole(lab, "d38cd084", Archive::Upgraded)
        })
        .full_tier(),
        Scenario::new("migration::data_of_4d9c86c2_opens_whole", 2, |lab| {
            opens_whole(lab, "4d9c86c2", Archive::Original)?;
            has_shared_state(lab)
        })
        .needs(&with_docker),
        Scenario::new("migration::backup_of_4d9c86c2_is_restored_whole", 2, backup_with_releases)
            .full_tier()
            .needs(&with_docker),
        Scenario::new("migration::backup_of_format_1_is_restored_whole", 2, backup_of_a_worker)
            .full_tier(),
        Scenario::new("migration::home_directory_of_d38cd084_keeps_its_release", 1, home_directory)
            .full_tier()
            .needs(&with_docker),
        Scenario::new("migration::a_host_joins_a_cluster_of_level_5", 3, join_at_level_5)
            .needs_release(Release::Previous),
    ];
    scenarios.extend(local_state::scenarios());
    scenarios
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

/// Host 1 runs 0.5.0. Host 2 is down and last ran 0.4.0, so only its facts show its level.
fn join_at_level_5(lab: &Lab) -> Result<()> {
    let [h1, h2, h3] = [1, 2, 3].map(|number| lab.host(number));
    extract(lab, "d38cd084.tar.xz")?;
    h1.install(Some(Release::Previous));
    h1.start_agent(&[])?;
    h1.overlayd(&["node", "trust-disk"])?.ok()?;
    h3.start_agent(&[])?;
    h3.join(h1)?;
    h3.expect_problem("member_outdated", true)?;
    h3.expect_problem_text("overlayd on h2 is below protocol level 6", TIMEOUT)?;

    h2.install(Some(Release::Previous));
    h2.start_agent(&[])?;
    lab.all_alive()?;
    h3.expect_problem("member_outdated", false)?;

    // Every member runs 0.5.0 now, and the level has not been raised.
    h3.overlayd(&["node", "leave"])?.ok()?;
    let status = h1.local_status()?;
    ensure!(status["cluster"]["level"] == 5, "{status}");
    h3.join(h1)?;
    lab.all_alive()?;
    h3.expect_problem("member_outdated", false)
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
    h1.expect_problem("waiting_for_peer", true)?;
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
    h2.expect_problem("waiting_for_peer", true)?;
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

/// Runs the `overlayd cluster set` command that a message suggests.
fn run_suggested(manager: &Host, message: &str) -> Result<()> {
    let rest = message.split_once("overlayd cluster set ").map(|(_, rest)| rest);
    let setting = rest.and_then(|rest| rest.split_whitespace().next());
    let setting = setting.with_context(|| format!("no command is suggested: {message}"))?;
    manager.overlayd(&["cluster", "set", setting])?.ok().map(drop)
}
