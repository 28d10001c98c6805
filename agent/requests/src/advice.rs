//! Chooses the commands that hints name for a project, by its dialect, releases and runs.

use api::types::{Run, RunOperation, RunOutcome};
use gossip::service::Service;
use gossip::{ClusterState, Deployment, Network};

use crate::names::project_in;

/// The commands that work for one project in its present state.
#[derive(Clone, Copy)]
pub struct Advice<'a> {
    state: &'a ClusterState,
    /// The project's name, or "" for an object that belongs to none.
    project: &'a str,
}

impl<'a> Advice<'a> {
    /// The advice for `project`.
    pub fn new(state: &'a ClusterState, project: &'a str) -> Self {
        Self { state, project }
    }

    /// The advice for a service's project.
    pub fn for_service(state: &'a ClusterState, service: &'a Service) -> Self {
        Self::new(state, service.body.spec.project.as_deref().unwrap_or_default())
    }

    /// The advice for a network's project.
    pub fn for_network(state: &'a ClusterState, network: &'a Network) -> Self {
        Self::new(state, project_in(&network.settings.labels).unwrap_or_default())
    }

    /// Whether the project's files follow Swarm's rules.
    pub fn is_swarm(self) -> bool {
        self.state.projects.get(self.project).is_some_and(|record| record.is_swarm)
    }

    /// Whether overlayd runs the project's containers, and does not only define its services.
    pub fn is_deployed(self) -> bool {
        self.is_swarm()
            || self.releases().next().is_some()
            || self.deployments().any(|record| record.replicas > 0 || !record.nodes.is_empty())
    }

    /// The command that puts the project's files into effect. `apply` would leave the containers
    /// and the saved release of a deployed project behind.
    pub fn update_command(self) -> String {
        if self.is_swarm() {
            format!("overlayd stack deploy -c FILE {}", self.stack_name())
        } else if self.is_deployed() {
            format!("overlayd up -p {}", self.project)
        } else {
            "overlayd apply".to_owned()
        }
    }

    /// The command that removes the project's services and networks.
    pub fn remove_command(self) -> String {
        if self.is_deployed() {
            format!("overlayd stack rm {}", self.project)
        } else {
            format!("overlayd rm -p {}", self.project)
        }
    }

    /// Says how to change a setting that is fixed for the life of a network.
    pub fn replace_network(self, name: &str) -> String {
        if self.project.is_empty() {
            return format!(
                "create a network with another name and subnet, move the endpoints and services \
                 to it, and then run `overlayd network rm {name}`"
            );
        }
        let update = self.update_command();
        let (first, second) = if self.is_deployed() {
            (format!("`{update}`"), format!("`{update} --prune`"))
        } else {
            let both = format!("`{update}` and `docker compose up -d`");
            (both.clone(), format!("{both} again, and `{update} --prune` last"))
        };
        format!(
            "keep the settings of {name}, add a network with another name and subnet to its \
             services, and run {first}; then remove {name} from the files, and run {second}"
        )
    }

    /// Says how to replace the missing replicas and standbys of a deployed project.
    pub fn repair(self) -> String {
        let project = self.project;
        let from_files = format!("with the project's files, run {}", self.update_command());
        let Some((current, _)) = self.releases().next_back() else {
            return format!("on a manager, {from_files}");
        };
        if self.has_unfinished_update() {
            let finished = self.last_finished_release().unwrap_or(*current);
            return format!(
                "on a manager, finish the last update: {from_files}; or, to return to release \
                 {finished}, run overlayd stack rollback {project} --to {finished}"
            );
        }
        // No record shows what `apply` or `rollout` have changed, which `rebalance` never undoes.
        format!(
            "on a manager, run overlayd stack rebalance {project}; if {project} has changed since \
             release {current}, then {from_files}"
        )
    }

    /// Whether containers may run another version than that of the current release.
    fn has_unfinished_update(self) -> bool {
        use RunOperation::{Deploy, Move, Rollback, Update};
        use RunOutcome::{Failed, Running, Succeeded};

        let mut runs = self.runs().iter().rev();
        let mut was_retried = false;
        let recorded = runs.find_map(|run| match (run.operation, run.outcome) {
            (Update, Succeeded) => {
                was_retried = true;
                None
            }
            (Update, _) if was_retried => None,
            (Deploy | Rollback | Update, Running | Failed) => Some(true),
            // The other operations check only the services that they edit.
            (Deploy | Rollback | Move, Succeeded) => Some(false),
            _ => None,
        });
        // A project may have no recorded runs.
        recorded == Some(true) || self.deployments().any(Deployment::is_updating)
    }

