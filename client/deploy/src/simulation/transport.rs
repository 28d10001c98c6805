//! The model of the connections to the hosts, of their locks, and of the faults of a script.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex,
};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::call::{Action, Call, Reply};
use super::faults::{Fault, Step};
use super::scripts::actions;
use super::world::World;
use crate::host::lock;
use crate::host::operation::HostOperation;
use crate::host::transport::{Dialer, Process, Transport};

const ACTION_TIME: Duration = Duration::from_millis(20);
const PIPE_BYTES: usize = 1 << 20;
/// The exit code of `ssh` when its connection breaks.
const SSH_FAILED: i32 = 255;
const INJECTED: &str = "a fault";

/// The network between the deployer and the hosts.
pub(super) struct Network {
    local: Rc<Machine>,
    /// The other hosts, by address.
    remote: BTreeMap<String, Rc<Machine>>,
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
        let machine = |node| {
            Rc::new(Machine {
                world: world.clone(),
                node,
                is_cut_off: Cell::default(),
                holder: RefCell::default(),
                changes: Cell::default(),
            })
        };
        let state = world.state.borrow();
        let others = state.hosts.keys().copied().filter(|node| *node != state.local);
        let remote = others.map(|node| (format!("192.0.2.{}", &node[1..]), machine(node)));
        Self { local: machine(state.local), remote: remote.collect() }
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
        let machine = &self.remote[destination];
        let Machine { world, node, is_cut_off, .. } = &**machine;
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
            _ => return Ok(connect(machine)),
        }))
    }
}

#[async_trait(?Send)]
impl Transport for Connection {
    async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
        if *self.has_dropped.borrow() {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "Connection closed"));
        }
        let [(input, stdin), (output, stdout), (errors, mut stderr)] = [PIPE_BYTES; 3].map(duplex);
        let connection = self.clone();
        let operation = operation.clone();
        // A script is a task of its own, so it outlives the deployer and the connection.
        let task = spawn_local(async move {
            let mut pipes = Pipes(stdin, stdout);
            let result = match &operation {
                HostOperation::HoldLock { marker, lease_seconds, .. } => {
                    connection.hold(marker, Duration::from_secs(*lease_seconds), &mut pipes).await
                }
                HostOperation::UnderLock { marker, limit_seconds, operation, .. } => {
                    let limit = Duration::from_secs(*limit_seconds);
                    connection.change(marker, limit, operation, &mut pipes).await
                }
                HostOperation::GuardOneOff { directory, .. } => {
                    connection.guard(directory, &mut pipes).await
                }
                _ => connection.run(&operation, &mut pipes).await,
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

    async fn attach(&self, operation: &HostOperation, _: bool) -> io::Result<ExitStatus> {
        let code = match self.start(operation).await?.wait().await {
            Ok(()) => 0,
            Err(error) if error.kind() == io::ErrorKind::Other => 1,
            Err(_) => SSH_FAILED,
        };
        Ok(ExitStatus::from_raw(code << 8))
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

    async fn run(&self, operation: &HostOperation, pipes: &mut Pipes) -> Reply {
        let Machine { world, node, .. } = &*self.machine;
        let actions = actions(operation, &world.state.borrow().hosts[node]);
        let mut reply = Ok(String::new());
        for action in actions {
            if reply.is_ok() || action.is_cleanup {
                reply = reply.and(self.act(&action, pipes).await);
            }
        }
        reply
    }

    async fn act(&self, action: &Action<'_>, pipes: &mut Pipes) -> Reply {
        let Machine { world, node, .. } = &*self.machine;
        let mut input = Vec::new();
        if action.reads_input {
            pipes.0.read_to_end(&mut input).await.map_err(|error| error.to_string())?;
        }
        let name = format!("{} {}", action.name, action.subject);
        let is_lost = self.step(&name, action.is_write).await?;
        let call = Call { node, input: &String::from_utf8_lossy(&input), file: &world.file };
        let output = world.act(|state| (action.run)(&call, state))?;
        if is_lost { Err(INJECTED.into()) } else { Ok(output) }
    }

    /// Runs an operation if `marker` holds the lock.
    async fn change(
        &self,
        marker: &str,
        limit: Duration,
        operation: &HostOperation,
        pipes: &mut Pipes,
    ) -> Reply {
        let Machine { holder, changes, .. } = &*self.machine;
        if holder.borrow().as_deref() != Some(marker) {
            return Err(lock::NOT_HELD.into());
        }
        changes.set(changes.get() + 1);
        let result = timeout(limit, self.run(operation, pipes)).await;
        changes.set(changes.get() - 1);
        result.unwrap_or_else(|_| Err("the command was terminated".into()))
    }

    /// Keeps the files of a one-off container until the input closes.
    async fn guard(&self, directory: &str, pipes: &mut Pipes) -> Reply {
        let Machine { world, node, .. } = &*self.machine;
        let mut file = String::new();
        BufReader::new(&mut pipes.0)
            .read_line(&mut file)
            .await
            .map_err(|error| error.to_string())?;
        self.step("GuardOneOff", true).await?;
        world.act(|state| state.docker(node).one_off_file = Some(file));
        if pipes.1.write_all(b"ready\n").await.is_ok() {
            while !*self.has_dropped.borrow() && pipes.0.read_u8().await.is_ok() {}
        }
        world.act(|state| {
            state.docker(node).one_off_file = None;
            state.docker(node).copies.remove(directory);
        });
        Ok(String::new())
    }

    /// Takes the lock, and holds it while its lease is renewed.
    async fn hold(&self, marker: &str, lease: Duration, pipes: &mut Pipes) -> Reply {
        let Machine { holder, changes, .. } = &*self.machine;
        if self.step("lock", true).await? {
            return Err(INJECTED.into());
        }
        if let Some(marker) = &*holder.borrow() {
            return Ok(format!("taken {marker}\n"));
        }
        holder.replace(Some(marker.to_owned()));
        let renew = async {
            let mut is_locked = false;
            loop {
                is_locked |= changes.get() == 0;
                pipes.1.write_all(if is_locked { b"locked\n" } else { b"busy\n" }).await.ok()?;
                timeout(lease, pipes.0.read_u8()).await.ok()?.ok()?;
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
