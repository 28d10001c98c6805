//! Pebble, an ACME server for tests, with the DNS server that it uses for challenges.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use integration::{Host, Job, Lab, eventually};
use serde_json::json;

use crate::docker::TIMEOUT;

/// A CA on the lab's router. Its certificates are valid for 15 minutes.
pub(super) struct Pebble<'a> {
    lab: &'a Lab,
    /// The file with the root certificate, for clients of the sites.
    pub(super) root: PathBuf,
    _servers: [Job; 2],
}

impl<'a> Pebble<'a> {
    /// Starts the CA, and saves the certificate of its API as `identity`.
    pub(super) fn start(lab: &'a Lab, identity: &Path) -> Result<Self> {
        let (router, directory, identity) = (lab.router(), lab.directory(), identity.display());
        let request = format!(
            "openssl req -x509 -newkey ed25519 -nodes -subj /CN=pebble \
             -addext subjectAltName=IP:{router} -keyout {identity} -out {identity}"
        );
        lab.fabric().exec(&["sh", "-c", &request])?;
        let identity = identity.to_string();
        let config = json!({"pebble": {
            "listenAddress": format!("{router}:14000"),
            "managementListenAddress": format!("{router}:15000"),
            "certificate": identity,
            "privateKey": identity,
            "httpPort": 80,
            "certificateValidityPeriod": 900,
        }});
        fs::write(directory.join("pebble.json"), config.to_string())?;

        let mut dns = lab.fabric().command("pebble-challtestsrv");
        dns.args(["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv4=", "-defaultIPv6="]);
        let mut ca = lab.fabric().command("pebble");
        ca.args(["-dnsserver", "127.0.0.1:8053", "-config"]).arg(directory.join("pebble.json"));
        // By default, Pebble sleeps, rejects nonces and skips challenges at random.
        ca.env("PEBBLE_VA_NOSLEEP", "1");
        ca.env("PEBBLE_WFE_NONCEREJECT", "0").env("PEBBLE_AUTHZREUSE", "0");
        let servers = [Job::start(dns, &directory)?, Job::start(ca, &directory)?];

        let (url, root) = (format!("https://{router}:15000/roots/0"), directory.join("root.pem"));
        let download = || lab.fabric().exec(&["curl", "-fsS", "--cacert", &identity, &url]);
        fs::write(&root, eventually("Pebble serves its root", TIMEOUT, download)?)?;
        Ok(Self { lab, root, _servers: servers })
    }

    pub(super) fn directory_url(&self) -> String {
        format!("https://{}:14000/dir", self.lab.router())
    }

    /// Sends the challenges for `site` to `host`.
    pub(super) fn add_record(&self, site: &str, host: &Host) -> Result<()> {
        let record = json!({"host": site, "addresses": [host.address()]}).to_string();
        let post = ["curl", "-fsS", "-d", &record, "http://127.0.0.1:8055/add-a"];
        eventually("the record is added", TIMEOUT, || self.lab.fabric().exec(&post)).map(drop)
    }
}
