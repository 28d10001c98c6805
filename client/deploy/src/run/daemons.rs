//! Confirms that the Docker daemon which a host's scripts reach is the one that its agent serves.
//! `DOCKER_HOST`, a Docker context or an SSH alias can point to another machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::error::{Failure, escape_untrusted};
use tokio::time::timeout;

use super::cluster::Cluster;
use crate::concurrent::join_all;
use crate::host::Host;
use crate::host::operation::HostOperation;

/// Longer than the agent waits for another node.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The IDs of a daemon's builtin networks.
type Daemon = BTreeSet<String>;

/// What is known about the daemon of one node.
struct Evidence {
    reached: Daemon,
    /// The daemon of the node's agent, or why the agent did not name it.
    served: Result<Daemon, String>,
}

#[derive(Debug)]
pub(super) enum Verdict {
    Confirmed,
    /// The agent did not name its daemon, and nothing shows that it is wrong. This is the notice.
    Unconfirmed(String),
    Refused(Failure),
}

/// Returns the verdict on each host, in their order. A confirmed host gets its shared directory.
pub(super) async fn check(cluster: &Cluster<'_>, hosts: &[Host]) -> Vec<Verdict> {
    let gathered = join_all(hosts.iter().map(|host| gather(cluster, host))).await;
    let named = || hosts.iter().map(|host| host.name.as_str()).zip(&gathered);
    let all = named().filter_map(|(node, own)| Some((node, own.as_ref().ok()?))).collect();
    let verdicts = named().map(|(node, own)| match own {
        Ok(own) => judge(node, own, &all),
        Err(failure) => Verdict::Refused(failure.clone()),
    });
    verdicts.collect()
}

async fn gather(cluster: &Cluster<'_>, host: &Host) -> Result<Evidence, Failure> {
    let (reached, served) = tokio::join!(
        host.shell.query(&HostOperation::IdentifyDaemon),
        timeout(AGENT_TIMEOUT, cluster.retry(|| cluster.agent.docker_daemon(&host.name)))
    );
    let reached = reached.map_err(host.cannot("list Docker's networks"))?;
    let reached: Daemon = reached.lines().map(str::to_owned).collect();
    let served = match served {
        Ok(Ok(daemon)) => {
            if let Some(root) =
                daemon.shared_directory.filter(|_| daemon.builtin_networks == reached)
            {
                host.share_state(&root, cluster.output).await?;
            }
            Ok(daemon.builtin_networks)
        }
        Ok(Err(failure)) => {
            let reason = escape_untrusted(&failure.to_string());
            host.note_unknown_state(&reason);
            Err(reason)
        }
        Err(_) => {
            let reason = "its agent does not respond";
            host.note_unknown_state(reason);
            Err(reason.to_owned())
        }
    };
    Ok(Evidence { reached, served })
}

fn judge(node: &str, own: &Evidence, all: &BTreeMap<&str, &Evidence>) -> Verdict {
    // Clones of a disk image have the same `host` and `none` networks, and differ only in `bridge`.
    let has_bridge = own.reached.len() > 2;
    let others = || all.iter().filter(|(other, _)| has_bridge && **other != node);
    let owner = others().find(|(_, other)| other.served.as_ref() == Ok(&own.reached));
    let twin = others().find(|(_, other)| other.served.is_err() && other.reached == own.reached);
    let cause = match (&own.served, owner, twin) {
        (Ok(served), ..) if *served == own.reached => return Verdict::Confirmed,
        (_, Some((owner, _)), _) => format!("it is the daemon of {owner}"),
        (Ok(served), ..) if served.is_empty() => {
            format!("the agent on {node} finds no daemon at its `docker.socket`")
        }
        (Ok(_), ..) => format!("the agent on {node} serves another daemon"),
        (Err(_), _, Some((twin, _))) => format!("the same daemon is reached for {twin}"),
        (Err(reason), ..) => {
            return Verdict::Unconfirmed(format!(
                "cannot confirm that `docker` reaches the daemon of {node}: {reason}"
            ));
        }
    };
    let message = format!("the Docker daemon that is reached for {node} is not that node's");
    Verdict::Refused(Failure::new(message).because_of(cause).hint(format!(
        "check DOCKER_HOST and `docker context ls` on {node}, and its destination in --ssh-host or \
         the SSH configuration"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdicts on h1 and h2. Each has the daemon that it reaches and the one that it serves.
    fn verdicts(hosts: [(&str, Option<&str>); 2]) -> [String; 2] {
        let daemon = |ids: &str| ids.split_whitespace().map(str::to_owned).collect();
        let [h1, h2] = hosts.map(|(reached, served)| Evidence {
            reached: daemon(reached),
            served: served.map(daemon).ok_or_else(String::new),
        });
        let all = BTreeMap::from([("h1", &h1), ("h2", &h2)]);
        ["h1", "h2"].map(|node| match judge(node, all[node], &all) {
            Verdict::Confirmed => "confirmed".to_owned(),
            Verdict::Unconfirmed(_) => "unconfirmed".to_owned(),
            Verdict::Refused(failure) => failure.causes.concat(),
        })
    }

    #[test]
    fn daemon_must_be_the_one_that_the_agent_serves() {
        let h1 = ("host none a", Some("host none a"));
        for (h2, verdict) in [
            (("host none b", Some("host none b")), "confirmed"),
            (("host none a", Some("host none b")), "it is the daemon of h1"),
            (("host none c", Some("host none b")), "the agent on h2 serves another daemon"),
            (("host none c", Some("")), "the agent on h2 finds no daemon at its `docker.socket`"),
        ] {
            assert_eq!(verdicts([h1, h2]), ["confirmed", verdict]);
        }
    }

    #[test]
    fn unconfirmed_host_is_refused_only_with_the_daemon_of_another_node() {
        let (a, b, clone) = ("host none a", "host none b", "host none");
        assert_eq!(verdicts([(a, Some(a)), (b, None)]), ["confirmed", "unconfirmed"]);
        assert_eq!(verdicts([(a, Some(a)), (a, None)])[1], "it is the daemon of h1");
        assert_eq!(verdicts([(a, None), (a, None)])[1], "the same daemon is reached for h1");
        assert_eq!(verdicts([(clone, Some(clone)), (clone, None)])[1], "unconfirmed");
    }
}
