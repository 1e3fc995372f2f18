//! Validation of requests that is the same for HTTP/1 and HTTP/2: method, target and size limits.
//!
//! This module does no I/O.

use scrimp_model::fate::is_allowed_method;

use crate::http::page::Page;
use crate::settings::Limits;

/// Maximum length of a method.
pub(super) const METHOD_BYTES_MAX: usize = 32;

/// Checks the method and the size of a request. `target` is a path or a URL.
pub(crate) fn check_line(method: &str, target: &str, field_count: usize, limits: &Limits) -> Result<(), Page> {
    match method {
        _ if field_count > limits.header_fields => Err(Page::HeaderTooLarge),
        _ if method.len() > METHOD_BYTES_MAX => Err(Page::NotImplemented),
        _ if !is_allowed_method(method) => Err(Page::MethodNotAllowed),
        _ if target.len() > limits.target_bytes => Err(Page::TargetTooLong),
        _ => Ok(()),
    }
}

/// Whether a request target has no spaces, control characters or `#`; clients never send a fragment. Other characters
/// that URLs forbid are allowed, because some clients do not escape them.
pub(crate) fn is_url_text(target: &str) -> bool {
    target.bytes().all(|byte| !matches!(byte, 0..=b' ' | b'#' | 0x7f))
}

/// Whether a target is a path, or the `*` of an OPTIONS request.
pub(crate) fn is_path(target: &str, method: &str) -> bool {
    target.starts_with('/') || (target == "*" && method == "OPTIONS")
}
