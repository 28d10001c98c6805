//! `overlayd status`, `plan`, `verify` and `ipam status`: how things stand.

mod connections;
mod local_state;
mod networks;
mod replicas;
mod restrictions;
mod tunnels;
mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::error::{Chain, FORKED_HINT, FULL_HINT, Failure, WAITING_HINT, told};
use api::types::{
    Cluster, Convergence, DataPlane, HostNames, MemberCounts, PlanAnswer, Problem, RingStatus,
    Status,
};
use desired::addresses::claim_states;
use firewall::{Blocked, Bypassed, FirewallStatus};
use gossip::{ClusterState, MemberState, Members, NodeId, OwnLog};
use keeper::client::KeeperStatus;
use requests::names::full_name;

use crate::cluster::joined::{EMPTY_LOG_HINT, Joined};
use crate::cluster::{levels, nodes};
use crate::dataplane::reconcile;
use crate::docker_engine::Trouble;
use crate::networks::overlap::Site;
use crate::state::{Agent, Phase};

pub(crate) use wait::wait;

/// Who am I, who is alive, is the data plane in sync, what is wrong.
pub(crate) async fn of(agent: &Agent) -> Status {
    let phase = agent.phase.borrow().clone();
    let word = match &phase {
        Phase::Starting => "starting",
        Phase::Unjoined => "unjoined",
        Phase::Joining => "joining",
        Phase::Joined(_) => "joined",
        Phase::Removed { .. } => "removed",
    };
    let mut status = Status {
        version: env!("CARGO_PKG_VERSION").into(),
        phase: word.into(),
        node: None,
        cluster: None,
        workers_may: None,
        members: MemberCounts::default(),
        converged: Convergence::default(),
        data_plane: data_plane(agent).await,
        encryption: None,
        names: None,
        problems: Vec::new(),
        notices: Vec::new(),
    };
    if !agent.surroundings.has_ipv6() {
        status.notices.push(NO_IPV6.into());
    }
    for path in agent.data_dir.damaged_files() {
        status.notices.push(format!(
            "a damaged file was replaced and is kept as {}: check the disk, then delete it",
            path.display()
        ));
    }
    match &phase {
        Phase::Joined(joined) => {
            describe(&mut status, agent, joined);
            status.names = names(agent);
            let advertised = joined.advertise.ip();
            if advertised != joined.underlay.address {
                status.notices.push(format!("others are to reach this host at {advertised}, which none of its links has: what is sent there to the UDP ports of gossip, VXLAN and WireGuard has to be led here"));
            }
            let state = joined.state();
            status.notices.extend(levels::notices(&state));
            for network in state.networks.values().filter(|network| network.settings.watched) {
                let name = &network.settings.name;
                status.notices.push(format!("hosts write down who connects to whom on network {name}, for overlayd policy learn; if nobody runs that, overlayd policy learn {name} --for 1s ends it"));
            }
            status.notices.extend(restrictions::notices(&state));
            local_state::report(&mut status, agent, joined.id, &state);
            status.problems.extend(connections::problems(agent, joined).await);
            if let Some((encryption, dropped, problems)) = tunnels::encryption(agent, joined).await
            {
                status.encryption = Some(encryption);
                status.data_plane.dropped.extend(dropped);
                status.problems.extend(problems);
            }
        }
        Phase::Removed { by } => status.problems.push(problem(
            "removed",
            format!("this node was removed from its cluster by {by}; its endpoints are stopped"),
            "overlayd node leave, then join again as a new node",
        )),
        Phase::Starting | Phase::Unjoined | Phase::Joining => {}
    }
    common_problems(&mut status, agent);
    status
}

/// Who holds what of each index space.
pub(crate) fn rings(joined: &Joined) -> Vec<RingStatus> {
    allocator::ring_status(&joined.state(), &joined.members())
}

/// What the reconciler would do now.
///
/// # Errors
/// Not joined, or the kernel cannot be read.
pub(crate) async fn plan(agent: &Agent) -> Result<PlanAnswer, Failure> {
    agent.joined()?;
    let wanted = agent.reconcile.known(KNOWN).await.ok_or_else(|| {
        Failure::unavailable("starting", "it is not known yet what should be there")
            .hint("try again in a moment")
    })?;
    let plan = reconcile::plan(&agent.kernel, &wanted).await;
    let plan = plan.map_err(|error| Failure::internal("observe", &error))?;
    let steps = plan.steps.iter().map(|step| told(&step.to_string())).collect();
    Ok(PlanAnswer { steps, failed: Vec::new() })
}

