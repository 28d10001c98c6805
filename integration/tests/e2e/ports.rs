//! Port reservation: a port in use is refused with its owner's name, and no process can take a
//! published port.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Host, Job, Lab, Sandbox, Scenario, eventually};
use rustix::process::Signal;

use crate::faults::in_sync;
use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new("ports::a_port_in_use_is_refused_with_process_and_node", 3, refused),
        Scenario::new("ports::a_published_port_stays_held_whatever_dies", 3, stays_held)
            .full_tier(),
        Scenario::new("ports::a_port_taken_while_unreserved_stays_with_its_process", 2, left_alone),
    ]
}

fn refused(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let file = stack(h1, "8080:80")?;
    let server = Server::start(h2)?;
    let owner = format!("port 8080/tcp is taken by python3 (pid {}) on h2", server.pid());
    h1.overlayd(&["apply", "-f", &file, "--dry-run"])?.explains(1, &[&owner])?;
    h1.overlayd(&["apply", "-f", &file])?.explains(1, &[&owner, "publish another port"])?;
    ensure!(h1.list(&["service", "ls"])?.is_empty(), "a refused apply has written something");
    // There is no conflict if the port excludes host 2, or can be chosen from a range.
    let chosen = stack(h2, "8080-8081:80")?;
    h2.overlayd(&["apply", "-f", &chosen])?.ok()?;
    let service = eventually("host 1 has the service", Duration::from_secs(10), || {
        h1.json(&["service", "inspect", "shop_web"])
    })?;
    let ports = &service["ports"];
    ensure!(ports[0]["published"] == 8081, "{ports}");
    h1.overlayd(&["rm", "-f", &file])?.ok()?;

    // With `--ports-later`, the process keeps its clients until it exits.
    let later = h1.overlayd(&["apply", "-f", &file, "--ports-later"])?;
    ensure!(later.code == 0 && later.to_string().contains(&owner), "{later}");
    h2.expect_problem_text("not published here", Duration::from_secs(20))?;
    ensure!(page(h1, h2)? == "hello from h2\n", "the process has lost its port");
    server.end()?;
    let _web = served(lab, 1)?;
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    for host in lab.hosts() {
        held(host)?;
    }
    // The output also names a host whose agent is unreachable.
    lab.host(3).kill_agent()?;
    let more = stack(h1, "8090:80")?;
    let done = h1.overlayd(&["apply", "-f", &more])?;
    ensure!(done.code == 0 && done.to_string().contains("no response from h3"), "{done}");
    Ok(())
}

fn stays_held(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let file = stack(h1, "8080:80")?;
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    let _web = served(lab, 3)?;
    for host in lab.hosts() {
        held(host)?;
    }
    // Host 2 loses its agent, and then its keeper too: clients do not notice.
    let clients = Load::start(h1, h2)?;
    h2.kill_agent()?;
    held(h2)?;
    h2.kill_keeper()?;
    clients.some(20)?;
    bound_again(h2, || h2.start_agent(&[]).map(drop))?;
    in_sync(h2)?;
    // A running agent restarts a killed keeper immediately.
    bound_again(h2, || h2.kill_keeper().map(drop))?;
    clients.some(20)?;
    clients.has_lost_nothing()?;
    let problems = h2.json(&["status"])?["problems"].clone();
    ensure!(!problems.to_string().contains("port_not_held"), "{problems}");

    // Unpublishing frees the port, and teardown frees all ports.
    drop(_web);
    eventually("the file is removed", Duration::from_secs(10), || {
        h1.overlayd(&["rm", "-f", &file])?.ok()
    })?;
    for host in lab.hosts() {
        free(host)?;
    }
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    held(h2)?;
    h2.stop_agent()?;
    held(h2)?;
    h2.overlayd(&["teardown"])?.ok()?;
    free(h2)
}

fn left_alone(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let file = stack(h1, "8080:80")?;
    h1.overlayd(&["apply", "-f", &file])?.ok()?;
    let _web = served(lab, 1)?;
    held(h2)?;
    h2.kill_agent()?;
    h2.kill_keeper()?;
    free(h2)?;
    ensure!(page(h1, h2)? == "hello from h1\n", "the port needs the agent or the keeper");
    let server = Server::start(h2)?;
    h2.start_agent(&[])?;
    let reason = format!("taken by python3 (pid {})", server.pid());
    eventually("host 2 says that it does not publish", Duration::from_secs(20), || {
        let problems = h2.json(&["status"])?["problems"].clone();
        let message = format!("port 8080/tcp: {reason}; not published here");
        ensure!(problems.to_string().contains(&message), "{problems}");
        h2.overlayd(&["service", "inspect", "shop_web"])?.prints(&[&format!("8080/tcp: {reason}")])
    })?;
    // The local process gets its traffic again, and host 1 keeps publishing the port.
    eventually("the process has its clients", Duration::from_secs(20), || {
        let page = page(h1, h2)?;
        ensure!(page == "hello from h2\n", "{page}");
        Ok(())
    })?;
    ensure!(page(h2, h1)? == "hello from h1\n", "host 1 does not publish any more");
    server.end()?;
    held(h2)?;
    eventually("host 2 publishes again", Duration::from_secs(10), || {
        let page = page(h1, h2)?;
        ensure!(page == "hello from h1\n", "{page}");
        Ok(())
    })
}

