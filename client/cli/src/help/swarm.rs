//! Points from Docker and Swarm commands, typed out of habit, to their overlayd equivalents.
//!
//! The table is consulted only after clap has rejected a subcommand. These words are therefore not
//! commands: they do not appear in help, man pages or completions.

/// The error message for a command line that starts with a Docker command.
pub(super) fn equivalent(words: &[String]) -> Option<String> {
    // Match two words first, so that `compose up` takes precedence over `compose`.
    [2, 1].into_iter().find_map(|length| {
        let typed = words.get(..length)?.join(" ");
        let (_, advice) = EQUIVALENTS.iter().find(|(names, _)| names.contains(&typed.as_str()))?;
        Some(format!(
            "`{typed}` is a Docker command that overlayd does not have\n  try: {advice}\n"
        ))
    })
}

/// Docker commands, and what to do instead.
const EQUIVALENTS: &[(&[&str], &str)] = &[
    (&["swarm init"], "`overlayd init` creates a cluster"),
    (&["swarm join"], "`overlayd join PEER --token TOKEN` joins a cluster"),
    (&["swarm join-token"], "`overlayd token create` creates a join token"),
    (&["swarm leave"], "`overlayd node leave` removes this node from its cluster"),
    (&["swarm update"], "`overlayd cluster set SETTING=VALUE` changes a cluster setting"),
    (&["swarm ca"], "there is no equivalent: nodes are identified by their keys, without a CA"),
    (&["swarm unlock", "swarm unlock-key"], "there is no equivalent; encrypt the managers' disks"),
    (&["node ps"], "`overlayd stack ps STACK --filter node=NODE` lists a stack's containers there"),
    (
        &["network prune"],
        "`overlayd network ls --filter dangling=true` lists the unused networks, and \
         `overlayd network rm NETWORK` removes one",
    ),
    (&["deploy"], "`overlayd stack deploy -c FILE STACK` deploys a Swarm stack file"),
    (&["compose up"], "`overlayd up -f FILE -p NAME` deploys or updates a stack on all hosts"),
    (&["compose down"], "`overlayd down -f FILE -p NAME` removes a stack from all hosts"),
    (&["compose"], "`overlayd up`, `overlayd logs` and `overlayd down` work on Compose files"),
    (
        &["ps", "container ls", "container ps"],
        "`overlayd stack ps STACK` lists a stack's containers; \
         `overlayd endpoint ls` lists the containers and processes on all networks; \
         `overlayd service ps SERVICE` lists a service's backends",
    ),
    (&["service create"], "define the service in a stack file and run `overlayd stack deploy`"),
    (&["service rollback"], "`overlayd stack rollback STACK` returns to the previous release"),
    (&["compose logs"], "`overlayd logs -p PROJECT SERVICE` prints the logs of all replicas"),
    (&["info"], "`overlayd status` shows the state of this node and its cluster"),
    (
        &["inspect"],
        "use `overlayd endpoint inspect`, `overlayd network inspect`, `overlayd service inspect` or `overlayd node inspect`",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_docker_command_exits_2_and_names_its_equivalent() {
        for (names, advice) in EQUIVALENTS {
            for name in *names {
                let line = format!("overlayd --socket /x {name} --detach shop");
                let error = crate::parse(line.split(' ')).expect_err(name);
                assert_eq!(error.exit_code(), 2, "{name}");
                assert!(error.to_string().contains(advice), "{name}: {error}");
            }
        }
    }
}
