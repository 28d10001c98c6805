//! `overlayd policy`: creates, tests and removes network policies, and derives them from observed
//! traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::client::Client;
use api::types::{
    Exposed, Flow, Flows, Policy, PolicyRequest, PolicyTest, Protocol, SettingRequest,
};
use clap::Subcommand;
use tokio::signal::unix::{SignalKind, signal};

use crate::terminal::output::{Io, ListFormat, ShowFormat, Table, list, optional, short};
use crate::terminal::values::parse_seconds;

/// Commands on network policies.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Allow traffic to a target, and deny all traffic to it that no policy allows
    ///
    /// Published ports stay open to all clients.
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
    /// List policies and isolated networks
    Ls(ListFormat),
    /// Remove policies; an endpoint with no policy left accepts all traffic unless its network is
    /// isolated
    Rm {
        /// Policy IDs or ID prefixes
        #[arg(required = true, value_name = "POLICY")]
        policies: Vec<String>,
    },
    /// Show whether a connection is allowed, and why; exit 1 if it is denied
    Test {
        /// Source of the connection
        from: String,
        /// Target of the connection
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
    /// Connections that do not occur during the recording are not covered.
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
            let policy = client.allow(&request).await?;
            let id = policy.id.clone().unwrap_or_default();
            format.print_one(&policy, &id, allowed, io)
        }
        PolicyCommand::Ls(format) => {
            let policies = client.policies().await?;
            let id = |policy: &Policy| policy.id.as_deref().unwrap_or("-").to_owned();
            if format.quiet {
                let own = policies.iter().filter(|policy| policy.id.is_some());
                io.answer(&own.map(|policy| id(policy) + "\n").collect::<String>())?;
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
            let (to, mut ports) = with_ports(&to)?;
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
            let text = match undo {
                false => {
                    "is isolated: traffic is denied unless a policy allows it. See `overlayd policy ls`"
                }
                true => {
                    "is not isolated: traffic is allowed, except to endpoints that a policy targets"
                }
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
        PolicyCommand::Learn { network, span } => learn(client, &network, span, io).await,
    }
}

/// Records connections until the time is up or a signal arrives, then turns recording off.
async fn learn(
    client: &Client,
    network: &str,
    seconds: u64,
    io: &mut Io<'_>,
) -> anyhow::Result<u8> {
    let name = client.network(network).await?.network.name;
    client.watch(&name, &SettingRequest { undo: false }).await?;
    io.explain(&format!("Watching {name}. Press Ctrl-C to stop early.\n"))?;
    let mut ended = signal(SignalKind::terminate())?;
    tokio::select! {
        () = tokio::time::sleep(Duration::from_secs(seconds)) => {}
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = ended.recv() => {}
    }
    let (seen, refused) = tokio::join!(client.seen(), client.refused());
    client.watch(&name, &SettingRequest { undo: true }).await?;
    let (seen, refused) = (seen?, refused?);
    // Do not suggest policies for traffic that is already denied.
    let what = |flow: &Flow| Flow { packets: 0, ..flow.clone() };
    let refused: Vec<_> = refused.flows.iter().map(what).collect();
    let on_it = seen.flows.iter().filter(|flow| flow.network == name);
    let flows: Vec<_> = on_it.map(what).filter(|flow| !refused.contains(flow)).collect();
    io.answer(&learnt(&name, &flows))?;
    io.explain(&missing(&seen))?;
    Ok(0)
}

/// The commands that allow the observed flows.
fn learnt(network: &str, flows: &[Flow]) -> String {
    let mut seen: BTreeMap<(&str, &str), BTreeSet<(u16, &str)>> = BTreeMap::new();
    // A removed endpoint appears as its address. It gets no policy, because the address may be
    // reassigned.
    let is_gone = |name: &str| name.parse::<IpAddr>().is_ok();
    for flow in flows.iter().filter(|flow| !is_gone(&flow.from) && !is_gone(&flow.to)) {
        // A policy cannot allow ICMP alone, and a policy without ports would allow everything.
        let Some(port) = flow.port else { continue };
        seen.entry((&flow.from, &flow.to)).or_default().insert((port, flow.protocol.as_str()));
    }
    let mut text = String::new();
    for ((from, to), ports) in seen {
        let port = |(port, protocol): &(u16, &str)| match *protocol {
            "tcp" => port.to_string(),
            _ => format!("{port}/{protocol}"),
        };
        let ports: Vec<_> = ports.iter().map(port).collect();
        let ports = match ports.len() {
            0..=MAX_LEARNED_PORTS => format!(":{}", ports.join(",")),
            _ => String::new(),
        };
        text += &format!("overlayd policy allow --network {network} {from} {to}{ports}\n");
    }
    if text.is_empty() {
        return format!("No connections were seen on {network}.\n");
    }
    text + &format!("overlayd policy isolate {network}\n")
}

/// Lists the targets that lost their last policy.
fn opened(before: &[Policy], after: &[Policy]) -> String {
    let closes = |policy: &Policy, other: &Policy| {
        policy.network == other.network && (policy.to == other.to || policy.to == "*")
    };
    let open = before.iter().filter(|gone| !after.iter().any(|policy| closes(policy, gone)));
    let open: BTreeSet<_> = open.map(|gone| (&gone.to, &gone.network)).collect();
    let text = |(to, network)| format!("All endpoints on {network} can reach {to} again.\n");
    open.into_iter().map(text).collect()
}

fn allowed(policy: &Policy) -> String {
    let Policy { from, to, network, .. } = policy;
    let at = match policy.ports.is_empty() {
        true => String::new(),
        false => format!(" on {}", list(&policy.ports)),
    };
    format!(
        "Allowed {from} to reach {to}{at} in network {network}. Traffic to {to} that no policy allows is denied.\n"
    )
}

fn table(policies: &[Policy]) -> String {
    let mut table = Table::new(["network", "from", "to", "ports", "id", "set by"]);
    for policy in policies {
        let ports = if policy.ports.is_empty() { "all".into() } else { list(&policy.ports) };
        table.row([
            policy.network.clone(),
            policy.from.clone(),
            policy.to.clone(),
            if policy.from == "nobody" { String::new() } else { ports },
            policy.id.as_deref().map(short).unwrap_or_default().to_owned(),
            policy.set_by.clone().unwrap_or_default(),
        ]);
    }
    table.render()
}

fn refused(flows: &[Flow]) -> String {
    let mut table = Table::new(["network", "from", "to", "port", "packets"]);
    for flow in flows {
        let port = optional(flow.port.map(|port| format!("{port}/")));
        table.row([
            flow.network.clone(),
            flow.from.clone(),
            flow.to.clone(),
            port + &flow.protocol,
            flow.packets.to_string(),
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

/// With more ports than this, `learn` allows all ports. A policy can list at most 256.
const MAX_LEARNED_PORTS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn observed_flows_become_commands() {
        let flow = |from: &str, to: &str, port, protocol: &str| Flow {
            network: "app".into(),
            from: from.into(),
            to: to.into(),
            protocol: protocol.into(),
            port: Some(port),
            packets: 3,
        };
        let flows = [
            flow("web", "db", 5432, "tcp"),
            flow("web", "dns", 53, "udp"),
            flow("web", "dns", 53, "tcp"),
            flow("proxy", "web", 80, "tcp"),
            Flow { port: None, ..flow("monitor", "db", 0, "icmp") },
            flow("10.0.0.9", "web", 80, "tcp"),
        ];
        let many: Vec<_> = (1..100).map(|port| flow("a", "b", port, "tcp")).collect();
        assert!(learnt("app", &many).starts_with("overlayd policy allow --network app a b\n"));
        assert_eq!(
            learnt("app", &flows),
            "overlayd policy allow --network app proxy web:80\n\
             overlayd policy allow --network app web db:5432\n\
             overlayd policy allow --network app web dns:53,53/udp\n\
             overlayd policy isolate app\n"
        );
        assert!(learnt("app", &[]).starts_with("No connections"));
    }
}
