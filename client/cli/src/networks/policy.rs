//! `overlayd policy`: creates, tests and removes network policies, and derives them from observed
//! traffic.

mod learn;

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::client::Client;
use api::text::some_of;
use api::types::{
    AllowToRequest, Exposed, Flow, Flows, Policy, PolicyRequest, PolicyTest, Protocol,
    SettingRequest, SourcesRequest,
};
use clap::Subcommand;

use crate::terminal::output::{Io, ListFormat, ShowFormat, Table, list, optional, short};
use crate::terminal::values::parse_seconds;

/// Commands on network policies.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Allow traffic to a target, and deny all traffic to it that no policy allows
    ///
    /// Published ports stay open to all clients; `overlayd policy sources` restricts them.
    Allow {
        /// Source: an endpoint or service name, a label as KEY=VALUE, or '*' for all endpoints
        from: String,
        /// Target, in the same form as the source, with optional ports [default: all ports]
        #[arg(value_name = "TO[:PORT,…]")]
        to: String,
        /// Network name or ID [default: the one that both sides are on]
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        #[command(flatten)]
        format: ListFormat,
    },
    /// Allow outbound connections to destinations, and deny all that no list allows
    ///
    /// The list adds to other policies and to `allow_to` in Compose files. Traffic between
    /// containers is not affected.
    AllowTo {
        /// Containers: an endpoint or service name, a label as KEY=VALUE, or '*' for all endpoints
        from: String,
        /// Names, wildcards or ranges with optional ports, such as example.com:443 or 10.0.0.0/8:53/udp
        #[arg(value_name = "DESTINATION", required_unless_present = "none")]
        destinations: Vec<String>,
        /// Set an empty list, which allows no destination
        #[arg(long, conflicts_with = "destinations")]
        none: bool,
        /// Network name or ID [default: the one that the containers are on]
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        #[command(flatten)]
        format: ListFormat,
    },
    /// Allow clients to reach published ports, and deny all that no list allows
    ///
    /// The list adds to other policies and to `sources` in Compose files.
    Sources {
        /// An endpoint or service name, a label as KEY=VALUE or '*', with optional published ports
        /// [default: all ports]
        #[arg(value_name = "TO[:PORT,…]")]
        to: String,
        /// Client addresses or ranges, such as 198.51.100.0/24
        #[arg(value_name = "RANGE", required_unless_present = "none")]
        ranges: Vec<String>,
        /// Set an empty list, which allows no client
        #[arg(long, conflicts_with = "ranges")]
        none: bool,
        /// Network name or ID [default: the one that the containers are on]
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        #[command(flatten)]
        format: ListFormat,
    },
    /// List policies and isolated networks
    Ls(ListFormat),
    /// Remove policies or retained restrictions; an endpoint with no policy left accepts all
    /// traffic unless its network is isolated
    Rm {
        /// Policy IDs or ID prefixes
        #[arg(required = true, value_name = "POLICY")]
        policies: Vec<String>,
    },
    /// Show whether a connection is allowed, and why; exit 1 if it is denied
    Test {
        /// Source of the connection, or the address of a published port's client
        from: String,
        /// Target of the connection, which may be an external DNS name or address
        #[arg(value_name = "TO[:PORT]")]
        to: String,
        /// Target port, such as 80 or 53/udp [default: any port]
        port: Option<String>,
        /// Network name or ID [default: the one that both sides are on]
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
        #[command(flatten)]
        format: ShowFormat,
    },
    /// Deny all traffic between a network's endpoints unless a policy allows it
    Isolate {
        /// Network name or ID
        network: String,
        /// Allow traffic again, except to endpoints that a policy targets
        #[arg(long)]
        undo: bool,
    },
    /// List the traffic that policies denied in the last hour, on all hosts
    ///
    /// `overlayd flows` also shows allowed traffic, with the deciding policy.
    Refused {
        /// Print the API response as JSON
        #[arg(long)]
        json: bool,
    },
    /// Record a network's connections, and print the policies that allow them
    ///
    /// It prints YAML for deployed stacks, whose other networks it records too, and commands for
    /// other endpoints. Apply them in the printed order.
    /// Each container with outbound connections also gets an allow-to list. Connections that do not
    /// occur during the recording are not covered.
    Learn {
        /// Network name or ID
        network: String,
        /// How long to record
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_seconds, default_value = "10m")]
        span: u64,
    },
}

