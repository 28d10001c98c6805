//! The model of the connections to the hosts, of their locks, and of the faults of a script.

use std::cell::{Cell, RefCell};
use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::call::Call;
use super::faults::{Fault, Step};
use super::scripts::actions;
use super::world::World;
use crate::host::lock;
use crate::host::restart::RESTART;
use crate::host::shell::{Dialer, Process, Transport};

const ACTION_TIME: Duration = Duration::from_millis(20);
const PIPE_BYTES: usize = 1 << 20;
/// The exit code of `ssh` when its connection breaks.
const SSH_FAILED: i32 = 255;
const INJECTED: &str = "a fault";

/// The network between the deployer and the hosts.
pub(super) struct Network {
    local: Rc<Machine>,
    remote: Rc<Machine>,
}

/// What a host has only while the command runs.
struct Machine {
    world: Rc<World>,
    node: &'static str,
    is_cut_off: Cell<bool>,
    /// The marker of the lock's holder.
    holder: RefCell<Option<String>>,
    /// The number of running scripts that change something.
    changes: Cell<usize>,
}

#[derive(Clone)]
struct Connection {
    machine: Rc<Machine>,
    has_dropped: watch::Sender<bool>,
}

/// The standard input and output of a script.
struct Pipes(DuplexStream, DuplexStream);

impl Network {
    pub(super) fn new(world: &Rc<World>) -> Self {
        let nodes = if world.state.borrow().local == "h1" { ["h1", "h2"] } else { ["h2", "h1"] };
        let [local, remote] = nodes.map(|node| {
            let (is_cut_off, holder, changes) = Default::default();
            Rc::new(Machine { world: world.clone(), node, is_cut_off, holder, changes })
        });
        Self { local, remote }
    }
}

fn connect(machine: &Rc<Machine>) -> Box<dyn Transport> {
    Box::new(Connection { machine: machine.clone(), has_dropped: watch::Sender::new(false) })
}

#[async_trait(?Send)]
impl Dialer for Network {
    fn local(&self) -> Box<dyn Transport> {
        connect(&self.local)
    }

    async fn dial(&self, _: &[OsString], destination: &str) -> io::Result<Box<dyn Transport>> {
        let Machine { world, node, is_cut_off, .. } = &*self.remote;
        assert_eq!(destination, format!("192.0.2.{}", &node[1..]));
        let fault = world.step(Step {
            name: format!("{node}: connect"),
            is_write: false,
            is_connected: true,
        });
        sleep(ACTION_TIME).await;
        is_cut_off.set(is_cut_off.get() || fault == Some(Fault::Outage));
        Err(io::Error::other(match fault {
            _ if is_cut_off.get() => "ssh: connect to host 192.0.2.2 port 22: No route to host",
            Some(Fault::Hang) => pending().await,
            Some(Fault::Error) => "Permission denied (publickey).",
            Some(Fault::Drop) => "kex_exchange_identification: Connection closed by remote host",
            _ => return Ok(connect(&self.remote)),
        }))
    }
}

#[async_trait(?Send)]
impl Transport for Connection {
    async fn start(
        &self,
        script: &[&'static str],
        arguments: &[&str],
    ) -> io::Result<Process<'static>> {
        if *self.has_dropped.borrow() {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "Connection closed"));
        }
        let [(input, stdin), (output, stdout), (errors, mut stderr)] = [PIPE_BYTES; 3].map(duplex);
        let arguments: Vec<_> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let (connection, script) = (self.clone(), script.to_vec());
        // A script is a task of its own, so it outlives the deployer and the connection.
        let task = spawn_local(async move {
            let mut pipes = Pipes(stdin, stdout);
            let result = match script[0] {
                lock::HOLD => connection.hold(&arguments, &mut pipes).await,
                lock::BEGIN_CHANGE => connection.change(&script, &arguments, &mut pipes).await,
                _ => connection.run(&script, &arguments, &mut pipes).await,
            };
            match result {
                _ if *connection.has_dropped.borrow() => SSH_FAILED,
                Ok(output) => pipes.1.write_all(output.as_bytes()).await.map_or(1, |()| 0),
                Err(error) => stderr.write_all(error.as_bytes()).await.map_or(1, |()| 1),
            }
        });
        let exit = async { Ok(ExitStatus::from_raw(task.await.expect("the model works") << 8)) };
        Ok(Process::new(Box::new(input), Box::new(output), Box::new(errors), Box::pin(exit)))
    }
}