/// As [`plan`]; with `repair`, also does it and says what is left.
///
/// # Errors
/// As [`plan`].
pub(crate) async fn verify(agent: &Agent, repair: bool) -> Result<PlanAnswer, Failure> {
    let mut found = plan(agent).await?;
    if repair && !found.steps.is_empty() {
        agent.kernel.doubt_all();
        agent.reconcile.looked(REPAIR).await;
        found.failed = agent.reconcile.status().failed.clone();
    }
    Ok(found)
}

/// Where this host's own programs are answered.
fn names(agent: &Agent) -> Option<HostNames> {
    let listen = agent.config.dns.listen?;
    let error = agent.keeper.borrow().host_refused.clone();
    Some(HostNames { domain: dns::DOMAIN.into(), listen, error })
}

fn describe(status: &mut Status, agent: &Agent, joined: &Arc<Joined>) {
    let (state, members) = (joined.state(), joined.members());
    status.node = Some(nodes::shown(joined, joined.id, &state, &members));
    status.cluster = Some(cluster(&state));
    status.workers_may = Some(state.settings.workers_may.to_string());
    status.members.alive = 1;
    for id in state.nodes.keys().filter(|id| **id != joined.id) {
        match members.0.get(id).map_or(MemberState::Unknown, |member| member.state) {
            MemberState::Alive => status.members.alive += 1,
            MemberState::Suspect => status.members.suspect += 1,
            MemberState::Down | MemberState::Unknown => status.members.down += 1,
        }
    }
    status.converged = convergence(joined.id, &state, &members);
    let problems = &mut status.problems;
    problems.extend(levels::problems(&state, &members));
    let down: Vec<_> = nodes::list(joined)
        .into_iter()
        .filter(|node| match node.state.as_str() {
            "down" | "agent-lost" | "suspect" => true,
            // not heard of since the start: that takes a moment, but for one who hears of nobody
            "unknown" => status.members.alive == 1,
            _ => false,
        })
        .map(|node| format!("{} ({})", node.name, node.state))
        .collect();
    if !down.is_empty() {
        let message = format!("no answer from {}", down.join(", "));
        let hint = match status.members.alive {
            1 => {
                "overlayd node ls; if hosts have new addresses: overlayd join ADDRESS, of one of them"
            }
            _ => "overlayd node ls",
        };
        problems.push(problem("members_down", message, hint));
    }
    problems.extend(tunnels::blocked(joined, &state));
    problems.extend(tunnels::flapping(joined, &state));
    problems.extend(clock_problem(&state, &members));
    identity_problems(problems, joined, &state);
    share_problems(problems, &state);
    let answers =
        |id: &NodeId| members.0.get(id).is_some_and(|member| member.state == MemberState::Alive);
    let managers = state.managers().map(|node| node.id);
    let managers: Vec<_> = managers.filter(|id| *id == joined.id || answers(id)).collect();
    let few = match managers.as_slice() {
        [] => Some((
            "no manager answers: nothing of cluster scope can be changed now".into(),
            "if none comes back: overlayd node promote --recovery-key FILE, on any member; the file is what overlayd init wrote".into(),
        )),
        // where there is one host there is nothing to be done about that
        [only] if state.nodes.len() > 1 => {
            let only = state.node_name(*only);
            Some((
                format!("{only} is the only live manager: without it nothing of cluster scope can be changed"),
                format!("overlayd node promote NODE, on {only}"),
            ))
        }
        _ => None,
    };
    if let Some((message, hint)) = few {
        problems.push(problem("few_managers", message, &hint));
    }
    for network in state.networks.values() {
        let name = &network.settings.name;
        if network.conflict.is_some() {
            problems.push(problem(
                "network_conflicted",
                format!(
                    "another network holds the name {name}; network {} works by its id",
                    network.id.short()
                ),
                "overlayd network ls, then overlayd network rm ID",
            ));
        }
        if network.removing {
            problems.push(problem(
                "network_removing",
                format!("network {name} was removed while endpoints or services were on it"),
                &format!("overlayd network inspect {}", network.id.short()),
            ));
        }
    }
    problems.extend(Site::of(joined, &state).problems());
    problems.extend(networks::problems(joined, &state, &agent.local_node(joined, &state)));
    problems.extend(replicas::problems(&state, &agent.unreachable.borrow()));
    for service in state.services.values() {
        let name = service.body.spec.full_name();
        if let Some(others) = requests::plan::overruled(service, &state) {
            let by = state.node_name(service.written_by);
            problems.push(problem(
                "service_overruled",
                format!("service {name} was changed on {by} and on {others} while they did not hear each other: what {by} has holds"),
                &format!("overlayd service inspect {name}; then overlayd apply the file that should hold, on any of them"),
            ));
        }
        for (what, holder) in service.conflicts() {
            let what = what.shown(&state);
            let holder =
                state.services.get(&holder).map_or_else(|| holder.to_string(), |s| s.name());
            problems.push(problem(
                "service_conflicted",
                format!("service {name} ({}): {what} is held by {holder}", service.id.short()),
                &format!(
                    "overlayd service inspect {}; one of them needs another",
                    service.id.short()
                ),
            ));
        }
    }
    let claims = claim_states(&state);
    let left_out = agent.reconcile.status().left_out.clone();
    for endpoint in state.endpoints.values() {
        let Some(standing) = claims.get(&endpoint.body.id) else { continue };
        let own = left_out.get(&endpoint.body.id).filter(|_| endpoint.node == joined.id);
        let (word, detail) = match (standing.shown(&state, endpoint), own) {
            (("up", None), Some(reason)) => ("failed", Some(reason.clone())),
            (shown, _) => shown,
        };
        if word != "up" && !(word == "conflicted" && serves_with_its_namesake(&state, endpoint)) {
            let name = full_name(endpoint, &state);
            let detail = detail.map_or_else(String::new, |detail| format!(": {detail}"));
            problems.push(problem(
                &format!("endpoint_{word}"),
                format!("endpoint {name} is {word}{detail}"),
                &format!("overlayd endpoint inspect {}", endpoint.body.id.short()),
            ));
        }
    }
    for refused in &state.refused {
        problems.push(Problem {
            code: "record_refused".into(),
            message: format!(
                "record {} of kind {} by {} does not count: {}",
                refused.version,
                refused.kind,
                state.node_name(refused.origin),
                refused.reason
            ),
            hint: None,
        });
    }
    if agent.data_dir.recovery_key().exists() {
        problems.push(problem(
            "recovery_key_here",
            format!(
                "the recovery key outranks every manager and lies in {}",
                agent.data_dir.recovery_key().display()
            ),
            "move it offline",
        ));
    }
}

