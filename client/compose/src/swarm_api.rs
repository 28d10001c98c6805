//! The programs that change a Swarm through its API. overlayd serves that API only for reading.

/// A part of an image's repository, and what to use instead of its program.
const WRITERS: [(&[&str], &str); 5] = [
    (
        &["/portainer", "portainer/agent", "swarmpit"],
        "use `overlayd dashboard` to watch the cluster, and `overlayd stack deploy` to change it",
    ),
    (
        &["swarm-cronjob", "swarm-scheduler"],
        "run `overlayd service run` from a systemd timer or from cron",
    ),
    (
        &["/shepherd", "/gantry", "swarm-cd", "doco-cd", "swarm-sync", "swarm-updater"],
        "run `overlayd stack deploy` from a timer or from CI",
    ),
    (&["/orbiter", "swarm-autoscaler"], "run `overlayd service scale` from your monitoring"),
    (
        &["caprover/caprover", "dokploy/dokploy", "faas-swarm"],
        "write its applications as stack files, and use `overlayd stack deploy`",
    ),
];

/// What to use instead of an image's program, if that is known to write to Swarm's API.
pub fn writer_advice(image: &str) -> Option<&'static str> {
    let mut writers = WRITERS.into_iter();
    let found = writers.find(|(names, _)| names.iter().any(|name| image.contains(name)));
    found.map(|(_, advice)| advice)
}
