//! `-H`: which commands take it, and what they say before they change a cluster.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use api::client::Client;
use api::error::{Failure, escape_untrusted};
use clap::ArgMatches;
use clap::parser::ValueSource;
use deploy::{Manager, SshUrl};

use crate::help::host_only::{self, HostOnly};
use crate::terminal::output::Io;

/// The ID of `-H`. `demo exec` has an argument `host`.
pub(crate) const HOST_ID: &str = "remote_host";

/// The managers that a command line selects.
#[derive(Debug)]
pub(crate) struct Selection {
    urls: Vec<SshUrl>,
    ssh_config: Option<PathBuf>,
    changes_cluster: bool,
}

/// What a command acts on.
#[derive(Debug)]
enum Scope {
    /// Nothing, so `-H` is ignored.
    Offline,
    /// The local machine. It refuses `-H` and `OVERLAYD_HOST`.
    Local(HostOnly),
    /// The local machine, for a program or a unit that may have inherited `OVERLAYD_HOST`. It
    /// refuses only `-H`.
    Helper(HostOnly),
    ReadsCluster,
    ChangesCluster,
}

impl Selection {
    /// Returns `None` for the local agent. The error is a usage message.
    pub(crate) fn from_matches(root: &ArgMatches) -> Result<Option<Self>, String> {
        let Some(host) = raw_value(root, HOST_ID) else { return Ok(None) };
        let is_flag = root.value_source(HOST_ID) == Some(ValueSource::CommandLine);
        // An empty flag is an error, because it comes from a script's unset variable.
        if host.is_empty() && !is_flag {
            return Ok(None);
        }
        let source = if is_flag { "-H" } else { "OVERLAYD_HOST" };
        let mut path = Vec::new();
        let mut matches = root;
        while let Some((name, inner)) = matches.subcommand() {
            path.push(name);
            matches = inner;
        }
        let is_founding = matches!(matches.try_get_one("init"), Ok(Some(true)));
        let changes_cluster = match scope(&path) {
            Scope::Offline => return Ok(None),
            Scope::Helper(_) if !is_flag => return Ok(None),
            Scope::Local(HostOnly { reason, advice })
            | Scope::Helper(HostOnly { reason, advice }) => {
                let command = path.join(" ");
                let undo = if is_flag { "omit" } else { "unset" };
                return Err(format!(
                    "`overlayd {command}` {reason}, so it does not work with {source}\n  \
                     try: {advice}; to act on this machine, {undo} {source}\n"
                ));
            }
            Scope::ReadsCluster => false,
            // `node add --init` has no cluster to name yet.
            Scope::ChangesCluster => !is_founding,
        };
        // The value is not repeated, because it may contain a password.
        let urls: Result<Vec<SshUrl>, _> =
            host.to_string_lossy().split(',').map(|url| url.trim().parse()).collect();
        let mut urls = urls.map_err(|reason| format!("invalid value for {source}: {reason}\n"))?;
        // The first two work while no manager responds. The backup of one must not replace that of another.
        if is_founding || path == ["stack", "config"] || path == ["backup"] {
            urls.truncate(1);
        }
        let config = raw_value(matches, "ssh_config").map(OsStr::to_owned);
        let config = config.or_else(|| std::env::var_os("OVERLAYD_SSH_CONFIG"));
        let config = config.filter(|file| !file.is_empty()).map(PathBuf::from);
        Ok(Some(Self { urls, ssh_config: config, changes_cluster }))
    }

    /// The API client of the first manager that responds.
    pub(crate) async fn client(&self, socket: &Path) -> Result<Client, Failure> {
        let candidates =
            self.urls.iter().map(|url| Manager::new(url.clone(), self.ssh_config.clone()));
        Ok(Manager::choose(candidates.collect(), socket).await?.client(socket))
    }

