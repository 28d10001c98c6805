//! The CNI plugin as a runtime calls it: environment, stdin, stdout.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Finished, Host, Lab, Namespace, Scenario, binary, eventually, eventually_empty};
use serde_json::{Value, json};

use crate::names::SERVER;
use crate::sandboxes::nothing_is_attached;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("cni::containers_on_two_hosts_come_talk_and_go", 2, come_talk_and_go),
        Scenario::new("cni::gc_removes_unlisted_attachments", 1, what_is_not_listed_is_collected)
            .full_tier(),
        Scenario::new("cni::del_takes_effect_while_the_agent_is_down", 1, goes_while_dead)
            .full_tier(),
        Scenario::new("cni::returning_container_keeps_its_addresses", 1, keeps_addresses)
            .full_tier(),
        Scenario::new("cni::nerdctl_container_has_its_names_and_ports", 2, as_nerdctl),
    ]
}

fn come_talk_and_go(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.overlayd(&["network", "create", "app"])?.ok()?;
    let plugin = Plugin::new(lab)?;
    for host in lab.hosts() {
        eventually("an ADD can work", Duration::from_secs(5), || {
            plugin.call(host, "STATUS", None, json!({}))?.ok()
        })?;
    }
    let client = Container::new(lab, "c0ffee000001", "one")?;
    let server = Container::new(lab, "c0ffee000002", "two")?;
    let wanted =
        json!({"runtimeConfig": {"aliases": {"mine": ["web"]}, "mac": "02:00:5e:10:00:02"}});
    let before = plugin.add(h1, &client, json!({}))?;
    let added = plugin.add(h2, &server, wanted.clone())?;

    // The result matches the actual interface.
    let interface = &added["interfaces"][0];
    ensure!(interface["name"] == "eth0" && interface["mac"] == "02:00:5e:10:00:02", "{added}");
    let link = server.netns.ip(&["addr", "show", "dev", "eth0"])?;
    ensure!(link.contains(&format!("mtu {} ", interface["mtu"])), "{added}\n{link}");
    for ip in added["ips"].as_array().context("no addresses")? {
        let address = ip["address"].as_str().context("no address")?;
        ensure!(link.contains(address), "{added}\n{link}");
    }
    for (route, family) in added["routes"].as_array().context("no routes")?.iter().zip(["-4", "-6"])
    {
        let gateway = route["gw"].as_str().context("no gateway")?;
        let routes = server.netns.ip(&[family, "route", "show", "default"])?;
        ensure!(routes.contains(gateway), "{added}\n{routes}");
    }
    ensure!(added["routes"].as_array().map(Vec::len) == Some(2), "{added}");

    // Each name resolves across hosts, through the DNS server in the result.
    let mut serving = server.netns.command(SERVER[0]);
    serving.args(&SERVER[1..]).current_dir(h2.home());
    let _serving = h2.spawn_command(serving)?;
    let resolv = h1.home().join("resolv.conf");
    let name_server = before["dns"]["nameservers"][0].as_str().context("no name server")?;
    fs::write(&resolv, format!("nameserver {name_server}\n"))?;
    let fetch = |name: &str| -> Result<()> {
        let script =
            "mount --bind resolv.conf /etc/resolv.conf && exec curl -sS --max-time 2 \"$0\"";
        let mut command = client.netns.command("unshare");
        command.args(["--mount", "sh", "-c", script, &format!("http://{name}/")]);
        command.current_dir(h1.home());
        let page = h1.spawn_command(command)?.wait(Duration::from_secs(10))?.ok()?;
        ensure!(page == "hello from h2\n", "{page}");
        Ok(())
    };
    for name in ["web", "c0ffee000002", "web.app"] {
        eventually(&format!("{name} serves"), Duration::from_secs(15), || fetch(name))?;
    }

    // CHECK accepts the result and detects a mismatch. A repeated ADD is rejected.
    let check =
        |result: &Value| plugin.call(h2, "CHECK", Some(&server), json!({"prevResult": result}));
    check(&added)?.ok()?;
    let mut other = added.clone();
    other["interfaces"][0]["mac"] = "02:00:5e:10:00:03".into();
    fails_with(&check(&other)?, 101)?;
    fails_with(&plugin.call(h2, "ADD", Some(&server), wanted)?, 100)?;
    h2.kill_agent()?;
    fetch("web")?;
    h2.start_agent(&[])?;
    fetch("web")?;
    check(&added)?.ok()?;

    // DEL succeeds when repeated, for an unknown container, and after the namespace is deleted.
    for _ in 0..2 {
        plugin.call(h1, "DEL", Some(&client), json!({"prevResult": before}))?.ok()?;
    }
    ensure!(client.netns.ip(&["addr", "show", "dev", "eth0"]).is_err(), "the interface is left");
    ensure!(client.netns.exists(), "the namespace is the runtime's");
    nothing_is_attached(h1)?;
    let never = Container { id: "never".into(), ..client };
    plugin.call(h1, "DEL", Some(&never), json!({}))?.ok()?;
    server.remove(lab)?;
    plugin.call(h2, "DEL", Some(&server), json!({}))?.ok()?;
    nothing_is_attached(h2)
}

