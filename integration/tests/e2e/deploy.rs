//! `overlayd up`, `rollout`, `logs` and `down`, with real sshd, Docker and Compose.

mod adoption;
mod conformance;
mod connections;
mod copies;
mod dry_run;
mod failover;
mod faults;
pub(crate) mod fleet;
mod healthy;
mod host_operations;
mod image_contents;
mod images;
mod lifecycle;
mod lists;
mod recovery;
mod remote;
mod secrets_guide;
mod stack;
mod traffic;
mod under_load;
mod values;

use anyhow::Result;
use integration::{Feature, Lab, Scenario};

fn needs() -> Vec<Feature> {
    [Feature::OVERLAY, &[Feature::Docker, Feature::Ssh]].concat()
}

fn scenario(name: &str, hosts: usize, test: fn(&Lab) -> Result<()>) -> Scenario {
    Scenario::new(&format!("deploy::{name}"), hosts, test).needs(&needs())
}

pub(crate) fn scenarios() -> Vec<Scenario> {
    let full = |name: &str, hosts, test| scenario(name, hosts, test).full_tier();
    let servers = [&needs()[..], &[Feature::Servers, Feature::Traefik]].concat();
    let shop = |name: &str, test| full(name, 3, test).needs(&servers);
    let mut all = vec![
        full("both_versions_keep_their_destinations", 1, lists::update),
        full("no_container_outlives_its_list", 1, lists::rollback_move_and_down),
        full("a_host_without_the_list_starts_no_container", 2, lists::lagging_host),
        scenario("deploys_updates_rolls_back_and_removes", 2, lifecycle::from_up_to_down),
        full("docker_has_the_results_of_the_model", 2, conformance::same_results_as_the_model),
        full("repeated_operations_match_the_model", 1, host_operations::run_twice),
        full("ten_rounds_raise_no_error", 2, healthy::ten_rounds),
        full("ports_names_and_sidecars_change", 2, lifecycle::structural_changes),
        full("a_compose_stack_keeps_its_data", 2, adoption::data_is_kept),
        full("rollout_replaces_a_workers_container", 3, adoption::rollout_on_a_worker),
        full("a_failed_host_loses_only_stateless_replicas", 3, faults::failed_host),
        full("a_refused_run_changes_nothing", 2, faults::refusals),
        shop("five_updates_lose_no_request", under_load::updates),
        shop("scaling_and_a_killed_run_lose_no_request", under_load::scaling_and_kill),
        shop("rollbacks_lose_no_request", under_load::rollbacks),
        shop("the_database_and_the_proxy_are_replaced", under_load::database_and_proxy),
    ];
    all.extend(connections::scenarios());
    all.extend(copies::scenarios());
    all.extend(dry_run::scenarios());
    all.extend(failover::scenarios());
    all.extend(image_contents::scenarios());
    all.extend(images::scenarios());
    all.extend(recovery::scenarios());
    all.extend(remote::scenarios());
    all.extend(secrets_guide::scenarios());
    all.extend(stack::scenarios());
    all.extend(traffic::scenarios());
    all.extend(values::scenarios());
    all
}
