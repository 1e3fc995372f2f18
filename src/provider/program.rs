//! The provider `exec:PROGRAM`.

use std::path::PathBuf;

use crate::ProviderError;

/// A program of the user that stands in for a provider's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program(pub PathBuf);

impl Program {
    /// Runs the program with these arguments, and returns its standard output.
    ///
    /// # Errors
    /// If it cannot start, takes over 30 s, prints too much or does not exit with 0.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Result<String, ProviderError> {
        todo!("{arguments:?}")
    }
}
