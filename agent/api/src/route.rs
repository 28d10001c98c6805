//! How a route is answered: its arguments are read, and a handler of just those types gets them.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Query, RawPathParams, Request};
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use axum::{Json, Router};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Lines;
use crate::failure::Failure;

/// An endpoint that takes the tuple `In` (segments of its path, a flag, a JSON body) and answers `Out`.
#[derive(Debug)]
pub struct Route<In, Out> {
    /// That of the client's method. A worker relays it by that.
    pub name: &'static str,
    method: Method,
    path: &'static str,
    read: fn(&Call) -> Result<In, Failure>,
    answer: PhantomData<fn() -> Out>,
}

impl<In, Out> Route<In, Out> {
    pub(crate) const fn new(
        name: &'static str,
        method: Method,
        path: &'static str,
        read: fn(&Call) -> Result<In, Failure>,
    ) -> Self {
        Self { name, method, path, read, answer: PhantomData }
    }
}

/// Routes with their handlers, each of which gets an `S`.
#[derive(Debug)]
pub struct Handlers<S> {
    state: S,
    router: Router,
}

impl<S: Clone + Send + Sync + 'static> Handlers<S> {
    /// None yet.
    pub fn new(state: S) -> Self {
        Self { state, router: Router::new() }
    }

    /// Answers a route in JSON.
    pub fn on<In: 'static, Out: Serialize, Answer: Into<Out>, F>(
        &mut self,
        route: Route<In, Out>,
        handler: fn(S, In) -> F,
    ) where
        F: Future<Output = Result<Answer, Failure>> + Send + 'static,
    {
        let (state, read) = (self.state.clone(), route.read);
        let handler: Handler = Arc::new(move |call| {
            let answer = handler(state.clone(), read(call)?);
            Ok(Box::pin(async { Ok(Json::<Out>(answer.await?.into()).into_response()) }))
        });
        add(&mut self.router, route.method, route.path, handler);
    }

    /// Answers a route line by line.
    pub fn lines<In: 'static, Line: Serialize, L>(
        &mut self,
        route: Route<In, Lines<Line>>,
        handler: fn(S, In) -> L,
    ) where
        L: Stream<Item = Line> + Send + 'static,
    {
        let (state, read) = (self.state.clone(), route.read);
        let handler: Handler = Arc::new(move |call| {
            let lines = handler(state.clone(), read(call)?);
            let lines = lines.map(|line| io::Result::Ok(serde_json::to_string(&line)? + "\n"));
            let answer =
                ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines));
            Ok(Box::pin(async { Ok(answer.into_response()) }))
        });
        add(&mut self.router, route.method, route.path, handler);
    }

    /// What serves them.
    pub fn into_router(self) -> Router {
        self.router
    }
}

/// Of one type for all routes, so that what axum wraps around a handler is compiled once.
type Handler = Arc<dyn Fn(&Call) -> Result<Answering, Failure> + Send + Sync>;
type Answering = BoxFuture<'static, Result<Response, Failure>>;

fn add(router: &mut Router, method: Method, path: &str, handler: Handler) {
    let method = MethodFilter::try_from(method).expect("routes have the usual methods");
    let answer = |request: Request| async move { handler(&Call::read(request).await?)?.await };
    *router = std::mem::take(router).route(path, on(method, answer));
}

/// A request that has come.
pub(crate) struct Call {
    segments: RawPathParams,
    uri: Uri,
    body: Bytes,
}

impl Call {
    async fn read(request: Request) -> Result<Self, Failure> {
        let (mut parts, body) = request.into_parts();
        let segments = RawPathParams::from_request_parts(&mut parts, &()).await;
        let segments = segments.map_err(|error| malformed("path", &error))?;
        let uri = parts.uri.clone();
        let body = Bytes::from_request(Request::from_parts(parts, body), &()).await;
        Ok(Self { segments, uri, body: body.map_err(|error| malformed("body", &error))? })
    }

    pub(crate) fn segment(&self, name: &str) -> String {
        let found = self.segments.iter().find(|(called, _)| *called == name);
        found.expect("a route names the segments of its own path").1.to_owned()
    }

    /// `false` unless it is given.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Failure> {
        let all = Query::<BTreeMap<String, String>>::try_from_uri(&self.uri);
        let all = all.map_err(|error| malformed("query", &error))?;
        all.get(name).map_or(Ok(false), |flag| flag.parse().map_err(|e| malformed("query", &e)))
    }

    /// Nothing at all means the defaults.
    pub(crate) fn body<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let body = if self.body.is_empty() { b"{}".as_slice() } else { &self.body };
        serde_json::from_slice(body).map_err(|error| malformed("body", &error))
    }
}

fn malformed(part: &str, error: &(dyn Error + 'static)) -> Failure {
    let message = format!("the request's {part} is not what is expected here");
    Failure::bad_request("bad_request", message).because(error)
}
