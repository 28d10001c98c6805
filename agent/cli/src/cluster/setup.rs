//! `overlayd init`, `join` and `cluster …`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use agent::recovery::{self, RecoveryKey, Unnamed};
use api::client::{Client, ClientError};
use api::error::{Failure, Hint};
use api::types::{
    InitAnswer, InitRequest, JoinProgress, JoinRequest, RaisedLevel, SettingsRequest,
};
use config::{Advertise, read_token_file};
use gossip::{ParseWorkersMayError, WorkersMay};
use ipam::subnet::Pool;

use crate::terminal::output::{Io, ShowFormat, parse_span, short};
use crate::terminal::secret;

/// Arguments of `overlayd init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// The cluster's name
    #[arg(long)]
    name: Option<String>,
    /// What other nodes reach this one by; of several, with commas between them, each takes the first that leads here [default: the agent's]
    #[arg(long, value_name = "IP|IFACE[:PORT]")]
    advertise: Option<Advertise>,
    /// Where networks' IPv4 subnets come from, and the length of their prefixes [default: 10.128.0.0/9,24]
    #[arg(long, value_name = "CIDR[,PREFIX]")]
    pool: Option<Pool>,
    /// Where to write the recovery key [default: overlayd-recovery-CLUSTER.key in the home directory]
    #[arg(long, value_name = "FILE")]
    recovery_key: Option<PathBuf>,
    /// What workers may do that concerns others: networks=NUMBER for each, serve (others' services), services, ports, names; or nothing
    #[arg(long, value_name = "WHAT,…", default_value_t)]
    workers_may: WorkersMay,
    /// Encrypt every network that is not created with --encrypted=false
    #[arg(long)]
    encrypted: bool,
    /// Print JSON, as the API gives it
    #[arg(long)]
    json: bool,
    /// Print the cluster's id only
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
}

/// Arguments of `overlayd join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// Members to ask, one after the other
    #[arg(required = true, value_name = "IP|NAME[:PORT]", value_delimiter = ',')]
    peers: Vec<String>,
    /// A token; `-`, or nothing, reads it from standard input. Without this option a person approves
    #[arg(
        long,
        env = "OVERLAYD_TOKEN",
        hide_env_values = true,
        num_args = 0..=1,
        default_missing_value = ASKED_FOR
    )]
    token: Option<String>,
    /// A file with the token
    #[arg(long, value_name = "FILE", env = "OVERLAYD_TOKEN_FILE", hide_env_values = true)]
    token_file: Option<PathBuf>,
    /// What other nodes reach this one by; of several, with commas between them, each takes the first that leads here [default: the agent's]
    #[arg(long, value_name = "IP|IFACE[:PORT]")]
    advertise: Option<Advertise>,
    /// Give up after this long [default: 30s, or 10m when waiting for approval]
    #[arg(long, value_name = "SPAN", value_parser = parse_span)]
    timeout: Option<u64>,
    /// Leave the cluster by itself when no manager has answered this host for so long, and be removed: for workers that come
    /// and go, as under an autoscaler
    #[arg(
        long,
        value_name = "SPAN",
        value_parser = parse_span,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1h"
    )]
    ephemeral: Option<u64>,
    /// Print each step as a line of JSON, as the API gives it
    #[arg(long)]
    json: bool,
    /// Print this node's id only
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
}

/// Commands on the cluster as a whole.
#[derive(Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Change a setting of the cluster, on a manager
    Set {
        /// `encrypted=BOOL`: whether new networks are encrypted unless created otherwise. `workers-may=`, and what workers may do
        /// that concerns others: networks=NUMBER for each, serve (others' services that name no nodes), services, ports (published
        /// on all nodes), names (with a dot); or nothing
        #[arg(value_name = "SETTING=VALUE", value_parser = parse_setting)]
        setting: SettingsRequest,
    },
    /// Finish an upgrade: raise the cluster's protocol level, on a manager
    ///
    /// Raises it to the highest level that every host supports. This cannot be undone: afterwards no host can be rolled back
    /// to a version below that level.
    RaiseLevel(ShowFormat),
}

pub(crate) async fn run(
    client: &Client,
    command: ClusterCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        ClusterCommand::Set { setting } => set(client, setting, io).await,
        ClusterCommand::RaiseLevel(format) => {
            let text = |&RaisedLevel { level, previous }: &RaisedLevel| match level == previous {
                true => format!("The cluster is already at protocol level {level}.\n"),
                false => {
                    format!("Raised the cluster's protocol level from {previous} to {level}.\n")
                }
            };
            format.print(&client.raise_level().await?, text, io)
        }
    }
}

