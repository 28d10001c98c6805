//! The listings of stacks, services, nodes and networks, with Docker's flags and fields.
//! `stack ls`, `services` and `ps` also have its first columns and exit codes.

pub(crate) mod all_services;
mod cells;
mod filter;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod one_service;
pub(super) mod service_text;
pub(super) mod services;
mod stacks;
mod tasks;
mod usage;

use api::client::Client;
use api::error::Failure;
use deploy::{Output, ServiceStatus};
use serde::Serialize;

use self::filter::{Filters, parse_filter};
use self::tasks::TaskArgs;
use super::hosts::{SshArgs, printer};
use crate::terminal::output::{Io, ListFormat};
use crate::terminal::template::{Field, render};

/// How to print a listing. These are all arguments of `overlayd stack ls`.
#[derive(Debug, clap::Args)]
pub(crate) struct FormatArgs {
    /// Format as Docker does: `table`, `table TEMPLATE`, `json` or a Go template
    #[arg(long, value_name = "FORMAT", overrides_with = "format")]
    format: Option<String>,
    /// Print only IDs, or names where there is no ID
    #[arg(short, long)]
    quiet: bool,
    /// Print one JSON array with typed fields
    #[arg(long, conflicts_with_all = ["format", "quiet"])]
    json: bool,
}

/// Arguments of `overlayd service ls`, `node ls` and `network ls`.
#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Filter as Docker does, such as by `id` or `name`; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    filter: Vec<(String, String)>,
    /// Do not shorten IDs
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    output: FormatArgs,
}

/// Arguments of `overlayd stack services`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServicesArgs {
    /// Name of the stack or project
    stack: String,
    /// Filter by `id`, `label`, `mode` or `name`; repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    filter: Vec<(String, String)>,
    #[command(flatten)]
    output: FormatArgs,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `overlayd stack ps`.
#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Name of the stack or project
    stack: String,
    #[command(flatten)]
    tasks: TaskArgs,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `overlayd stack stats`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatsArgs {
    /// Name of the stack or project [default: all]
    stack: Option<String>,
    #[command(flatten)]
    output: FormatArgs,
    #[command(flatten)]
    ssh: SshArgs,
}

impl FormatArgs {
    /// The format to print. As in Docker, a template overrides `--quiet`, which prints `id_field`.
    fn format(&self, id_field: &str) -> String {
        match (self.format.as_deref().unwrap_or_default(), self.quiet) {
            ("" | "table", true) => format!("{{{{.{id_field}}}}}"),
            ("raw", true) => format!("id: {{{{.{id_field}}}}}"),
            ("", false) => "table".to_owned(),
            (format, _) => format.to_owned(),
        }
    }

    /// Prints `items`. The first of the default `columns` identifies an item.
    fn print<T: Serialize>(
        &self,
        fields: &[Field<T>],
        columns: &[&str],
        items: &[T],
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        if self.json {
            io.json(&items).map(|()| 0)
        } else {
            self.print_text(fields, columns, items, io)
        }
    }

    fn print_text<T>(
        &self,
        fields: &[Field<T>],
        columns: &[&str],
        items: &[T],
        io: &mut Io<'_>,
    ) -> anyhow::Result<u8> {
        io.answer(&render(&self.format(columns[0]), fields, columns, items)?).map(|()| 0)
    }

    /// The format of a listing that has overlayd's own columns, unless `--format` asks for Docker's.
    fn own_format(&self) -> Option<ListFormat> {
        self.format.is_none().then_some(ListFormat { json: self.json, quiet: self.quiet })
    }
}

pub(crate) async fn ls(client: &Client, args: FormatArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    args.print(stacks::FIELDS, stacks::COLUMNS, &stacks::read(client).await?, io)
}

pub(crate) async fn services(
    client: &Client,
    args: ServicesArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let ServicesArgs { stack, filter, output, ssh } = args;
    let filters = Filters::new(filter, services::FILTERS)?;
    let mut found = read(client, &stack, ssh, io).await?;
    found.retain(|service| services::matches(service, Some(&stack), &filters));
    if found.is_empty() && !output.json {
        io.explain(&format!("Nothing found in stack: {stack}\n"))?;
        return Ok(0);
    }
    output.print(services::FIELDS, services::COLUMNS, &found, io)
}

pub(crate) async fn ps(client: &Client, args: PsArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let PsArgs { stack, tasks, ssh } = args;
    let filters = tasks.filters(client).await?;
    let services = read(client, &stack, ssh, io).await?;
    let mut found = Vec::new();
    for service in &services {
        found.extend(tasks.select(service, &stack, &filters));
        if service.versions.len() > 1 {
            io.explain(&format!(
                "notice: {} has mixed versions; unless an update is running, deploy it again\n",
                service.name
            ))?;
        }
    }
    if found.is_empty() {
        return Err(nothing_found(&stack).into());
    }
    tasks.output.print(&tasks::fields(), tasks::COLUMNS, &found, io)
}

pub(crate) async fn stats(client: &Client, args: StatsArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let StatsArgs { stack, output, ssh } = args;
    let mut projects = client.projects().await?;
    if let Some(stack) = &stack {
        projects.retain(|project| project.name.eq_ignore_ascii_case(stack));
        if projects.is_empty() {
            return Err(nothing_found(stack).into());
        }
    }
    let ssh = ssh.into_options(client);
    let mut found = Vec::new();
    for project in projects {
        let print = printer(io, || ());
        found.extend(Box::pin(deploy::usage(client, &project.name, &ssh, Output(&print))).await?);
    }
    found.sort_by_cached_key(|usage| cells::natural_order(&usage.name));
    output.print(usage::FIELDS, usage::COLUMNS, &found, io)
}

fn nothing_found(stack: &str) -> Failure {
    Failure::new(format!("nothing found in stack: {stack}"))
        .hint("`overlayd stack ls` lists the stacks")
}

async fn read(
    client: &Client,
    stack: &str,
    ssh: SshArgs,
    io: &mut Io<'_>,
) -> Result<Vec<ServiceStatus>, Failure> {
    let ssh = ssh.into_options(client);
    let print = printer(io, || ());
    let project = stack.to_lowercase();
    let mut services = Box::pin(deploy::status(client, &project, &ssh, Output(&print))).await?;
    services.sort_by_cached_key(|service| cells::natural_order(&service.name));
    Ok(services)
}
