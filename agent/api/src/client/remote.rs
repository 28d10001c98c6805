//! The interface through which a client reaches the agent of another machine.

use std::any::Any;
use std::fmt::Debug;
use std::pin::Pin;

use tokio::net::UnixStream;

use super::ClientError;

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A tunnel to the API socket of another machine.
pub trait Remote: Any + Debug + Send + Sync {
    /// Opens the connection for one request.
    fn connect(&self) -> BoxFuture<'_, Result<UnixStream, ClientError>>;

    /// Finds the cause of a request's error. A tunnel shows most causes only as a closed connection.
    fn explain(&self, error: ClientError) -> BoxFuture<'_, ClientError>;
}