impl Connection {
    /// Begins a step, and carries out its fault. Returns whether its reply is to be lost.
    async fn step(&self, name: &str, is_write: bool) -> Result<bool, String> {
        let Machine { world, node, is_cut_off, .. } = &*self.machine;
        let is_connected = *node != world.state.borrow().local;
        let fault = world.step(Step { name: format!("{node}: {name}"), is_write, is_connected });
        sleep(ACTION_TIME).await;
        match fault {
            Some(Fault::Hang) => pending().await,
            Some(Fault::Error) => return Err(INJECTED.into()),
            Some(Fault::Drop | Fault::Outage) => {
                is_cut_off.set(fault == Some(Fault::Outage));
                self.has_dropped.send_replace(true);
            }
            _ => {}
        }
        Ok(fault == Some(Fault::LostReply))
    }

    async fn run(
        &self,
        script: &[&str],
        arguments: &[String],
        pipes: &mut Pipes,
    ) -> Result<String, String> {
        let Machine { world, node, .. } = &*self.machine;
        let subject = arguments.iter().find_map(|argument| match argument.split_once("service=") {
            Some((_, service)) => Some(service),
            None => argument.get(..12).filter(|start| start.starts_with("c0000000")),
        });
        let (mut input, mut output) = (Vec::new(), String::new());
        for action in actions(script) {
            if action.reads_input() {
                pipes.0.read_to_end(&mut input).await.map_err(|error| error.to_string())?;
            }
            let is_lost = self
                .step(&format!("{action:?} {}", subject.unwrap_or_default()), action.is_write())
                .await?;
            let input = String::from_utf8_lossy(&input);
            let call = Call { node, arguments, input: &input, file: &world.file };
            output = world.act(|state| action.run(&call, state))?;
            if is_lost {
                return Err(INJECTED.into());
            }
        }
        Ok(output)
    }

    /// Runs a script between [`lock::BEGIN_CHANGE`] and [`lock::END_CHANGE`].
    async fn change(
        &self,
        script: &[&str],
        arguments: &[String],
        pipes: &mut Pipes,
    ) -> Result<String, String> {
        let Machine { holder, changes, .. } = &*self.machine;
        if holder.borrow().as_ref() != Some(&arguments[1]) {
            return Err(lock::NOT_HELD.into());
        }
        changes.set(changes.get() + 1);
        let run = async {
            if !script.contains(&RESTART) {
                return self.run(script, &arguments[3..], pipes).await;
            }
            for container in arguments[3..].chunks(2) {
                self.run(script, container, pipes).await?;
            }
            Ok(String::new())
        };
        let result = timeout(seconds(&arguments[2]), run).await;
        changes.set(changes.get() - 1);
        result.unwrap_or_else(|_| Err("the command was terminated".into()))
    }

    /// Runs [`lock::HOLD`].
    async fn hold(&self, arguments: &[String], pipes: &mut Pipes) -> Result<String, String> {
        let Machine { holder, changes, .. } = &*self.machine;
        if self.step("lock", true).await? {
            return Err(INJECTED.into());
        }
        if let Some(marker) = &*holder.borrow() {
            return Ok(format!("taken {marker}\n"));
        }
        holder.replace(Some(arguments[1].clone()));
        let renew = async {
            let mut is_locked = false;
            loop {
                is_locked |= changes.get() == 0;
                pipes.1.write_all(if is_locked { b"locked\n" } else { b"busy\n" }).await.ok()?;
                timeout(seconds(&arguments[2]), pipes.0.read_u8()).await.ok()?.ok()?;
            }
        };
        let mut has_dropped = self.has_dropped.subscribe();
        // cancel-safe: the script exits in both cases
        tokio::select! {
            biased;
            _ = has_dropped.wait_for(|has_dropped| *has_dropped) => {}
            None::<()> = renew => {}
        }
        holder.take();
        Ok(String::new())
    }
}

fn seconds(argument: &str) -> Duration {
    Duration::from_secs(argument.parse().expect("a number of seconds"))
}
