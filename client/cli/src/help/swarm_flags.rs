//! What to do instead of the flags that Docker's commands have, and overlayd's lack.

/// The error message for an `argument` that clap has rejected, if Docker's `command` takes it.
pub(super) fn equivalent(command: &str, argument: &str) -> Option<String> {
    if !argument.starts_with('-') {
        return TAKE_SEVERAL.contains(&command).then(|| {
            format!("unlike Docker's, `{command}` takes one name\n  try: run it once for each\n")
        });
    }
    let advice = advice(command, argument)?;
    Some(format!(
        "`{argument}` is a Docker flag that this command does not have\n  try: {advice}\n"
    ))
}

fn advice(command: &str, flag: &str) -> Option<String> {
    if command == "service update"
        && let Some(key) = file_key(flag)
    {
        return Some(format!("set `{key}` in the stack file, and run `overlayd stack deploy`"));
    }
    let applies = |commands: &[&str]| commands.is_empty() || commands.contains(&command);
    let mut rows = FLAGS.iter().filter(|(commands, ..)| applies(commands));
    let (.., advice) = rows.find(|(_, flags, _)| flags.contains(&flag))?;
    Some((*advice).to_owned())
}

/// The key of a stack file that a flag of `docker service update` changes.
fn file_key(flag: &str) -> Option<&'static str> {
    let stem = flag.strip_suffix("-add").or(flag.strip_suffix("-rm")).unwrap_or(flag);
    let matches = |name: &str| name == stem || name.ends_with('-') && flag.starts_with(name);
    FILE_KEYS.iter().find(|(name, _)| matches(name)).map(|(_, key)| *key)
}

const TAKE_SEVERAL: &[&str] = &[
    "network inspect",
    "node demote",
    "node inspect",
    "node promote",
    "node rm",
    "service inspect",
];

/// Flags without `-add` and `-rm`. A name that ends with `-` is a prefix.
const FILE_KEYS: &[(&str, &str)] = &[
    ("--args", "command"),
    ("--cap", "cap_add"),
    ("--cap-drop", "cap_drop"),
    ("--config", "configs"),
    ("--constraint", "deploy.placement.constraints"),
    ("--container-label", "labels"),
    ("--dns", "dns"),
    ("--dns-search", "dns_search"),
    ("--endpoint-mode", "deploy.endpoint_mode"),
    ("--entrypoint", "entrypoint"),
    ("--env", "environment"),
    ("--health-", "healthcheck"),
    ("--host", "extra_hosts"),
    ("--hostname", "hostname"),
    ("--init", "init"),
    ("--label", "deploy.labels"),
    ("--limit-", "deploy.resources.limits"),
    ("--log-driver", "logging.driver"),
    ("--log-opt", "logging.options"),
    ("--mount", "volumes"),
    ("--network", "networks"),
    ("--no-healthcheck", "healthcheck.disable"),
    ("--placement-pref", "deploy.placement.preferences"),
    ("--publish", "ports"),
    ("--read-only", "read_only"),
    ("--replicas-max-per-node", "deploy.placement.max_replicas_per_node"),
    ("--reserve-", "deploy.resources.reservations"),
    ("--restart-", "deploy.restart_policy"),
    ("--secret", "secrets"),
    ("--stop-grace-period", "stop_grace_period"),
    ("--stop-signal", "stop_signal"),
    ("--sysctl", "sysctls"),
    ("--tty", "tty"),
    ("--ulimit", "ulimits"),
    ("--update-", "deploy.update_config"),
    ("--user", "user"),
    ("--workdir", "working_dir"),
    ("-t", "tty"),
    ("-u", "user"),
    ("-w", "working_dir"),
];

/// Stands for the command where a flag precedes it.
pub(super) const ROOT: &str = "docker";
const SELECT_MANAGER: &str = "`-H ssh://USER@HOST` selects a manager";
const NONE: &str = "omit it; there is no equivalent";
const INSPECT: &[&str] = &["network inspect", "node inspect", "service inspect"];

/// Commands, their flags, and the advice. A row without commands applies to all.
const FLAGS: &[(&[&str], &[&str], &str)] = &[
    (
        &[],
        &["--context", "--tls", "--tlscacert", "--tlscert", "--tlskey", "--tlsverify"],
        SELECT_MANAGER,
    ),
    (&[ROOT], &["-c"], SELECT_MANAGER),
    (&[ROOT], &["--config"], "set the variable DOCKER_CONFIG"),
    (&[ROOT], &["-l"], NONE),
    (&[ROOT], &["-v"], "use --version"),
    (
        INSPECT,
        &["-f", "--format"],
        "use --json, which has overlayd's fields; the `ls` command has --format with Docker's",
    ),
    (&[], &["-D", "--debug", "--log-level"], NONE),
    (INSPECT, &["--pretty", "-v", "--verbose"], "omit it; the default is text with all details"),
    (
        &["config inspect", "secret inspect"],
        &["-f", "--format", "--pretty"],
        "omit it and read the JSON, or use --format of the `ls` command",
    ),
    (
        &["config create", "secret create"],
        &["-d", "--driver", "--template-driver"],
        "there is no equivalent; store the final value",
    ),
    (&["network connect"], &["--ip6"], "--ip also takes an IPv6 address"),
    (&["network connect"], &["--link"], "--alias gives the other endpoint a further name"),
    (&["network connect"], &["--driver-opt", "--gw-priority", "--link-local-ip"], NONE),
    (
        &["network create"],
        &["--config-from", "--config-only"],
        "create one network for all hosts; --parent NODE=INTERFACE sets the interface of one",
    ),
    (
        &["network create"],
        &["--ingress"],
        "there is no equivalent; published ports use the service's own network",
    ),
    (
        &["network create"],
        &["--ipam-driver", "--ipam-opt"],
        "there is no equivalent; --subnet and --ip-range configure the built-in IPAM",
    ),
    (&["network disconnect", "network rm"], &["-f", "--force"], NONE),
    (
        &["node update"],
        &["--role"],
        "`overlayd node promote NODE`, or `overlayd node demote NODE`, which is permanent",
    ),
    (&["service logs"], &["--no-task-ids", "--no-trunc"], "omit it; the lines have no task IDs"),
    (&["service logs"], &["--details", "--no-resolve", "--raw"], NONE),
    (
        &["service update"],
        &["--rollback"],
        "`overlayd stack rollback STACK` returns to the previous release",
    ),
    (
        &["service update"],
        &[
            "--credential-spec",
            "--dns-option-add",
            "--dns-option-rm",
            "--generic-resource-add",
            "--generic-resource-rm",
            "--group-add",
            "--group-rm",
            "--isolation",
            "--max-concurrent",
            "--oom-score-adj",
            "--rollback-delay",
            "--rollback-failure-action",
            "--rollback-max-failure-ratio",
            "--rollback-monitor",
            "--rollback-order",
            "--rollback-parallelism",
        ],
        NONE,
    ),
];