/// Clocks that are minutes apart: time decides when tokens end, and which of two changes is the later one.
fn clock_problem(state: &ClusterState, members: &Members) -> Option<Problem> {
    let known = members.0.iter().filter_map(|(id, member)| Some((*id, member.clock_ahead_ms?)));
    let (off, right): (Vec<_>, Vec<_>) =
        known.partition(|(_, ahead)| ahead.unsigned_abs() > CLOCKS_APART_MS);
    let shown = |(id, ahead): &(NodeId, i64)| {
        let way = if *ahead > 0 { "ahead of" } else { "behind" };
        let minutes = ahead.unsigned_abs() / 60_000;
        format!("that of {} is {minutes} min {way} this host's", state.node_name(*id))
    };
    let others: Vec<_> = off.iter().map(shown).collect();
    let who = match right.is_empty() && off.len() > 1 {
        true => "this host's clock seems wrong",
        false => "clocks differ",
    };
    let message = format!("{who}: {}", others.join(", "));
    let hint = "timedatectl, on these hosts; tokens that one makes may be refused by another";
    (!off.is_empty()).then(|| problem("clocks_differ", message, hint))
}

/// Whether an endpoint's only fault is that its name is held by another one of the same service: as on hosts that each run the same Compose
/// file. The service is what people ask for, and both serve it.
fn serves_with_its_namesake(state: &ClusterState, endpoint: &gossip::Endpoint) -> bool {
    let holder = endpoint.conflict.and_then(|holder| state.endpoints.get(&holder));
    let service = endpoint.body.service.as_ref();
    service.is_some() && holder.is_some_and(|holder| holder.body.service.as_ref() == service)
}