    fn last_finished_release(self) -> Option<u32> {
        let finished = self.releases().rfind(|(_, digest)| {
            self.runs().iter().all(|run| run.unfinished_release.as_ref() != Some(*digest))
        });
        finished.map(|(number, _)| *number)
    }

    /// The name as `stack deploy` got it. Volumes and networks keep its upper case, so another
    /// spelling would start the stack on empty volumes. A stack with data therefore gets a
    /// placeholder if it has no network that shows the spelling.
    fn stack_name(self) -> &'a str {
        let networks = self.state.networks.values().map(|network| &network.settings);
        let mut own = networks.filter(|network| project_in(&network.labels) == Some(self.project));
        let spelled = own.find_map(|network| {
            let key = network.labels.get(api::compose::NETWORK)?;
            let prefix = network.name.strip_suffix(key.as_str())?.strip_suffix('_')?;
            prefix.eq_ignore_ascii_case(self.project).then_some(prefix)
        });
        let has_data = self.deployments().any(|record| !record.data.is_empty());
        spelled.unwrap_or(if has_data { "STACK" } else { self.project })
    }

    /// The number and digest of each saved release, oldest first.
    fn releases(self) -> impl DoubleEndedIterator<Item = (&'a u32, &'a String)> {
        self.state.projects.get(self.project).into_iter().flat_map(|record| &record.releases)
    }

    fn runs(self) -> &'a [Run] {
        self.state.runs.get(self.project).map_or(&[], |record| &record.runs)
    }

    fn deployments(self) -> impl Iterator<Item = &'a Deployment> {
        self.state.deployments.values().filter(move |record| record.project == self.project)
    }
}

#[cfg(test)]
mod tests {
    use RunOperation::{Deploy, Move, Rollback, Scale, Update};
    use RunOutcome::{Aborted, Failed, Preparing, RolledBack, Running, Succeeded};
    use desired::testing::Cluster;

    use super::*;

    /// A Swarm stack with the releases 1 and 2.
    fn stack_after(runs: Vec<Run>) -> Cluster {
        let mut cluster = Cluster::new(1);
        let releases = [(1, "one".into()), (2, "two".into())].into();
        let project = gossip::Project { is_swarm: true, releases, ..Default::default() };
        cluster.state.projects.insert("shop".into(), project);
        let history = gossip::RunHistory { project: "shop".into(), runs, ..Default::default() };
        cluster.state.runs.insert("shop".into(), history);
        cluster
    }

    fn repair(cluster: &Cluster) -> String {
        Advice::new(&cluster.state, "shop").repair()
    }

    #[test]
    fn rebalance_is_named_unless_an_update_is_unfinished() {
        for (runs, rebalances) in [
            ([(Deploy, Failed), (Rollback, Succeeded)], true),
            ([(Deploy, RolledBack), (Deploy, Aborted)], true),
            ([(Update, Failed), (Update, Succeeded)], true),
            ([(Deploy, Failed), (Update, Succeeded)], false),
            ([(Move, Failed), (Deploy, Preparing)], true),
            ([(Deploy, Succeeded), (Update, Running)], false),
            ([(Deploy, Running), (Deploy, RolledBack)], false),
            ([(Deploy, Failed), (Scale, Succeeded)], false),
        ] {
            let runs =
                runs.map(|(operation, outcome)| Run { operation, outcome, ..Run::default() });
            let hint = repair(&stack_after(runs.to_vec()));
            assert_eq!(hint.contains("stack rebalance shop"), rebalances, "{runs:?}");
            assert_eq!(hint.contains("stack rollback shop --to 2"), !rebalances, "{runs:?}");
        }
    }

    #[test]
    fn unrecorded_update_is_recognised_by_its_flag() {
        let mut cluster = stack_after(Vec::new());
        assert!(repair(&cluster).contains("rebalance"));
        cluster.deployment().failover =
            Some(gossip::Failover { updating: true, ..Default::default() });
        assert!(!repair(&cluster).contains("rebalance"));
    }

    #[test]
    fn rollback_skips_a_partly_deployed_release() {
        let run = Run { outcome: Failed, unfinished_release: Some("two".into()), ..Run::default() };
        assert!(repair(&stack_after(vec![run])).ends_with("--to 1"));
    }

    #[test]
    fn spelling_of_a_stack_with_data_is_not_guessed() {
        let mut cluster = stack_after(Vec::new());
        let node = cluster.node(0);
        cluster.deployment().data.insert(node, String::new());
        assert!(repair(&cluster).ends_with("-c FILE STACK"));
    }
}
