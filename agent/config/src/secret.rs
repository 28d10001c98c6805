//! Reads a join token from a variable or a file.

use std::path::Path;

use api::encoding;
use api::secret::{find, has_token, redact};
use gossip::JoinToken;

use crate::ConfigError;

/// The join token in `text`; see [`find`]. `origin` names the text in the error.
///
/// # Errors
/// There are two different tokens.
pub fn token(text: &str, origin: &str) -> Result<String, ConfigError> {
    // A token is longer than 80 columns, so mail programs and terminals wrap it.
    let unwrapped: String = text.split_whitespace().collect();
    if unwrapped.parse::<JoinToken>().is_ok() {
        return Ok(unwrapped);
    }
    find(text, has_token)
        .map(str::to_owned)
        .map_err(|source| ConfigError::Tokens { origin: redact(origin), source })
}

/// Reads the join token from a file; see [`token`].
///
/// # Errors
/// The file cannot be read, or holds two different tokens.
pub fn read_token_file(path: &Path) -> Result<String, ConfigError> {
    let name = path.display().to_string();
    match encoding::read(path) {
        Ok(text) => token(&text, &name),
        Err(_) if has_token(&name) => Err(ConfigError::TokenAsFile),
        Err(source) => Err(ConfigError::TokenFile { path: path.to_owned(), source }),
    }
}
