//! `why`, `flows` and `events` about a stack whose replicas have one container name on two hosts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario, eventually};

use crate::deploy::fleet::Fleet;
use crate::deploy::scenario;

const DB: &str = "
services:
  db: {<<: *server, environment: {PAGE: one}, deploy: {<<: *quick, replicas: 2}}
";
const JOB: &str = "  job: {<<: *idle, networks: [spare]}
networks: {spare: {}}
";
const SOON: Duration = Duration::from_secs(20);

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![scenario("stack::diagnostics_name_and_cover_all_replicas", 2, replicas).full_tier()]
}

fn replicas(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.stack_deploy(&format!("{DB}{JOB}"), &[])?.ok()?;
    let run = |line: &str| lab.host(1).overlayd(&Vec::from_iter(line.split(' ')));
    let await_output = |line: &str, code: i32, words: &[&str]| {
        eventually(&format!("{line} says {words:?}"), SOON, || {
            let done = run(line)?;
            ensure!(done.code == code, "{done}");
            ensure!(words.iter().all(|word| done.stdout.contains(word)), "{done}");
            ensure!(!done.stdout.contains("shop-db-"), "{done}");
            Ok(done.stdout)
        })
    };
    await_output("why db db:80", 0, &["shop_db.1", "shop_db.2", " and back"])?;
    await_output("why shop_db.2 shop_db.1:80", 0, &["source     shop_db.2", "in shop_db.1"])?;
    await_output("why h2/shop-db-1 db:80", 0, &["h2 to h1 and back"])?;
    await_output("flows --from shop_db.2 --to shop_db.1", 0, &["80/tcp"])?;
    await_output("events --since 1h --name shop_db.2", 0, &["shop_default/shop_db.2"])?;
    let json = run("events --since 1h --json --name shop_db.2")?.ok()?;
    ensure!(json.contains(r#""name":"shop_default/shop-db-1","replica":"shop_db.2""#), "{json}");

    run("policy isolate shop_default")?.ok()?;
    let denial = await_output("why db db:80", 1, &["2 of 2 pairs"])?;
    let (_, remedy) = denial.trim_end().rsplit_once("run overlayd ").context("no remedy")?;
    run(remedy)?.ok()?;
    let update = fleet.stack_deploy(&DB.replace("one", "two"), &["--prune"])?;
    ensure!(update.code == 0 && !update.stderr.contains("--prune"), "{update}");
    await_output("why db db:80", 0, &["allowed by policy"]).map(drop)
}
