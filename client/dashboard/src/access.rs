//! Decides which requests are served, and adds the security headers to every response.
//!
//! The printed URL is `/PREFIX/?token=TOKEN`, and both parts are random. The first response moves
//! the token into a cookie, and the script removes it from the address bar. Browsers send a host's
//! cookies to all of its ports, so the cookie is limited to the path `/PREFIX/`, which another
//! local server does not know.

use std::net::IpAddr;
use std::sync::Arc;

use api::error::Failure;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use data_encoding::HEXLOWER;
use ring::rand::{SecureRandom, SystemRandom};
use subtle::ConstantTimeEq;

/// The secrets of one run.
pub(crate) struct Access {
    /// The path of the first page, with both slashes.
    pub(crate) prefix: String,
    pub(crate) token: String,
    is_loopback: bool,
}

impl Access {
    /// Generates the secrets for a listener on `address`.
    pub(crate) fn new(address: IpAddr) -> Result<Self, Failure> {
        let mut bytes = [0; 24];
        let filled = SystemRandom::new().fill(&mut bytes);
        filled.map_err(|_| Failure::new("cannot get random bytes for the token"))?;
        Ok(Self {
            prefix: format!("/{}/", HEXLOWER.encode(&bytes[..8])),
            token: HEXLOWER.encode(&bytes[8..]),
            is_loopback: address.to_canonical().is_loopback(),
        })
    }

    fn check(&self, request: &Request) -> Result<(), (StatusCode, &'static str)> {
        let values = |name| {
            request.headers().get_all(name).into_iter().filter_map(|value| value.to_str().ok())
        };
        let Some(host) = values(header::HOST).next().filter(|host| self.is_own_host(host)) else {
            return Err((StatusCode::FORBIDDEN, WRONG_HOST));
        };
        let cookies = values(header::COOKIE).flat_map(|cookies| cookies.split(';'));
        if !self.is_in_query(request) && !self.is_among(cookies, COOKIE) {
            return Err((StatusCode::UNAUTHORIZED, WRONG_TOKEN));
        }
        // Check the origin too, because `SameSite` does not distinguish the ports of one host.
        let origin =
            values(header::ORIGIN).next().and_then(|origin| origin.strip_prefix("http://"));
        if !matches!(*request.method(), Method::GET | Method::HEAD) && origin != Some(host) {
            return Err((StatusCode::FORBIDDEN, WRONG_ORIGIN));
        }
        Ok(())
    }

    /// DNS rebinding needs a name that the attacker controls, so only `localhost` and addresses
    /// pass. The port is ignored, because `ssh -L` can change it.
    fn is_own_host(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let name = authority.host();
        let is_own = match name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
            Ok(address) => !self.is_loopback || address.to_canonical().is_loopback(),
            Err(_) => name.eq_ignore_ascii_case("localhost"),
        };
        is_own && !host.contains('@')
    }

    fn is_in_query(&self, request: &Request) -> bool {
        self.is_among(request.uri().query().unwrap_or_default().split('&'), "token")
    }

    /// Whether one of the `NAME=VALUE` pairs has this name and the token.
    fn is_among<'a>(&self, pairs: impl Iterator<Item = &'a str>, name: &str) -> bool {
        let mut values = pairs.filter_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='));
        values.any(|value| value.as_bytes().ct_eq(self.token.as_bytes()).into())
    }
}

/// The middleware around all routes.
pub(crate) async fn guard(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match access.check(&request) {
        Err(refusal) => refusal.into_response(),
        Ok(()) if access.is_in_query(&request) => {
            let Access { prefix, token, .. } = &*access;
            // Use `SameSite=Lax`. With `Strict`, a reload would fail if the URL was opened from a
            // link in a web terminal.
            let cookie = format!("{COOKIE}={token}; Path={prefix}; HttpOnly; SameSite=Lax");
            ([(header::SET_COOKIE, cookie)], next.run(request).await).into_response()
        }
        Ok(()) => next.run(request).await,
    };
    for (name, value) in HEADERS {
        let name = HeaderName::from_static(name);
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

const COOKIE: &str = "overlayd-dashboard";
const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];
const WRONG_HOST: &str = "The Host header is not accepted. Open the dashboard at localhost or at the IP address that it listens on.\n";
const WRONG_TOKEN: &str = "The token is missing or wrong. Open the whole URL that `overlayd dashboard` printed. It changes at each start.\n";
const WRONG_ORIGIN: &str = "Only the dashboard's own page may send this request.\n";
