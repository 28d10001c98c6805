//! Services whose backends are outside the cluster.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Feature, Job, Lab, Namespace, Sandbox, Scenario, eventually};
use rustix::process::Signal;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let name = "outside::a_service_leads_to_what_answers_there";
    vec![Scenario::new(name, 3, leads_outside).needs(Feature::SERVICES)]
}

fn leads_outside(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h3) = (lab.host(1), lab.host(3));
    let name = "db.example";
    let names = lab.name_server(name, lab.outside().parse()?)?;
    let (_by_name, by_address) = (serve(lab, lab.outside())?, serve(lab, lab.router())?);
    let apply = |external: &str, more: &str| {
        let text = format!(
            "name: shop\nservices:\n  db:\n    x-overlayd: {{external: {external}}}\n{more}networks: {{default: {{}}}}\n"
        );
        fs::write(h1.home().join("shop.yaml"), text)?;
        h1.overlayd(&["apply", "-f", "shop.yaml"])
    };
    apply("[127.0.0.1:80]", "")?.explains(1, &["shop.yaml:4:", "outside the cluster"])?;
    apply("[192.0.2.9:80]", "    ports: ['80:80']\n")?.explains(1, &["publishes no ports"])?;
    h1.overlayd(&["network", "create", "--internal", "shut"])?.ok()?;
    let shut = "    networks: [shut]\nnetworks: {shut: {external: true}}\n#";
    apply("[192.0.2.9:80]", shut)?.explains(1, &["network shut is internal"])?;
    let alias = "    networks: {default: {aliases: [store]}}\n";
    let servers = format!("['{}:8000', '{name}:8000']", lab.router());
    apply(&servers, alias)?.ok()?;
    for called in ["db", "store"] {
        let allow = ["policy", "allow", "--network", "shop_default", "client", called];
        h1.overlayd(&allow)?.explains(1, &["shop_db has external backends"])?;
    }

    let client = h3.run("shop_default", "client", &["sleep", "600"])?;
    let answering = || -> Result<BTreeSet<String>> {
        (0..12).map(|_| client.curl("http://db:8000/").map(|page| page.trim().to_owned())).collect()
    };
    let both = [lab.outside(), lab.router()].map(str::to_owned);
    eventually("both serve", SOON, || {
        let who = answering()?;
        ensure!(who == BTreeSet::from(both.clone()), "{who:?}");
        Ok(())
    })?;

    by_address.stop(Signal::TERM, SOON)?;
    eventually("only one serves", SOON, || {
        let who = answering()?;
        ensure!(who == BTreeSet::from([lab.outside().to_owned()]), "{who:?}");
        Ok(())
    })?;
    eventually("it is shown", SOON, || {
        let backends = h3.list(&["service", "ps", "shop_db"])?;
        let gone = backends.iter().find(|backend| backend["id"] == lab.router());
        let why = gone.and_then(|backend| backend["reason"].as_str()).unwrap_or_default();
        ensure!(backends.len() == 2 && why.contains("refused"), "{backends:?}");
        Ok(())
    })?;

    // The service keeps working if an agent restarts while the upstream DNS server is down.
    drop(names);
    h3.kill_agent()?;
    client.curl("http://db:8000/")?;
    h3.start_agent(&[])?;
    for _ in 0..20 {
        client.curl("http://db:8000/")?;
        std::thread::sleep(Duration::from_millis(100));
    }
    lab.converged()?;
    client.curl("http://db:8000/")?;

    // Without the check, the server whose probed port is closed gets connections too.
    let used = servers_on_another_port(lab, &client)?;
    ensure!(used == BTreeSet::from([lab.outside().to_owned()]), "{used:?}");
    apply(&servers, "    healthcheck: {disable: true}\n")?.ok()?;
    lab.converged()?;
    let used = servers_on_another_port(lab, &client)?;
    ensure!(used == BTreeSet::from(both), "without a check: {used:?}");
    Ok(())
}

/// The addresses at which connections to the VIP arrive, on a port that is not probed.
fn servers_on_another_port(lab: &Lab, client: &Sandbox) -> Result<BTreeSet<String>> {
    let listener = lab.fabric().within(|| Ok(TcpListener::bind("0.0.0.0:9000")?))?;
    let vip = SocketAddr::new(client.resolve("db", 4)?[0].parse()?, 9000);
    Namespace::of_process(client.pid()).within(|| {
        let mut servers = BTreeSet::new();
        for _ in 0..30 {
            let _connection = TcpStream::connect_timeout(&vip, SOON)?;
            servers.insert(listener.accept()?.0.local_addr()?.ip().to_string());
        }
        Ok(servers)
    })
}

/// Starts an external web server that responds with its own address.
fn serve(lab: &Lab, address: &str) -> Result<Job> {
    let directory = lab.directory().join(address);
    fs::create_dir_all(&directory)?;
    fs::write(directory.join("index.html"), format!("{address}\n"))?;
    let mut command = lab.fabric().command("python3");
    command.args(["-m", "http.server", "8000", "--bind", address]).current_dir(&directory);
    Job::start(command, &directory)
}

const SOON: Duration = Duration::from_secs(30);
