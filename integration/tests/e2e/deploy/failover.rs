//! Standbys, and the other containers that agents start and stop.

mod authority;
mod causes;
mod crashes;
mod dead_manager;
mod docker_disk;
mod failed_starts;
mod false_starts;
mod full_disk;
mod moves;
pub(super) mod prunes;
mod restarts;
mod service;
mod versions;

use integration::{Engine, Feature, Release, Scenario};

use super::images::containerd;
use super::{needs, scenario};

pub(super) fn scenarios() -> Vec<Scenario> {
    let default = |name: &str, hosts, test| scenario(&format!("failover::{name}"), hosts, test);
    let full = |name: &str, hosts, test| default(name, hosts, test).full_tier();
    vec![
        full("the_only_managers_replicas_are_replaced", 3, dead_manager::outage_and_return)
            .needs(&[&needs()[..], &[Feature::Traefik]].concat()),
        full("a_pruned_standby_returns_unchanged", 2, prunes::same_settings),
        full("prunes_do_not_end_failover", 3, |lab| {
            prunes::manager_dies(lab, |host| Engine::start(host))
        }),
        full("prunes_do_not_end_failover_with_containerd", 3, |lab| {
            prunes::manager_dies(lab, containerd)
        })
        .needs(&[&needs()[..], &[Feature::CurrentDocker]].concat()),
        full("a_standby_returns_although_its_image_lacks_blobs", 2, prunes::incomplete_image)
            .needs(&[&needs()[..], &[Feature::CurrentDocker]].concat()),
        full("a_removed_container_never_returns", 2, prunes::removals_last),
        full("a_pruned_replica_returns_only_with_its_data", 1, prunes::failed_replicas),
        full("a_sidecar_follows_its_retried_owner", 1, prunes::sidecars),
        full("an_ipc_sidecar_is_drained_before_it_follows", 1, prunes::ipc_sidecar),
        full("crashes_and_resource_use_are_shown", 1, crashes::out_of_memory),
        full("stop_first_stops_a_running_standby", 2, versions::stop_first),
        full("a_record_controls_only_labelled_containers", 2, authority::forged_record),
        full("an_unhealthy_container_restarts_on_request", 1, restarts::unhealthy),
        full("a_replica_starts_once_its_mount_is_back", 1, failed_starts::late_mount),
        full("an_on_failure_server_outlasts_a_shutdown", 1, failed_starts::shutdown),
        full("a_reboot_starts_only_what_it_has_stopped", 1, failed_starts::only_interrupted),
        full("a_replica_restarts_on_a_full_disk", 1, failed_starts::full_disk),
        full("a_replica_starts_once_docker_has_space", 1, docker_disk::killed_replica),
        full("a_standby_starts_once_docker_has_space", 2, docker_disk::killed_standby),
        full("a_stale_docker_listing_is_refreshed", 1, docker_disk::stale_listing),
        full("a_stale_docker_endpoint_is_deleted", 1, docker_disk::stale_endpoint),
        full("a_stale_docker_endpoint_of_a_crash_loop_is_deleted", 1, docker_disk::crash_loop),
        full("a_removed_container_leaves_no_stale_endpoint", 1, docker_disk::removed_stack),
        full("a_repair_spares_other_containers", 1, docker_disk::other_containers),
        full("a_hung_container_delays_no_repair", 1, docker_disk::hung_container),
        default("a_full_docker_disk_is_reported", 1, docker_disk::separate_disk),
        full("commands_free_a_full_disk", 2, full_disk::commands),
        full("a_second_host_is_offered_the_standbys", 2, moves::second_host),
        full("a_restart_outlives_its_agent_and_its_service", 1, restarts::interrupted),
        full("a_restart_waits_for_disk_space", 1, restarts::full_disk),
        full("a_restart_keeps_a_static_address", 1, restarts::static_address),
        full("a_pruned_or_broken_standby_is_skipped", 3, causes::unusable_standbys),
        full("a_restricted_standby_covers_a_dead_daemon", 3, causes::dead_daemon),
        full("a_partition_starts_a_standby_but_lesser_faults_do_not", 3, false_starts::faults),
        full("a_scheduler_does_not_run_twice", 3, false_starts::scheduler),
        full("standbys_have_the_version_that_serves", 3, versions::from_up_to_down),
        full("a_host_of_the_previous_release_gets_standbys", 2, versions::older_host)
            .needs_release(Release::Previous),
        full("a_replaced_worker_stops_when_its_host_returns", 2, moves::replaced_worker),
        full("a_drain_starts_only_the_standbys_of_servers", 3, moves::drain),
    ]
}
