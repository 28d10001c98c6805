//! Forwards TCP connections to the endpoints of another host, each in an SSH session of its own.

use std::io;
use std::rc::Rc;

use api::error::Failure;
use api::types::Node;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::link::{Connector, Link};
use super::operation::HostOperation;
use super::relay::relay;
use super::route::{SshOptions, dial};
use super::shell::{failed, within};
use super::transport::{Process, RESPONSE_TIMEOUT};

/// The SSH connections to one host. Another is opened whenever sshd allows no further session.
pub(crate) struct Tunnel<'a> {
    connector: Rc<Connector>,
    node: Node,
    ssh: &'a SshOptions,
    links: Mutex<Vec<Link>>,
}

impl<'a> Tunnel<'a> {
    /// Logs in to a node.
    pub(crate) async fn open(
        connector: Rc<Connector>,
        node: Node,
        ssh: &'a SshOptions,
    ) -> Result<Self, Failure> {
        let links = Mutex::new(vec![dial(&connector, &node, ssh).await?]);
        Ok(Self { connector, node, ssh, links })
    }

    /// Forwards a client's connection until it is closed.
    pub(crate) async fn forward(
        &self,
        client: TcpStream,
        endpoint: &str,
        port: u16,
    ) -> Result<(), Failure> {
        let operation = HostOperation::Relay { endpoint: endpoint.to_owned(), port };
        let mut process = self.start(&operation).await?;
        // A client may reset its connection. The script reports every other cause.
        let _ = relay(client, &mut process.output, &mut process.input).await;
        let Err(error) = within(RESPONSE_TIMEOUT, process.wait()).await else { return Ok(()) };
        let mut failure = self.cannot_forward()(error);
        // The other `overlayd` may have given its own hint.
        failure.hint.take_if(|_| failure.causes.iter().any(|cause| cause.contains("try: ")));
        Err(failure)
    }

    async fn start(&self, operation: &HostOperation) -> Result<Process<'static>, Failure> {
        let mut links = self.links.lock().await;
        for index in (0..links.len()).rev() {
            match links[index].start(operation).await {
                Ok(process) => return Ok(process),
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                Err(_) => _ = links.remove(index),
            }
        }
        let link = dial(&self.connector, &self.node, self.ssh).await?;
        let process = link.start(operation).await.map_err(self.cannot_forward())?;
        links.push(link);
        Ok(process)
    }

    fn cannot_forward(&self) -> impl Fn(io::Error) -> Failure + use<> {
        let hint = "the SSH user must be able to run `overlayd status` there";
        failed(format!("cannot forward a connection through {}", self.node.name), hint)
    }
}
