//! Docker 29's calls to the plugin, replayed without a daemon. The order follows moby's
//! `daemon/libnetwork/endpoint.go` and `drivers/remote/driver.go`.

use std::fs;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, Namespace, Scenario, eventually};
use serde_json::{Value, json};

use crate::docker::TIMEOUT;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new("docker_protocol::docker_29_moves_one_family_of_a_port", 1, gateways)]
}

fn gateways(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let docker = FakeDocker::new(lab)?;
    lab.form_cluster()?;
    let server = docker.sandbox.within(|| Ok(TcpListener::bind("[::]:80")?))?;
    let reaches = |from: String, to: &str| -> Result<()> {
        let port = (from.parse::<IpAddr>()?, 8080).into();
        let _client = eventually(&format!("{port} accepts connections"), TIMEOUT, || {
            lab.fabric().within(|| Ok(TcpStream::connect_timeout(&port, Duration::from_secs(1))?))
        })?;
        server.set_nonblocking(true)?;
        let (accepted, _) = eventually("the container accepts", TIMEOUT, || Ok(server.accept()?))?;
        let reached = accepted.local_addr()?.ip().to_canonical().to_string();
        ensure!(reached == to, "{port} forwards to {reached}, not {to}");
        Ok(())
    };
    let ipv4_is_free =
        || host.namespace().within(|| Ok(TcpListener::bind("0.0.0.0:8080").map(drop)?));

    let app = docker.join("app", 0, &[("10.70.0.0/24", "10.70.0.9"), ("fd70::/64", "fd70::9")])?;
    docker.route_via("10.70.0.1")?;
    docker.route_via("fd70::1")?;
    docker.publish(&app, false)?;
    reaches(host.address(), "10.70.0.9")?;
    reaches(host.address_v6(), "fd70::9")?;

    // A network with a higher gw-priority takes over IPv4. The first request is repeated unchanged,
    // without a revocation.
    let four = docker.join("four", 1, &[("10.71.0.0/24", "10.71.0.9")])?;
    docker.route_via("10.71.0.1")?;
    docker.publish(&app, false)?;
    ipv4_is_free().context("Docker's bridge driver could not bind the port")?;
    docker.publish(&four, true)?;
    reaches(host.address(), "10.71.0.9")?;
    reaches(host.address_v6(), "fd70::9")?;

    // After a live restore, an endpoint leaves without a revocation.
    docker.call("NetworkDriver.Leave", &four)?;
    eventually("the port is free", TIMEOUT, ipv4_is_free)?;
    docker.route_via("10.70.0.1")?;
    docker.publish(&app, false)?;
    reaches(host.address(), "10.70.0.9")?;
    reaches(host.address_v6(), "fd70::9")
}

/// Does Docker's part for one container.
struct FakeDocker<'a> {
    host: &'a Host,
    plugin: String,
    sandbox: Namespace,
    sandbox_key: PathBuf,
}

impl<'a> FakeDocker<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        let host = lab.host(1);
        let [plugin, socket] =
            ["plugin.sock", "absent.sock"].map(|name| host.home().join(name).display().to_string());
        let config = host.config_file();
        let section = format!("docker:\n  plugin_socket: {plugin}\n  socket: {socket}\n");
        fs::write(&config, fs::read_to_string(&config)? + &section)?;
        let (sandbox, sandbox_key) = (lab.namespace("container")?, host.home().join("0123abcd"));
        symlink(sandbox.path(), &sandbox_key)?;
        Ok(Self { host, plugin, sandbox, sandbox_key })
    }

    fn call(&self, method: &str, body: &Value) -> Result<Value> {
        let (url, body) = (format!("http://localhost/{method}"), body.to_string());
        let curl = ["curl", "-fsS", "--unix-socket", &self.plugin, "--data", &body, &url];
        let reply: Value = serde_json::from_str(&self.host.exec(&curl)?)?;
        ensure!(reply["Err"].is_null(), "{method}: {reply}");
        Ok(reply)
    }

    /// Creates a network, and joins the container to it with an address in each subnet. Returns the
    /// endpoint's ids.
    fn join(&self, name: &str, index: u8, subnets: &[(&str, &str)]) -> Result<Value> {
        let mut create = vec!["network", "create", name];
        create.extend(subnets.iter().flat_map(|(subnet, _)| ["--subnet", *subnet]));
        create.extend((subnets.len() == 1).then_some("--ipv6=false"));
        self.host.overlayd(&create)?.ok()?;
        let pools: Vec<_> = subnets
            .iter()
            .map(|(pool, _)| json!({"AddressSpace": "overlayd", "Pool": pool}))
            .collect();
        let options =
            json!({"com.docker.network.enable_ipv4": true, "com.docker.network.generic": {}});
        let network = json!({"NetworkID": name, "Options": options, "IPv4Data": pools[..1], "IPv6Data": pools[1..]});
        eventually("the plugin responds", TIMEOUT, || self.call("Plugin.Activate", &json!({})))?;
        self.call("NetworkDriver.CreateNetwork", &network)?;

        let mut addresses = Vec::new();
        for (pool, address) in subnets {
            let options = json!({"com.docker.network.endpoint.name": "web"});
            let request = json!({"PoolID": pool, "Address": address, "Options": options});
            let reply = self.call("IpamDriver.RequestAddress", &request)?;
            addresses.push(reply["Address"].as_str().context("an address")?.to_owned());
        }
        let ids = json!({"NetworkID": name, "EndpointID": format!("{:02x}", index + 1).repeat(32)});
        let ipv6 = addresses.get(1).map_or("", String::as_str);
        let interface = json!({"Address": addresses[0], "AddressIPv6": ipv6, "MacAddress": ""});
        self.call("NetworkDriver.CreateEndpoint", &with(&ids, "Interface", interface))?;
        let join = with(&ids, "SandboxKey", json!(self.sandbox_key));
        let joined = self.call("NetworkDriver.Join", &join)?;
        // Docker starts the container's process next.
        let resolver = self.sandbox.within(|| Ok(TcpStream::connect("127.0.0.11:53")?));
        resolver.context("the DNS server is not ready when Join returns")?;

        let source = joined["InterfaceName"]["SrcName"].as_str().context("an interface")?;
        let (ifname, netns) = (format!("eth{index}"), self.sandbox_key.to_string_lossy());
        self.host.namespace().ip(&["link", "set", source, "netns", &netns])?;
        self.sandbox.ip(&["link", "set", source, "name", &ifname, "up"])?;
        for address in &addresses {
            self.sandbox.ip(&["address", "add", address, "dev", &ifname, "nodad"])?;
        }
        Ok(ids)
    }

    fn route_via(&self, gateway: &str) -> Result<()> {
        self.sandbox.ip(&["route", "replace", "default", "via", gateway]).map(drop)
    }

    /// Requests `-p 8080:80`. `ipv6_is_elsewhere` adds the option `no_proxy_6to4`. Docker sets that
    /// option only on the IPv4 gateway endpoint, when another endpoint provides IPv6.
    fn publish(&self, ids: &Value, ipv6_is_elsewhere: bool) -> Result<()> {
        let binding = json!({"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080});
        let mut options = json!({"com.docker.network.portmap": [binding]});
        if ipv6_is_elsewhere {
            options["com.docker.network.driver.private.no_proxy_6to4"] = true.into();
        }
        let request = with(ids, "Options", options);
        self.call("NetworkDriver.ProgramExternalConnectivity", &request).map(drop)
    }
}

fn with(object: &Value, key: &str, value: Value) -> Value {
    let mut object = object.clone();
    object[key] = value;
    object
}
