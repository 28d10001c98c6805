//! Problems on this host: the disk, the reconciler, the HTTP listeners, other firewalls, Docker
//! and the keeper.

use std::path::Path;
use std::time::Duration;

use api::types::{Problem, Status};
use codes::ProblemCode;
use desired::test_networks::has_only_test_networks;
use firewall::{BlockingChain, BypassedRule, FirewallStatus};
use keeper::client::{KeeperHealth, KeeperStatus};
use requests::names::full_name;

use super::problem::problem;
use super::resolver;
use crate::dataplane::reconcile;
use crate::state::Agent;
use crate::storage::data_dir::DataDir;

pub(super) fn problems(status: &mut Status, agent: &Agent) {
    status.problems.extend(super::disk::problem(agent));
    for failed in &status.data_plane.failed {
        status.problems.push(problem(ProblemCode::StepFailed, failed.clone(), "overlayd plan"));
    }
    let reconcile = agent.dataplane.reconcile.status();
    if let Some(lasts) = hanging(&reconcile) {
        let message = format!(
            "a reconcile pass has been waiting for the kernel for {} s: changes on this host are delayed, and existing traffic is not affected",
            lasts.as_secs()
        );
        let hint = "check dmesg for the cause, then systemctl restart overlayd";
        status.problems.push(problem(ProblemCode::PassHangs, message, hint));
    }
    let failing_sandboxes = reconcile.reported_sandboxes();
    for (sandbox, first_failure) in failing_sandboxes.iter().take(SANDBOXES_SHOWN) {
        let message = format!(
            "the sandbox of {} is in backoff, because changes to it fail or are undone: {first_failure}",
            endpoint_names(agent, sandbox)
        );
        let hint = "find the process that changes interfaces or nftables rules in the sandbox; it needs CAP_NET_ADMIN";
        status.problems.push(
            problem(ProblemCode::SandboxLeftAlone, message, hint)
                .subject(format!("sandbox/{sandbox}")),
        );
    }
    if let Some(more) =
        failing_sandboxes.len().checked_sub(SANDBOXES_SHOWN).filter(|more| *more > 0)
    {
        let message = format!("{more} more sandboxes are in backoff");
        status.problems.push(problem(ProblemCode::SandboxLeftAlone, message, "overlayd plan"));
    }
    if agent.joined().is_err()
        && let Some(failure) = &*agent.join_error.borrow()
    {
        let hint = failure.hint.as_deref().unwrap_or("check the settings join and token_file");
        status.problems.push(problem(ProblemCode::JoinFailed, failure.to_string(), hint));
    }
    if let Some(error) = &*agent.health.bind_error.borrow() {
        status.problems.push(problem(
            ProblemCode::HealthCheckNotServed,
            format!("cannot serve the health check on the configured address: {error}"),
            "ss -ltnp shows which process has the port",
        ));
    }
    if let Some(error) = &*agent.metrics_error.borrow() {
        let message = format!("cannot serve metrics on the configured address: {error}");
        status.problems.push(problem(
            ProblemCode::MetricsNotServed,
            message,
            "ss -ltnp shows which process has the port",
        ));
    }
    if !agent.joined().is_ok_and(|joined| has_only_test_networks(&joined.state(), joined.id)) {
        firewall_problems(&mut status.problems, &agent.dataplane.firewall.borrow().clone());
    }
    status.problems.extend(agent.docker.status.borrow().problems.iter().cloned());
    if agent.docker.status.borrow().is_unreachable && !agent.local.state().engines.is_empty() {
        let message = format!(
            "Docker does not respond on {}: the names, labels and health of its containers are not updated",
            agent.config.docker.socket.display()
        );
        status.problems.push(problem(
            ProblemCode::DockerUnreachable,
            message,
            "systemctl status docker",
        ));
    }
    let keeper = agent.keeper.status.borrow().clone();
    let answers = keeper_problem(&keeper, agent.run_dir());
    for (port, why) in keeper.refused.iter().take(PORTS_SHOWN) {
        let hint =
            "stop that process, and the port is published within seconds; or publish another port";
        let message = format!("port {port}: {why}; not published here");
        status
            .problems
            .push(problem(ProblemCode::PortNotHeld, message, hint).subject(format!("port/{port}")));
    }
    if let Some(more) = keeper.refused.len().checked_sub(PORTS_SHOWN).filter(|more| *more > 0) {
        let message = format!("{more} more ports are not published here");
        status.problems.push(problem(
            ProblemCode::PortNotHeld,
            message,
            "overlayd service inspect NAME",
        ));
    }
    status.problems.extend(answers);
}

