//! Replicated databases on three hosts. A failed host's member restarts elsewhere under the same
//! name, and its peers and clients recover without a restart.

use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Job, Lab, Postgres, Sandbox, Scenario, eventually};

use crate::dead_hosts::stands;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("replicated::etcd_goes_on_when_a_host_dies", 3, etcd).full_tier(),
        Scenario::new("replicated::postgresql_goes_on_when_a_host_dies", 3, postgresql).full_tier(),
        Scenario::new("replicated::redis_goes_on_when_a_host_dies", 3, redis).full_tier(),
    ]
}

const FILE: &str = "\
name: shop
services:
  store: {networks: [net]}
networks:
  net: {}
";
const NETWORK: &str = "shop_net";
const SERVES: &[&str] = &["--service", "shop_store"];

/// Forms a cluster with the service, and returns a client on the first host.
fn begin(lab: &Lab) -> Result<Sandbox> {
    lab.form_cluster()?;
    lab.host(1).apply(FILE)?;
    lab.hosts().iter().try_for_each(|host| host.expect_network(NETWORK))?;
    lab.host(1).run(NETWORK, "client", &["sleep", "900"])
}

/// Host 3 fails permanently, with its sandboxes.
fn host_3_dies(lab: &Lab, tenants: Vec<Sandbox>) -> Result<()> {
    lab.cut(&[3], &[1, 2])?;
    lab.host(3).kill_agent()?;
    let ids: Vec<_> = tenants.iter().map(|tenant| tenant.id().to_owned()).collect();
    for tenant in tenants {
        lab.host(3).exec(&["kill", "-KILL", &tenant.pid().to_string()])?;
    }
    eventually("host 3 is known to be dead", LONG, || {
        let nodes = lab.host(1).list(&["node", "ls"])?;
        let dead = nodes.iter().any(|node| node["name"] == "h3" && node["state"] == "down");
        ensure!(dead, "{nodes:?}");
        // Each host refuses to reuse a name until it has detected the failure itself.
        for host in &lab.hosts()[..2] {
            ids.iter().try_for_each(|id| stands(host, id, "down"))?;
        }
        Ok(())
    })
}

/// Waits until a name resolves on a host, for a program that looks it up only once.
fn resolves(host: &Host, name: &str) -> Result<()> {
    eventually(&format!("{name} resolves on {}", host.name()), LONG, || {
        host.overlayd(&["run", "--network", NETWORK, "--", "getent", "hosts", name])?.ok().map(drop)
    })
}

/// Checks that a client keeps logging progress.
fn goes_on(client: &Job) -> Result<()> {
    let before = client.stdout().lines().count();
    eventually("the client goes on", LONG, || {
        let text = client.stdout();
        ensure!(text.lines().count() > before + 5, "{text}{}", client.stderr());
        Ok(())
    })
}

fn etcd(lab: &Lab) -> Result<()> {
    let client = begin(lab)?;
    let peers: Vec<_> = (1..=3).map(|n| format!("e{n}=http://e{n}:2380")).collect();
    let peers = peers.join(",");
    let start = |on: usize, n: usize| {
        let (name, data) = (format!("e{n}"), lab.host(n).home().join("etcd"));
        let (data, url) = (data.to_string_lossy(), |port| format!("http://e{n}:{port}"));
        let (own, served) = (url(2380), url(2379));
        #[rustfmt::skip]
        let words = [
            "etcd", "--name", &name, "--data-dir", &data, "--initial-cluster", &peers,
            "--listen-peer-urls", "http://0.0.0.0:2380", "--initial-advertise-peer-urls", &own,
            "--listen-client-urls", "http://0.0.0.0:2379", "--advertise-client-urls", &served,
        ];
        lab.host(on).run_with(NETWORK, &name, SERVES, &words)
    };
    let (_e1, _e2, e3) = (start(1, 1)?, start(2, 2)?, start(3, 3)?);
    let mut writes = client.command("/usr/bin/python3");
    writes.args(["-c", WRITE_ETCD]);
    let writes = lab.host(1).spawn_command(writes)?;
    goes_on(&writes)?;

    host_3_dies(lab, vec![e3])?;
    goes_on(&writes)?;
    let _e3 = start(2, 3)?;
    eventually("the third one is a member again", LONG, || {
        client.curl("http://e3:2379/health").and_then(|health| {
            ensure!(health.contains("true"), "{health}");
            Ok(())
        })
    })?;
    goes_on(&writes)
}

/// Writes to the service by name, over persistent connections.
const WRITE_ETCD: &str = "
import http.client, time
connection = None
while True:
    try:
        connection = connection or http.client.HTTPConnection('store', 2379, timeout=2)
        connection.request('POST', '/v3/kv/put', '{\"key\": \"aw==\", \"value\": \"dg==\"}')
        answer = connection.getresponse(); text = answer.read()
        assert answer.status == 200, text
        print('written', flush=True)
    except Exception as error:
        connection = None
    time.sleep(0.1)
";

