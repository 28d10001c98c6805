//! Outbound allow lists, with curl, BIND and servers in the fabric's namespace.

mod changes;
mod containers;
mod entries;
mod fresh_names;
mod paths;
mod retained;
pub(crate) mod site;
mod transitions;

use integration::{Feature, Scenario};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let scenario = |name: &str, hosts, test| {
        Scenario::new(&format!("allow_to::{name}"), hosts, test).needs(Feature::SERVICES)
    };
    let full = |name: &str, hosts, test| scenario(name, hosts, test).full_tier();
    let docker = [Feature::SERVICES, &[Feature::Docker]].concat();
    let mut all = vec![
        scenario("only_listed_destinations_are_reached", 1, entries::names_and_ranges),
        scenario("an_edit_keeps_the_addresses_of_listed_names", 1, changes::shared_addresses),
        scenario("every_address_of_an_answer_is_reached", 1, entries::large_answers),
        scenario("a_learned_list_covers_srv_and_txt_lookups", 1, entries::learned_lookups),
        scenario("containers_outlive_their_service", 2, retained::removal_and_move),
        scenario("lists_of_networks_services_and_policies_add_up", 1, entries::origins),
        scenario("the_host_external_services_and_routes", 2, paths::host_services_and_routes),
        scenario("an_egress_host_is_no_bypass", 2, paths::egress_host),
        scenario("a_list_covers_both_networks", 1, paths::two_networks),
        scenario("connections_survive_eviction_and_restarts", 2, changes::survival),
        scenario("a_reused_address_inherits_nothing", 1, changes::reused_address),
        scenario("fresh_names_work_while_the_network_changes", 1, fresh_names::while_reconciling),
        scenario("a_restart_does_not_lift_a_retained_list", 1, retained::crash_loop).needs(&docker),
        full("fresh_names_work_without_the_agent", 1, fresh_names::without_the_agent),
        scenario("deleted_tables_are_restored", 1, changes::deleted_tables),
        scenario("an_unwritable_table_is_reported", 1, changes::unwritable_table),
        scenario("compose_from_the_first_packet", 1, containers::first_packet).needs(&docker),
        scenario("docker_network_connect_and_resolver", 1, containers::connect).needs(&docker),
    ];
    let on_both_paths = [
        scenario("replies_and_container_traffic_pass", 2, paths::replies),
        scenario("net_admin_is_no_bypass", 2, paths::net_admin),
        scenario("edits_cut_only_unlisted_connections", 1, changes::edits),
        scenario("no_packet_leaks_during_a_change", 1, transitions::no_leak),
        scenario("a_new_list_cuts_flows_whose_server_sends_first", 2, transitions::server_first),
        scenario("ports_do_not_decide_a_flows_direction", 1, transitions::any_ports),
    ];
    all.extend(on_both_paths.into_iter().flat_map(Scenario::on_both_paths_if_full));
    all
}
