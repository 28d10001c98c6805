//! `overlayd run`: turns the flags into attach requests. The `sandbox` crate starts and supervises
//! the program.

use std::ffi::OsString;
use std::net::IpAddr;
use std::time::Duration;

use api::client::Client;
use api::error::{Failure, report};
use api::types::{AttachRequest, Network};
use client::terminal::output::Io;
use client::terminal::values::parse_duration;
use codes::ErrorCode;
use tokio::time::{sleep, timeout};

use super::attach::EndpointArgs;

/// Arguments of `overlayd run`.
#[derive(Debug, clap::Args)]
pub struct RunArgs {
    /// Network name or ID, `host` for the host's network, or `none`. If repeated, the first network
    /// that is not internal provides the default route
    #[arg(long = "network", required = true, value_name = "NETWORK")]
    networks: Vec<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
    #[command(flatten)]
    names: sandbox::Names,
    /// Upstream DNS server for names outside the cluster [default: the host's]
    #[arg(long, value_name = "IP")]
    dns: Vec<IpAddr>,
    /// On SIGTERM, stop new service connections and wait this long before forwarding the signal. A
    /// second SIGTERM is forwarded immediately
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    drain: Duration,
    /// Program on this host (not an image) and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

pub(crate) async fn run(client: &Client, args: RunArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let special = args.networks.iter().find(|name| [NONE, HOST].contains(&name.as_str())).cloned();
    let requests = match &special {
        Some(name) => {
            check_unambiguous(client, name).await?;
            check_alone(name, &args).map(|()| Vec::new())?
        }
        None => {
            args.endpoint.warn_of_unknown_service(client, io).await?;
            let mut requests = requests(client, args.networks, args.endpoint, io).await?;
            requests[0].dns = args.dns;
            requests
        }
    };
    let ended = match special.as_deref() {
        Some(HOST) => sandbox::run_here(&args.command),
        _ => sandbox::run(client, requests, args.drain, &args.names, &args.command).await?,
    };
    if let Some(failure) = ended.failure {
        io.explain(&report(&failure.into()))?;
    }
    Ok(ended.exit)
}

/// Refuses `host` or `none` if the cluster has a network of that name, which stored records
/// can contain.
///
/// Both modes work without an agent and outside a cluster, so a failed lookup is not an error.
async fn check_unambiguous(client: &Client, name: &str) -> Result<(), Failure> {
    let lookup = async {
        loop {
            match client.network(name).await {
                Err(error) if error.has_code(ErrorCode::Starting) => sleep(LOOKUP_RETRY).await,
                answer => return answer,
            }
        }
    };
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup).await else { return Ok(()) };
    // The lookup ignores case, but a network named `Host` does not conflict with `host`.
    if found.network.name != name {
        return Ok(());
    }
    let id = found.network.id;
    let (mode, instead) = match name {
        HOST => ("the host's own network", "run the command without overlayd"),
        _ => ("no network", "unshare --net CMD"),
    };
    Err(Failure::bad_request(ErrorCode::Ambiguous, format!("--network {name} is ambiguous"))
        .because_of(format!("it means {mode}, and the cluster also has a network named {name}"))
        .hint(format!(
            "for the cluster's network: overlayd run --network {id}; for {mode}: {instead}"
        )))
}

/// Rejects flags that do not apply to `host` and `none`: there is no endpoint, and `host` uses the
/// host's DNS settings.
fn check_alone(name: &str, args: &RunArgs) -> Result<(), Failure> {
    let is_endpoint = args.endpoint.clone().on(String::new()) != AttachRequest::default();
    let names = name == HOST && args.names != sandbox::Names::default();
    if args.networks.len() == 1 && !is_endpoint && !names && args.dns.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "--network {name} cannot be combined with other networks or with endpoint options"
    ))
    .hint("remove those flags, or use a network from `overlayd network ls`"))
}

/// Builds one request per network. Each `--ip` goes to the network that contains it; the MAC goes
/// to the first, and the ports to the first overlay network.
async fn requests(
    client: &Client,
    mut networks: Vec<String>,
    endpoint: EndpointArgs,
    io: &mut Io<'_>,
) -> anyhow::Result<Vec<AttachRequest>> {
    let all = endpoint.on(networks.remove(0));
    if networks.is_empty() {
        return Ok(vec![all]);
    }
    let on = |network| AttachRequest {
        network,
        ips: Vec::new(),
        mac: None,
        ports: Vec::new(),
        ..all.clone()
    };
    let mut requests = vec![AttachRequest { ips: Vec::new(), ports: Vec::new(), ..all.clone() }];
    requests.extend(networks.into_iter().map(on));
    let mut found = Vec::new();
    for request in &requests {
        // A failed lookup is an error only with `--ip`, which needs the network's subnets.
        // Otherwise the attach request reports the failure.
        match client.network_summary(&request.network).await {
            Err(error) if !all.ips.is_empty() => return Err(error.into()),
            detail => found.push(detail.ok().map(|detail| detail.network)),
        }
    }
    let overlay = found.iter().position(|n| n.as_ref().is_some_and(|n| n.driver == "overlay"));
    requests[overlay.unwrap_or(0)].ports = all.ports;
    // A physical network that has the default route also receives the program's multicast.
    let physical = found.iter().flatten().find(|n| !n.internal).filter(|n| n.driver != "overlay");
    let multicast = physical.into_iter().chain(found.iter().flatten().filter(|n| n.multicast));
    let multicast: Vec<_> = multicast.map(|n| &*n.name).collect();
    if multicast.len() > 1 {
        io.explain(&format!(
            "warning: networks {} all have multicast; a program that names no interface uses only one of them\n",
            multicast.join(", ")
        ))?;
    }
    for ip in all.ips {
        let has_ip = |network: &Network| network.subnets.iter().any(|net| net.contains(&ip));
        let of = found.iter().position(|network| network.as_ref().is_some_and(has_ip));
        let Some(of) = of else {
            let message = format!("{ip} is not in a subnet of any of these networks");
            return Err(Failure::new(message).hint("overlayd network ls").into());
        };
        requests[of].ips.push(ip);
    }
    Ok(requests)
}

/// Docker's special network names: loopback only, and the host's network namespace.
const NONE: &str = "none";
const HOST: &str = "host";
/// How long to wait for an agent that is starting or does not respond.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const LOOKUP_RETRY: Duration = Duration::from_millis(50);
