//! Rate limiting (the settings `rate` and `burst`): rejects a client that sends too many requests. No request is
//! delayed.

use std::time::{Duration, Instant};

use scrimp_model::app::RateLimit;
use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::request::Request;
use crate::rules::{RouteContext, Verdict};

/// Responds with status 429 if the client has exceeded the rate limit. A request counts once, however often it is
/// routed.
pub(super) fn apply(route: &RouteContext<'_>, request: &mut Request, limit: &RateLimit) -> Verdict {
    if request.is_rate_counted {
        return Verdict::Continue(());
    }
    request.is_rate_counted = true;

    let rates = &route.client.worker.shared.rates;
    match rates.take(route.pool.owner, route.pool.scope(), limit, request.client, Instant::now()) {
        Ok(()) => Verdict::Continue(()),
        Err(wait) => Verdict::Break(too_many("too many requests from your address", wait).by_step(RuleStep::Rate)),
    }
}

/// Returns a 429 response whose `Retry-After` is `wait`, rounded up to whole seconds.
pub(super) fn too_many(message: &str, wait: Duration) -> Box<OwnResponse> {
    let mut response = OwnResponse::message(429, message);
    response.headers.set("retry-after", wait.as_nanos().div_ceil(1_000_000_000).to_string());
    response
}
