//! The guide "Run clustered software", with the files and commands in its text. etcd and Redis
//! Cluster go through changes and faults, while an application on host 1 writes to both.

mod journal;
mod site;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use integration::recipes::read_guide;
use integration::{Feature, Lab, Scenario};

use self::journal::Outage;
use self::site::{Guide, Site, Step};
use crate::deploy::fleet::RUN;
use crate::deploy::{needs, scenario};

const STEPS: &[(&str, Step, Outage)] = &[
    ("the first deployment", deploy, Outage::All),
    ("an update while a host is off", refused_update, Outage::OneMember),
    ("the update", update, Outage::OneMember),
    ("a reboot", reboot, Outage::OneMember),
    ("an added network", add_network, Outage::OneMember),
    ("encryption", encrypt, Outage::None),
    ("the lock-down", lock_down, Outage::None),
    ("a power cut", cut_power, Outage::All),
];

pub(super) fn scenarios() -> Vec<Scenario> {
    let all = [&needs()[..], &[Feature::Servers, Feature::Etcd]].concat();
    vec![scenario("stack::the_clustered_guide_loses_no_write", 3, follow).needs(&all).full_tier()]
}

fn follow(lab: &Lab) -> Result<()> {
    let page = read_guide("run-clustered-software.md")?;
    let mut site = Site::start(lab, Guide::parse(&page)?)?;
    for &(name, step, outage) in STEPS {
        let start = Instant::now();
        site.survives(step, outage).inspect_err(|_| site.print_logs()).context(name)?;
        println!("{name}: passed in {:.0?}", start.elapsed());
    }
    Ok(())
}

fn deploy(site: &mut Site<'_>) -> Result<()> {
    site.merge(site.guide.stack)?;
    site.run(site.guide.create)?.ok()?;
    site.fleet.has("etcd", &[1, 1, 1])?;
    site.fleet.has("redis", &[1, 1, 1])
}

fn refused_update(site: &mut Site<'_>) -> Result<()> {
    let lab = site.fleet.lab;
    let before = site.members("{{.Id}}")?;
    site.merge(site.guide.new_images)?;
    lab.power_off(&site.fleet.engines[2])?;
    lab.host(1).expect_node("h3", "down", RUN)?;
    let refusal = Vec::from_iter(site.guide.refusal.lines());
    site.run(site.guide.deploy)?.explains(1, &refusal)?;
    lab.boot(&site.fleet.engines[2])?;
    ensure!(site.members("{{.Id}}")? == before, "the refused update has replaced a member");
    Ok(())
}

fn update(site: &mut Site<'_>) -> Result<()> {
    site.deploy(site.guide.new_images)?;
    for host in 1..=3 {
        for service in ["etcd", "redis"] {
            let image = site.fleet.exec(host, service, "cat /version")?;
            ensure!(site.guide.new_images.contains(&image), "h{host} still runs {image}");
        }
    }
    Ok(())
}

fn reboot(site: &mut Site<'_>) -> Result<()> {
    site.run(site.guide.check_health)?.ok()?;
    site.fleet.lab.shut_down(&site.fleet.engines[1])?;
    site.fleet.lab.boot(&site.fleet.engines[1])
}

fn add_network(site: &mut Site<'_>) -> Result<()> {
    site.deploy(site.guide.added_network)?;
    // The three keys belong to different members.
    let script = "etcdctl --endpoints etcd:2379 put client 1
        for key in a b c; do redis-cli -c -h redis set $key 1; done";
    let replies = site.run_client("shop_clients", script)?;
    ensure!(replies.lines().eq(["OK"; 4]), "{replies}");
    Ok(())
}

fn encrypt(site: &mut Site<'_>) -> Result<()> {
    site.deploy_without_restarts(site.guide.encryption)?;
    let host = site.fleet.lab.host(1);
    for name in ["shop_default", "shop_clients"] {
        let network = host.json(&["network", "inspect", name])?;
        ensure!(network["encrypted"] == true, "{network}");
    }
    Ok(())
}

fn lock_down(site: &mut Site<'_>) -> Result<()> {
    let script = "for port in etcd:2379 redis:6379; do
        busybox nc -w 5 ${port%:*} ${port#*:} -e true && echo open || echo closed; done";
    let ports_are = |site: &Site<'_>, expected: &str| {
        for network in ["shop_default", "shop_clients"] {
            let ports = site.run_client(network, script)?;
            ensure!(ports.lines().eq([expected; 2]), "on {network}, the ports are: {ports}");
        }
        Ok(())
    };
    let learned = site.run(&site.guide.learn.replace("--for 1h", "--for 10s"))?.ok()?;
    ports_are(site, "open")?;
    site.deploy_without_restarts(&learned)?;
    ports_are(site, "closed")?;
    ensure!(learned.contains(site.guide.policies), "the guide shows other policies:\n{learned}");
    Ok(())
}

/// Host 3 is the worker, so it boots without a manager. Two hosts must be enough for writes.
fn cut_power(site: &mut Site<'_>) -> Result<()> {
    let lab = site.fleet.lab;
    site.fleet.engines.iter().try_for_each(|engine| lab.power_off(engine))?;
    lab.boot(&site.fleet.engines[2])?;
    lab.boot(&site.fleet.engines[0])?;
    site.journal.successes_continue(&["etcd", "redis"])?;
    lab.boot(&site.fleet.engines[1])
}
