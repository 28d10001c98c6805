//! A node for tests.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::genesis::{self, GenesisParams};
use gossip::net::{
    self, Config, Handle, Identity, JoinBundle, JoinError, JoinHello, JoinMethod, JoinStep,
    NetError, RpcCall, Socket, StartError, unix_ms,
};
use gossip::{
    AdmissionChain, Body, ClusterState, Hlc, JoinToken, Members, NodeId, NodeKey, Record, Role,
    SealKey,
};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// A host: keys, an address and a disk, whether or not its agent runs.
pub(crate) struct Host {
    pub(crate) name: &'static str,
    pub(crate) identity: Identity,
    ip: [u8; 4],
    /// An address to advertise before the real one.
    pub(crate) first: Option<SocketAddr>,
    dir: TempDir,
}

/// A running member.
pub(crate) struct Node {
    pub(crate) host: Host,
    pub(crate) handle: Handle,
    pub(crate) admission_chain: AdmissionChain,
    pub(crate) advertise: SocketAddr,
    cancel: CancellationToken,
    task: JoinHandle<Result<(), NetError>>,
}

impl Host {
    /// A host at 127.0.0.`number`.
    pub(crate) fn new(name: &'static str, number: u8) -> Self {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        let key = NodeKey::from_seed(rand::random());
        let seal = SealKey::from_bytes(rand::random());
        let dir = tempfile::tempdir().expect("a temporary directory");
        Self { name, identity: Identity { key, seal }, ip: [127, 0, 0, number], first: None, dir }
    }

    /// Binds an ephemeral port.
    pub(crate) fn bind(&self) -> Socket {
        self.bind_at(0)
    }

    pub(crate) fn bind_at(&self, port: u16) -> Socket {
        Socket::bind((self.ip, port).into(), &self.identity).expect("loopback")
    }

