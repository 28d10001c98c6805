//! Real servers that report their clients' addresses, and clients for them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;

use crate::features::postgres_programs;
use crate::host::Host;
use crate::process::output;
use crate::sandbox::Sandbox;

/// The command line of a server that replies with the client's address on these ports, over TCP and
/// UDP, IPv4 and IPv6. It logs `<protocol> <address> <port>` for each client.
pub fn echo<'a>(name: &'a str, ports: &[&'a str]) -> Vec<&'a str> {
    [&["python3", "-c", ECHO, name], ports].concat()
}

/// The command line of a client for [`echo`]. The script's header lists its modes, such as
/// `each PORT ADDRESS…`.
pub fn ask<'a>(words: &[&'a str]) -> Vec<&'a str> {
    [&["python3", "-c", ASK], words].concat()
}

/// The command line of an `iperf3` server, which logs `Accepted connection from <address>`.
pub fn iperf<'a>() -> Vec<&'a str> {
    vec!["iperf3", "--server", "--forceflush"]
}

/// A dual-stack nginx on port 80 that serves its own name and logs its clients.
#[derive(Debug)]
pub struct Nginx {
    sandbox: Sandbox,
    log: PathBuf,
}

impl Nginx {
    /// Starts nginx in a new sandbox. `flags` are passed to `overlayd run`.
    ///
    /// # Errors
    /// The server does not start.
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

    /// The server's sandbox.
    pub fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// The logged client addresses, in order.
    pub fn clients(&self) -> Vec<String> {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
    }

    /// Stops nginx gracefully, letting open requests finish.
    ///
    /// # Errors
    /// nginx does not exit cleanly.
    pub fn quit(self) -> Result<()> {
        output(
            std::process::Command::new("kill").args(["-QUIT", &self.sandbox.pid().to_string()]),
        )?;
        self.sandbox.into_job().wait(TIMEOUT)?.ok().map(drop)
    }

    /// Kills nginx and its sandbox.
    ///
    /// # Errors
    /// The process has already exited.
    pub fn kill(self) -> Result<()> {
        self.sandbox.into_job().stop(Signal::KILL, TIMEOUT).map(drop)
    }
}

/// PostgreSQL on port 5432 of both families; anyone may log in as `postgres`.
#[derive(Debug)]
pub struct Postgres {
    sandbox: Sandbox,
    data: String,
}

impl Postgres {
    /// Starts a new database in a sandbox, and waits until it accepts connections. `flags` are
    /// passed to `overlayd run`.
    ///
    /// # Errors
    /// The server does not start.
    pub fn start(host: &Host, network: &str, name: &str, flags: &[&str]) -> Result<Self> {
        let data = Self::place(host, name)?;
        let initdb = program("initdb")?;
        let made = [&initdb, "--no-sync", "--auth=trust", "--no-locale", "--pgdata", &data];
        host.exec(&[AS_POSTGRES, &made].concat())?;
        let hba = "host all all all trust\nhost replication all all trust\n";
        fs::write(PathBuf::from(&data).join("pg_hba.conf"), hba)?;
        Self::go_on(host, network, name, flags, &data)
    }

    /// Like [`Postgres::start`], for a replica of the server named `of`.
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
        let copied = [
            &copy,
            "-d",
            &of,
            "-D",
            &data,
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
        ];
        let run = ["run", "--network", network, "--"];
        host.overlayd(&[&run, AS_POSTGRES, &copied[..]].concat())?.ok()?;
        Self::go_on(host, network, name, flags, &data)
    }

    /// Like [`Postgres::start`], with the data directory of a stopped server.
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
            // Keep dynamic shared memory in the data directory, so that a killed server does not
            // leak it.
            "-c",
            "dynamic_shared_memory_type=mmap",
            // By default, a replica takes a minute to detect a dead primary.
            "-c",
            "wal_receiver_timeout=3s",
        ];
        let postgres = program("postgres")?;
        let words = [AS_POSTGRES, &[&postgres, "-D", data], &settings].concat();
        let mut sandbox = host.run_with(network, name, flags, &words)?;
        sandbox.job().until("that it is ready", TIMEOUT, |text| {
            text.contains("ready to accept").then_some(())
        })?;
        Ok(Self { sandbox, data: data.to_owned() })
    }

    /// Creates a data directory that the server's non-root user can access.
    fn place(host: &Host, name: &str) -> Result<String> {
        let place = host.home().join(name);
        fs::create_dir_all(&place)?;
        fs::set_permissions(host.home(), fs::Permissions::from_mode(0o755))?;
        output(std::process::Command::new("chown").arg("postgres:").arg(&place))?;
        Ok(place.join("data").to_string_lossy().into_owned())
    }

    /// Consumes the server and returns its sandbox.
    pub fn into_sandbox(self) -> Sandbox {
        self.sandbox
    }

    /// The data directory.
    pub fn data(&self) -> &str {
        &self.data
    }

    /// The server's sandbox.
    pub fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    /// The logged client addresses, in order.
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

const TIMEOUT: Duration = Duration::from_secs(30);

const ECHO: &str = include_str!("programs/echo.py");
const ASK: &str = include_str!("programs/ask.py");
const NGINX: &str = include_str!("programs/nginx.conf");
