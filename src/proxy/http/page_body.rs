//! The bodies of pages.

use crate::http::page::Page;
use crate::http::request::Request;

/// The page for browsers if an application cannot answer. `lb.error-page` replaces it.
const ERROR_PAGE: &str = "<!doctype html>
<html lang=\"en\">
<meta charset=\"utf-8\">
<meta name=\"viewport\" content=\"width=device-width\">
<title>{status}</title>
<style>
body { font: 1.1em/1.5 system-ui, sans-serif; max-width: 30em; margin: 20vh auto; padding: 0 1em }
small { opacity: .7 }
</style>
<p>{message}
<p>Please try again in a moment.
<p><small>Error {status}, request {request-id}</small>
";

/// The body of a page, and its `Content-Type`.
pub(crate) struct PageBody {
    pub(crate) text: String,
    pub(crate) content_type: &'static str,
    /// The id of the request, if it has one.
    pub(crate) request_id: Option<String>,
}

impl PageBody {
    /// Writes the body of `page`. `request` is `None` if the request was malformed. If an application cannot answer,
    /// browsers get `error_page` or the built-in page, and all clients get the request's id, which is in the log too.
    pub(crate) fn new(page: Page, request: Option<&Request>, error_page: Option<&str>) -> Self {
        let (status, message) = (page.status().to_string(), page.text());
        let content_type = "text/plain; charset=utf-8";
        let (text, content_type) = match request.filter(|_| page.is_application_failure()) {
            None => (format!("{status}: {message}\n"), content_type),
            Some(request) if !request.accepts_html() => {
                (format!("{status}: {message} (request {})\n", request.id()), content_type)
            }
            Some(request) => {
                let text = error_page.unwrap_or(ERROR_PAGE).replace("{status}", &status).replace("{message}", message);
                (text.replace("{request-id}", request.id()), "text/html; charset=utf-8")
            }
        };
        Self { text, content_type, request_id: request.map(|request| request.id().to_owned()) }
    }
}
