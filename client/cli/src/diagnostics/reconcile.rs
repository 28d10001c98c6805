//! `overlayd plan` and `verify`: compare the kernel with the desired state.

use api::client::Client;
use api::types::PlanAnswer;

use crate::terminal::output::{Io, ShowFormat, count};

/// Arguments of `overlayd plan`.
#[derive(Debug, clap::Args)]
pub struct PlanArgs {
    #[command(flatten)]
    format: ShowFormat,
}

/// Arguments of `overlayd verify`.
#[derive(Debug, clap::Args)]
pub struct VerifyArgs {
    /// Repair the differences; exit 1 only if a repair fails
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    format: ShowFormat,
}

pub(crate) async fn plan(client: &Client, args: PlanArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let answer = client.plan().await?;
    args.format.print(&answer, steps, io)
}

pub(crate) async fn verify(
    client: &Client,
    args: VerifyArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let answer = client.verify(args.repair).await?;
    let code = if args.repair { !answer.failed.is_empty() } else { !answer.steps.is_empty() };
    args.format.print(&answer, |answer| findings(answer, args.repair), io)?;
    Ok(code.into())
}

fn steps(answer: &PlanAnswer) -> String {
    if answer.steps.is_empty() {
        return "Nothing to do.\n".to_owned();
    }
    answer.steps.iter().map(|step| format!("{step}\n")).collect()
}

fn findings(answer: &PlanAnswer, repair: bool) -> String {
    if answer.steps.is_empty() && answer.failed.is_empty() {
        return "The kernel matches the desired state.\n".to_owned();
    }
    let n = answer.steps.len();
    let mut text = if repair {
        format!(
            "Ran {} to repair the kernel state, {} failed:\n",
            count(n, "step"),
            answer.failed.len()
        )
    } else {
        format!(
            "The kernel differs from the desired state. `overlayd verify --repair` would run {}:\n",
            count(n, "step")
        )
    };
    text.extend(answer.steps.iter().map(|step| format!("  {step}\n")));
    text.extend(answer.failed.iter().map(|step| format!("  failed: {step}\n")));
    text
}
