//! A minimal HTTP client, and a steady load of requests that counts every failure.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::eventually::{eventually, with_margin};
use crate::namespace::Namespace;

/// One HTTP/1.1 connection. It never retries, so it hides no failure.
#[derive(Debug)]
pub struct HttpClient<S>(BufReader<S>);

impl HttpClient<TcpStream> {
    /// Connects from a namespace. `timeout` also applies to each read.
    ///
    /// # Errors
    /// The connection fails.
    pub fn connect(from: &Namespace, to: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = from.within(|| Ok(TcpStream::connect_timeout(&to, timeout)?))?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self::new(stream))
    }
}

impl<S: Read + Write> HttpClient<S> {
    /// Uses a connected stream.
    pub fn new(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// Requests `path` with `site` as the `Host` header, and returns the body.
    ///
    /// # Errors
    /// The connection fails, the status is not 200, or the response has no `Content-Length`.
    pub fn get(&mut self, site: &str, path: &str) -> Result<String> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {site}\r\n\r\n");
        self.0.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head)? > 0, "the server closed the connection");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "{}", head.lines().next().unwrap_or_default());
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
        let mut body = vec![0; length.context("no Content-Length")?.trim().parse()?];
        self.0.read_exact(&mut body)?;
        Ok(String::from_utf8(body)?)
    }
}

/// Steady requests for a site, until this is dropped.
#[derive(Debug)]
pub struct HttpLoad {
    /// The results of each client, in order.
    clients: Vec<Arc<Responses>>,
}

type Responses = Mutex<Vec<Result<String, String>>>;

impl HttpLoad {
    /// Starts two clients for each address, in the namespace `from`. One keeps its connection
    /// alive, and one opens a connection for each request.
    pub fn start(from: &Namespace, addresses: &[SocketAddr], site: &str) -> Self {
        Self::start_with(from, addresses, site, [true, false])
    }

    /// As [`HttpLoad::start`], but both clients open a connection for each request.
    pub fn without_keep_alive(from: &Namespace, addresses: &[SocketAddr], site: &str) -> Self {
        Self::start_with(from, addresses, site, [false, false])
    }

    fn start_with(
        from: &Namespace,
        addresses: &[SocketAddr],
        site: &str,
        keep_alive: [bool; 2],
    ) -> Self {
        let start = |to, keep_alive| {
            let responses = Arc::new(Responses::default());
            let (from, site, weak) = (from.clone(), site.to_owned(), Arc::downgrade(&responses));
            thread::spawn(move || request_steadily(&from, to, &site, keep_alive, &weak));
            responses
        };
        let clients = addresses.iter().flat_map(|to| keep_alive.map(|keep| start(*to, keep)));
        Self { clients: clients.collect() }
    }

    /// The number of requests that have ended.
    pub fn requests(&self) -> usize {
        self.clients.iter().map(|client| lock(client).len()).sum()
    }

    /// Waits until each client has made several more requests, so that all earlier ones have ended.
    /// Returns the distinct pages that the new requests got.
    ///
    /// # Errors
    /// Any request since the start has failed, or the wait times out.
    pub fn has_lost_nothing(&self) -> Result<BTreeSet<String>> {
        // Each client may have one request in progress, which is not a new one.
        let firsts: Vec<_> = self.clients.iter().map(|client| lock(client).len() + 1).collect();
        let (mut pages, mut failures, mut requests) = (BTreeSet::new(), Vec::new(), 0);
        for (client, first) in self.clients.iter().zip(firsts) {
            let responses = eventually("the requests continue", TIMEOUT * 2, || {
                let responses = lock(client);
                ensure!(responses.len() >= first + NEW_REQUESTS, "last: {:?}", responses.last());
                Ok(responses.clone())
            })?;
            requests += responses.len();
            pages.extend(responses[first..].iter().flatten().cloned());
            failures.extend(responses.into_iter().filter_map(Result::err));
        }
        let (failed, reasons) = (failures.len(), BTreeSet::from_iter(failures));
        ensure!(failed == 0, "{failed} of {requests} requests failed: {reasons:?}");
        Ok(pages)
    }
}

fn request_steadily(
    from: &Namespace,
    to: SocketAddr,
    site: &str,
    keep_alive: bool,
    responses: &Weak<Responses>,
) {
    let mut open = None;
    let mut request = || -> Result<String> {
        let connect = || HttpClient::connect(from, to, with_margin(TIMEOUT));
        let mut client = open.take().map_or_else(connect, Ok)?;
        let page = client.get(site, "/")?;
        open = keep_alive.then_some(client);
        Ok(page.trim().to_owned())
    };
    while let Some(responses) = responses.upgrade() {
        let page = request().map_err(|error| format!("{to}, keep-alive {keep_alive}: {error:#}"));
        lock(&responses).push(page);
        thread::sleep(PAUSE);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const NEW_REQUESTS: usize = 10;
const PAUSE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(20);
