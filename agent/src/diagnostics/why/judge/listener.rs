//! Judges the listening sockets in each server's namespace.

use std::net::IpAddr;

use api::text::some_of;

use super::Judge;
use crate::diagnostics::why::facts::{Listener, Outcome, Table};
use crate::diagnostics::why::finding::{Finding, Stage, untrusted};
use crate::diagnostics::why::path::Server;

impl Judge<'_> {
    pub(super) fn listeners(&self) -> Vec<Finding> {
        let judge = |(server, outcome): (&Server, Option<&Outcome>)| {
            let Some(port) = self.path.server_port else {
                return Stage::Listener.not_checked("no port was given");
            };
            let listeners = match self.facts.host(server.node) {
                Ok(facts) => facts.listeners.iter().find(|(id, _)| *id == server.id),
                Err(missing) => return Stage::Listener.not_checked(&missing.reason),
            };
            match listeners.map(|(_, listeners)| listeners) {
                Some(Ok(listeners)) => {
                    // NAT inside the container can serve a port on which nothing listens.
                    let has_connected = matches!(outcome, Some(Outcome::Connected { .. }));
                    self.listener(server, port, listeners, outcome).unless(has_connected)
                }
                Some(Err(error)) => Stage::Listener.not_checked(format!(
                    "cannot list the sockets of {}: {}",
                    server.name,
                    untrusted(error)
                )),
                None => Stage::Listener
                    .not_checked(format!("no sockets were reported for {}", server.name)),
            }
        };
        self.servers_in_use().map(judge).collect()
    }

    fn listener(
        &self,
        server: &Server,
        port: u16,
        listeners: &[Listener],
        outcome: Option<&Outcome>,
    ) -> Finding {
        let name = &server.name;
        let protocol = self.path.protocol;
        let stage = Stage::Listener;
        let ipv4 = server.address.is_ipv4();
        let on_port: Vec<_> =
            listeners.iter().filter(|listener| listener.address.port() == port).collect();
        let describe = |listeners: &[&Listener]| {
            let process = listeners.iter().find_map(|listener| listener.process.as_deref());
            let addresses: Vec<_> =
                listeners.iter().map(|listener| listener.address.to_string()).collect();
            let process = untrusted(process.unwrap_or("a process"));
            format!("{process} in {name} listens on {}", some_of(&addresses))
        };
        let accepts =
            |ip: IpAddr| ip == server.address || ip.is_unspecified() && ip.is_ipv4() == ipv4;
        if on_port.iter().any(|listener| accepts(listener.address.ip().to_canonical())) {
            return stage.ok(describe(&on_port));
        }
        // A socket on `::` takes IPv4 too unless it has IPV6_V6ONLY, which only a refused
        // connection reveals.
        if ipv4 && on_port.iter().any(|listener| listener.address.ip().is_unspecified()) {
            let listens = describe(&on_port);
            return match outcome {
                Some(Outcome::Refused)
                    if self.has_passed(server.node, Table::Sandbox(server.id)) =>
                {
                    stage.fail(
                        format!("{listens}, but refuses IPv4"),
                        "Make it listen on 0.0.0.0 too.",
                    )
                }
                Some(Outcome::Refused) | None => {
                    stage.not_checked(format!("{listens}, which may refuse IPv4"))
                }
                Some(_) => stage.ok(listens),
            };
        }
        if !on_port.is_empty() {
            let hint = if ipv4 {
                "Make it listen on 0.0.0.0, and on [::] for IPv6 clients."
            } else {
                "Make it listen on [::]."
            };
            return stage.fail(format!("{} only", describe(&on_port)), hint);
        }
        let nothing = format!("nothing in {name} listens on {port}/{protocol}");
        let Some(other) =
            listeners.iter().min_by_key(|listener| listener.address.ip().is_loopback())
        else {
            let hint = format!("Start the server in {name}, or check its log.");
            return stage.fail(format!("{nothing}, or on any other {protocol} port"), hint);
        };
        let same_process: Vec<_> =
            listeners.iter().filter(|listener| listener.process == other.process).collect();
        let action = if self.path.is_published { "Publish" } else { "Connect to" };
        stage.fail(
            format!("{nothing}; {}", describe(&same_process)),
            format!("{action} port {}, or make the server listen on {port}.", other.address.port()),
        )
    }
}
