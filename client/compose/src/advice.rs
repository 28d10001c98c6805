//! The hints that differ by dialect. Swarm files are checked after they are rewritten into Compose,
//! but their authors cannot use Compose's keys.

use api::types::Dialect;

/// The hints of one dialect, by the problem that they solve.
pub(super) struct Advice {
    pub(super) too_many_ports: &'static str,
    pub(super) repeated_port: &'static str,
    pub(super) ports_on_bridge: &'static str,
    pub(super) small_subnet: &'static str,
    pub(super) hidden_restriction: &'static str,
    pub(super) unknown_tag: &'static str,
}

impl Advice {
    pub(super) fn for_dialect(dialect: Dialect) -> &'static Self {
        match dialect {
            Dialect::Compose => &COMPOSE,
            Dialect::Swarm => &SWARM,
        }
    }
}

const COMPOSE: Advice = Advice {
    too_many_ports: "publish a smaller range, or use `network_mode: host`",
    repeated_port: "remove that entry or give it `sources`; to lift the list, use `ports: !override`",
    ports_on_bridge: "remove `network_mode` to use the routing mesh",
    small_subnet: "use a larger `subnet` or `ip_range`",
    hidden_restriction: "YAML merges only one level, so repeat the key; to drop it, use `x-overlayd: !override`",
    unknown_tag: "Compose supports `!reset` and `!override`",
};

const SWARM: Advice = Advice {
    too_many_ports: "publish a smaller range, or join an external network named `host`",
    repeated_port: "remove that entry or give it `sources`",
    ports_on_bridge: "leave the network `bridge` to use the routing mesh",
    small_subnet: "use a larger `subnet`",
    hidden_restriction: "YAML merges only one level, so repeat the key",
    unknown_tag: "remove the tag",
};

/// For what only Compose files support. A file does not say whether its stack is deployed.
pub(super) const USE_UP: &str = "remove it, or deploy a Compose file with `overlayd up`; a stack \
                                 that is deployed needs --switch-dialect";
