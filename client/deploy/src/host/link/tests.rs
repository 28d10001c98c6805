//! Logins and reconnections, against a server whose scripts all exit with one status.

use std::cell::RefCell;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use async_trait::async_trait;
use futures_util::future::join_all;

use super::*;
use crate::host::shell::Shell;
use crate::output::Output;
use crate::supervisor::supervise;

#[derive(Default)]
struct Server {
    pending: Cell<usize>,
    most_pending: Cell<usize>,
    logins: Cell<u32>,
    /// The errors of the next logins, and their number.
    refusals: Cell<(&'static str, u32)>,
    /// Connections of logins up to this number have dropped.
    dropped: Cell<u32>,
    scripts: Cell<u32>,
    exit_code: Cell<i32>,
}

struct Connection(Rc<Server>, u32);

#[async_trait(?Send)]
impl Dialer for Rc<Server> {
    fn local(&self) -> Box<dyn Transport> {
        Box::new(Connection(self.clone(), u32::MAX))
    }

    async fn dial(&self, _: &[OsString], _: &str) -> io::Result<Box<dyn Transport>> {
        self.pending.set(self.pending.get() + 1);
        self.most_pending.set(self.most_pending.get().max(self.pending.get()));
        sleep(Duration::from_millis(300)).await;
        self.pending.set(self.pending.get() - 1);
        if let (error, left @ 1..) = self.refusals.get() {
            self.refusals.set((error, left - 1));
            return Err(io::Error::other(error));
        }
        self.logins.set(self.logins.get() + 1);
        Ok(Box::new(Connection(self.clone(), self.logins.get())))
    }
}

#[async_trait(?Send)]
impl Transport for Connection {
    async fn start(&self, operation: &HostOperation) -> io::Result<Process<'static>> {
        let Self(server, login) = self;
        let code = match operation {
            _ if *login <= server.dropped.get() => 255,
            HostOperation::Probe => 0,
            HostOperation::Stop { .. } => return std::future::pending().await,
            _ => {
                server.scripts.set(server.scripts.get() + 1);
                server.exit_code.get()
            }
        };
        let exit = Box::pin(async move { Ok(ExitStatus::from_raw(code << 8)) });
        let empty = || Box::new(tokio::io::empty());
        Ok(Process::new(empty(), empty(), empty(), exit))
    }
}

async fn connect(server: &Rc<Server>, hosts: usize) -> io::Result<Vec<Shell>> {
    let connector = Connector::new(Rc::new(server.clone()));
    let connect = async |_| {
        let route = Route {
            connector: connector.clone(),
            flags: Vec::new(),
            destination: String::new(),
            via: Via::Dialer,
        };
        Ok(Shell::over(route.open("h2").await?))
    };
    join_all((0..hosts).map(connect)).await.into_iter().collect()
}

#[tokio::test(start_paused = true)]
async fn thirty_hosts_connect_and_reconnect_within_max_startups() -> io::Result<()> {
    let server = Rc::<Server>::default();
    server.refusals.set(("kex_exchange_identification: read: Connection reset by peer", 5));
    let shells = connect(&server, 30).await?;
    server.dropped.set(30);
    let queries = shells.iter().chain(&shells).map(|shell| shell.query(&HostOperation::ListImages));
    assert!(join_all(queries).await.iter().all(Result::is_ok));
    assert_eq!(server.logins.get(), 60, "each host reconnects once");
    assert!(server.most_pending.get() < 10);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn refused_key_is_not_tried_again() {
    let server = Rc::<Server>::default();
    server.refusals.set(("jump: Permission denied\nConnection closed by UNKNOWN port 65535", 1));
    assert!(connect(&server, 1).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn script_that_exits_with_255_is_not_repeated() -> io::Result<()> {
    let server = Rc::<Server>::default();
    let shells = connect(&server, 1).await?;
    server.exit_code.set(255);
    assert!(shells[0].query(&HostOperation::ListImages).await.is_err());
    assert_eq!((server.scripts.get(), server.logins.get()), (1, 1));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn unreachable_host_is_awaited_once() -> io::Result<()> {
    let server = Rc::<Server>::default();
    let (shells, began) = (connect(&server, 1).await?, Instant::now());
    server.dropped.set(1);
    server.refusals.set(("No route to host", u32::MAX));
    for _ in 0..3 {
        let error =
            shells[0].query(&HostOperation::ListImages).await.expect_err("the host is gone");
        assert!(error.to_string().ends_with("for 60 s: No route to host"), "{error}");
    }
    assert!((60..70).contains(&began.elapsed().as_secs()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn hung_script_is_named_and_given_up() -> io::Result<()> {
    let (shells, printed) = (connect(&Rc::default(), 1).await?, RefCell::new(String::new()));
    let output = Output(&|_, line| printed.borrow_mut().push_str(line));
    let stop = HostOperation::Stop { id: "abc".into(), name: "shop_db.1".into() };
    let result = supervise(output, shells[0].query(&stop)).await;
    assert!(result.expect_err("it hangs").to_string().starts_with("no response in"));
    let printed = printed.take();
    assert!(printed.starts_with("stopping shop_db.1 on h2 (10 s)\n"), "{printed}");
    Ok(())
}