/// Writes a stack file whose service publishes `port`.
pub(crate) fn stack(host: &Host, port: &str) -> Result<String> {
    let text = format!(
        "name: shop\nservices:\n  web:\n    networks: [front]\n    ports: ['{port}']\nnetworks:\n  front: {{}}\n"
    );
    let path = host.home().join(format!("{}.yaml", port.replace(':', "-")));
    std::fs::write(&path, text)?;
    Ok(path.to_string_lossy().into_owned())
}

/// Starts a backend, and waits until every host forwards to it.
fn served(lab: &Lab, on: usize) -> Result<Sandbox> {
    let web = lab.host(on).run_with("shop_front", "web", &["--service", "shop_web"], SERVER)?;
    for host in lab.hosts() {
        eventually(&format!("{} publishes", host.name()), Duration::from_secs(20), || {
            let page = page(lab.host(1), host)?;
            ensure!(page == format!("hello from h{on}\n"), "{page}");
            Ok(())
        })?;
    }
    Ok(web)
}

/// Fetches the page on port 8080 of `to`.
fn page(from: &Host, to: &Host) -> Result<String> {
    from.exec(&["curl", "-sS", "-m", "3", &format!("http://{}:8080/", to.address())])
}

/// Waits until a new keeper holds the port after `restart`. Probing any sooner could bind the port
/// before the keeper does, and the host would then stop publishing the port.
fn bound_again(host: &Host, restart: impl FnOnce() -> Result<()>) -> Result<()> {
    let bindings = || -> Result<usize> {
        let log = std::fs::read_to_string(host.run_dir().join("keeper.log"))?;
        Ok(log.matches("reserved port").count())
    };
    let before = bindings()?;
    restart()?;
    eventually("the new keeper binds the port", Duration::from_secs(20), || {
        ensure!(bindings()? > before, "its log does not say so");
        Ok(())
    })?;
    held(host)
}

/// Waits until the port is reserved, so that no other process can listen on it.
pub(crate) fn held(host: &Host) -> Result<()> {
    eventually(&format!("{} holds the port", host.name()), Duration::from_secs(20), || {
        for address in ["0.0.0.0", "127.0.0.1", "::"] {
            let error = listen(host, address)?;
            ensure!(error == "Address already in use", "{address}: {error:?}");
        }
        Ok(())
    })
}

pub(crate) fn free(host: &Host) -> Result<()> {
    eventually(&format!("{} lets go of the port", host.name()), Duration::from_secs(20), || {
        let error = listen(host, "::")?;
        ensure!(error.is_empty(), "{error}");
        Ok(())
    })
}

/// Tries to listen on the port, and returns the error.
fn listen(host: &Host, address: &str) -> Result<String> {
    const LISTEN: &str = "\
import socket, sys
s = socket.socket(socket.AF_INET6 if ':' in sys.argv[1] else socket.AF_INET)
s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
try: s.bind((sys.argv[1], 8080)); s.listen()
except OSError as error: print(error.strerror, end='')
";
    host.exec(&["python3", "-c", LISTEN, address])
}

/// A web server in the host's own namespace.
pub(crate) struct Server {
    job: Job,
}

impl Server {
    pub(crate) fn start(host: &Host) -> Result<Self> {
        let mut command = host.command("python3");
        command.args(["-u", "-m", "http.server", "8080", "--bind", "0.0.0.0"]);
        let mut job = host.spawn_command(command)?;
        let time_limit = Duration::from_secs(10);
        eventually("the server listens", time_limit, || {
            ensure!(job.is_running()?, "it ended: {}", job.stderr());
            let sockets = host.exec(&["ss", "-Hltn", "sport = :8080"])?;
            ensure!(!sockets.is_empty(), "nobody listens");
            Ok(())
        })?;
        Ok(Self { job })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.job.pid()
    }

    pub(crate) fn end(self) -> Result<()> {
        self.job.stop(Signal::TERM, Duration::from_secs(10)).map(drop)
    }
}

/// Sequential background requests to a published port.
struct Load {
    job: Job,
}

impl Load {
    fn start(from: &Host, to: &Host) -> Result<Self> {
        let mut command: Command = from.command("sh");
        let ask = format!(
            "while :; do curl -sS -m 3 http://{}:8080/ || echo lost; sleep 0.05; done",
            to.address()
        );
        command.args(["-c", &ask]);
        Ok(Self { job: from.spawn_command(command)? })
    }

    /// Waits for `more` further responses.
    fn some(&self, more: usize) -> Result<()> {
        let count = || self.job.stdout().lines().count();
        let target = count() + more;
        eventually("clients are answered", Duration::from_secs(30), || {
            ensure!(count() >= target, "{} of {target}", count());
            Ok(())
        })
    }

    fn has_lost_nothing(self) -> Result<()> {
        let (out, err) = (self.job.stdout(), self.job.stderr());
        self.job.stop(Signal::TERM, Duration::from_secs(10))?;
        ensure!(out.contains("hello"), "nobody was answered: {out}");
        ensure!(!out.contains("lost"), "a client was not answered: {err}");
        Ok(())
    }
}
