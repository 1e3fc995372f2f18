//! The request log (access log), and the rate-limited log of failed requests.

pub(crate) mod failures;
pub(crate) mod requests;
