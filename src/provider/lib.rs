//! Clients of the providers of DNS records and floating IP addresses. They only make the requested calls: retries,
//! backoff and the choice of records are up to their callers.

mod api;
mod aws;
pub mod dns;
mod error;
pub mod floating;
mod hetzner;
mod json_api;
mod pace;
mod program;
mod token;

pub use api::Endpoint;
pub use error::{ErrorKind, ProviderError};
pub use program::Program;
pub use token::TokenFile;
