//! The commands and keys that hints name in each dialect. A Swarm stack refuses `overlayd up`, and
//! its files have no `pull_policy`, `platform`, `build` or profiles.

use api::types::Dialect;

/// The parts of hints that differ by dialect.
#[derive(Debug)]
pub struct Advice {
    /// The command that deploys the files.
    pub deploy: &'static str,
    /// The command that also saves a release.
    pub deploy_and_save: &'static str,
    /// The command that checks the files.
    pub(crate) check_files: &'static str,
    /// How to give containers to a service that the files define without any.
    pub(crate) activate: &'static str,
    /// How to let two containers of a service run on one host.
    pub(crate) share_host: &'static str,
    /// How to use a local image without asking its registry.
    pub(crate) keep_image: &'static str,
    /// How to deploy the registry's image in place of the manager's own.
    pub(crate) follow_tag: &'static str,
    /// How to deploy a workstation's image in place of the registry's.
    pub(crate) send_image: &'static str,
}

impl Advice {
    /// The advice for a project of `dialect`.
    pub fn for_dialect(dialect: Dialect) -> &'static Self {
        match dialect {
            Dialect::Compose => &COMPOSE,
            Dialect::Swarm => &SWARM,
        }
    }
}

const COMPOSE: Advice = Advice {
    deploy: "overlayd up",
    deploy_and_save: "overlayd up --save",
    check_files: "docker compose config --quiet",
    activate: "enable its profile with --profile, or give it `image` or `build`",
    share_host: "do without `container_name`, static addresses and ports in host mode",
    keep_image: "set `pull_policy: never`",
    follow_tag: "pull it on the manager, or set `pull_policy: always`",
    send_image: "push it, or set `pull_policy: never` to send it over SSH",
};

const SWARM: Advice = Advice {
    deploy: "overlayd stack deploy",
    deploy_and_save: "overlayd stack deploy",
    check_files: "overlayd stack config",
    activate: "give it `image`",
    share_host: "do without ports in host mode",
    keep_image: "use `overlayd stack deploy --resolve-image never` or `overlayd service update \
                 --no-resolve-image`",
    follow_tag: "pull it on the manager with `docker pull`",
    send_image: "push it, or give it a tag that no registry has to send it over SSH",
};