pub(crate) async fn run(
    client: &Client,
    command: PolicyCommand,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    match command {
        PolicyCommand::Allow { from, to, network, format } => {
            let (to, ports) = with_ports(&to)?;
            let request = PolicyRequest { network, from, to, ports };
            print_created(&client.allow(&request).await?, format, io)
        }
        PolicyCommand::AllowTo { from, destinations, none: _, network, format } => {
            let request =
                AllowToRequest { network, from, allow_to: destinations.into_iter().collect() };
            print_created(&client.allow_to(&request).await?, format, io)
        }
        PolicyCommand::Sources { to, ranges, none: _, network, format } => {
            let (to, ports) = with_ports(&to)?;
            let request =
                SourcesRequest { network, to, ports, sources: ranges.into_iter().collect() };
            print_created(&client.allow_sources(&request).await?, format, io)
        }
        PolicyCommand::Ls(format) => {
            let policies = client.policies().await?;
            if format.quiet {
                let mut seen = BTreeSet::new();
                let ids = policies.iter().filter_map(|policy| policy.id.as_ref());
                let lines = ids.filter(|id| seen.insert(*id)).map(|id| format!("{id}\n"));
                io.answer(&lines.collect::<String>())?;
                return Ok(0);
            }
            format.print(&policies, |_| "", table, io)
        }
        PolicyCommand::Rm { policies } => {
            let before = client.policies().await?;
            for policy in policies {
                client.remove_policy(&policy).await?;
                io.answer(&format!("{policy}\n"))?;
            }
            let after = client.policies().await?;
            io.explain(&opened(&before, &after))?;
            Ok(0)
        }
        PolicyCommand::Test { from, to, port, network, format } => {
            let is_address = to.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
            let (to, mut ports) = if is_address { (to, BTreeSet::new()) } else { with_ports(&to)? };
            if let Some(port) = port {
                ports.insert(one_port(&port)?);
            }
            let port = ports.pop_first();
            if !ports.is_empty() {
                anyhow::bail!("only one port can be tested at a time");
            }
            let request = PolicyTest { network, from, to, port };
            let verdict = client.test_policy(&request).await?;
            let word = if verdict.allowed { "allowed" } else { "refused" };
            format.print(&verdict, |verdict| format!("{word}: {}\n", verdict.reason), io)?;
            Ok(u8::from(!verdict.allowed))
        }
        PolicyCommand::Isolate { network, undo } => {
            client.isolate(&network, &SettingRequest { undo }).await?;
            let text = if undo {
                "is not isolated: traffic is allowed, except to endpoints that a policy targets"
            } else {
                "is isolated: traffic is denied unless a policy allows it. See `overlayd policy ls`"
            };
            io.answer(&format!("Network {network} {text}.\n"))?;
            Ok(0)
        }
        PolicyCommand::Refused { json } => {
            let flows = client.refused().await?;
            if json {
                io.json(&flows)?;
                return Ok(0);
            }
            io.answer(&refused(&flows.flows))?;
            io.explain(&missing(&flows))?;
            Ok(0)
        }
        PolicyCommand::Learn { network, span } => learn::run(client, &network, span, io).await,
    }
}

