//! Real servers that report their clients' addresses, and clients for them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;

use crate::features::postgres_programs;
use crate::host::{Host, Sandbox};
use crate::process::output;

/// Words of a command that answers each client by its address: over TCP and UDP, IPv4 and IPv6, on these ports. It writes down
/// `<protocol> <address> <port>` for each.
pub fn echo<'a>(name: &'a str, ports: &[&'a str]) -> Vec<&'a str> {
    [&["python3", "-c", ECHO, name], ports].concat()
}

/// Words of a command that asks such a server: `each PORT ADDRESS…` and more, as its first lines say.
pub fn ask<'a>(words: &[&'a str]) -> Vec<&'a str> {
    [&["python3", "-c", ASK], words].concat()
}

/// Words of `iperf3` as a server; it says `Accepted connection from <address>`.
pub fn iperf<'a>() -> Vec<&'a str> {
    vec!["iperf3", "--server", "--forceflush"]
}

/// nginx on port 80 of both families: the page is its name, and it writes down its clients.
#[derive(Debug)]
pub struct Nginx {
    sandbox: Sandbox,
    log: PathBuf,
}

impl Nginx {
    /// Starts it in a sandbox of its own, with further flags of `overlayd run`.
    ///
    /// # Errors
    /// It does not start.
    pub fn start(host: &Host, network: &str, name: &str, flags: &[&str]) -> Result<Self> {
        let place = host.home().join(name);
        fs::create_dir_all(&place)?;
        let log = place.join("access.log");
        let conf = place.join("nginx.conf");
        fs::write(&conf, NGINX.replace("@NAME", name).replace("@PLACE", &place.to_string_lossy()))?;
        let conf = conf.to_string_lossy();
        let words = ["nginx", "-c", &conf, "-e", "stderr"];
        let sandbox = host.run_with(network, name, flags, &words)?;
        Ok(Self { sandbox, log })
    }

    /// Its sandbox.
    pub fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// Addresses of the clients that it has written down, in order.
    pub fn clients(&self) -> Vec<String> {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
    }

    /// Ends it as an operator would: it serves what has begun.
    ///
    /// # Errors
    /// It does not end well.
    pub fn quit(self) -> Result<()> {
        output(
            std::process::Command::new("kill").args(["-QUIT", &self.sandbox.pid().to_string()]),
        )?;
        self.sandbox.into_job().wait(PATIENCE)?.ok().map(drop)
    }

    /// Kills it with its sandbox.
    ///
    /// # Errors
    /// It is gone already.
    pub fn kill(self) -> Result<()> {
        self.sandbox.into_job().stop(Signal::KILL, PATIENCE).map(drop)
    }
}

/// PostgreSQL on port 5432 of both families; anyone may log in as `postgres`.
#[derive(Debug)]
pub struct Postgres {
    sandbox: Sandbox,
    data: String,
}

impl Postgres {
    /// Starts a new one in a sandbox of its own, with further flags of `overlayd run`, and waits until it takes connections.
    ///
    /// # Errors
    /// It does not start.
    pub fn start(host: &Host, network: &str, name: &str, flags: &[&str]) -> Result<Self> {
        let data = Self::place(host, name)?;
        let initdb = program("initdb")?;
        let made = [&initdb, "--no-sync", "--auth=trust", "--no-locale", "--pgdata", &data];
        host.exec(&[AS_POSTGRES, &made].concat())?;
        let hba = "host all all all trust\nhost replication all all trust\n";
        fs::write(PathBuf::from(&data).join("pg_hba.conf"), hba)?;
        Self::go_on(host, network, name, flags, &data)
    }

    /// Starts a replica of the one called `of`, likewise.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn replica(
        host: &Host,
        network: &str,
        name: &str,
        flags: &[&str],
        of: &str,
    ) -> Result<Self> {
        let data = Self::place(host, name)?;
        let (copy, of) = (program("pg_basebackup")?, format!("host={of} user=postgres"));
        let copied = [&copy, "-d", &of, "-D", &data, "--write-recovery-conf", "--no-sync"];
        let run = ["run", "--network", network, "--"];
        host.overlayd(&[&run, AS_POSTGRES, &copied[..]].concat())?.ok()?;
        Self::go_on(host, network, name, flags, &data)
    }

    /// Starts one with the data of another that has ended, likewise.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn go_on(
        host: &Host,
        network: &str,
        name: &str,
        flags: &[&str],
        data: &str,
    ) -> Result<Self> {
        let settings = [
            "-c",
            "listen_addresses=*",
            "-c",
            "unix_socket_directories=",
            "-c",
            "fsync=off",
            "-c",
            "log_connections=on",
            "-c",
            "shared_buffers=1MB",
            "-c",
            "max_connections=10",
            // Nothing of it is outside its directory when it is killed.
            "-c",
            "dynamic_shared_memory_type=mmap",
            // A replica waits for a primary that is gone for a minute otherwise.
            "-c",
            "wal_receiver_timeout=3s",
        ];
        let postgres = program("postgres")?;
        let words = [AS_POSTGRES, &[&postgres, "-D", data], &settings].concat();
        let mut sandbox = host.run_with(network, name, flags, &words)?;
        sandbox.job().until("that it is ready", PATIENCE, |text| {
            text.contains("ready to accept").then_some(())
        })?;
        Ok(Self { sandbox, data: data.to_owned() })
    }

    /// A place for the data of a new one. Its own user has to get there; the server does not run as root.
    fn place(host: &Host, name: &str) -> Result<String> {
        let place = host.home().join(name);
        fs::create_dir_all(&place)?;
        fs::set_permissions(host.home(), fs::Permissions::from_mode(0o755))?;
        output(std::process::Command::new("chown").arg("postgres:").arg(&place))?;
        Ok(place.join("data").to_string_lossy().into_owned())
    }

    /// Gives it up for its sandbox.
    pub fn into_sandbox(self) -> Sandbox {
        self.sandbox
    }

    /// Where its data is.
    pub fn data(&self) -> &str {
        &self.data
    }

    /// Its sandbox.
    pub fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// Addresses of the clients that it has written down, in order.
    pub fn clients(&mut self) -> Vec<String> {
        let log = self.sandbox.job().stderr();
        let hosts = log.lines().filter_map(|line| line.split_once("connection received: host="));
        hosts.filter_map(|(_, rest)| rest.split(' ').next()).map(str::to_owned).collect()
    }
}

fn program(name: &str) -> Result<String> {
    let programs = postgres_programs().context("PostgreSQL is not installed")?;
    Ok(programs.join(name).to_string_lossy().into_owned())
}

const AS_POSTGRES: &[&str] =
    &["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--"];

const PATIENCE: Duration = Duration::from_secs(30);

const ECHO: &str = include_str!("programs/echo.py");
const ASK: &str = include_str!("programs/ask.py");
const NGINX: &str = include_str!("programs/nginx.conf");
