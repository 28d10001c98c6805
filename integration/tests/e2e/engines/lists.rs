//! Outbound lists and source lists restrict Podman's containers from their start.

use anyhow::{Result, ensure};
use integration::{Internet, Lab, eventually};

use super::{Backend, Podman, TIMEOUT};

/// The second host stays outside the cluster, as a client.
pub(super) fn podman(lab: &Lab) -> Result<()> {
    let _internet = Internet::start(lab, "api.test A 203.0.113.1\nother.test A 203.0.113.2")?;
    let (host, client) = (lab.host(1), lab.host(2));
    let overlayd = |line: &str| host.overlayd(&Vec::from_iter(line.split(' ')))?.ok();
    lab.form_cluster_of(1)?;
    overlayd("network create app")?;
    let podman = Podman::new(host, Backend::Cni)?;

    overlayd("policy allow-to job api.test:80 --network app")?;
    let script =
        "for it in 198.19.9.9 other.test api.test; do curl -so /dev/null -m 30 $it; echo $?; done";
    // curl exits with 7 if it is refused, and with 6 if a name does not resolve.
    for (name, expected) in [("job", "7\n6\n0"), ("free", "0\n0\n0")] {
        let run = ["run", "--rm", "--network", "app", "--name", name, "image", "sh", "-c", script];
        let codes = podman.run(&run)?;
        ensure!(codes == expected, "{name}: {codes:?}");
    }

    overlayd("policy sources web:8080 203.0.113.0/24 --network app")?;
    let serve = "run -d --network app --name web -p 8080:80 image httpd -f -h /www";
    podman.run(&Vec::from_iter(serve.split(' ')))?;
    let curl = ["curl", "-sSf", "-m", "2", &format!("{}:8080", host.address())];
    eventually("the host itself connects", TIMEOUT, || host.exec(&curl))?;
    ensure!(client.exec(&curl).is_err(), "an unlisted client has connected");
    overlayd(&format!("policy sources web:8080 {} --network app", client.address()))?;
    eventually("a listed client connects", TIMEOUT, || client.exec(&curl)).map(drop)
}
