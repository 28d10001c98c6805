//! A container with root and `CAP_NET_ADMIN` attacks its host and its neighbours.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Lab, Scenario, eventually, eventually_lacks};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("hostile_sandbox::no_name_gets_out_of_it", 1, no_name_gets_out),
        Scenario::new(
            "hostile_sandbox::many_objects_in_it_do_not_affect_others",
            1,
            a_crowd_costs_nobody,
        )
        .full_tier(),
        Scenario::new("hostile_sandbox::an_odd_file_is_no_namespace", 1, an_odd_file),
    ]
}

/// Adds a set to overlayd's table in the sandbox, and gives the set a name that contains nft
/// syntax. If the agent copied that name into a script, `nft` would include a file on the host, and
/// hang on a FIFO.
fn no_name_gets_out(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let stack = lab.directory().join("stack.yaml");
    std::fs::write(&stack, STACK)?;
    host.overlayd(&["apply", "-f", &stack.to_string_lossy()])?.ok()?;
    let evil = host.run("app", "evil", &["sleep", "600"])?;
    let table = || evil.exec(&["nft", "list", "table", "inet", "overlayd"]);
    let ours = table()?;
    let bait = lab.directory().join("bait");
    host.exec(&["mkfifo", &bait.to_string_lossy()])?;
    for kind in ["ifname", "ipv4_addr"] {
        let name = format!("x {{ }}\ninclude \"{}\"\n#\u{1b}[2J", bait.display());
        let element = if kind == "ifname" { "a" } else { "10.0.0.1" };
        let set = serde_json::json!({"nftables": [{"add": {"set": {
            "family": "inet", "table": "overlayd", "name": name, "type": kind, "elem": [element]}}}]});
        let script = lab.directory().join("evil.json");
        std::fs::write(&script, set.to_string())?;
        let tampered = host.with_agent_paused(|| {
            evil.exec(&["nft", "-j", "-f", &script.to_string_lossy()])?;
            table()
        })?;
        ensure!(tampered.contains("include"), "nft takes no such name any more");
        starts_as_ever(host, "good")?;
        eventually("its table is as it was", Duration::from_secs(10), || {
            ensure!(!table()?.contains("include"), "the set is still there");
            Ok(())
        })?;
    }
    ensure!(table()?.lines().count() == ours.lines().count(), "{}", table()?);
    says_little(host)
}

/// Root in a sandbox floods it with set elements, addresses and routes.
fn a_crowd_costs_nobody(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let evil = host.run("app", "evil", &["sleep", "600"])?;
    evil.exec(&["sh", "-ec", ELEMENTS])?;
    starts_as_ever(host, "good")?;
    eventually_lacks("its table is as it was", Duration::from_secs(10), "many", || {
        evil.exec(&["nft", "-t", "list", "table", "inet", "overlayd"])
    })?;
    for fill in [ADDRESSES, ROUTES] {
        // Pause the agent during the flood. Otherwise it would remove entries as they appear, and
        // their number might never reach the agent's limit.
        host.with_agent_paused(|| evil.exec(&["sh", "-ec", fill]))?;
        starts_as_ever(host, "good")?;
        eventually("status says what is wrong", Duration::from_secs(10), || {
            let status = host.overlayd(&["status"])?.ok()?;
            let is_reported =
                |line: &str| line.contains("evil") && line.contains("too many entries to read");
            ensure!(
                status.lines().any(is_reported),
                "{}",
                status.chars().take(2_000).collect::<String>()
            );
            Ok(())
        })?;
        says_little(host)?;
        let flush = "ip addr flush dev eth0; ip route flush proto 111";
        host.with_agent_paused(|| evil.exec(&["sh", "-c", flush]))?;
        // The sandbox may be in backoff for 30 s.
        eventually("it is well again", Duration::from_secs(60), || {
            let status = host.overlayd(&["status"])?.ok()?;
            // A pass that was paused in the middle of its read can see a few of the addresses, and
            // reports them for an hour.
            let is_unwell =
                |line: &str| line.contains("evil") && !line.contains("address_rejected");
            ensure!(!status.lines().any(is_unwell), "{status}");
            Ok(())
        })?;
    }
    Ok(())
}

fn an_odd_file(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let directory = lab.directory();
    let at = |name: &str| directory.join(name).to_string_lossy().into_owned();
    host.exec(&["mkfifo", &at("fifo")])?;
    std::os::unix::fs::symlink(at("loop"), at("loop"))?;
    let odd = [at("fifo"), at("loop"), "/".into(), "/dev/null".into(), "/proc/self/ns/mnt".into()];
    for path in odd {
        host.overlayd(&["attach", "--network", "app", "--netns", &path])?
            .explains(1, &[&path, "is not a network namespace"])?;
    }
    starts_as_ever(host, "good")
}

/// Checks that another endpoint on the host still starts within the usual timeout.
fn starts_as_ever(host: &Host, name: &str) -> Result<()> {
    host.overlayd(&["run", "--network", "app", "--name", name, "--", "true"])?.ok().map(drop)
}

fn says_little(host: &Host) -> Result<()> {
    let status = host.overlayd(&["status", "--json"])?.ok()?;
    ensure!(status.len() < 10_000, "a status of {} bytes", status.len());
    Ok(())
}

const ELEMENTS: &str = "python3 -c \"
print('add table inet overlayd')
print('add set inet overlayd many { type ipv4_addr; }')
for a in range(100):
    print('add element inet overlayd many {', ','.join(f'10.{a}.{b}.{c}' for b in range(10) for c in range(200)), '}')
\" | nft -f -";
const ADDRESSES: &str = "for a in $(seq 8); do for b in $(seq 250); do echo addr add 10.9.$a.$b/32 dev eth0; done; done | ip -batch -";
/// Adds routes with overlayd's protocol number.
const ROUTES: &str = "for a in $(seq 8); do for b in $(seq 250); do echo route add 10.9.$a.$b/32 dev eth0 proto 111; done; done | ip -batch -";

const STACK: &str = "name: shop
services:
  web:
    networks: [app]
networks:
  app: {external: true}
";