/// Reports a keeper that hangs, and the reasons why it cannot resolve external names.
pub(super) fn keeper_health_problems(
    problems: &mut Vec<Problem>,
    agent: &Agent,
    health: &KeeperHealth,
) {
    if health.is_unresponsive && !problems.iter().any(|problem| problem.code == ProblemCode::Keeper)
    {
        let message = "the keeper does not respond, so DNS queries of containers on this host fail";
        let hint =
            format!("the agent restarts it if this lasts; see {}", keeper_log(agent.run_dir()));
        problems.push(problem(ProblemCode::Keeper, message.into(), &hint));
    }
    if let Some(error) = &health.admission_failure {
        let error = error.lines().next().unwrap_or_default();
        let message = format!("cannot admit the addresses of names in allow_to: {error}");
        let hint = format!("the keeper retries; see {}", keeper_log(agent.run_dir()));
        problems.push(problem(ProblemCode::AllowToNamesFailing, message, &hint));
    }
    let full = health.full_sandboxes.iter();
    problems
        .extend(full.map(|sandbox| super::allow_to::table_full(&endpoint_names(agent, sandbox))));
    let failures = health.upstream_failures.iter();
    problems.extend(failures.map(|failure| {
        resolver::upstream_problem(failure, |sandbox| endpoint_names(agent, sandbox))
    }));
}

/// How long the running pass has taken, if that is too long.
pub(super) fn hanging(status: &reconcile::ReconcileStatus) -> Option<Duration> {
    status.under_way().filter(|lasts| *lasts > LONG)
}

/// Reports a recovery key that is still in the data directory.
pub(super) fn recovery_key_problem(problems: &mut Vec<Problem>, data_dir: &DataDir) {
    if data_dir.recovery_key().exists() {
        problems.push(problem(
            ProblemCode::RecoveryKeyHere,
            format!(
                "the recovery key overrides every manager and is still stored in {}",
                data_dir.recovery_key().display()
            ),
            "move it offline",
        ));
    }
}

/// The endpoints in a sandbox, by name.
fn endpoint_names(agent: &Agent, sandbox: &str) -> String {
    let Ok(joined) = agent.joined() else { return sandbox.to_owned() };
    let state = joined.state();
    let persisted = agent.local.state();
    let inside = persisted.endpoints.inside(sandbox);
    let endpoints = inside.filter_map(|(id, _)| state.endpoints.get(id));
    let names: Vec<_> = endpoints.map(|e| full_name(e, &state)).collect();
    names.join(" and ")
}

/// Where to read the keeper's log. Only a keeper that the agent started has a log file.
fn keeper_log(run_dir: &Path) -> String {
    let file = run_dir.join("keeper.log");
    if file.exists() { file.display().to_string() } else { "journalctl -u overlayd-keeper".into() }
}

