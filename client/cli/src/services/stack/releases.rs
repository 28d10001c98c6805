//! The commands that deploy a saved release: `stack rollback` and `rebalance`, and
//! `service scale`.

use std::collections::BTreeMap;

use api::client::Client;
use api::error::Failure;
use api::text::some_of;
use api::types::{ApplyAnswer, FieldChange};
use compose::Stack;
use deploy::{Deployed, Operation, Output, UpOptions};

use super::flags::RunArgs;
use super::lifecycle::project_name;
use crate::services::apply::containers;
use crate::services::hosts::{RestrictionsArg, printer, require_manager};
use crate::services::lookup::resolve_service;
use crate::terminal::output::Io;

/// Arguments of `overlayd stack rollback`.
#[derive(Debug, clap::Args)]
pub(super) struct RollbackArgs {
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
    /// Number of the release, from `overlayd stack history` [default: the previous one, or the
    /// last finished one after a run that did not finish]
    #[arg(long, value_name = "N")]
    to: Option<u32>,
    #[command(flatten)]
    restrictions: RestrictionsArg,
    #[command(flatten)]
    run: RunArgs,
}

/// Arguments of `overlayd stack rebalance`.
#[derive(Debug, clap::Args)]
pub(super) struct RebalanceArgs {
    /// Name of the stack
    #[arg(value_name = "STACK")]
    stack: String,
    #[command(flatten)]
    run: RunArgs,
}

/// Arguments of `overlayd service scale`.
#[derive(Debug, clap::Args)]
pub struct ScaleArgs {
    /// A service's name or full name (PROJECT_NAME), and its number of replicas
    #[arg(required = true, value_name = "SERVICE=REPLICAS", value_parser = parse_count)]
    counts: Vec<(String, u32)>,
    #[command(flatten)]
    run: RunArgs,
}

pub(super) async fn rollback(
    client: &Client,
    args: RollbackArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let project = project_name(&args.stack)?;
    let mut options = args.run.into_options(client, io)?;
    options.lift_restrictions = args.restrictions.lift_restrictions;
    require_manager(client, "stack rollback").await?;
    replay(client, &project, Operation::Rollback(args.to), &options, io).await.map(|_| 0)
}

pub(super) async fn rebalance(
    client: &Client,
    args: RebalanceArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let project = project_name(&args.stack)?;
    let options = args.run.into_options(client, io)?;
    require_manager(client, "stack rebalance").await?;
    replay(client, &project, Operation::Rebalance, &options, io).await.map(|_| 0)
}

pub(crate) async fn scale(client: &Client, args: ScaleArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let options = args.run.into_options(client, io)?;
    require_manager(client, "service scale").await?;
    let mut projects: BTreeMap<String, BTreeMap<String, u32>> = BTreeMap::new();
    for (name, count) in args.counts {
        let found = resolve_service(client, &name).await?;
        projects.entry(found.project).or_default().insert(found.service, count);
    }
    for (project, counts) in projects {
        replay(client, &project, Operation::Scale(counts), &options, io).await?;
    }
    Ok(0)
}

/// Deploys a project's saved release, as `operation` selects or changes it.
pub(crate) async fn replay(
    client: &Client,
    project: &str,
    operation: Operation,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<Deployed> {
    deploy::record_run(client, project, (&operation).into(), options, async |options| {
        load_and_deploy(client, project, operation, &options, io).await
    })
    .await
}

async fn load_and_deploy(
    client: &Client,
    project: &str,
    operation: Operation,
    options: &UpOptions,
    io: &mut Io<'_>,
) -> anyhow::Result<Deployed> {
    let is_rollback = matches!(operation, Operation::Rollback(_));
    let ssh = options.ssh.clone();
    let mut input = {
        let ssh = ssh.unwrap_or_default();
        let print = printer(io, || ());
        Box::pin(deploy::load_release(client, project, operation, &ssh, Output(&print))).await?
    };
    // The ports were accepted with the release, and a busy one must not block a rollback.
    input.request.ports_later = true;
    let edited = input.replay.iter().flat_map(|replay| replay.edited_services().clone()).collect();
    let planned = containers::plan_definitions(client, &mut input, &edited, "").await?;
    if let Some(replay) = input.replay.as_ref().filter(|_| !is_rollback) {
        check_unchanged(&input.stack, replay.number(), &planned)?;
    }
    containers::execute(client, &input, &planned, options, io).await
}

/// Refuses to undo what `overlayd apply` or another command has changed since the release, such as
/// a stricter `allow_from`.
fn check_unchanged(stack: &Stack, release: u32, planned: &ApplyAnswer) -> Result<(), Failure> {
    let project = &stack.project;
    let is_expected = |change: &FieldChange| match change.field.strip_prefix("label ") {
        // A live record may still have credentials in its labels.
        Some(key) => change.after.is_none() && stack.withholds_label(key),
        // Scaling changes the pin, and an interrupted run leaves weights.
        None => ["replicas", "weights"].contains(&change.field.as_str()),
    };
    let changed = planned
        .changes
        .iter()
        .filter(|change| change.action != "update" || !change.fields.iter().all(is_expected));
    let changed =
        Vec::from_iter(changed.map(|change| format!("{} {}", change.subject, change.name)));
    if changed.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("{project} has changed since release {release}"))
        .because_of(format!("this command would undo changes to {}", some_of(&changed)))
        .hint(format!(
            "deploy the current files to keep them, or run `overlayd stack rollback {project} --to \
             {release}` to undo them"
        )))
}

fn parse_count(text: &str) -> Result<(String, u32), String> {
    let parts = text.split_once('=').filter(|(service, _)| !service.is_empty());
    let parsed = parts.and_then(|(service, count)| Some((service.to_owned(), count.parse().ok()?)));
    parsed.ok_or_else(|| "expected a service and a number, such as shop_web=3".to_owned())
}

#[cfg(test)]
mod tests {
    use api::types::Change;

    use super::*;

    #[test]
    fn dropping_a_credential_that_0_5_0_has_recorded_undoes_no_change() {
        let text = "services: {web: {image: i, labels: [db.password=s3]}}".into();
        let files = vec![compose::Source { name: "f".into(), text }];
        let request =
            compose::Request { files, project: Some("shop".into()), ..Default::default() };
        let stack = compose::read(&request).expect("valid").stack;
        for (label, is_accepted) in [("db.password", true), ("caddy.basic_auth.me", false)] {
            let field = format!("label {label}");
            let change = Change {
                action: "update".into(),
                subject: "service".into(),
                name: "shop_web".into(),
                id: None,
                fields: vec![FieldChange { field, before: Some("s3".into()), after: None }],
            };
            let planned = ApplyAnswer { changes: vec![change], ..ApplyAnswer::default() };
            assert_eq!(check_unchanged(&stack, 1, &planned).is_ok(), is_accepted, "{label}");
        }
    }
}