/// What is in doubt about who wrote what.
fn identity_problems(problems: &mut Vec<Problem>, joined: &Joined, state: &ClusterState) {
    let is_asking = *joined.gossip.own_log().borrow() == OwnLog::Asking;
    if is_asking && joined.has_empty_log() {
        let message = "waiting for a peer: the database holds none of this node's records, so nothing is written until another member has sent them";
        problems.push(problem("waiting_for_peer", message.into(), EMPTY_LOG_HINT));
    } else if is_asking {
        let message = "waiting for a peer since this host was booted: its disk may be an old one, so nothing is written until another member has shown what it has of this node's records";
        problems.push(problem("waiting_for_peer", message.into(), WAITING_HINT));
    }
    for (id, forked) in &state.forked {
        let facts = state.nodes.get(id).and_then(|node| node.facts.as_ref());
        let said = facts.map(|facts| facts.advertise.ip());
        let addresses: BTreeSet<_> = forked.addresses.iter().copied().chain(said).collect();
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        problems.push(problem(
            "forked",
            format!(
                "two machines run with the identity of {}, or its disk was set back: it takes no new addresses and gives none away; it was met at {}",
                state.node_name(*id),
                addresses.join(" and ")
            ),
            FORKED_HINT,
        ));
    }
}

/// Who has written all that a node may, or more.
fn share_problems(problems: &mut Vec<Problem>, state: &ClusterState) {
    for node in state.nodes.values().filter(|node| node.written.reaches(node.share)) {
        let name = state.node_name(node.id);
        let written = format!("{} records of {} bytes", node.written.records, node.written.bytes);
        problems.push(match node.is_overfull() {
            true => problem(
                "share_exceeded",
                format!("{name} has written {written}, more than an overlayd does: no more is taken of it, and its endpoints do not count"),
                &format!("see who uses that machine; overlayd node rm {name} drops what it wrote"),
            ),
            false => problem(
                "share_used",
                format!("{name} has written {written}, all that it may: nothing can be added there"),
                FULL_HINT,
            ),
        });
    }
    for node in requests::plan::at_their_share(state) {
        let message = format!(
            "services of {} publish {} ports or more on the cluster's hosts, all that a worker's may",
            state.node_name(node),
            requests::plan::OF_WORKER
        );
        problems.push(problem("ports_used", message, "overlayd service ls"));
    }
}

fn common_problems(status: &mut Status, agent: &Agent) {
    if let Some(error) = agent.local.trouble() {
        let message = format!("no endpoint starts or ends here: {}", Chain(&error));
        let hint = format!("make room: df {}", agent.config.data_dir.display());
        status.problems.push(problem("disk", message, &hint));
    }
    for failed in &status.data_plane.failed {
        status.problems.push(problem("step_failed", failed.clone(), "overlayd plan"));
    }
    let reconcile = agent.reconcile.status();
    if let Some(lasts) = hanging(&reconcile) {
        let message = format!(
            "the kernel is being changed for {} s now and does not answer: what is new here waits, what stands goes on",
            lasts.as_secs()
        );
        let hint = "dmesg says why, if the kernel knows; then systemctl restart overlayd";
        status.problems.push(problem("pass_hangs", message, hint));
    }
    let troubled = &reconcile.troubled;
    for (sandbox, what) in troubled.iter().take(SANDBOXES_SHOWN) {
        let message = format!(
            "the sandbox of {} is left alone for a while, because what is set there fails or is undone: {}",
            tenants(agent, sandbox),
            what.first().map_or("", String::as_str)
        );
        let hint = "find what changes interfaces or rules in it; CAP_NET_ADMIN allows that";
        status.problems.push(problem("sandbox_left_alone", message, hint));
    }
    if let Some(more) = troubled.len().checked_sub(SANDBOXES_SHOWN).filter(|more| *more > 0) {
        let message = format!("{more} more sandboxes are left alone for a while");
        status.problems.push(problem("sandbox_left_alone", message, "overlayd plan"));
    }
    if let Some(error) = &*agent.metrics.borrow() {
        let message = format!("metrics are not served at the address that they should be: {error}");
        status.problems.push(problem(
            "metrics_not_served",
            message,
            "ss -ltnp shows who has the port",
        ));
    }
    firewall_problems(&mut status.problems, &agent.firewall.borrow().clone());
    for Trouble { code, message, hint } in &agent.docker.borrow().troubles {
        status.problems.push(problem(code, message.clone(), hint));
    }
    let keeper = agent.keeper.borrow().clone();
    let answers = keeper_problem(&keeper, &agent.run_dir().join("keeper.log"));
    for (port, why) in keeper.refused.iter().take(PORTS_SHOWN) {
        let hint = "stop that process, and the port is held within seconds; or publish another one";
        let message = format!("port {port}: {why}; not published here");
        status.problems.push(problem("port_not_held", message, hint));
    }
    if let Some(more) = keeper.refused.len().checked_sub(PORTS_SHOWN).filter(|more| *more > 0) {
        let message = format!("{more} more ports are not published here");
        status.problems.push(problem("port_not_held", message, "overlayd service inspect NAME"));
    }
    status.problems.extend(answers);
}

