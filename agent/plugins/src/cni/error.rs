//! CNI error results and their codes (CNI specification 1.1, section 5, "Error").

use std::error::Error as _;

use api::client::ClientError;
use api::error::{Chain, Failure};
use codes::ErrorCode;
use serde_json::{Value, json};

use crate::{PluginError, PortMappingError};

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CniError {
    /// A code from the specification, or a plugin-specific one from 100 up.
    pub(super) code: u32,
    msg: String,
    details: String,
}

impl CniError {
    pub(super) fn new(code: u32, msg: impl Into<String>) -> Self {
        Self { code, msg: msg.into(), details: String::new() }
    }

    #[must_use]
    pub(super) fn details(mut self, details: impl Into<String>) -> Self {
        self.details = details.into();
        self
    }

    /// The error for an unknown or unsupported key. ADD rejects such a key unless its value is
    /// null, false or empty.
    pub(super) fn unsupported(key: &str, value: &Value) -> Self {
        Self::new(UNSUPPORTED, format!("{key} is not supported: {value}"))
    }

    pub(super) fn shown(&self, version: &str) -> Value {
        json!({"cniVersion": version, "code": self.code, "msg": self.msg, "details": self.details})
    }
}

impl From<ClientError> for CniError {
    fn from(error: ClientError) -> Self {
        let code = match &error {
            ClientError::NotRunning { .. }
            | ClientError::Connect { .. }
            | ClientError::Timeout { .. }
            | ClientError::Broken { .. } => TRY_AGAIN,
            ClientError::Refused(refused) => match refused.code.parse() {
                Ok(ErrorCode::Starting | ErrorCode::Joining) => TRY_AGAIN,
                Ok(ErrorCode::NoNetns) => UNKNOWN_CONTAINER,
                Ok(ErrorCode::IfnameTaken | ErrorCode::HostNetns) => BAD_ENVIRONMENT,
                Ok(
                    ErrorCode::UnknownNetwork
                    | ErrorCode::BadRequest
                    | ErrorCode::BadName
                    | ErrorCode::BadPort,
                ) => BAD_CONFIG,
                _ => REFUSED,
            },
            ClientError::Denied { .. } | ClientError::Answer { .. } => REFUSED,
        };
        let failure = Failure::from(error);
        let details: Vec<_> = failure.causes.into_iter().chain(failure.hint).collect();
        Self::new(code, failure.message).details(details.join("; "))
    }
}

impl From<PortMappingError> for CniError {
    fn from(error: PortMappingError) -> Self {
        match error {
            PortMappingError::Protocol(protocol) => {
                Self::unsupported("runtimeConfig.portMappings.protocol", &protocol.into())
            }
            PortMappingError::Address(_) => Self::new(BAD_CONFIG, error.to_string()),
        }
    }
}

impl From<PluginError> for CniError {
    fn from(error: PluginError) -> Self {
        let code = match &error {
            PluginError::Agent(_) => REFUSED,
            PluginError::NoNetns { .. } => UNKNOWN_CONTAINER,
            PluginError::Gone { .. } => TRY_AGAIN,
            PluginError::Inspect(_) | PluginError::PendingDetach(_) => IO,
        };
        match error {
            PluginError::Agent(error) => error.into(),
            other => Self::new(code, other.to_string())
                .details(other.source().map_or_else(String::new, |why| Chain(why).to_string())),
        }
    }
}

pub(super) const INCOMPATIBLE_VERSION: u32 = 1;
const UNSUPPORTED: u32 = 2;
pub(super) const UNKNOWN_CONTAINER: u32 = 3;
pub(super) const BAD_ENVIRONMENT: u32 = 4;
const IO: u32 = 5;
pub(super) const UNDECODABLE: u32 = 6;
pub(super) const BAD_CONFIG: u32 = 7;
pub(super) const TRY_AGAIN: u32 = 11;
pub(super) const NOT_AVAILABLE: u32 = 50;
pub(super) const LIMITED: u32 = 51;
/// The agent refused, for a reason that the specification has no number for.
pub(super) const REFUSED: u32 = 100;
/// CHECK found a difference.
pub(super) const DIFFERS: u32 = 101;
