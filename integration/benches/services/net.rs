//! Clients and servers on one bridge with a sandbox's nftables rules, to measure the rules without
//! agents.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Result, ensure};
use integration::{Lab, Namespace};
use loadbalancer::{Affinity, Backend, EndpointMode, Service};
use overlay::kernel::Kernel;
use overlay::plan::{ElementsChange, Plan, Step};
use overlay::{Family, NetnsKey, Rules, Shape, Table};
use tokio::runtime::Runtime;

/// A switch with namespaces on it.
pub(crate) struct Net {
    // Must be dropped before the lab, which would remove its mounts.
    kernel: Kernel,
    runtime: Runtime,
    switch: Namespace,
    lab: Lab,
}

impl Net {
    pub(crate) fn new() -> Result<Self> {
        let lab = Lab::quiet(0)?;
        let switch = lab.namespace("switch")?;
        switch.exec(&["sh", "-c", "ip link add br0 type bridge && ip link set br0 up"])?;
        let run_dir = lab.directory().join("run");
        let kernel = switch.within(|| Ok(Kernel::new(&run_dir)?))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { kernel, runtime, switch, lab })
    }

    /// Adds a namespace with the address `10.0.0.<last>`. Table writes refer to it by `name`.
    pub(crate) fn plug(&self, name: &str, last: u8) -> Result<Namespace> {
        let made = self.lab.namespace(name)?;
        let there = made.path().display().to_string();
        self.switch.exec(&[
            "sh",
            "-c",
            &format!(
                "ip link add {name} type veth peer name eth0 netns {there} && ip link set {name} master br0 up"
            ),
        ])?;
        made.exec(&[
            "sh",
            "-c",
            &format!("ip addr add {}/8 dev eth0 && ip link set eth0 up", address(last)),
        ])?;
        self.kernel.mount_sandbox(name, made.path())?;
        Ok(made)
    }

    /// Writes the table of a sandbox with these services.
    pub(crate) fn write(&self, name: &str, services: &[Service]) -> Result<()> {
        self.write_rules(name, rules(services))
    }

    /// Replaces the table of a sandbox.
    pub(crate) fn write_rules(&self, name: &str, rules: Rules) -> Result<()> {
        let Rules { ruleset, elements, .. } = rules;
        let table = Table { shape: Shape::Rules(ruleset), elements };
        let (ns, family) = (NetnsKey::Sandbox(name.into()), Family::Inet);
        self.apply(vec![Step::WriteTable { ns, family, table: Box::new(table) }])
    }

    /// Changes the elements of a sandbox's table.
    pub(crate) fn change(&self, name: &str, change: &Arc<ElementsChange>) -> Result<()> {
        let (ns, family) = (NetnsKey::Sandbox(name.into()), Family::Inet);
        self.apply(vec![Step::ChangeElements { ns, family, change: change.clone() }])
    }

    fn apply(&self, steps: Vec<Step>) -> Result<()> {
        let report = self.runtime.block_on(self.kernel.apply(&Plan { steps }));
        ensure!(report.failed.is_empty(), "{:#?}", report.failed);
        Ok(())
    }
}

/// The element changes that turn `these` services into `those`.
pub(crate) fn between(these: &[Service], those: &[Service]) -> Arc<ElementsChange> {
    Arc::new(ElementsChange::between(&rules(these).elements, &rules(those).elements))
}

/// The rules of a sandbox with these services.
pub(crate) fn rules(services: &[Service]) -> Rules {
    let mut rules = loadbalancer::sandbox(&[]);
    for (set, elements) in services.iter().flat_map(loadbalancer::virtual_addresses) {
        rules.elements.entry(set).or_default().extend(elements);
    }
    rules
}

/// Service number `n`, with these backends (last byte of the address, weight).
pub(crate) fn service(n: usize, backends: &[(u8, u16)]) -> Service {
    let backend = |(last, weight): &(u8, u16)| Backend {
        v4: Some(address(*last)),
        v6: None,
        weight: *weight,
        local: false,
        same_site: false,
        healthy: true,
        reachable: true,
        draining: false,
    };
    Service {
        name: format!("service-{n}"),
        mode: EndpointMode::Vip(vec![vip(n).ip()]),
        affinity: Affinity::None,
        consistent_buckets: None,
        local_first: false,
        backends: backends
            .iter()
            .map(|b| (format!("b{}", b.0), backend(b)))
            .collect::<BTreeMap<_, _>>(),
        ports: Vec::new(),
    }
}

/// The virtual address of service number `n`.
pub(crate) fn vip(n: usize) -> SocketAddr {
    let (high, low) = ((n / 250) as u8, (n % 250 + 1) as u8);
    SocketAddr::new(IpAddr::from([10, 200, high, low]), PORT)
}

pub(crate) fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, last)
}

pub(crate) fn at(last: u8) -> SocketAddr {
    SocketAddr::new(address(last).into(), PORT)
}

/// The servers' port.
pub(crate) const PORT: u16 = 80;
