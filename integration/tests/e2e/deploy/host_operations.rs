//! Runs the deployer's scripts twice each with real Docker, as its fault model does.

#[path = "../../../../client/deploy/src/host"]
#[expect(dead_code, reason = "only some of the operations run here")]
mod host {
    pub(super) mod operation;
    pub(super) mod script;
}
#[path = "../../../../client/deploy/src/simulation/conformance/repetition.rs"]
mod repetition;

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::Result;
use integration::{Engine, Host, Lab, fetch_compose};

use self::host::operation::HostOperation;
use self::repetition::{IMAGE, PROJECT, Subject};

struct RealHost<'a> {
    host: &'a Host,
    /// Shell functions for the next operation.
    stubs: String,
}

pub(super) fn run_twice(lab: &Lab) -> Result<()> {
    let host = lab.host(1);
    fetch_compose(lab)?;
    let engine = Engine::start(host)?;
    engine.install_client()?;
    engine.docker(&["tag", "image", IMAGE])?;
    engine.docker(&["rmi", "image"])?;
    let directory = host.home().display().to_string();
    repetition::check(&mut RealHost { host, stubs: String::new() }, &directory);
    Ok(())
}

impl RealHost<'_> {
    fn docker(&self, arguments: &[&str]) {
        self.host.exec(&[&["docker"], arguments].concat()).expect("Docker works");
    }
}

impl Subject for RealHost<'_> {
    fn run(&mut self, operation: &HostOperation, input: &[u8]) -> Result<Vec<u8>, String> {
        let script = operation.script();
        let text = std::mem::take(&mut self.stubs) + &script.text;
        let mut command = self.host.command("timeout");
        command.args(["300", "sh", "-c", &text, "sh"]).args(&script.arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("a shell");
        let mut stdin = child.stdin.take().expect("the input is piped");
        // A script whose work is done does not read. One without an input may exit when it closes.
        let _ = stdin.write_all(input);
        if !input.is_empty() {
            drop(stdin);
        }
        let output = child.wait_with_output().expect("the script's output");
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
        }
    }

    fn read(&mut self, path: &str) -> Option<String> {
        if Path::new(path).is_dir() { Some(String::new()) } else { fs::read_to_string(path).ok() }
    }

    fn pause(&mut self, id: &str) {
        self.docker(&["pause", id]);
    }

    fn prune_containers(&mut self) {
        self.docker(&["container", "prune", "--force"]);
    }

    fn add_bridge(&mut self, name: &str) {
        let label = format!("--label=com.docker.compose.project={PROJECT}");
        self.docker(&["network", "create", &label, name]);
    }

    fn start_during_parking(&mut self, id: &str) {
        self.stubs = format!(
            "docker() {{ [ $1 != rename ] || command docker start {id}; command docker \"$@\"; }}\n"
        );
    }
}
