//! `overlayd init` and `join`: create a cluster, or join one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::client::{Client, ClientError};
use api::error::{Failure, Hint};
use api::secret::has_token;
use api::types::{InitAnswer, InitRequest, JoinProgress, JoinRequest};
use client::recovery::{self, RecoveryKey, TemporaryKeyFile};
use client::terminal::output::{Io, short};
use client::terminal::secret;
use client::terminal::values::parse_seconds;
use config::Advertise;
use config::secret::{read_token_file, token};
use gossip::{TrustedRanges, WorkerPermissions};
use ipam::subnet::Pool;

/// Arguments of `overlayd init`.
#[derive(Debug, clap::Args)]
pub struct InitArgs {
    /// Name of the cluster
    #[arg(long)]
    name: Option<String>,
    /// Addresses or interfaces to advertise to peers, comma-separated in order of preference
    /// [default: the agent's setting]
    #[arg(long, value_name = "IP|IFACE[:PORT]")]
    advertise: Option<Advertise>,
    /// Address pool for IPv4 subnets, and the prefix length of each subnet: 20 in a pool of /12 or
    /// larger, and otherwise 24 [default: 10.128.0.0/9, or another range if a route covers that one]
    #[arg(long, value_name = "CIDR[,PREFIX]")]
    pool: Option<Pool>,
    /// Where to write the recovery key [default: overlayd-recovery-CLUSTER.key in the home
    /// directory]
    #[arg(long, value_name = "FILE")]
    recovery_key: Option<PathBuf>,
    /// Worker permissions, comma-separated: networks=NUMBER, serve, services, ports, names,
    /// discovery; or nothing. See `overlayd cluster set --help`
    #[arg(long, value_name = "LIST", default_value_t)]
    workers_may: WorkerPermissions,
    /// Underlay ranges within which traffic is not encrypted, comma-separated: private, or a CIDR
    /// range; or none [default: private]
    #[arg(long, value_name = "LIST")]
    trusted: Option<TrustedRanges>,
    /// Encrypt every network even between trusted addresses, unless it is created with
    /// --encrypted=false
    #[arg(long)]
    encrypted: bool,
    /// Print the API response as JSON
    #[arg(long)]
    json: bool,
    /// Print only the cluster ID
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
}

/// Arguments of `overlayd join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// Addresses of existing members, tried in order
    #[arg(required = true, value_name = "IP|NAME[:PORT]", value_delimiter = ',')]
    peers: Vec<String>,
    /// Join token; `-` or no value reads it from standard input, which keeps it out of the process
    /// list. Without a token, a manager must approve the join
    #[arg(
        long,
        env = "OVERLAYD_TOKEN",
        hide_env_values = true,
        num_args = 0..=1,
        default_missing_value = FROM_STDIN
    )]
    token: Option<String>,
    /// Read the join token from this file
    #[arg(long, value_name = "FILE", env = "OVERLAYD_TOKEN_FILE", hide_env_values = true)]
    token_file: Option<PathBuf>,
    /// Addresses or interfaces to advertise to peers, comma-separated in order of preference
    /// [default: the agent's setting]
    #[arg(long, value_name = "IP|IFACE[:PORT]")]
    advertise: Option<Advertise>,
    /// Give up after this long [default: 30s, or 10m when waiting for approval]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    timeout: Option<u64>,
    /// Leave the cluster automatically after this long without contact with a manager (1h if no
    /// value is given), for short-lived workers such as autoscaled hosts
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = parse_seconds,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1h"
    )]
    ephemeral: Option<u64>,
    /// Print each step as one line of JSON
    #[arg(long)]
    json: bool,
    /// Print only this node's ID
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
}

pub(crate) async fn init(client: &Client, args: InitArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let key = RecoveryKey::generate()?;
    let file = args.recovery_key.as_ref().map(std::path::absolute).transpose()?;
    let dir = match file.as_deref().and_then(Path::parent) {
        Some(dir) => dir.to_owned(),
        None => recovery::default_directory(agent::nss::home_dir()).hint(KEY_HINT)?,
    };
    let saved = key.save(&dir).hint(KEY_HINT)?;
    let request = InitRequest {
        name: args.name,
        recovery: recovery::encode_public(&key.public()),
        advertise: args.advertise.as_ref().map(ToString::to_string),
        pool: args.pool.as_ref().map(ToString::to_string),
        workers_may: Some(args.workers_may.to_string()),
        encrypted: args.encrypted,
        trusted: args.trusted.as_ref().map(ToString::to_string),
    };
    let (answer, saved) = match client.init(&request).await {
        Ok(answer) => (answer, saved),
        Err(error) => return Err(init_failure(error, saved).into()),
    };
    let name = file.unwrap_or_else(|| dir.join(recovery::file_name(&answer.cluster.id)));
    // The cluster exists even if the file cannot be renamed.
    let named = saved.name(&name);

    if args.json {
        io.json(&answer)?;
    } else if args.quiet {
        io.answer(&format!("{}\n", answer.cluster.id))?;
    } else {
        io.answer(&next_steps(&answer))?;
    }
    let file = named.hint("the cluster was created; keep the key file and rename it yourself")?;
    io.explain(&format!(
        "The recovery key is in {}. Store it offline: it overrides every manager.\n{}",
        file.display(),
        if args.recovery_key.is_none() { KEY_LOCATION } else { "" }
    ))?;
    if args.trusted.is_some() && client.status().await?.paths.is_none() {
        let failure = Failure::new("--trusted had no effect, because the running agent is too old");
        return Err(failure
            .hint("restart the agent, and then run `overlayd cluster raise-level --trusted LIST`")
            .into());
    }
    Ok(0)
}

