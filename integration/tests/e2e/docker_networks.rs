//! Networks created and removed through Docker, and conflicts with Docker's own networks.

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Host, Lab, Scenario, eventually, eventually_empty};

use crate::docker::{TIMEOUT, no_endpoints};

pub(crate) fn scenarios() -> Vec<Scenario> {
    let needs = [Feature::OVERLAY, &[Feature::Docker]].concat();
    let name = "docker_networks::a_network_made_in_docker_is_the_clusters";
    vec![Scenario::new(name, 2, made_in_docker).full_tier().needs(&needs)]
}

fn made_in_docker(lab: &Lab) -> Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    let (one, two) = (Engine::start(h1)?, Engine::start(h2)?);
    let create = ["network", "create", "-d", "overlayd", "--ipam-driver", "overlayd"];
    lab.form_cluster()?;
    for (words, why) in [
        (&["network", "create", "-d", "overlayd", "shop"][..], "--ipam-driver overlayd NAME"),
        (&[&create[..], &["-o", "encrypted=no", "shop"]].concat(), "must be true or false"),
        (&[&create[..], &["-o", "secret", "shop"]].concat(), "unknown option secret"),
    ] {
        let refusal = one.refusal(words)?;
        ensure!(refusal.contains(why), "{words:?}: {refusal}");
    }

    let plan = ["--gateway", "10.66.0.254", "--ip-range", "10.66.0.8/29"];
    let kept_free = ["--aux-address", "printer=10.66.0.8"];
    let given = ["--subnet", "10.66.0.0/24", "--label", "tier=front", "shop"];
    let mtu = ["-o", "com.docker.network.driver.mtu=1300"];
    one.docker(&[&create[..], &mtu, &plan, &kept_free, &given].concat())?;
    // Use the network immediately, before it has propagated through the cluster.
    let web = ["run", "-d", "--network", "shop", "--name", "web", "image", "httpd", "-f", "-h"];
    one.docker(&[&web[..], &["/www"]].concat())?;
    let links = one.docker(&["exec", "web", "ip", "addr", "show", "eth0"])?;
    ensure!(links.contains("10.66.0.9/24") && links.contains("mtu 1300"), "{links}");
    two.has_network("shop")?;
    let labels = two.docker(&["network", "inspect", "-f", "{{.Labels}}", "shop"])?;
    ensure!(labels.contains("tier:front"), "Compose finds its networks by label: {labels}");
    h2.expect_endpoint("shop/web")?;
    ensure!(two.fetch("shop", "http://web/")? == "hello from h1");

    // Any host can create a network, with options.
    two.docker(&[&create[..], &["--internal", "--ipv6", "back"]].concat())?;
    one.has_network("back")?;
    let back = h1.json(&["network", "inspect", "back"])?;
    ensure!(
        back["internal"] == true && back["subnets"].as_array().map(Vec::len) == Some(2),
        "{back}"
    );

    // A removed network is restored if another host uses it. Otherwise it is removed everywhere.
    two.docker(&["network", "rm", "shop"])?;
    two.has_network("shop")?;
    // A stopped container also keeps its network in use.
    one.docker(&["stop", "--time", "0", "web"])?;
    no_endpoints(h1)?;
    two.docker(&["network", "prune", "--force", "--filter", "label=tier=front"])?;
    two.has_network("shop")?;
    one.docker(&["start", "web"])?;
    one.docker(&["rm", "--force", "web"])?;
    [h1, h2].into_iter().try_for_each(no_endpoints)?;
    for (engine, name) in [(&two, "shop"), (&one, "back")] {
        engine.docker(&["network", "rm", name])?;
    }
    // Remove a network immediately after creating it.
    for _ in 0..5 {
        two.docker(&[&create[..], &["brief"]].concat())?;
        two.docker(&["network", "rm", "brief"])?;
    }
    eventually_empty("they are gone", TIMEOUT, || h1.list(&["network", "ls"]))?;

    in_the_way(h1, h2, &two)?;
    h2.overlayd(&["node", "leave"])?.ok()?;
    ensure!(ours(&two)?.is_empty(), "{}", ours(&two)?);
    h1.stop_agent()?;
    let config = h1.config_file();
    let teardown = ["teardown", "--config", &config.to_string_lossy()];
    ensure!(ours(&one)?.contains("tools"));
    h1.overlayd(&teardown)?.ok()?;
    ensure!(ours(&one)?.is_empty(), "{}", ours(&one)?);
    Ok(())
}

/// A conflicting Docker network is kept, and `status` reports it.
fn in_the_way(h1: &Host, h2: &Host, two: &Engine<'_>) -> Result<()> {
    two.docker(&["network", "create", "tools"])?;
    h1.overlayd(&["network", "create", "tools"])?.ok()?;
    h1.overlayd(&["network", "create", "dev", "--subnet", "10.67.1.0/24"])?.ok()?;
    two.has_network("dev")?;
    two.docker(&["network", "create", "--subnet", "10.67.0.0/16", "lan"])?;
    for code in ["docker_name_taken", "subnet_overlaps"] {
        eventually(&format!("status says {code}"), TIMEOUT, || {
            let status = h2.json(&["status"])?;
            let mut problems = status["problems"].as_array().into_iter().flatten();
            ensure!(problems.any(|problem| problem["code"] == code), "{status}");
            Ok(())
        })?;
    }
    two.docker(&["network", "rm", "tools", "lan"])?;
    eventually("the cluster's take their places", TIMEOUT, || {
        let ours = ours(two)?;
        ensure!(ours.contains("tools") && ours.contains("dev"), "{ours}");
        Ok(())
    })
}

/// The networks of our driver.
fn ours(engine: &Engine<'_>) -> Result<String> {
    engine.docker(&["network", "ls", "--filter", "driver=overlayd", "--format", "{{.Name}}"])
}