fn what_is_not_listed_is_collected(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app", "--subnet", "10.77.0.0/24"])?.ok()?;
    let plugin = Plugin::new(lab)?;
    let (stays, goes) = (Container::new(lab, "stays", "one")?, Container::new(lab, "goes", "two")?);
    let added = plugin.add(host, &stays, json!({"args": {"cni": {"ips": ["10.77.0.9/24"]}}}))?;
    ensure!(added["ips"][0]["address"] == "10.77.0.9/24", "{added}");
    plugin.add(host, &goes, json!({"name": "mine"}))?;
    let other = Container::new(lab, "other", "three")?;
    plugin.add(host, &other, json!({"name": "another"}))?;
    let listed = json!({"cni.dev/valid-attachments": [{"containerID": "stays", "ifname": "eth0"}]});
    plugin.call(host, "GC", None, listed)?.ok()?;
    attached(host, &["other", "stays"])?;
    let ports =
        json!({"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}});
    plugin.add(host, &goes, ports.clone())?;
    let shown = host.list(&["endpoint", "ls"])?;
    let published = shown.iter().any(|endpoint| endpoint["ports"][0]["published"] == 8080);
    ensure!(published, "{shown:?}");
    plugin.call(host, "DEL", Some(&goes), ports)?.ok()?;
    // Unsupported requests are rejected without leftovers.
    let slower = json!({"runtimeConfig": {"bandwidth": {"ingressRate": 1}}});
    fails_with(&plugin.call(host, "ADD", Some(&goes), slower.clone())?, 2)?;
    plugin.call(host, "DEL", Some(&goes), slower)?.ok()?;
    attached(host, &["other", "stays"])
}

fn goes_while_dead(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let plugin = Plugin::new(lab)?;
    let (stays, goes) = (Container::new(lab, "stays", "one")?, Container::new(lab, "goes", "two")?);
    plugin.add(host, &stays, json!({}))?;
    plugin.add(host, &goes, json!({}))?;
    host.kill_agent()?;
    // DEL succeeds without an agent, whether or not the runtime keeps the namespace.
    plugin.call(host, "DEL", Some(&goes), json!({}))?.ok()?;
    fails_with(&plugin.call(host, "STATUS", None, json!({}))?, 50)?;
    host.start_agent(&[])?;
    attached(host, &["stays"])?;
    eventually("the interface is gone", Duration::from_secs(10), || {
        ensure!(goes.netns.ip(&["link", "show", "dev", "eth0"]).is_err(), "it is left");
        Ok(())
    })?;

    // The earlier DEL must not affect a container that is added again with the same id. This
    // ADD starts before the agent, as at boot.
    host.kill_agent()?;
    let add = host.spawn_command(plugin.command(host, "ADD", Some(&goes), json!({}))?)?;
    host.start_agent(&[])?;
    add.wait(Duration::from_secs(30))?.ok()?;
    host.kill_agent()?;
    host.start_agent(&[])?;
    attached(host, &["goes", "stays"])?;
    host.kill_agent()?;
    for container in [&goes, &stays] {
        container.remove(lab)?;
        plugin.call(host, "DEL", Some(container), json!({}))?.ok()?;
    }
    host.start_agent(&[])?;
    nothing_is_attached(host)?;
    eventually_empty("no sandbox is held", Duration::from_secs(10), || Ok(host.hidden_namespaces()))
}

fn keeps_addresses(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let plugin = Plugin::new(lab)?;
    let (old, new) = (Container::new(lab, "old", "one")?, Container::new(lab, "new", "two")?);
    let add = |container| anyhow::Ok(plugin.add(host, container, json!({}))?["ips"].clone());
    let del = |container| plugin.call(host, "DEL", Some(container), json!({}))?.ok();
    let first = add(&old)?;
    del(&old)?;
    let other = add(&new)?;
    ensure!(other[0] != first[0] && other[1] != first[1], "{other} are quarantined");
    ensure!(add(&old)? == first, "the addresses were {first}");
    del(&old)?;
    del(&new)?;
    host.kill_agent()?;
    host.start_agent(&[])?;
    ensure!(add(&new)? == other, "the addresses were {other}");

    // A container does not get its old address back if another container has used it meanwhile.
    del(&new)?;
    plugin.add(host, &old, json!({"runtimeConfig": {"ips": [other[0]["address"]]}}))?;
    del(&old)?;
    ensure!(add(&new)?[0] != other[0], "{} is quarantined", other[0]);
    Ok(())
}

/// Calls the plugin as nerdctl's `pkg/ocihook` does, for `run --name web --hostname www -p 8080:80`
/// on two networks.
fn as_nerdctl(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    for network in ["app", "other"] {
        h1.overlayd(&["network", "create", network])?.ok()?;
    }
    let id = "0123456789abcdef".repeat(4);
    let container = Container::new(lab, &format!("default-{id}"), "one")?;
    let plugin = Plugin::new(lab)?;
    let state_dir = format!("/var/lib/nerdctl/1935db59/containers/default/{id}");
    let bundle = json!({"annotations": {"nerdctl/name": "web", "nerdctl/state-dir": state_dir}});
    fs::write(plugin.directory.join("config.json"), bundle.to_string())?;
    let call = |command: &str, network: &str, ifname: &str| {
        let port =
            json!({"HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": "0.0.0.0"});
        let config =
            json!({"name": network, "network": network, "runtimeConfig": {"portMappings": [port]}});
        let mut called = plugin.command(h1, command, Some(&container), config)?;
        called.current_dir(&plugin.directory).env("CNI_IFNAME", ifname);
        called.env("CNI_ARGS", "IgnoreUnknown=1;NERDCTL_CNI_DHCP_HOSTNAME=www");
        if command == "DEL" {
            called.env("CNI_NETNS", "");
        }
        h1.spawn_command(called)?.wait(Duration::from_secs(30))?.ok()
    };
    let on_both = |command: &str| {
        thread::scope(|scope| {
            let other = scope.spawn(|| call(command, "other", "eth1"));
            call(command, "app", "eth0")?;
            other.join().ok().context("a panic")?
        })
    };
    let _reserved = h1.namespace().within(|| Ok(TcpListener::bind("0.0.0.0:8080")?))?;
    on_both("DEL")?;
    on_both("ADD")?;

    let mut serving = container.netns.command(SERVER[0]);
    serving.args(&SERVER[1..]).current_dir(h1.home());
    let _serving = h1.spawn_command(serving)?;
    let published = format!("http://{}:8080/", h1.address());
    eventually("the port is published", Duration::from_secs(15), || {
        h2.exec(&["curl", "-sS", "--max-time", "2", &published])
    })?;
    let client = h2.run("app", "client", &["sleep", "600"])?;
    for name in ["web", "www", &id[..12]] {
        eventually(&format!("{name} serves"), Duration::from_secs(15), || {
            client.curl(&format!("http://{name}/"))
        })?;
    }
    h1.json(&["endpoint", "inspect", "app/web"])?;
    on_both("DEL")?;
    attached(h1, &[])
}

/// The plugin, installed as a runtime expects it.
struct Plugin {
    directory: PathBuf,
}

/// A container as the runtime identifies it.
struct Container {
    id: String,
    name: String,
    netns: Namespace,
}

impl Container {
    fn new(lab: &Lab, id: &str, name: &str) -> Result<Self> {
        Ok(Self { id: id.into(), name: name.into(), netns: lab.namespace(name)? })
    }

    /// Deletes the namespace, as a runtime does after the container exits.
    fn remove(&self, lab: &Lab) -> Result<()> {
        let name = self.netns.path().file_name().context("it has a name")?;
        let mut command = lab.command("ip");
        command.args(["netns", "delete"]).arg(name);
        ensure!(command.status()?.success(), "{} is not removed", self.name);
        Ok(())
    }
}

impl Plugin {
    fn new(lab: &Lab) -> Result<Self> {
        let directory = lab.directory().join("cni");
        fs::create_dir(&directory)?;
        symlink(binary()?, directory.join("overlayd-cni"))?;
        Ok(Self { directory })
    }

    fn add(&self, host: &Host, container: &Container, more: Value) -> Result<Value> {
        let answer = self.call(host, "ADD", Some(container), more)?.ok()?;
        serde_json::from_str(&answer).with_context(|| format!("not JSON: {answer}"))
    }

    /// Runs a command with the network `mine`, and these changes to its configuration.
    fn call(
        &self,
        host: &Host,
        command: &str,
        container: Option<&Container>,
        more: Value,
    ) -> Result<Finished> {
        let called = self.command(host, command, container, more)?;
        host.spawn_command(called)?.wait(Duration::from_secs(30))
    }

    /// The process that [`call`](Self::call) runs.
    fn command(
        &self,
        host: &Host,
        command: &str,
        container: Option<&Container>,
        more: Value,
    ) -> Result<Command> {
        let mut config = json!({
            "cniVersion": "1.1.0", "name": "mine", "type": "overlayd-cni", "network": "app",
        });
        let keys = config.as_object_mut().context("an object")?;
        keys.extend(more.as_object().context("an object")?.clone());
        let name = config["name"].as_str().context("no name")?;
        let stdin = self.directory.join(format!("{}-{name}.json", host.name()));
        fs::write(&stdin, config.to_string())?;
        let mut called = host.command("sh");
        called
            .args(["-c", "exec \"$0\" <\"$1\""])
            .arg(self.directory.join("overlayd-cni"))
            .arg(stdin);
        called.env("CNI_COMMAND", command).env("CNI_PATH", &self.directory);
        if let Some(container) = container {
            called
                .env("CNI_CONTAINERID", &container.id)
                .env("CNI_IFNAME", "eth0")
                .env("CNI_NETNS", container.netns.path());
        }
        Ok(called)
    }
}

fn fails_with(done: &Finished, code: u64) -> Result<()> {
    let error: Value = serde_json::from_str(&done.stdout).with_context(|| done.to_string())?;
    ensure!(done.code == 1 && error["code"] == code, "{done}");
    Ok(())
}

/// Waits until exactly these containers are attached.
fn attached(host: &Host, containers: &[&str]) -> Result<()> {
    eventually("the attached containers are as they should be", Duration::from_secs(10), || {
        let endpoints = host.list(&["endpoint", "ls"])?;
        let mut found: Vec<_> = endpoints
            .iter()
            .filter_map(|e| e["labels"]["overlayd.cni.container"].as_str())
            .collect();
        found.sort_unstable();
        ensure!(found == containers, "{found:?}");
        Ok(())
    })
}