/// For how long the kernel has not answered, if that is longer than it should be.
fn hanging(status: &reconcile::ReconcileStatus) -> Option<Duration> {
    status.under_way().filter(|lasts| *lasts > LONG)
}

/// The endpoints in a sandbox, by name.
fn tenants(agent: &Agent, sandbox: &str) -> String {
    let Ok(joined) = agent.joined() else { return sandbox.to_owned() };
    let (state, kept) = (joined.state(), agent.local.kept());
    let inside = kept.endpoints.inside(sandbox);
    let endpoints = inside.filter_map(|(id, _)| state.endpoints.get(id));
    let names: Vec<_> = endpoints.map(|e| full_name(e, &state)).collect();
    names.join(" and ")
}

/// What is wrong with the keeper itself.
fn keeper_problem(keeper: &KeeperStatus, log: &Path) -> Option<Problem> {
    let hint = "systemctl restart overlayd-keeper, which interrupts DNS for about a second; without systemd, end the process overlayd-keeper, and the agent starts another; recreate a keeper's own container from the new image";
    let cause =
        keeper.upgrade_error.as_ref().map(|error| format!("it could not be replaced: {error}"));
    if let Some(build) = &keeper.version_mismatch {
        let message = format!(
            "the keeper is of overlayd {build} and speaks another protocol than this agent, so DNS records and published ports are not updated; {}",
            cause
                .as_deref()
                .unwrap_or("the agent replaces it once it has loaded the cluster state")
        );
        return Some(problem("keeper_version", message, hint));
    }
    if let (Some(cause), None) = (cause, &keeper.error) {
        let message = format!("the keeper works, but is of another build than this agent; {cause}");
        return Some(problem("keeper_version", message, hint));
    }
    let message = format!("names and published ports are not kept up: {}", keeper.error.as_ref()?);
    Some(problem("keeper", message, &format!("see {}", log.display())))
}

fn firewall_problems(problems: &mut Vec<Problem>, firewall: &FirewallStatus) {
    for Blocked { table, chain, what, command } in &firewall.blocked {
        let message = format!("chain {chain} of table {table} drops {what}");
        problems.push(problem("firewall_drops", message, command));
    }
    for Bypassed { table, rule, port } in &firewall.bypassed {
        let message = format!(
            "port {port} is published, and what comes for it never sees this rule of table {table}: {rule}"
        );
        let hint = "filter it in a table of your own: nft add table inet overlayd-user, and a \
            chain there of type filter, hook prerouting, priority dstnat - 10";
        problems.push(problem("firewall_bypassed", message, hint));
    }
    for failed in &firewall.failed {
        problems.push(problem("firewall_failed", failed.clone(), "overlayd doctor"));
    }
}

async fn data_plane(agent: &Agent) -> DataPlane {
    let reconcile = agent.reconcile.status();
    let kept = agent.local.kept();
    DataPlane {
        in_sync: reconcile.in_sync && hanging(&reconcile).is_none(),
        since_seconds: reconcile.since.elapsed().as_secs(),
        networks: kept.uplinks.len(),
        endpoints: kept.endpoints.len(),
        failed: reconcile.failed.clone(),
        dropped: dropped(agent).await,
    }
}

/// Frames dropped by the guards, by reason, over all namespaces.
async fn dropped(agent: &Agent) -> BTreeMap<String, u64> {
    let mut dropped = BTreeMap::new();
    let drops = agent.kernel.drops().await.unwrap_or_default();
    for ((_, reason), count) in drops.into_iter().filter(|(_, count)| *count > 0) {
        *dropped.entry(reason).or_default() += count;
    }
    dropped
}