    /// Names the cluster, if the command changes it.
    pub(crate) async fn announce(&self, client: &Client, io: &mut Io<'_>) -> anyhow::Result<()> {
        let Some(manager) = Manager::for_client(client).filter(|_| self.changes_cluster) else {
            return Ok(());
        };
        let status = client.status().await?;
        // The command itself reports a host that is in no cluster.
        if let Some((cluster, node)) = status.cluster.zip(status.node) {
            let cluster = escape_untrusted(&cluster.name);
            let node = escape_untrusted(&node.name);
            let url = manager.url();
            io.explain(&format!("Cluster {cluster}, through {node} ({url})\n"))?;
        }
        Ok(())
    }
}

/// Under `-H`, replaces "this host" and "this node" in `text` with the host that it names.
pub(crate) fn name_host(client: &Client, text: &str) -> String {
    match Manager::for_client(client) {
        Some(manager) => api::text::with_host_name(text, &manager.url().host),
        None => text.to_owned(),
    }
}

fn raw_value<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a OsStr> {
    matches.try_get_raw(id).ok()??.next_back()
}

/// A command that is not listed counts as a change.
fn scope(path: &[&str]) -> Scope {
    let on_host = |reason| HostOnly { reason, advice: "log in to the host and run it there" };
    if let Some(host_only) = path.first().and_then(|name| host_only::find(name)) {
        return match path[0] {
            "agent" | "keeper" | "sandbox-exec" | "sandbox-check" | "sandbox-try"
            | "forward-stdio" | "api-stdio" | "patch-blocks" | "pre-remove" => {
                Scope::Helper(host_only)
            }
            _ => Scope::Local(host_only),
        };
    }
    match path {
        ["completions" | "man"] => Scope::Offline,
        ["node", "pre-shutdown"] => Scope::Helper(HostOnly {
            reason: "prepares the local machine for its shutdown",
            advice: "use `overlayd node drain NODE`",
        }),
        ["node", "leave"] => Scope::Local(HostOnly {
            reason: "removes the local machine from its cluster",
            advice: "run it on the host, or use `overlayd node rm NODE`",
        }),
        ["node", "new-identity"] => Scope::Local(on_host("discards the local machine's identity")),
        ["node", "trust-disk"] => Scope::Local(on_host("confirms the local machine's disk")),
        ["network", "connect" | "disconnect"] => {
            Scope::Local(on_host("changes a network namespace of the local machine"))
        }
        ["status" | "wait" | "events" | "flows" | "plan" | "verify" | "logs" | "diff"]
        | ["why" | "dashboard" | "test" | "backup"]
        | [_, "ls" | "inspect" | "ps" | "logs" | "services" | "status"]
        | ["stack", "config" | "history"]
        | ["service", "forward"]
        | ["policy", "test" | "refused" | "learn"] => Scope::ReadsCluster,
        _ => Scope::ChangesCluster,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(line: &str) -> Result<Option<bool>, String> {
        let words = ["overlayd"].into_iter().chain(line.split(' '));
        let matches = crate::command().try_get_matches_from(words).expect(line);
        Ok(Selection::from_matches(&matches)?.map(|selection| selection.changes_cluster))
    }

    #[test]
    fn only_changes_name_the_cluster_wherever_the_flag_stands() {
        assert_eq!(select("-H ssh://h1 service ls"), Ok(Some(false)));
        assert_eq!(select("service rm web --host ssh://h1"), Ok(Some(true)));
        assert_eq!(select("-H ssh://h1 man"), Ok(None));
    }

    #[test]
    fn empty_flag_does_not_select_the_local_agent() {
        assert!(select("--host= down").is_err_and(|error| error.contains("expected ssh://")));
    }

    #[test]
    fn commands_about_the_local_machine_refuse_the_flag() {
        for command in ["leave", "new-identity", "pre-shutdown", "trust-disk"] {
            let error = select(&format!("node {command} -H ssh://h1")).expect_err(command);
            assert!(error.contains("the local machine") && error.contains("omit -H"), "{error}");
        }
    }
}