async fn set(client: &Client, setting: SettingsRequest, io: &mut Io<'_>) -> anyhow::Result<u8> {
    client.set(&setting).await?;
    if let Some(workers_may) = setting.workers_may {
        io.answer(&format!("workers-may={workers_may}\n"))?;
    }
    if let Some(encrypted) = setting.encrypted {
        io.answer(&format!("encrypted={encrypted}\n"))?;
    }
    Ok(0)
}

fn parse_setting(text: &str) -> Result<SettingsRequest, String> {
    match text.split_once('=') {
        Some(("workers-may", value)) => {
            let may: WorkersMay =
                value.parse().map_err(|error: ParseWorkersMayError| error.to_string())?;
            Ok(SettingsRequest { workers_may: Some(may.to_string()), encrypted: None })
        }
        Some(("encrypted", value)) => {
            let encrypted = value.parse().map_err(|_| "encrypted is true or false")?;
            Ok(SettingsRequest { workers_may: None, encrypted: Some(encrypted) })
        }
        _ => Err("there are encrypted=BOOL and workers-may=WHAT,…".into()),
    }
}

pub(crate) async fn init(client: &Client, args: InitArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let key = RecoveryKey::generate()?;
    let file = args.recovery_key.as_ref().map(std::path::absolute).transpose()?;
    let dir = match file.as_deref().and_then(Path::parent) {
        Some(dir) => dir.to_owned(),
        None => recovery::home().hint(KEY_HINT)?,
    };
    let saved = key.save(&dir).hint(KEY_HINT)?;
    let request = InitRequest {
        name: args.name,
        recovery: recovery::encode_public(&key.public()),
        advertise: args.advertise.as_ref().map(ToString::to_string),
        pool: args.pool.as_ref().map(ToString::to_string),
        workers_may: Some(args.workers_may.to_string()),
        encrypted: args.encrypted,
    };
    let (answer, saved) = match client.init(&request).await {
        Ok(answer) => (answer, saved),
        Err(error) => return Err(not_made(error, saved).into()),
    };
    let name = file.unwrap_or_else(|| dir.join(recovery::file_name(&answer.cluster.id)));
    // The cluster stands whatever becomes of the file's name.
    let named = saved.name(&name);

    if args.json {
        io.json(&answer)?;
    } else if args.quiet {
        io.answer(&format!("{}\n", answer.cluster.id))?;
    } else {
        io.answer(&next_steps(&answer))?;
    }
    let file = named.hint("keep it, and give it a name of your choice: the cluster is made")?;
    io.explain(&format!(
        "The recovery key is in {}. Move it offline: it outranks every manager.\n{}",
        file.display(),
        if args.recovery_key.is_none() { KEY_LOCATION } else { "" }
    ))?;
    Ok(0)
}

pub(crate) async fn join(client: &Client, args: JoinArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let token = match (args.token, &args.token_file) {
        (Some(token), _) if token == ASKED_FOR => Some(secret::read("token", io).await?),
        (Some(token), _) => Some(token),
        (None, Some(file)) => Some(read_token_file(file)?),
        (None, None) => None,
    };
    let request = JoinRequest {
        peers: args.peers,
        token,
        advertise: args.advertise.as_ref().map(ToString::to_string),
        timeout_seconds: args.timeout,
        ephemeral_seconds: args.ephemeral,
    };
    let mut steps = client.join(&request).await?;
    let mut progress = Progress::default();
    while let Some(step) = steps.next().await? {
        if args.json {
            io.json_line(&step)?;
        } else if !args.quiet || matches!(step, JoinProgress::Waiting { .. }) {
            io.explain(&progress.line(&step))?;
        }
        match step {
            JoinProgress::Joined { cluster, node } => {
                if args.quiet {
                    io.answer(&format!("{}\n", node.id))?;
                } else if !args.json {
                    io.answer(&format!(
                        "{} ({}) is a {} in cluster {} ({}).\n",
                        node.name,
                        short(&node.id),
                        node.role,
                        cluster.name,
                        short(&cluster.id)
                    ))?;
                }
                return Ok(0);
            }
            JoinProgress::Failed { error } => return Err(error.into()),
            _ => {}
        }
    }
    Err(Failure::new("the agent ended the join without saying how")
        .hint("`overlayd status` says whether this node has joined")
        .into())
}

/// Explains a failed `init`. The key is kept if the cluster may have been made.
fn not_made(error: ClientError, saved: Unnamed) -> Failure {
    let certain = !matches!(
        error,
        ClientError::Timeout { .. } | ClientError::Broken { .. } | ClientError::Answer { .. }
    );
    let failure = Failure::from(error);
    if certain {
        return failure;
    }
    let file = saved.keep();
    failure.hint(format!(
        "`overlayd status` says whether the cluster was made; if so, its recovery key is in {}",
        file.display()
    ))
}

