//! The file with a provider's token.

use std::path::PathBuf;

use scrimp_sys::{paths, text};

use crate::{ErrorKind, ProviderError};

/// Maximum size of a token file. Tokens are smaller than 1 KiB.
const BYTES_MAX: u64 = 8 * 1024;

/// The path of a file whose first line is a token. It is read for each call, so a new token needs no reload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenFile(pub PathBuf);

impl TokenFile {
    /// Reads the token from the first line of the file.
    ///
    /// # Errors
    /// If the file cannot be read, or if its first line is empty or has characters other than visible ASCII.
    pub(crate) async fn read(&self) -> Result<String, ProviderError> {
        let read = paths::read_async(&self.0, BYTES_MAX).await;
        let bytes = read.map_err(|error| self.refusal(&format!("cannot be read: {error}")))?;

        let content = text::decode_lossy(&bytes);
        let token = text::first_line(&content);
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(self.refusal("is empty or malformed"));
        }

        Ok(token.to_owned())
    }

    /// Returns the error for a token that does not work. Its message is "the token in FILE", followed by `fault`.
    pub(crate) fn refusal(&self, fault: &str) -> ProviderError {
        let file = self.0.display();
        ProviderError::new(ErrorKind::Refused, format!("the token in {file} {fault}"))
            .with_fix(format!("put a valid token with write access into the first line of {file}"))
    }
}