fn convergence(own: NodeId, state: &ClusterState, members: &Members) -> Convergence {
    let mut convergence = Convergence::default();
    for id in state.nodes.keys().filter(|id| **id != own) {
        let member = members.0.get(id);
        let reachable = member.is_some_and(|m| m.state != MemberState::Down);
        match member.and_then(|member| member.equal) {
            Some(true) if reachable => convergence.equal += 1,
            Some(false) if reachable => convergence.differing.push(state.node_name(*id)),
            _ => convergence.unreachable.push(state.node_name(*id)),
        }
    }
    convergence
}

/// A cluster as people see it.
pub(crate) fn cluster(state: &ClusterState) -> Cluster {
    Cluster {
        id: state.id.to_string(),
        name: state.genesis.name.clone(),
        level: Some(state.level().0),
    }
}

fn problem(code: &str, message: String, hint: &str) -> Problem {
    Problem { code: code.into(), message, hint: Some(hint.into()) }
}

const NO_IPV6: &str =
    "IPv6 is switched off on this host: workloads reach it, and the world outside, by IPv4 alone";
/// A pass that writes 180,000 elements takes 4 s.
const LONG: Duration = Duration::from_secs(10);
/// How long a host that has just joined may take to find out what it should carry.
const KNOWN: Duration = Duration::from_secs(5);
/// How long `verify --repair` waits for the pass that repairs.
const REPAIR: Duration = Duration::from_secs(20);
/// Far more than clocks that are kept by NTP differ, or an answer takes.
const CLOCKS_APART_MS: u64 = 60_000;
/// Ports that are not held: a range of a thousand should not bury what else is wrong.
const PORTS_SHOWN: usize = 10;
const SANDBOXES_SHOWN: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use desired::testing::{Cluster, member};
    use gossip::Member;

    #[test]
    fn equal_names_are_no_problem_where_both_serve_one_service() {
        let mut cluster = Cluster::new(2);
        let app = cluster.network(0, "app", "10.0.0.0/24");
        let ids = [(0, "10.0.0.2"), (1, "10.0.0.3")];
        let [holder, other] = ids.map(|(n, ip)| cluster.endpoint(n, app, "shop_web_1", ip));
        let mut serves = |service: [Option<&str>; 2]| {
            for (id, service) in [holder, other].into_iter().zip(service) {
                cluster.body(id).service = service.map(str::to_owned);
                cluster.edit(id).conflict = (id == other).then_some(holder);
            }
            serves_with_its_namesake(&cluster.state, &cluster.state.endpoints[&other])
        };
        assert!(serves([Some("shop_web"); 2]));
        assert!(!serves([Some("shop_web"), Some("blog_web")]));
        assert!(!serves([None, None]));
    }

    #[test]
    fn only_a_member_that_answers_counts_as_equal_or_differing() {
        let cluster = Cluster::new(5);
        let member = |state, equal| Member { equal, ..member(state) };
        let members = Members(BTreeMap::from([
            (cluster.node(1), member(MemberState::Alive, Some(true))),
            (cluster.node(2), member(MemberState::Suspect, Some(false))),
            (cluster.node(3), member(MemberState::Down, Some(true))),
        ]));
        let found = convergence(cluster.node(0), &cluster.state, &members);
        assert_eq!((found.equal, found.differing), (1, vec!["host2".to_owned()]));
        // in the order of their ids: one is down, one was never heard of
        let mut unreachable = found.unreachable;
        unreachable.sort();
        assert_eq!(unreachable, ["host3", "host4"]);
    }

    #[test]
    fn a_keeper_from_before_an_upgrade_is_one_problem_with_the_command_that_ends_it() {
        let log = Path::new("/run/overlayd/keeper.log");
        assert_eq!(keeper_problem(&KeeperStatus::default(), log), None);
        let error = Some("the keeper is of another version, 0.1.0".to_owned());
        let version_mismatch = Some("0.1.0".to_owned());
        let older = KeeperStatus { error, version_mismatch, ..KeeperStatus::default() };
        let problem = keeper_problem(&older, log).expect("it is one");
        assert_eq!(problem.code, "keeper_version");
        assert!(problem.message.contains("of overlayd 0.1.0"), "{}", problem.message);
        assert!(problem.hint.is_some_and(|hint| hint.contains("restart overlayd-keeper")));
    }
}
