//! The source ports of outbound connections.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Feature, Lab, Scenario, eventually};

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("source_ports::a_privileged_port_stays_privileged", 1, privileged)
            .needs(Feature::SERVICES),
    ]
}

const CONNECT: &str = "import socket, sys
socket.create_connection((sys.argv[1], 2049), 5, ('', int(sys.argv[2])))";

fn privileged(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let host = lab.host(1);
    host.overlayd(&["network", "create", "app"])?.ok()?;
    let client = host.run("app", "client", &["sleep", "600"])?;
    let server = lab.fabric().within(|| Ok(TcpListener::bind("[::]:2049")?))?;
    let seen_from = |address: &str, port: u16| {
        client.exec(&["python3", "-c", CONNECT, address, &port.to_string()])?;
        anyhow::Ok(server.accept()?.1.port())
    };
    for (address, low, high) in [(lab.router(), 1023, 1024), (lab.router_v6(), 701, 2000)] {
        let seen = seen_from(address, low)?;
        ensure!(seen < 1024, "port {low} arrived at {address} as {seen}");
        let seen = seen_from(address, high)?;
        ensure!(seen >= 32_768, "port {high} arrived at {address} as {seen}");
    }

    // Only ports 800 to 803 have neither a server nor a published port.
    let listen = |address: &str, ports: std::ops::Range<u16>| {
        let bind = || ports.map(|port| Ok(TcpListener::bind((address, port))?)).collect();
        host.namespace().within::<Vec<_>>(bind)
    };
    let _listeners = [listen("0.0.0.0", 512..800)?, listen("::", 820..1024)?];
    let flags = ["-p", "804-819:804-819"];
    let _published = host.run_with("app", "published", &flags, &["sleep", "600"])?;
    let timeout = Duration::from_secs(30);
    eventually("the host avoids its own ports", timeout, || {
        let rules = host.exec(&["nft", "list chain inet overlayd postrouting"])?;
        ensure!(rules.contains(":800-803"), "{rules}");
        Ok(())
    })?;
    let seen = seen_from(lab.outside(), 799)?;
    ensure!((800..804).contains(&seen), "a privileged port arrived as {seen}");

    let mut ports = 100..;
    let _rest = listen("127.0.0.1", 800..804)?;
    eventually("an ephemeral port is used when no other is free", timeout, || {
        let seen = seen_from(lab.router(), ports.next().context("no port")?)?;
        ensure!(seen >= 32_768, "a privileged port arrived as {seen}");
        Ok(())
    })
}
