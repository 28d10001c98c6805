//! `overlayd secret` and `overlayd config`, with Docker's syntax and output.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use api::client::Client;
use api::error::Failure;
use clap::Subcommand;
use deploy::{CreateOptions, ObjectKind, Output, SecretStore, StoredObject};
use serde_json::{Value, json};

use super::hosts::{SshArgs, printer, require_manager};
use crate::terminal::output::{Io, labels};
use crate::terminal::template::{Field, render_with_labels};
use crate::terminal::values::parse_label;

/// Commands on the secrets or the configs.
#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Store a value on the managers, for `external: true` in stack files
    Create(CreateArgs),
    /// List the names
    #[command(alias = "list")]
    Ls(ListArgs),
    /// Print the details as JSON; a secret's value is never printed
    Inspect(NamesArgs),
    /// Remove values that no service uses from the store
    #[command(alias = "remove")]
    Rm(NamesArgs),
}

/// Arguments of `create`.
#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    /// Name by which stack files refer to it
    name: String,
    /// File with the exact value, or - for standard input
    file: PathBuf,
    /// Add a label (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Replace the value and the labels if the name exists; each stack's next deployment uses it
    #[arg(long)]
    replace: bool,
    /// If no reachable manager has the store, give up all its secrets and configs
    #[arg(long)]
    discard_lost: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `ls`.
#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Keep those that match id=PREFIX, name=PREFIX or label=KEY[=VALUE] (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    filter: Vec<(String, String)>,
    /// `table`, `json` or a Go template
    #[arg(long, default_value = "table")]
    format: String,
    /// Print only IDs
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
    /// Print the result as JSON
    #[arg(long, conflicts_with_all = ["format", "quiet"])]
    json: bool,
    #[command(flatten)]
    ssh: SshArgs,
}

/// Arguments of `inspect` and `rm`.
#[derive(Debug, clap::Args)]
pub struct NamesArgs {
    /// Names or IDs
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    ssh: SshArgs,
}

const FIELDS: [Field<StoredObject>; 5] = [
    ("ID", |object| object.id.clone()),
    ("Name", |object| object.name.clone()),
    ("CreatedAt", created_at),
    ("UpdatedAt", created_at),
    ("Labels", |object| labels(&object.labels)),
];

pub(crate) async fn run(
    client: &Client,
    kind: ObjectKind,
    command: StoreCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    require_manager(client, &kind.to_string()).await?;
    match command {
        StoreCommand::Create(CreateArgs { name, file, label, replace, discard_lost, ssh }) => {
            let object =
                StoredObject::new(kind, &name, label.into_iter().collect(), &read(kind, &file)?)?;
            let line = format!("{}\n", object.id);
            let options = CreateOptions { replaces: replace, discards_lost: discard_lost };
            with_store(client, ssh, io, async |store| store.create(object, options).await).await?;
            io.answer(&line)?;
        }
        StoreCommand::Ls(ListArgs { filter, format, quiet, json, ssh }) => {
            let mut objects =
                with_store(client, ssh, io, async |store| store.read(true).await).await?;
            objects.retain(|object| object.kind == kind && matches(object, &filter));
            objects.sort_by(|a, b| a.name.cmp(&b.name));
            let format = if quiet { "{{.ID}}" } else { &format };
            if json {
                io.json(&Value::from_iter(objects.iter().map(details)))?;
            } else {
                let columns = ["ID", "Name", "CreatedAt"];
                let labels = |object: &StoredObject| object.labels.clone();
                io.answer(&render_with_labels(format, &FIELDS, &columns, &objects, Some(labels))?)?;
            }
        }
        StoreCommand::Inspect(NamesArgs { names, ssh }) => {
            let objects =
                with_store(client, ssh, io, async |store| store.read(false).await).await?;
            let found =
                names.iter().map(|name| StoredObject::find(&objects, kind, name).map(details));
            io.json(&found.collect::<Result<Value, _>>()?)?;
        }
        StoreCommand::Rm(NamesArgs { names, ssh }) => {
            let results =
                with_store(client, ssh, io, async |store| store.remove(kind, &names).await).await?;
            let mut refusals = Vec::new();
            for (name, result) in names.iter().zip(results) {
                match result {
                    Ok(()) => io.answer(&format!("{name}\n"))?,
                    Err(refusal) => refusals.push(refusal),
                }
            }
            if let Some(first) = refusals.first().cloned() {
                let others = refusals[1..].iter().map(|other| &other.message);
                return Err(others.fold(first, Failure::because_of).into());
            }
        }
    }
    Ok(0)
}

async fn with_store<T>(
    client: &Client,
    ssh: SshArgs,
    io: &mut Io<'_>,
    work: impl AsyncFnOnce(SecretStore<'_>) -> T,
) -> T {
    let print = printer(io, || ());
    work(SecretStore { client, ssh: &ssh.into_options(client), output: Output(&print) }).await
}

/// Reads one byte more than fits. The path is not repeated, because it may be the value itself.
fn read(kind: ObjectKind, file: &Path) -> Result<Vec<u8>, Failure> {
    let limit = kind.max_bytes() as u64 + 1;
    let mut value = Vec::new();
    let result = if file == Path::new("-") {
        if io::stdin().is_terminal() {
            Err(io::Error::other("standard input is a terminal"))
        } else {
            io::stdin().take(limit).read_to_end(&mut value)
        }
    } else {
        File::open(file).and_then(|file| file.take(limit).read_to_end(&mut value))
    };
    result.map(|_| value).map_err(|error| {
        Failure::new(format!("cannot read the value of the {kind}")).because(&error).hint(format!(
            "name a file, or run `printf %s \"$VALUE\" | overlayd {kind} create NAME -`"
        ))
    })
}

fn details(object: &StoredObject) -> Value {
    let mut spec = json!({"Name": object.name, "Labels": object.labels});
    if object.kind == ObjectKind::Config {
        spec["Data"] = json!(object.base64);
    }
    let time = created_at(object);
    json!({"ID": object.id, "CreatedAt": time, "UpdatedAt": time, "Spec": spec})
}

fn created_at(object: &StoredObject) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(object.created_unix_seconds);
    humantime::format_rfc3339_seconds(time).to_string()
}

/// As in Docker, all labels must match, and one value of each other key.
fn matches(object: &StoredObject, filters: &[(String, String)]) -> bool {
    let mut conditions = BTreeMap::new();
    for (key, value) in filters {
        let (condition, is_met) = match (key.as_str(), value.split_once('=')) {
            ("id", _) => ("", object.id.starts_with(value)),
            ("name", _) => ("", object.name.starts_with(value)),
            (_, Some((label, wanted))) => {
                (&**value, object.labels.get(label).is_some_and(|found| found == wanted))
            }
            (_, None) => (&**value, object.labels.contains_key(value)),
        };
        *conditions.entry((key, condition)).or_insert(false) |= is_met;
    }
    conditions.into_values().all(|is_met| is_met)
}

fn parse_filter(text: &str) -> Result<(String, String), &'static str> {
    let filter = text.split_once('=').filter(|(key, _)| ["id", "name", "label"].contains(key));
    let (key, value) = filter.ok_or("expected id=PREFIX, name=PREFIX or label=KEY[=VALUE]")?;
    Ok((key.to_owned(), value.to_owned()))
}