/// The primary fails, and the replica finds its replacement by name.
fn postgresql(lab: &Lab) -> Result<()> {
    let client = begin(lab)?;
    let (h2, h3) = (lab.host(2), lab.host(3));
    let primary = Postgres::start(h3, NETWORK, "db1", SERVES)?;
    let ask = |server: &str, what: &str| {
        let to = format!("host={server} user=postgres connect_timeout=2");
        client.exec(&["psql", "-At", "-d", &to, "-c", what])
    };
    eventually("it is served", LONG, || ask("store", "create table if not exists t (n serial)"))?;
    resolves(h2, "db1")?;
    let _replica = Postgres::replica(h2, NETWORK, "db2", &[], "db1")?;
    let mut writes = client.command("/usr/bin/python3");
    writes.args(["-c", WRITE_SQL]);
    let writes = lab.host(1).spawn_command(writes)?;
    goes_on(&writes)?;

    let data = primary.data().to_owned();
    host_3_dies(lab, vec![primary.into_sandbox()])?;
    eventually("no process of the old one lives", LONG, || ensure_unused(&data))?;
    let _primary = Postgres::go_on(lab.host(1), NETWORK, "db1", SERVES, &data)?;
    goes_on(&writes)?;
    let count = || ask("store", "select count(*) from t");
    let now = eventually("the primary counts its rows", LONG, count)?;
    eventually("the replica follows", LONG, || {
        let there = ask("db2", "select count(*) from t")?;
        ensure!(there.trim().parse::<u64>()? >= now.trim().parse()?, "{there} of {now}");
        Ok(())
    })
}

/// Checks that no process is attached to the shared memory in line 7 of `postmaster.pid`
/// (`proc_sysvipc(5)`).
fn ensure_unused(data: &str) -> Result<()> {
    let pid_file = std::fs::read_to_string(format!("{data}/postmaster.pid")).unwrap_or_default();
    let id = pid_file.lines().nth(6).and_then(|line| line.split_whitespace().nth(1));
    let segments = std::fs::read_to_string("/proc/sysvipc/shm")?;
    let mut fields = segments.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let segment = fields.find(|fields| id.is_some() && fields.get(1).copied() == id);
    ensure!(segment.is_none_or(|fields| fields[6] == "0"), "it is in use");
    Ok(())
}

const WRITE_SQL: &str = "
import psycopg2, time
connection = None
while True:
    try:
        if not connection:
            connection = psycopg2.connect('host=store user=postgres connect_timeout=2 tcp_user_timeout=3000')
            connection.autocommit = True
        connection.cursor().execute('insert into t default values')
        print('written', flush=True)
    except psycopg2.Error:
        connection = None
    time.sleep(0.1)
";

/// Sentinels choose another master, and know each server by its name.
fn redis(lab: &Lab) -> Result<()> {
    let client = begin(lab)?;
    let start = |on: usize, n: usize, master: &str| {
        let (name, dir) = (format!("r{n}"), lab.host(n).home());
        let dir = dir.to_string_lossy();
        #[rustfmt::skip]
        let mut words = vec![
            "redis-server", "--bind", "* -::*", "--protected-mode", "no", "--dir", &dir,
            "--replica-announce-ip", &name, "--repl-diskless-sync-delay", "0",
        ];
        if master != name {
            words.extend(["--replicaof", master, "6379"]);
        }
        lab.host(on).run(NETWORK, &name, &words)
    };
    let (_r1, _r2, r3) = (start(1, 1, "r3")?, start(2, 2, "r3")?, start(3, 3, "r3")?);
    let mut sentinels = Vec::new();
    for (index, host) in lab.hosts().iter().enumerate() {
        let (name, file) = (format!("sentinel{}", index + 1), host.home().join("sentinel.conf"));
        let settings = format!(
            "bind * -::*\nprotected-mode no\nsentinel resolve-hostnames yes\nsentinel announce-hostnames yes\nsentinel announce-ip {name}\n\
             sentinel monitor m r3 6379 2\nsentinel down-after-milliseconds m 2000\nsentinel failover-timeout m 10000\n"
        );
        std::fs::write(&file, settings)?;
        let file = file.to_string_lossy();
        resolves(host, "r3")?;
        sentinels.push(host.run_with(
            NETWORK,
            &name,
            SERVES,
            &["redis-server", &file, "--sentinel"],
        )?);
    }
    for name in ["sentinel1", "sentinel2", "sentinel3"] {
        eventually(&format!("{name} knows them all"), LONG, || {
            let ask = ["redis-cli", "-h", name, "-p", "26379", "sentinel"];
            let quorum = client.exec(&[&ask[..], &["ckquorum", "m"]].concat())?;
            let replicas = client.exec(&[&ask[..], &["replicas", "m"]].concat())?;
            let knows = |name: &str| replicas.lines().any(|line| line == name);
            ensure!(
                quorum.contains("3 usable") && knows("r1") && knows("r2"),
                "{quorum}{replicas}"
            );
            Ok(())
        })?;
    }
    let mut writes = client.command("sh");
    writes.args(["-c", WRITE_REDIS]);
    let writes = lab.host(1).spawn_command(writes)?;
    goes_on(&writes)?;

    host_3_dies(lab, sentinels.pop().into_iter().chain([r3]).collect())?;
    goes_on(&writes)?;
    let _r3 = start(1, 3, "r3")?;
    eventually("the old master follows the new one", LONG, || {
        let role = client.exec(&["redis-cli", "-h", "r3", "role"])?;
        ensure!(role.starts_with("slave") && role.contains("connected"), "{role}");
        Ok(())
    })?;
    goes_on(&writes)
}

/// Finds the current master through any sentinel of the service, and writes to it.
const WRITE_REDIS: &str = "
while :; do
    master=$(timeout 2 redis-cli -h store -p 26379 sentinel get-master-addr-by-name m | head -n 1)
    timeout 2 redis-cli -h \"$master\" incr written
    sleep 0.1
done | grep --line-buffered '^[0-9]'
";

const LONG: Duration = Duration::from_secs(60);
