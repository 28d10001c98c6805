//! A dry run reports what the real run would refuse, and that run then changes nothing.

use anyhow::{Context, Result, ensure};
use integration::{Lab, Scenario};
use serde_json::{Value, json};

use super::fleet::Fleet;
use super::scenario;
use crate::services::write;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario("dry_run::refuses_what_the_run_refuses", 1, refusals).full_tier(),
        scenario("dry_run::knows_the_exact_size_of_a_service", 1, exact_size),
        scenario("dry_run::counts_the_definitions_of_an_update", 1, update).full_tier(),
    ]
}

/// Requires that a command fails with `reason`, with and without `--dry-run`, and has no effect.
fn is_refused(fleet: &Fleet<'_>, command: &[&str], reason: &str) -> Result<()> {
    let state = || -> Result<_> {
        let networks = fleet.overlayd(1, &["network", "ls"])?.ok()?;
        Ok((networks, fleet.containers("app")?))
    };
    let before = state()?;
    fleet.overlayd(1, &[command, &["--dry-run"]].concat())?.explains(1, &[reason])?;
    let run = fleet.overlayd(1, command)?;
    ensure!(!run.stderr.contains("Rolling back") && state()? == before, "{run}");
    run.explains(1, &[reason])?;
    Ok(())
}

fn app(settings: &str) -> String {
    format!("services:\n  app: {{<<: *idle, {settings}}}\n")
}

/// The `networks` of a service with aliases that take `bytes` of its record, or up to 49 fewer.
fn aliases(bytes: usize) -> Value {
    let names = (0..bytes / 50).map(|index| format!("a{index:048}"));
    json!({"default": {"aliases": Vec::from_iter(names)}})
}

fn refusals(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    fleet.overlayd(1, &["network", "create", "small", "--subnet", "10.99.0.0/30"])?.ok()?;
    let crowded = "  other: *idle\nnetworks: {default: {name: small, external: true}}";
    for (stack, reason) in [
        (app(&format!("networks: {}", aliases(50_000))), "bytes long"),
        (app("volumes: ['/ovt-absent:/in:ro']"), "/ovt-absent does not exist"),
        (
            app("volumes: ['data:/data']") + "volumes: {data: {external: true}}",
            "cannot run app on h1",
        ),
        (app("") + "networks: {default: {x-overlayd: {egress: [absent]}}}", "absent"),
        (app("") + crowded, "cannot allocate a VIP for service shop_other"),
    ] {
        fleet.write(1, &stack)?;
        is_refused(&fleet, &["up"], reason).context(reason)?;
    }
    // The network has room for the VIP of one service.
    fleet.overlayd(1, &["up", "--dry-run", "app"])?.ok()?;
    write(lab.host(1), "stack.yml", "services: {app: {image: image, deploy: {replicas: 3700}}}")?;
    let command = ["stack", "deploy", "-c", "stack.yml", "--resolve-image", "never", "shop"];
    is_refused(&fleet, &command, "does not fit into a record")
}

/// The longest definition that a dry run accepts can be applied.
fn exact_size(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let apply = |length: usize, flags: &[&str]| {
        let labels = json!({"traefik.note": "x".repeat(length)});
        let app = json!({"networks": aliases(48_000), "deploy": {"labels": labels}});
        let file = json!({"name": "shop", "services": {"app": app}});
        write(lab.host(1), "compose.yaml", &file.to_string())?;
        lab.host(1).spawn(&[&["apply"], flags].concat())?.wait(super::fleet::RUN)
    };
    let lengths = Vec::from_iter(0..2048);
    let fits = |length: &usize| apply(*length, &["--dry-run"]).is_ok_and(|run| run.ok().is_ok());
    let too_long = lengths.partition_point(fits);
    apply(too_long, &["--dry-run"])?.explains(1, &["is 49153 bytes long"])?;
    apply(too_long - 1, &[])?.ok().map(drop)
}

/// Each version fits, but the old labels do not fit beside the new aliases.
fn update(lab: &Lab) -> Result<()> {
    let fleet = Fleet::start(lab)?;
    let labels = (0..100).map(|index| (format!("traefik.note{index}"), "x".repeat(100)));
    fleet.up(&app(&format!("labels: {}", Value::from_iter(labels))))?.ok()?;
    fleet.write(1, &app(&format!("networks: {}", aliases(40_000))))?;
    is_refused(&fleet, &["up"], "during its update")
}