pub(crate) async fn join(client: &Client, args: JoinArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    // Reject a token given as a peer, because peers are printed, logged and looked up in DNS.
    if args.peers.iter().any(|peer| has_token(peer)) {
        let failure = Failure::new("a join token was given as the address of a member");
        return Err(failure.hint("use `overlayd join ADDRESS --token TOKEN`").into());
    }
    let token = match (args.token.as_deref(), &args.token_file) {
        (Some(FROM_STDIN), _) => Some(token(&secret::read("token", io).await?, "standard input")?),
        (None | Some(""), Some(file)) => Some(read_token_file(file)?),
        (Some(text), _) => Some(token(text, "--token or OVERLAYD_TOKEN")?),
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
    Err(Failure::new("the agent closed the connection before the join finished")
        .hint("`overlayd status` shows whether this node has joined")
        .into())
}

/// Explains a failed `init`. The recovery key is kept if the cluster may have been created.
fn init_failure(error: ClientError, saved: TemporaryKeyFile) -> Failure {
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
        "`overlayd status` shows whether the cluster was created; if so, its recovery key is in {}",
        file.display()
    ))
}

/// What to type on the next hosts, managers first.
fn next_steps(answer: &InitAnswer) -> String {
    let peer = answer.advertise.strip_suffix(":7947").unwrap_or(&answer.advertise);
    format!(
        "Created cluster {} ({}) with {} ({}) as its first manager.\n\
         \n\
         To add up to two more managers, run this on each (valid for 24 h):\n\
         \n    overlayd join {peer} --token {}\n\
         \n\
         To add workers, run this on each (valid for 24 h):\n\
         \n    overlayd join {peer} --token {}\n\
         \n\
         A token on the command line is visible in the process list. Use `--token` without a value to be prompted for it.\n\
         To join without a token, run `overlayd join {peer}` on the new host, then `overlayd node approve CODE` here.\n\
         \n",
        answer.cluster.name,
        short(&answer.cluster.id),
        answer.node.name,
        short(&answer.node.id),
        answer.manager_token,
        answer.worker_token,
    )
}

/// Formats join progress and suppresses repeated lines.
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
                if error.contains(&format!("through {peer}")) {
                    format!("  {error}\n")
                } else {
                    format!("  {peer}: {error}\n")
                }
            }
            JoinProgress::Waiting { code, manager } => format!(
                "\nThis host's code is {code}. To approve the join, run this on {manager}:\n\
                 \n    overlayd node approve {code}\n\
                 \nWaiting for approval …\n"
            ),
            JoinProgress::Syncing => "Admitted. Fetching the cluster's records …\n".to_owned(),
            JoinProgress::Joined { .. } | JoinProgress::Failed { .. } => String::new(),
        }
    }
}

const KEY_LOCATION: &str =
    "Scripts can choose its location with `overlayd init --recovery-key FILE`.\n";
const KEY_HINT: &str = "use --recovery-key to choose a file in a writable directory";
/// The value of `--token` that selects standard input.
const FROM_STDIN: &str = "-";

#[cfg(test)]
mod tests {
    use client::fixtures;

    use super::*;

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
    fn a_repeated_failure_is_printed_once() {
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
        let error = "cannot join through 192.0.2.1".to_owned();
        let named = JoinProgress::PeerFailed { peer: "192.0.2.1".into(), error };
        assert_eq!(progress.line(&named), "  cannot join through 192.0.2.1\n");
        let error = "192.0.2.10 is the only manager".to_owned();
        let other = JoinProgress::PeerFailed { peer: "192.0.2.1".into(), error };
        assert_eq!(progress.line(&other), "  192.0.2.1: 192.0.2.10 is the only manager\n");
    }

    #[test]
    fn a_key_whose_cluster_may_exist_is_kept() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let key = RecoveryKey::generate().expect("randomness");
        let save = || key.save(dir.path()).expect("writable");
        let files = || std::fs::read_dir(dir.path()).expect("the directory").count();

        let after = std::time::Duration::from_secs(60);
        let failure = init_failure(ClientError::Timeout { after }, save());
        assert_eq!(files(), 1);
        assert!(failure.hint.expect("a hint").contains(".overlayd-recovery-"));

        std::fs::remove_dir_all(dir.path()).expect("ours");
        std::fs::create_dir(dir.path()).expect("ours");
        let socket = "/nonexistent".into();
        init_failure(ClientError::NotRunning { socket }, save());
        assert_eq!(files(), 0);
    }
}
