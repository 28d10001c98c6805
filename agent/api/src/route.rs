//! The server side of a route: parses a request into typed arguments and calls the handler.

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
use codes::ErrorCode;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Lines;
use crate::failure::Failure;

/// An HTTP route. `In` is the tuple of its path parameters, query flag and JSON body, and `Out` is
/// its response.
#[derive(Debug)]
pub struct Route<In, Out> {
    /// The name of the client's method. It also identifies the request when a worker relays it to a
    /// manager.
    pub name: &'static str,
    method: Method,
    path: &'static str,
    read: fn(&BufferedRequest) -> Result<In, Failure>,
    answer: PhantomData<fn() -> Out>,
}

impl<In, Out> Route<In, Out> {
    pub(crate) const fn new(
        name: &'static str,
        method: Method,
        path: &'static str,
        read: fn(&BufferedRequest) -> Result<In, Failure>,
    ) -> Self {
        Self { name, method, path, read, answer: PhantomData }
    }
}

/// A builder for a router. Each handler receives a clone of the state `S`.
#[derive(Debug)]
pub struct Handlers<S> {
    state: S,
    router: Router,
}

impl<S: Clone + Send + Sync + 'static> Handlers<S> {
    /// Creates a builder without routes.
    pub fn new(state: S) -> Self {
        Self { state, router: Router::new() }
    }

    /// Adds a handler that returns one JSON value.
    pub fn on<In: 'static, Out: Serialize, Answer: Into<Out>, F>(
        &mut self,
        route: Route<In, Out>,
        handler: fn(S, In) -> F,
    ) where
        F: Future<Output = Result<Answer, Failure>> + Send + 'static,
    {
        let state = self.state.clone();
        let read = route.read;
        let handler: Handler = Arc::new(move |call| {
            let answer = handler(state.clone(), read(call)?);
            Ok(Box::pin(async { Ok(Json::<Out>(answer.await?.into()).into_response()) }))
        });
        add(&mut self.router, route.method, route.path, handler);
    }

    /// Adds a handler that returns a stream, which is sent as newline-delimited JSON.
    pub fn lines<In: 'static, Line: Serialize, L>(
        &mut self,
        route: Route<In, Lines<Line>>,
        handler: fn(S, In) -> L,
    ) where
        L: Stream<Item = Line> + Send + 'static,
    {
        let state = self.state.clone();
        let read = route.read;
        let handler: Handler = Arc::new(move |call| {
            let lines = handler(state.clone(), read(call)?);
            let lines = lines.map(|line| io::Result::Ok(serde_json::to_string(&line)? + "\n"));
            let answer =
                ([(header::CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines));
            Ok(Box::pin(async { Ok(answer.into_response()) }))
        });
        add(&mut self.router, route.method, route.path, handler);
    }

    /// Returns the router with all added handlers.
    pub fn into_router(self) -> Router {
        self.router
    }
}

/// A type-erased handler, so that axum's generic code is compiled once for all routes.
type Handler = Arc<dyn Fn(&BufferedRequest) -> Result<ResponseFuture, Failure> + Send + Sync>;
type ResponseFuture = BoxFuture<'static, Result<Response, Failure>>;

fn add(router: &mut Router, method: Method, path: &str, handler: Handler) {
    let method = MethodFilter::try_from(method).expect("routes use standard HTTP methods");
    let answer =
        |request: Request| async move { handler(&BufferedRequest::read(request).await?)?.await };
    *router = std::mem::take(router).route(path, on(method, answer));
}

/// A request whose body has been read.
pub(crate) struct BufferedRequest {
    segments: RawPathParams,
    uri: Uri,
    body: Bytes,
}

impl BufferedRequest {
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
        found.expect("a route's parameters match its path").1.to_owned()
    }

    /// A boolean query parameter, which defaults to `false`.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Failure> {
        let all = Query::<BTreeMap<String, String>>::try_from_uri(&self.uri);
        let all = all.map_err(|error| malformed("query", &error))?;
        all.get(name).map_or(Ok(false), |flag| flag.parse().map_err(|e| malformed("query", &e)))
    }

    /// The JSON body. An empty body is read as `{}`.
    pub(crate) fn body<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let body = if self.body.is_empty() { b"{}".as_slice() } else { &self.body };
        serde_json::from_slice(body).map_err(|error| malformed("body", &error))
    }
}

fn malformed(part: &str, error: &(dyn Error + 'static)) -> Failure {
    let message = format!("the request's {part} is invalid");
    Failure::bad_request(ErrorCode::BadRequest, message).because(error)
}