/// Lists the targets that lost their last policy.
fn opened(before: &[Policy], after: &[Policy]) -> String {
    let text = |gone: &Policy| {
        let Policy { from, to, network, ports, .. } = gone;
        if gone.allow_to.is_some() {
            format!("No allow_to list is left for {from} on {network}.\n")
        } else if gone.sources.is_some() && ports.is_empty() {
            format!("No source list covers all ports of {to} on {network} now.\n")
        } else if gone.sources.is_some() {
            let ports = list(ports);
            format!("No source list is left for {to} on {network} ({ports}).\n")
        } else {
            format!("All endpoints on {network} can reach {to} again.\n")
        }
    };
    let open = before.iter().filter(|gone| !after.iter().any(|policy| covers(policy, gone)));
    open.map(text).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Whether `policy` restricts all the traffic that `other` restricts.
fn covers(policy: &Policy, other: &Policy) -> bool {
    let kind = |policy: &Policy| (policy.allow_to.is_some(), policy.sources.is_some());
    let [own, theirs] = [policy, other]
        .map(|policy| if policy.allow_to.is_some() { &policy.from } else { &policy.to });
    let has_ports = policy.sources.is_none()
        || policy.ports.is_empty()
        || !other.ports.is_empty() && other.ports.is_subset(&policy.ports);
    policy.network == other.network
        && kind(policy) == kind(other)
        && (own == theirs || own == "*")
        && has_ports
}

fn print_created(policy: &Policy, format: ListFormat, io: &mut Io<'_>) -> anyhow::Result<u8> {
    format.print_one(policy, policy.id.as_deref().unwrap_or_default(), allowed, io)
}

fn allowed(policy: &Policy) -> String {
    let Policy { from, to, network, .. } = policy;
    let at = if policy.ports.is_empty() {
        String::new()
    } else {
        format!(" on {}", list(&policy.ports))
    };
    let entries = |list: &[String]| if list.is_empty() { "none".into() } else { some_of(list) };
    if let Some(list) = policy.allow_to.as_deref().map(entries) {
        return format!(
            "Allowed destinations for {from} in network {network}: {list}. Outbound traffic that no list allows is denied.\n"
        );
    }
    if let Some(list) = policy.sources.as_deref().map(entries) {
        return format!(
            "Allowed sources for {to}{at} in network {network}: {list}. Clients that no list allows are denied.\n"
        );
    }
    format!(
        "Allowed {from} to reach {to}{at} in network {network}. Traffic to {to} that no policy allows is denied.\n"
    )
}

fn table(policies: &[Policy]) -> String {
    let mut table = Table::new(["network", "from", "to", "ports", "id", "set by"]);
    for policy in policies {
        let ports = if policy.ports.is_empty() { "all".into() } else { list(&policy.ports) };
        let allows_no_client = policy.allows_no_client();
        table.row([
            policy.network.clone(),
            if allows_no_client { "(none)".into() } else { policy.clients() },
            policy.destinations(),
            if allows_no_client || policy.allow_to.is_some() { String::new() } else { ports },
            policy.id.as_deref().map(short).unwrap_or_default().to_owned(),
            policy.set_by.clone().unwrap_or_default(),
        ]);
    }
    table.render()
}

fn refused(flows: &[Flow]) -> String {
    let mut table = Table::new(["network", "from", "to", "port", "packets", "list"]);
    for flow in flows {
        let port = optional(flow.port.map(|port| format!("{port}/")));
        table.row([
            flow.network.clone(),
            flow.from.clone(),
            flow.to.clone(),
            port + &flow.protocol,
            flow.packets.to_string(),
            optional(flow.policy.as_ref()),
        ]);
    }
    table.render()
}

/// Warns about incomplete counts.
fn missing(flows: &Flows) -> String {
    let mut text = String::new();
    for (hosts, why) in
        [(&flows.silent, "No response from"), (&flows.not_asked, "Ran out of time to ask")]
    {
        if !hosts.is_empty() {
            text += &format!("{why} {}: traffic counted there is missing.\n", list(hosts));
        }
    }
    if flows.cut {
        text += "A host counted more flows than it can report: the least frequent are missing.\n";
    }
    text
}

/// Parses `TO[:PORT,…]`. A label may contain colons, so the text after the last one is taken as
/// ports only if it has that form.
fn with_ports(text: &str) -> anyhow::Result<(String, BTreeSet<Exposed>)> {
    let Some((to, ports)) = text.rsplit_once(':') else { return Ok((text.into(), [].into())) };
    let read: anyhow::Result<BTreeSet<_>> = ports.split(',').map(one_port).collect();
    match read {
        Err(_) if to.contains('=') => Ok((text.into(), BTreeSet::new())),
        read => Ok((to.into(), read?)),
    }
}

fn one_port(text: &str) -> anyhow::Result<Exposed> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = match protocol {
        "tcp" => Some(Protocol::Tcp),
        "udp" => Some(Protocol::Udp),
        "sctp" => Some(Protocol::Sctp),
        _ => None,
    };
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    let ends = number(first).zip(number(last)).filter(|(first, last)| first <= last);
    let ports = ends.zip(protocol);
    let ports = ports.map(|((first, last), protocol)| Exposed { first, last, protocol });
    ports.ok_or_else(|| anyhow::anyhow!("invalid port {text:?}: expected 80, 53/udp or 8000-8010"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_last_list_is_reported() {
        let plain = crate::fixtures::policies::policies().remove(1);
        let outbound = Policy { allow_to: Some(Vec::new()), ..plain.clone() };
        let sources = Policy { sources: Some(Vec::new()), ..plain.clone() };
        let all = [plain, outbound, sources];
        assert_eq!(opened(&all, &all), "");
        assert_eq!(opened(&all, &all[1..]), "All endpoints on app can reach db again.\n");
        let lifted = "No allow_to list is left for web on app.\n\
                      No source list is left for db on app (5432/tcp, 9187/tcp).\n";
        assert_eq!(opened(&all, &all[..1]), lifted);
    }

    #[test]
    fn outbound_list_of_a_service_named_nobody_shows_its_name() {
        let default_deny = crate::fixtures::policies::policies().remove(0);
        let outbound = Policy { allow_to: Some(Vec::new()), ..default_deny.clone() };
        assert!(table(&[default_deny]).contains("(none)"));
        assert!(table(&[outbound]).contains("nobody"));
    }

    #[test]
    fn ports_follow_the_last_colon() {
        let read =
            |text: &str| with_ports(text).map(|(to, ports)| format!("{to} {}", list(&ports))).ok();
        for (text, expected) in [
            ("db", Some("db ")),
            ("db:5432", Some("db 5432/tcp")),
            ("dns:53,53/udp,8000-8010", Some("dns 53/tcp, 53/udp, 8000-8010/tcp")),
            ("*:80", Some("* 80/tcp")),
            ("tier=front:80", Some("tier=front 80/tcp")),
            ("image=nginx:alpine", Some("image=nginx:alpine ")),
            ("db:", None),
            ("db:0", None),
            ("db:90-80", None),
            ("db:80/icmp", None),
            ("db:65536", None),
        ] {
            assert_eq!(read(text).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn targets_that_lose_their_last_policy_are_listed() {
        let all = crate::fixtures::policies::policies();
        let open = "All endpoints on back can reach db again.\n";
        assert_eq!(opened(&all, &all[..2]), open);
        assert_eq!(opened(&all, &all[..1]), open, "the network of the other is closed");
        assert_eq!(opened(&all, &all), "");
    }
}
