//! End-to-end tests: real agents on hosts in network namespaces, driven through the CLI.

mod addresses;
mod allow_to;
mod backup;
mod boot_alone;
mod bound_ports;
mod bridges;
mod chaos;
mod cni;
mod command;
mod compaction;
mod compose;
mod compose_apply;
mod compose_dns;
mod compose_startup;
mod compose_steps;
mod concurrent_starts;
mod connection_faults;
mod connections;
mod dashboard;
mod dead_hosts;
mod debugging_tools;
mod demo;
mod demoted;
mod deploy;
mod dice;
mod differential;
mod discovery;
mod discovery_clients;
mod discovery_sites;
mod discovery_traefik;
mod docker;
mod docker_churn;
mod docker_current;
mod docker_hosts;
mod docker_inside;
mod docker_networks;
mod docker_protocol;
mod docker_restarts;
mod drain;
mod egress;
mod encrypted;
mod engines;
mod errors;
mod events;
mod fan_out;
mod fast_path;
mod fast_path_differential;
mod fast_path_hosts;
mod fast_path_nic;
mod fast_path_policies;
mod fast_path_routed;
mod faults;
mod feature_pairs;
mod firewall;
mod firewalls;
mod floating;
mod flows;
mod forwarding;
mod getting_started;
mod guards;
mod health_check;
mod homes;
mod host_changes;
mod host_names;
mod host_routing;
mod hostile_checks;
mod hostile_floods;
mod hostile_managers;
mod hostile_names;
mod hostile_sandbox;
mod hosts;
mod hub;
mod ipv4_servers;
mod join_errors;
mod keeper_upgrade;
mod list_diagnostics;
mod lost_interface;
mod machine;
mod mesh;
mod mesh_availability;
mod mesh_life;
mod mesh_modes;
mod mesh_partition;
mod mesh_paths;
mod metrics;
mod migration;
mod mtu;
mod multicast;
mod names;
mod nft_versions;
mod outside;
mod own_ports;
mod package;
mod pairs;
mod partition;
mod paths;
mod physical;
mod policies;
mod ports;
mod prefer_same;
mod reachability;
mod reboot;
mod recipes;
mod replicas;
mod replicated;
mod resolvers;
mod restored;
mod routes;
mod run_errors;
mod sandboxes;
mod servers;
mod services;
mod several_links;
mod several_networks;
mod soak;
mod source_ports;
mod sources;
mod stacks;
mod starved;
mod status;
mod stops;
mod story;
mod teardown;
mod top;
mod traffic;
mod transcript;
mod upgrade;
mod vips;
mod why;
mod why_faults;

use std::process::ExitCode;

fn main() -> ExitCode {
    let groups = [
        story::scenarios(),
        getting_started::scenarios(),
        traffic::scenarios(),
        guards::scenarios(),
        allow_to::scenarios(),
        hostile_sandbox::scenarios(),
        lost_interface::scenarios(),
        starved::scenarios(),
        hosts::scenarios(),
        ipv4_servers::scenarios(),
        host_changes::scenarios(),
        homes::scenarios(),
        dead_hosts::scenarios(),
        reachability::scenarios(),
        reboot::scenarios(),
        recipes::scenarios(),
        health_check::scenarios(),
        demoted::scenarios(),
        host_names::scenarios(),
        host_routing::scenarios(),
        hostile_checks::scenarios(),
        hostile_names::scenarios(),
        metrics::scenarios(),
        status::scenarios(),
        migration::scenarios(),
        mtu::scenarios(),
        multicast::scenarios(),
        names::scenarios(),
        nft_versions::scenarios(),
        addresses::scenarios(),
        sandboxes::scenarios(),
        services::scenarios(),
        vips::scenarios(),
        servers::scenarios(),
        replicas::scenarios(),
        replicated::scenarios(),
        drain::scenarios(),
        source_ports::scenarios(),
        sources::scenarios(),
        stops::scenarios(),
        concurrent_starts::scenarios(),
        connections::scenarios(),
        top::scenarios(),
        why::scenarios(),
        why_faults::scenarios(),
        dashboard::scenarios(),
        debugging_tools::scenarios(),
        mesh::scenarios(),
        mesh_availability::scenarios(),
        mesh_life::scenarios(),
        mesh_modes::scenarios(),
        mesh_partition::scenarios(),
        mesh_paths::scenarios(),
        chaos::scenarios(),
        cni::scenarios(),
        command::scenarios(),
        compaction::scenarios(),
        fast_path_differential::scenarios(),
        fast_path_hosts::scenarios(),
        fast_path_nic::scenarios(),
        fast_path_policies::scenarios(),
        fast_path_routed::scenarios(),
        fan_out::scenarios(),
        faults::scenarios(),
        feature_pairs::scenarios(),
        firewall::scenarios(),
        forwarding::scenarios(),
        docker::scenarios(),
        docker_churn::scenarios(),
        docker_inside::scenarios(),
        docker_networks::scenarios(),
        docker_restarts::scenarios(),
        docker_current::scenarios(),
        docker_hosts::scenarios(),
        docker_protocol::scenarios(),
        compose::scenarios(),
        compose_apply::scenarios(),
        compose_dns::scenarios(),
        compose_startup::scenarios(),
        compose_steps::scenarios(),
        differential::scenarios(),
        discovery::scenarios(),
        discovery_clients::scenarios(),
        discovery_sites::scenarios(),
        discovery_traefik::scenarios(),
        stacks::scenarios(),
        package::scenarios(),
        keeper_upgrade::scenarios(),
        pairs::scenarios(),
        encrypted::scenarios(),
        engines::scenarios(),
        partition::scenarios(),
        paths::scenarios(),
        physical::scenarios(),
        bridges::scenarios(),
        several_links::scenarios(),
        hub::scenarios(),
        prefer_same::scenarios(),
        connection_faults::scenarios(),
        several_networks::scenarios(),
        policies::scenarios(),
        hostile_managers::scenarios(),
        ports::scenarios(),
        bound_ports::scenarios(),
        outside::scenarios(),
        own_ports::scenarios(),
        resolvers::scenarios(),
        restored::scenarios(),
        backup::scenarios(),
        boot_alone::scenarios(),
        teardown::scenarios(),
        errors::scenarios(),
        events::scenarios(),
        join_errors::scenarios(),
        hostile_floods::scenarios(),
        routes::scenarios(),
        egress::scenarios(),
        floating::scenarios(),
        fast_path::scenarios(),
        flows::scenarios(),
        list_diagnostics::scenarios(),
        run_errors::scenarios(),
        demo::scenarios(),
        deploy::scenarios(),
        upgrade::scenarios(),
        soak::scenarios(),
    ];
    integration::main(groups.into_iter().flatten().collect())
}
