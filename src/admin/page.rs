//! Serves the status page. Its files are in the directory `page`, and are embedded in the binary. The page polls
//! `/v1/overview` every 2 s, changes nothing, and loads nothing from other servers.
//!
//! `page/vendor` has the chart library uPlot 1.6.32: three unchanged files of its npm package.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

/// The Content Security Policy of the page, which allows only this node's files. Trusted Types stop scripts from
/// turning a string into HTML, so text from another node cannot inject markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, content type and content of each file.
static FILES: [(&str, &str, &str); 11] = [
    ("/", HTML, include_str!("page/index.html")),
    ("/page/style.css", CSS, include_str!("page/style.css")),
    ("/page/format.js", SCRIPT, include_str!("page/format.js")),
    ("/page/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/page/cluster.js", SCRIPT, include_str!("page/cluster.js")),
    ("/page/chart.js", SCRIPT, include_str!("page/chart.js")),
    ("/page/sections.js", SCRIPT, include_str!("page/sections.js")),
    ("/page/releases.js", SCRIPT, include_str!("page/releases.js")),
    ("/page/main.js", SCRIPT, include_str!("page/main.js")),
    ("/page/vendor/uPlot.min.css", CSS, include_str!("page/vendor/uPlot.min.css")),
    ("/page/vendor/uPlot.iife.min.js", SCRIPT, include_str!("page/vendor/uPlot.iife.min.js")),
];

/// Returns a route for each file of the page.
pub(super) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.iter().fold(Router::new(), |router, &(path, content_type, content)| {
        router.route(path, get(async move || respond(content_type, content)))
    })
}

fn respond(content_type: &'static str, content: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // Make browsers revalidate the files, because an upgrade changes them.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, content).into_response()
}
