//! Reads streaming responses in newline-delimited JSON (NDJSON).

use std::marker::PhantomData;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use super::{ClientError, broken};

/// A streaming response with one `T` per line.
#[derive(Debug)]
pub struct Lines<T> {
    request: String,
    body: Incoming,
    buffer: BytesMut,
    line: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Lines<T> {
    pub(super) fn new(request: String, body: Incoming) -> Self {
        Self { request, body, buffer: BytesMut::new(), line: PhantomData }
    }

    /// Returns the next value, or `None` at the end of the stream.
    ///
    /// # Errors
    /// The connection broke, or a line is incomplete or cannot be parsed.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|&byte| byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return self.parse(&line).map(Some);
            }
            match self.body.frame().await {
                Some(frame) => {
                    if let Ok(data) = frame.map_err(broken)?.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                None if self.buffer.trim_ascii().is_empty() => return Ok(None),
                None => {
                    let rest = self.buffer.split();
                    return self.parse(&rest).map(Some);
                }
            }
        }
    }

    fn parse(&self, line: &[u8]) -> Result<T, ClientError> {
        serde_json::from_slice(line).map_err(|source| ClientError::Answer {
            request: self.request.clone(),
            status: StatusCode::OK.into(),
            source,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use axum::routing::post;

    use crate::client::Client;
    use crate::testing::serve;
    use crate::types::{JoinProgress, JoinRequest};

    #[tokio::test]
    async fn lines_are_reassembled_from_arbitrary_chunks() {
        let body = "{\"step\":\"syncing\"}\n\n{\"step\":\"contacting\",\"peer\":\"a\"}";
        let app = axum::Router::new().route(
            "/v1/join",
            post(move || async move {
                let cut: Vec<Result<_, io::Error>> = body.as_bytes().chunks(7).map(Ok).collect();
                axum::body::Body::from_stream(futures_util::stream::iter(cut))
            }),
        );
        let agent = serve(app);
        let mut lines =
            Client::new(&agent.socket).join(&JoinRequest::default()).await.expect("served");
        assert_eq!(lines.next().await.expect("a line"), Some(JoinProgress::Syncing));
        let contacting = JoinProgress::Contacting { peer: "a".into() };
        assert_eq!(lines.next().await.expect("a line"), Some(contacting));
        assert_eq!(lines.next().await.expect("the end"), None);
    }
}