    /// Binds `port` once the previous process's connections have drained.
    pub(crate) async fn bind_again(&self, port: u16) -> Socket {
        let free = async {
            loop {
                match Socket::bind((self.ip, port).into(), &self.identity) {
                    Ok(socket) => return socket,
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        timeout(LONG, free).await.expect("connections drain")
    }

    /// Creates a cluster.
    pub(crate) async fn init(self) -> Node {
        let recovery = NodeKey::from_seed(rand::random()).public();
        let params = GenesisParams::new("test", recovery, rand::random());
        let now = Hlc::from_unix_ms(unix_ms());
        let (record, _) = genesis::create(params, &self.identity.key, now).expect("a short name");
        let socket = self.bind();
        self.start(socket, AdmissionChain(vec![record.clone()]), vec![record], vec![]).await
    }

    pub(crate) async fn try_join(
        &self,
        socket: &Socket,
        peer: SocketAddr,
        how: JoinMethod,
    ) -> Result<JoinBundle, JoinError> {
        let (steps, _) = mpsc::channel(8);
        net::join(socket, peer, how, JoinHello { name: self.name.into() }, steps).await
    }

    /// Joins by token and starts.
    pub(crate) fn join(
        self,
        peer: SocketAddr,
        token: &JoinToken,
    ) -> impl Future<Output = Node> + Send + 'static {
        let token = token.clone();
        async move {
            let socket = self.bind();
            let how = JoinMethod::Token(token);
            let admitted = self.try_join(&socket, peer, how).await.expect("a good token");
            self.start(socket, admitted.admission_chain, admitted.records, vec![peer]).await
        }
    }

    /// Requests approval. Returns the code, the manager's name, and a task that starts the node
    /// once it is approved.
    pub(crate) async fn ask(
        self,
        peer: SocketAddr,
    ) -> (String, String, JoinHandle<Result<Node, JoinError>>) {
        let (steps, mut seen) = mpsc::channel(8);
        let joining = tokio::spawn(async move {
            let socket = self.bind();
            let hello = JoinHello { name: self.name.into() };
            let joined = net::join(&socket, peer, JoinMethod::Approval, hello, steps).await?;
            Ok(self.start(socket, joined.admission_chain, joined.records, vec![peer]).await)
        });
        loop {
            let step = timeout(LONG, seen.recv()).await.expect("an answer in time");
            if let JoinStep::Waiting { code, manager } = step.expect("a request that goes on") {
                return (code, manager, joining);
            }
        }
    }

    /// Simulates a reboot by discarding the state that does not survive one.
    pub(crate) fn boot(&self) {
        std::fs::remove_file(self.dir.path().join("own-log")).expect("it was started");
    }

    pub(crate) async fn start(
        self,
        socket: Socket,
        admission_chain: AdmissionChain,
        records: Vec<Record>,
        contacts: Vec<SocketAddr>,
    ) -> Node {
        self.try_start(socket, admission_chain, records, contacts).await.expect("a good disk")
    }

    pub(crate) async fn try_start(
        self,
        socket: Socket,
        admission_chain: AdmissionChain,
        records: Vec<Record>,
        contacts: Vec<SocketAddr>,
    ) -> Result<Node, StartError> {
        let advertise = socket.local_addr();
        let (rpc, calls) = mpsc::channel(16);
        tokio::spawn(echo(calls));
        let config = Config {
            socket,
            identity: self.identity.clone(),
            admission_chain: admission_chain.clone(),
            records,
            disk: self.dir.path().join("cluster.redb"),
            witness: self.dir.path().join("own-log"),
            boot: Some([1; 16]),
            name: self.name.into(),
            advertise: self.first.unwrap_or(advertise),
            others: self.first.map(|_| advertise).into_iter().collect(),
            contacts,
            version: "0.0.0".into(),
            rpc,
        };
        let cancel = CancellationToken::new();
        let (handle, task) = net::start(config, cancel.clone()).await?;
        Ok(Node { host: self, handle, admission_chain, advertise, cancel, task })
    }
}

impl Node {
    pub(crate) fn id(&self) -> NodeId {
        self.handle.id()
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.handle.state().borrow().clone()
    }

    /// Creates and publishes a join token.
    pub(crate) async fn mint(&self, role: Role, uses: Option<u32>) -> JoinToken {
        self.mint_until(role, uses, unix_ms() + 60_000).await
    }

    pub(crate) async fn mint_until(
        &self,
        role: Role,
        uses: Option<u32>,
        expires: u64,
    ) -> JoinToken {
        let token = JoinToken::new(self.handle.cluster(), rand::random());
        let body = token.body(role, expires, uses);
        let state = self.handle.write(vec![body.draft()]).await.expect("a good disk");
        assert!(state.tokens.contains_key(&token.public()), "visible in the returned state");
        token
    }

    /// Stops the node gracefully. It remains a member.
    pub(crate) async fn stop(self) -> (Host, AdmissionChain) {
        self.cancel.cancel();
        self.task.await.expect("no panic").expect("a good disk");
        self.handle.stopped().await;
        (self.host, self.admission_chain)
    }

    /// Restarts the node on another port, with only its disk and its admission chain.
    pub(crate) async fn restart(self) -> Self {
        let (host, admission_chain) = self.stop().await;
        let socket = host.bind();
        host.start(socket, admission_chain, vec![], vec![]).await
    }

    pub(crate) async fn sees(&self, what: &str, condition: impl FnMut(&Arc<ClusterState>) -> bool) {
        until(self.handle.state(), &format!("{}: {what}", self.host.name), condition).await;
    }

    pub(crate) async fn sees_members(
        &self,
        what: &str,
        condition: impl FnMut(&Arc<Members>) -> bool,
    ) {
        until(self.handle.comparisons(), &format!("{}: {what}", self.host.name), condition).await;
    }
}

/// Waits for a condition.
pub(crate) async fn until<T: Debug>(
    mut watched: watch::Receiver<T>,
    what: &str,
    condition: impl FnMut(&T) -> bool,
) {
    let waited = timeout(LONG, watched.wait_for(condition)).await.map(|found| found.is_ok());
    assert!(matches!(waited, Ok(true)), "{what}: {:#?}", *watched.borrow());
}

/// Replies to a call with the caller's ID and the request.
async fn echo(mut calls: mpsc::Receiver<RpcCall>) {
    while let Some(RpcCall { from, request, reply }) = calls.recv().await {
        match &request[..] {
            b"be silent" => drop(reply),
            b"be slow" => {
                tokio::spawn(async move {
                    let _asker = reply;
                    std::future::pending::<()>().await;
                });
            }
            _ => {
                let answer = [from.to_string().as_bytes(), b" ", &request].concat();
                let _ = reply.send(answer.into());
            }
        }
    }
}

pub(crate) const LONG: Duration = Duration::from_secs(60);
