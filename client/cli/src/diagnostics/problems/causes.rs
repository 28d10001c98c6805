//! Finds the listed problem that probably causes another one.

use api::types::{Problem, SharedProblem};
use codes::ProblemCode::{
    self, CrashLoop, Disk, DockerUnreachable, MembersDown, NodeDrained, ReplicasMissing,
    ServiceDegraded, ServiceDown,
};

/// The index of each problem's root cause, which is its own index if it has none.
pub(super) fn roots(all: &[SharedProblem]) -> Vec<usize> {
    let cause_of =
        |effect: &SharedProblem| all.iter().position(|cause| explains(cause, &effect.problem, all));
    let causes: Vec<_> = all.iter().map(cause_of).collect();
    let root = |index| std::iter::successors(Some(index), |effect: &usize| causes[*effect]).last();
    (0..all.len()).filter_map(root).collect()
}

fn explains(cause: &SharedProblem, effect: &Problem, all: &[SharedProblem]) -> bool {
    let SharedProblem { problem: cause, nodes: reporters } = cause;
    let possible = effect.code.parse().map_or(&[][..], ProblemCode::causes);
    if possible.iter().all(|code| code.as_str() != cause.code) {
        return false;
    }
    if cause.subject.as_ref().is_some_and(|subject| subject.starts_with("service/")) {
        return cause.subject == effect.subject;
    }
    let is_at_fault = |host: &str| match cause.code.parse() {
        Ok(MembersDown) => cause.message.contains(&format!(" {host} (")),
        Ok(NodeDrained) => cause.subject == Some(format!("node/{host}")),
        Ok(Disk | DockerUnreachable) => reporters.iter().any(|reporter| reporter == host),
        _ => true,
    };
    // A service can fail on one host while another host has a fault.
    let related = all.iter().map(|shared| &shared.problem);
    let related = related.filter(|other| other.subject == effect.subject && names_hosts(other));
    !names_hosts(effect) || related.flat_map(words).any(is_at_fault)
}

/// Whether the message names the hosts on which a service fails.
fn names_hosts(problem: &Problem) -> bool {
    matches!(problem.code.parse(), Ok(CrashLoop | ReplicasMissing | ServiceDegraded | ServiceDown))
}

fn words(problem: &Problem) -> impl Iterator<Item = &str> {
    problem.message.split([' ', ',', ';'])
}

#[cfg(test)]
mod tests {
    use codes::ProblemCode::{FailoverAtRisk, FewManagers};

    use super::*;

    #[test]
    fn only_the_effects_of_a_dead_host_go_under_it() {
        let problems = [
            (MembersDown, "", "no response from h2 (down)", 0),
            (CrashLoop, "service/worker", "", 1),
            (FewManagers, "", "", 0),
            (FailoverAtRisk, "service/web", "would lack replicas if h1 failed", 0),
            (ServiceDown, "service/db", "all its backends have exited", 0),
            (ReplicasMissing, "service/db", "is missing 1 of 1 replicas, on h2", 0),
            (ReplicasMissing, "service/worker", "is missing 1 of 1 replicas, on h1", 1),
            (ReplicasMissing, "service/cache", "is missing 1 of 1 replicas, on h22", 7),
            (ServiceDown, "service/cache", "all its backends have exited", 8),
            (NodeDrained, "node/h3", "", 9),
            (Disk, "", "", 10),
        ];
        let all = problems.map(|(code, subject, message, _)| SharedProblem {
            problem: Problem::new(code, message).subject(subject),
            nodes: Vec::new(),
        });
        assert_eq!(roots(&all), problems.map(|(.., root)| root));
    }
}