/// What to type on the next hosts, managers first.
fn next_steps(answer: &InitAnswer) -> String {
    let peer = answer.advertise.strip_suffix(":7947").unwrap_or(&answer.advertise);
    format!(
        "Cluster {} ({}) is made; {} ({}) is its first manager.\n\
         \n\
         On the next two hosts, which become managers too (within 24 h):\n\
         \n    overlayd join {peer} --token {}\n\
         \n\
         On any further host, as a worker (within 24 h):\n\
         \n    overlayd join {peer} --token {}\n\
         \n\
         Whoever uses that host can read a token in the list of its processes while this runs; `--token` alone asks for it.\n\
         Or without a token: `overlayd join {peer}` there, and the code it shows in `overlayd node approve CODE` here.\n\
         \n",
        answer.cluster.name,
        short(&answer.cluster.id),
        answer.node.name,
        short(&answer.node.id),
        answer.manager_token,
        answer.worker_token,
    )
}

/// Turns steps into lines, and says nothing twice.
#[derive(Debug, Default)]
struct Progress {
    contacted: Option<String>,
    failed: BTreeMap<String, String>,
}

impl Progress {
    fn line(&mut self, step: &JoinProgress) -> String {
        match step {
            JoinProgress::Contacting { peer } => {
                if self.contacted.replace(peer.clone()).as_ref() == Some(peer)
                    || self.failed.contains_key(peer)
                {
                    return String::new();
                }
                format!("Contacting {peer} …\n")
            }
            JoinProgress::PeerFailed { peer, error } => {
                if self.failed.insert(peer.clone(), error.clone()).as_ref() == Some(error) {
                    return String::new();
                }
                format!("  {peer}: {error}\n")
            }
            JoinProgress::Waiting { code, manager } => format!(
                "\nThis host's code is {code}. To let it in, type on {manager}:\n\
                 \n    overlayd node approve {code}\n\
                 \nWaiting for approval …\n"
            ),
            JoinProgress::Syncing => "Let in; fetching the cluster's records …\n".to_owned(),
            JoinProgress::Joined { .. } | JoinProgress::Failed { .. } => String::new(),
        }
    }
}

const KEY_LOCATION: &str =
    "Scripts can choose its location with `overlayd init --recovery-key FILE`.\n";
const KEY_HINT: &str = "name a file by --recovery-key, in a directory that you may write to";
/// A token that is read from standard input.
const ASKED_FOR: &str = "-";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn the_managers_command_comes_first() {
        insta::assert_snapshot!("init", next_steps(&fixtures::init_answer()));
    }

    #[test]
    fn a_port_that_is_not_the_default_is_named() {
        let answer = InitAnswer { advertise: "192.0.2.1:8000".into(), ..fixtures::init_answer() };
        assert!(next_steps(&answer).contains("overlayd join 192.0.2.1:8000 --token"));
    }

    #[test]
    fn a_failure_that_repeats_is_said_once() {
        let mut progress = Progress::default();
        let contacting = JoinProgress::Contacting { peer: "192.0.2.1".into() };
        let refused =
            JoinProgress::PeerFailed { peer: "192.0.2.1".into(), error: "refused".into() };
        assert_eq!(progress.line(&contacting), "Contacting 192.0.2.1 …\n");
        assert_eq!(progress.line(&refused), "  192.0.2.1: refused\n");
        assert_eq!(progress.line(&contacting), "");
        assert_eq!(progress.line(&refused), "");
        let late = JoinProgress::PeerFailed { peer: "192.0.2.1".into(), error: "no answer".into() };
        assert_eq!(progress.line(&late), "  192.0.2.1: no answer\n");
    }

    #[test]
    fn a_key_whose_cluster_may_exist_is_kept() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let key = RecoveryKey::generate().expect("randomness");
        let save = || key.save(dir.path()).expect("writable");
        let files = || std::fs::read_dir(dir.path()).expect("the directory").count();

        let after = std::time::Duration::from_secs(60);
        let failure = not_made(ClientError::Timeout { after }, save());
        assert_eq!(files(), 1);
        assert!(failure.hint.expect("a hint").contains(".overlayd-recovery-"));

        std::fs::remove_dir_all(dir.path()).expect("ours");
        std::fs::create_dir(dir.path()).expect("ours");
        let socket = "/nonexistent".into();
        not_made(ClientError::NotRunning { socket }, save());
        assert_eq!(files(), 0);
    }
}