/// What is wrong with the keeper itself.
fn keeper_problem(keeper: &KeeperStatus, run_dir: &Path) -> Option<Problem> {
    let hint = "systemctl restart overlayd-keeper, which interrupts DNS for about a second; without systemd, stop the process overlayd-keeper, and the agent starts a new one; if the keeper has its own container, recreate that from the new image";
    let cause =
        keeper.upgrade_error.as_ref().map(|error| format!("it could not be replaced: {error}"));
    if let Some(build) = &keeper.version_mismatch {
        let message = format!(
            "the keeper runs overlayd {build}, whose protocol differs from this agent's, so DNS records and published ports are not updated; {}",
            cause
                .as_deref()
                .unwrap_or("the agent replaces it once it has loaded the cluster state")
        );
        return Some(problem(ProblemCode::KeeperVersion, message, hint));
    }
    if let (Some(cause), None) = (cause, &keeper.error) {
        let message =
            format!("the keeper works, but runs a different build than this agent; {cause}");
        return Some(problem(ProblemCode::KeeperVersion, message, hint));
    }
    let error = keeper.error.as_ref()?;
    // A connected keeper still updates everything that the error does not name.
    let message = if keeper.connected {
        error.clone()
    } else {
        format!("DNS records and published ports are not being updated: {error}")
    };
    Some(problem(ProblemCode::Keeper, message, &format!("see {}", keeper_log(run_dir))))
}

fn firewall_problems(problems: &mut Vec<Problem>, firewall: &FirewallStatus) {
    for blocked @ BlockingChain { table, chain, command, .. } in &firewall.blocked {
        let message = format!("chain {chain} of table {table} drops {}", blocked.traffic());
        problems.push(
            problem(ProblemCode::FirewallDrops, message, command)
                .subject(format!("chain/{table}/{chain}")),
        );
    }
    for BypassedRule { table, rule, port } in &firewall.bypassed {
        let message =
            format!("traffic to published port {port} bypasses this rule of table {table}: {rule}");
        let hint = "filter it in a table of your own: nft add table inet overlayd-user, and a \
            chain there of type filter, hook prerouting, priority dstnat - 10";
        problems.push(
            problem(ProblemCode::FirewallBypassed, message, hint).subject(format!("port/{port}")),
        );
    }
    for failed in &firewall.failed {
        problems.push(problem(ProblemCode::FirewallFailed, failed.clone(), "overlayd doctor"));
    }
}

/// A pass that takes longer is reported as hanging. Writing 180,000 elements takes 4 s.
const LONG: Duration = Duration::from_secs(10);

/// The most unavailable ports that are listed, so that a large range does not bury other problems.
const PORTS_SHOWN: usize = 10;

const SANDBOXES_SHOWN: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeper_hint_names_the_log_file_only_if_it_exists() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let keeper = KeeperStatus { error: Some("timeout".to_owned()), ..KeeperStatus::default() };
        let hint = || {
            keeper_problem(&keeper, dir.path()).and_then(|problem| problem.hint).expect("a hint")
        };
        assert_eq!(hint(), "see journalctl -u overlayd-keeper");
        std::fs::write(dir.path().join("keeper.log"), "").expect("writable");
        assert!(hint().ends_with("/keeper.log"));
    }

    #[test]
    fn only_a_disconnected_keeper_stops_the_updates_of_dns() {
        let message = |connected| {
            let keeper =
                KeeperStatus { connected, error: Some("x".into()), ..KeeperStatus::default() };
            keeper_problem(&keeper, Path::new("/run/overlayd")).expect("a problem").message
        };
        assert_eq!(message(true), "x");
        assert_eq!(message(false), "DNS records and published ports are not being updated: x");
    }

    #[test]
    fn a_keeper_from_before_an_upgrade_is_one_problem_with_the_command_that_ends_it() {
        let run_dir = Path::new("/run/overlayd");
        assert_eq!(keeper_problem(&KeeperStatus::default(), run_dir), None);
        let error = Some("the keeper is of another version, 0.1.0".to_owned());
        let version_mismatch = Some("0.1.0".to_owned());
        let older = KeeperStatus { error, version_mismatch, ..KeeperStatus::default() };
        let problem = keeper_problem(&older, run_dir).expect("it is one");
        assert_eq!(problem.code, "keeper_version");
        assert!(problem.message.contains("runs overlayd 0.1.0"), "{}", problem.message);
        assert!(problem.hint.is_some_and(|hint| hint.contains("restart overlayd-keeper")));
    }
}
