//! Judges whether each server can serve a connection that its kernel has accepted.

use api::text::count;

use super::Judge;
use crate::diagnostics::why::facts::ServerState;
use crate::diagnostics::why::finding::{Finding, Stage};
use crate::diagnostics::why::path::Server;

impl Judge<'_> {
    pub(super) fn servers(&self) -> Vec<Finding> {
        self.servers_in_use().filter_map(|(server, _)| self.server(server)).collect()
    }

    fn server(&self, Server { id, node, name, .. }: &Server) -> Option<Finding> {
        let stage = Stage::Server;
        let port = self.path.server_port?;
        let host = self.state.node_name(*node);
        let facts = match self.facts.host(*node) {
            Ok(facts) => facts,
            Err(missing) => return Some(stage.not_checked(&missing.reason)),
        };
        Some(match facts.servers.iter().find(|(server, _)| server == id).map(|(_, state)| *state) {
            None => stage.not_checked(format!("{host} did not report the state of {name}")),
            Some(ServerState::Running) => stage.ok("not frozen, and no connection is left waiting"),
            Some(ServerState::Paused) => stage.fail(
                format!("{name} on {host} is paused"),
                format!("Unpause {name} on {host}, as with docker unpause."),
            ),
            Some(ServerState::Stopped) => stage.fail(
                format!(
                    "the process on port {port} in {name} is stopped by a signal or a debugger"
                ),
                format!("On {host}, send it SIGCONT, or restart {name}."),
            ),
            Some(ServerState::NotAccepting(queued)) => stage.fail(
                format!(
                    "{name} is not accepting on port {port}: its queue of {} did not shrink in 1.5 s",
                    count(queued, "connection")
                ),
                format!("The server hangs or is overloaded: check the log of {name}."),
            ),
        })
    }
}
