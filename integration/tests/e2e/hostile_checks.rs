//! A health check command runs only inside the sandbox that it checks.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use integration::{Engine, Feature, Host, Lab, Scenario, eventually};

use crate::names::SERVER;

pub(crate) fn scenarios() -> Vec<Scenario> {
    let docker = [Feature::OVERLAY, &[Feature::Docker]].concat();
    vec![
        Scenario::new("hostile_checks::no_host_runs_the_command_of_a_check", 3, no_host_runs_it),
        Scenario::new("hostile_checks::a_check_is_confined_as_its_container", 1, confined)
            .full_tier()
            .needs(&docker),
    ]
}

/// A service whose backend is the endpoint `name`, with a command for a check.
fn service(project: &str, name: &str, command: &str) -> String {
    let command = command.replace('$', "$$");
    format!(
        "name: {project}
services:
  {project}:
    networks: [app]
    x-overlayd: {{select: {{name: {name}}}}}
    healthcheck: {{test: [CMD-SHELL, {command:?}], interval: 200ms, timeout: 1s, retries: 1}}
networks:
  app: {{external: true}}
"
    )
}

/// Waits until `service ps` shows the service's only backend with this health and reason.
fn backend(host: &Host, service: &str, health: &str, reason: &str) -> Result<()> {
    eventually(&format!("{service} is {health}"), TIMEOUT, || {
        let backends = host.list(&["service", "ps", service])?;
        let [backend] = backends.as_slice() else { anyhow::bail!("{backends:?}") };
        let said = backend["reason"].as_str().unwrap_or_default();
        ensure!(backend["health"] == health && said.contains(reason), "{backend}");
        Ok(())
    })
}

fn no_host_runs_it(lab: &Lab) -> Result<()> {
    lab.form_cluster()?;
    let (manager, worker) = (lab.host(1), lab.host(3));
    manager.overlayd(&["network", "create", "app"])?.ok()?;
    worker.expect_network("app")?;
    let at = |name: &str| -> PathBuf { manager.home().join(name) };
    let writes = |name: &str| format!("id > {}", at(name).display());

    // The worker's service selects an endpoint on a manager.
    let victim = manager.run("app", "victim", SERVER)?;
    worker.expect_endpoint("app/victim")?;
    let taken = worker.apply(&service("evil", "victim", &writes("by-a-worker")));
    if taken.is_ok() {
        backend(manager, "evil_evil", "unchecked", "on a manager")?;
    }

    // A namespace attached by path has no process to run the check in. The check must not run on
    // the host instead.
    let netns = lab.namespace("given")?;
    let attach = ["attach", "--network", "app", "--name", "given", "--netns"];
    manager.overlayd(&[&attach[..], &[&netns.path().to_string_lossy()]].concat())?.ok()?;
    manager.apply(&service("bare", "given", &writes("by-the-host")))?;
    backend(manager, "bare_bare", "unhealthy", "{tcp: PORT}")?;

    // A manager's check runs in the sandbox, with the same reduced privileges as the sandbox's
    // command.
    let less = ["setpriv", "--reuid=12345", "--clear-groups", "--bounding-set=-all"];
    let _less = manager.run("app", "less", &[&less[..], &["sleep", "600"]].concat())?;
    let check = format!(
        "! id > {} 2> /dev/null && [ $(id -u) = 12345 ] && [ $(hostname) = less ] &&
         grep -q 'CapBnd:.0000000000000000' /proc/self/status",
        at("by-less").display()
    );
    manager.apply(&service("less", "less", &check))?;
    backend(manager, "less_less", "healthy", "")?;

    // Once a manager's check has run in the victim, the worker's check would have run too.
    manager.apply(&service("good", "victim", "curl -sf http://localhost/"))?;
    backend(manager, "good_good", "healthy", "")?;
    for name in ["by-a-worker", "by-the-host", "by-less"] {
        ensure!(!at(name).exists(), "the check has written {name} on the host");
    }
    drop(victim);
    Ok(())
}

/// Prints the privileges of the calling process.
const POWERS: &str = "busybox grep -E 'Uid|Cap|Seccomp|NoNew' /proc/self/status; busybox cat /proc/self/cgroup; \
                      busybox ls /dev; busybox env | busybox grep -v PWD | busybox sort";

fn confined(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    let docker = Engine::start(host)?;
    lab.form_cluster()?;
    host.overlayd(&["network", "create", "app"])?.ok()?;
    docker.has_network("app")?;
    let run = |name: &str, network: &str| {
        let flags =
            ["run", "-d", "--name", name, "--network", network, "--user", "7", "--env", "A=b"];
        docker.docker(&[&flags[..], &["--tmpfs", "/w:mode=1777", "image", "sleep", "600"]].concat())
    };

    // This file exists only in the container. The check must have the same privileges as
    // `docker exec`.
    run("web", "app")?;
    docker.docker(&["exec", "web", "sh", "-c", ": > /w/only-here"])?;
    // The check repeats, so it replaces the file atomically.
    let check =
        format!("test -f /w/only-here && {{ {POWERS}; }} > /w/new && busybox mv /w/new /w/seen");
    host.apply(&service("in", "web", &check))?;
    backend(host, "in_in", "healthy", "")?;
    let seen = docker.docker(&["exec", "web", "busybox", "cat", "/w/seen"])?;
    let own = docker.docker(&["exec", "web", "sh", "-c", POWERS])?;
    ensure!(seen == own && own.contains("A=b"), "{seen}\n---\n{own}");

    // Checks also run in a container that was attached later, and hanging checks do not accumulate.
    run("late", "none")?;
    let pid = docker.pid("late")?.to_string();
    host.overlayd(&["attach", "--network", "app", "--name", "late", "--pid", &pid])?.ok()?;
    host.apply(&service("late", "late", "echo x >> /w/tries; sleep 500 & sleep 500"))?;
    backend(host, "late_late", "unhealthy", "timed out after 1 s")?;
    eventually("it was tried again, and at most one try is left", TIMEOUT, || {
        let tries = docker.docker(&["exec", "late", "busybox", "cat", "/w/tries"])?;
        let left = docker.docker(&["top", "late"])?.matches("sleep 500").count();
        // Each attempt matches four times: twice in the shell's command line, and once for each
        // child.
        ensure!(tries.lines().count() >= 3 && left <= 4, "{tries}{left}");
        Ok(())
    })
}

const TIMEOUT: Duration = Duration::from_secs(30);
