//! The life of an HTTP request, for both HTTP versions. [`run_phases`] is the place to start reading.
//!
//! 1. **Parse.** `server/http1.rs` or `server/http2.rs` parses the head, and calls [`run_phases`]. If the head is
//!    malformed, it calls [`refuse`] instead.
//! 2. **Route.** [`route::find`] looks up the application's pool of backends by listen port, host and path.
//! 3. **Apply the balancer's rules.** [`rules::on_request`] may respond itself, for example with a redirect to HTTPS.
//! 4. **Write the head.** [`Request::new`] writes the head that backends get.
//! 5. **Receive the body.** [`upload::receive`] buffers it, so that a slow client occupies no backend.
//! 6. **Get a response.** [`retry::until_response`] tries one backend after another, and relays the response to the
//!    client. If the application has a cache, [`cached::respond`] looks there first.
//! 7. **Finish the proxy's own response.** If a rule or a failure has produced the response,
//!    [`finish_own_response`] applies the response rules to it. The server then sends it.
//! 8. **Log.** [`log_outcome`] completes the request's line in the request log.
//!
//! Phases 1 to 4 never wait. They borrow the parsed head from the server's input, so nothing is copied for them. Later
//! phases use the [`Request`] that phase 4 has written, and a [`Downstream`](downstream::Downstream) that supplies the
//! rest of the body and receives the response.
//!
//! The application's rules ([`rules::on_route`]) run before the body is buffered, and again before each attempt. So a
//! rejected client fills no temporary file, and a request that is routed again must pass its new application's rules.
//!
//! These modules make up phase 6:
//!
//! | module | job |
//! |---|---|
//! | `retry`, `sticky` | choose a backend, and decide whether to try another one |
//! | `queue`, `challenge` | hold a request while no backend can take it |
//! | `attempt` | gets a connection to one backend |
//! | `http1`, `http2` | send the request and relay the response, in the backend's HTTP version |
//! | `request_body`, `interim`, `progress` | request bodies, 1xx responses and timeouts, for both HTTP versions |
//! | `filter`, `compress`, `bandwidth` | change or throttle a body on its way |
//! | `backlog` | buffers the response for a slow client |
//! | `stream` | closes endless responses during a drain |
//! | `fallback` | retries on the other program during a watched deploy |
//! | `cached` | serves and fills the cache |
//! | `incidents`, `error_list` | report failures to the judge and to `scrimp errors` |

pub(crate) mod attempt;
mod backlog;
mod bandwidth;
pub(crate) mod cached;
mod challenge;
pub(crate) mod client;
mod compress;
pub(crate) mod downstream;
mod error_list;
mod fallback;
pub(crate) mod filter;
mod http1;
pub(crate) mod http2;
pub(crate) mod incidents;
mod interim;
mod progress;
mod queue;
mod request_body;
mod retry;
pub(crate) mod route;
mod sticky;
mod stream;
mod upload;

use std::future::poll_fn;
use std::net::IpAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::rc::Rc;

use scrimp_model::name::PathPrefix;
use scrimp_pools::backend::Lease;
use scrimp_pools::pool::Pool;
use scrimp_report::RuleStep;

use crate::forward::attempt::{AttemptError, OtherRequests};
use crate::forward::client::Client;
use crate::forward::downstream::Server;
use crate::forward::route::Target;
use crate::http::head::RequestHead;
use crate::http::headers::Header;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::Request;
use crate::http::request_id::REQUEST_ID;
use crate::limit::fair_queue::Work;
use crate::limit::scheduler;
use crate::log::requests::{Entry, RuleOutcome};
use crate::rules::{self, AppRules, RequestContext, ResponseContext, Verdict};
use crate::upstream::http1_pool::Upstream;

/// How a request ended.
pub(super) enum Outcome {
    /// The client has the whole response.
    Complete,
    /// The proxy has produced its own response, which the server must send. It is already logged and counted.
    OwnResponse(Box<OwnResponse>),
    /// The response began, but is incomplete. The server must signal that, so that the client does not take it for
    /// complete.
    Interrupted(AttemptError),
    /// The client disconnected before a response began.
    ClientGone,
    /// Nothing was sent, because this client has too many requests in progress. It may send the request again.
    Refused,
    /// The backend has switched to another protocol, and the client has received its 101 response.
    Upgraded(Box<Upgrade>),
}

/// A connection on which a backend has switched to another protocol, such as WebSocket.
pub(super) struct Upgrade {
    pub(super) backend: Upstream,
    pub(super) lease: Lease,
    pub(super) is_websocket: bool,
    /// The address of the original client.
    pub(super) client: IpAddr,
    /// The path of the request, without the query.
    pub(super) path: Option<Box<str>>,
    /// The request's entry in the request log. Dropping it writes the line, so keep it until the connection closes.
    pub(super) log_entry: Option<Box<Entry>>,
}

/// The asynchronous phases of handling a request (5 to 8, from receiving its body to logging), as an async closure. The
/// HTTP server calls it with itself and, for HTTP/2, the connection's other requests.
pub(super) trait LaterPhases<S>: AsyncFnOnce(&mut S, Option<OtherRequests<'_>>) -> Outcome {}

impl<S, F: AsyncFnOnce(&mut S, Option<OtherRequests<'_>>) -> Outcome> LaterPhases<S> for F {}

/// Maximum number of scrimp balancers that may have forwarded a request already. A cluster in front of another cluster
/// adds one. A higher count is treated as a forwarding loop.
const HOPS_MAX: usize = 7;

/// A request for this path panics, so that a test can check the consequences.
#[cfg(test)]
pub(super) const PANIC_PATH: &str = "/a-defect";

/// Runs the phases of a request whose head a server has parsed. The module's documentation lists them.
///
/// Phases 2 to 4 borrow `head` and run immediately. Phases 5 to 8 are returned as a closure, so that the server can
/// free its input buffer before the request waits for anything.
pub(super) fn run_phases<S: Server>(
    client: &Rc<Client>,
    mut head: RequestHead<'_, '_>,
) -> impl LaterPhases<S> + use<S> {
    // 2. Route.
    let target = Target::read(client, &mut head);
    let route = route::find(client, &target.host, &target.path, target.is_from_https);

    // From here on, the site pays for the connection and for the worker's time. An HTTP/2 request need not yield for
    // that, because its later phases run in a new task.
    let owner = route.as_ref().ok().map(|route| route.pool.owner);
    client.account.usage().set_owner(owner.unwrap_or_default());
    let must_yield = scheduler::assign(Work::of(owner)) && !S::IS_MULTIPLEXED;

    // 3. Apply the balancer's rules.
    let pool = route.as_ref().map(|route| &*route.pool);
    let verdict = rules::on_request(&RequestContext { client, head: &head, target: &target, pool });

    // 4. Write the request head for the backend. Do so even if a rule has already produced the response, because the
    //    request id and the log line depend on it.
    let mut request = Request::new(&head, &client.info(target.client), target.is_from_https, &client.account);
    request.keep_path(target.path);
    begin_recording(client, &head, &verdict, &mut request);
    if S::IS_MULTIPLEXED {
        request.shrink();
    }

    let has_cache = pool.is_ok_and(Pool::has_cache);
    let client = Rc::clone(client);
    let mut route = route.ok();

    async move |server: &mut S, others: Option<OtherRequests<'_>>| {
        let panic_log = PanicLog { client: &client, request: &mut request };
        let client = panic_log.client;
        let request = &mut *panic_log.request;
        #[cfg(test)]
        assert!(request.path().as_deref() != Some(PANIC_PATH), "a test wants this panic");

        // Simple monitors half-close after their request. Serving a file to a client that has really left costs little,
        // because the first write to it causes a reset.
        if route.as_ref().is_some_and(|route| route.pool.settings.serves_files) {
            server.allow_half_close();
        }

        // This is a labeled block and not a separate `async fn`, because a nested future would add to the cost of every
        // request.
        let forwarded = 'forward: {
            if client.account.usage().is_provisional()
                && let Break(outcome) = Box::pin(admit_above_limit(client, server, &verdict)).await
            {
                break 'forward Ok(outcome);
            }

            // 5. Receive the body. Begin to read it even if a rule has already produced the response, so that the
            //    connection can be kept alive.
            let has_body = !server.is_body_done();
            if has_body {
                request.is_streamed = verdict.is_continue()
                    && route.as_ref().is_some_and(|route| upload::is_stream(&route.pool, request));
                if let Err(error) = server.begin_body(request).await {
                    break 'forward body_failure(error);
                }
            }

            // Buffer no more of a request that will not reach a backend.
            if let Break(response) = verdict {
                break 'forward Ok(Outcome::OwnResponse(response));
            }
            if request.hops() > HOPS_MAX {
                client.log_page(request, Page::Loop, None);
                break 'forward Err(Page::Loop);
            }

            // Buffering the body can take so long that the route becomes outdated. So `route` is consumed here, and
            // looked up again before a backend is chosen. The future is boxed, so that requests without a body need no
            // memory for it.
            if has_body && !request.is_streamed {
                if !server.is_body_done()
                    && let Break(result) =
                        Box::pin(upload::receive(client, others, server, request, route.take())).await
                {
                    break 'forward result;
                }
                request.finish_body();
            }

            // Wait for the site's turn only after the body has left the read buffer. Otherwise a burst of uploads would
            // hold hundreds of read buffers in the queue, and the allocator cannot reuse their pages for other sizes.
            if must_yield {
                tokio::task::yield_now().await;
            }

            // 6. Get a response. Discard the route if the pools have changed while the request waited for its body.
            let route = route.filter(|route| route.changes_seen == client.worker.changes.notifications());
            if has_cache {
                break 'forward Box::pin(cached::respond(client, others, server, request, route)).await;
            }
            retry::until_response(client, others, server, request, route).await
        };

        // 7. Finish the proxy's own response. A backend's response has already been relayed in phase 6.
        let mut outcome = forwarded.unwrap_or_else(|page| Outcome::OwnResponse(page_response(client, request, page)));
        if let Outcome::OwnResponse(response) = &mut outcome {
            finish_own_response(client, request, response);
        }

        // 8. Log.
        log_outcome(request, &mut outcome);
        outcome
    }
}

/// Waits until a request on a connection above the limit may go on. Breaks if the client is refused, or leaves
/// meanwhile.
async fn admit_above_limit<S: Server>(client: &Client, server: &mut S, verdict: &Verdict) -> ControlFlow<Outcome> {
    // A response of the balancer's own rules needs no backend, so HTTP/1 sends it from the provisional slot and closes
    // the connection. If the ready path had to wait, one slow site would take the other sites out of rotation.
    let responds_at_once = verdict.is_break() && !S::IS_MULTIPLEXED;
    if responds_at_once {
        return Continue(());
    }

    let is_body_done = server.is_body_done();
    let client_gone =
        poll_fn(|cx| if is_body_done { server.poll_client_gone(cx) } else { server.poll_client_reset(cx) });

    tokio::select! {
        biased;
        is_confirmed = client.worker.confirm_slot(client.account.usage()) => {
            if is_confirmed { Continue(()) } else { Break(Outcome::Refused) }
        }
        () = client_gone => Break(Outcome::ClientGone),
    }
}

/// Returns the error response for a request whose head cannot be parsed. Set `is_head` if its method seems to be HEAD.
pub(super) fn refuse(client: &Client, page: Page, is_head: bool) -> Box<OwnResponse> {
    let mut response = OwnResponse::page(page);
    apply_response_rules(client, None, is_head, &mut response);
    response
}

/// Counts a request and begins its line in the request log. Skips requests that a rule has marked as unrecorded, such
/// as those for the ready path.
#[inline]
fn begin_recording(client: &Client, head: &RequestHead<'_, '_>, verdict: &Verdict, request: &mut Request) {
    if matches!(verdict, Break(response) if response.is_unrecorded) {
        return;
    }

    client.count_request();
    if let Some(config) = &client.worker.shared.config.load().request_log {
        request.begin_log(head, config, &client.worker.request_lines);
    }
}

/// Records the outcome in the request's log entry. The line is written later, when the entry is dropped.
#[inline]
fn log_outcome(request: &mut Request, outcome: &mut Outcome) {
    match outcome {
        Outcome::Complete => request.log(Entry::complete),
        Outcome::OwnResponse(response) => request.log(|entry| entry.set_page(response.status, response.body.len())),
        Outcome::Upgraded(upgrade) => upgrade.log_entry = request.take_log_entry(),
        Outcome::Interrupted(_) | Outcome::ClientGone | Outcome::Refused => {}
    }
}

/// Converts an error in receiving a request's body into an error page, or into `ClientGone` if no page can be sent.
fn body_failure(error: AttemptError) -> Result<Outcome, Page> {
    match error {
        AttemptError::InvalidRequestBody(reason) => Err(Page::BadRequest(reason)),
        AttemptError::ClientTimeout => Err(Page::RequestTimeout),
        AttemptError::OverMaxBody => Err(Page::OverMaxBody),
        _ => Ok(Outcome::ClientGone),
    }
}

/// Builds the response for an error page. If the application has failed, uses its custom error page if one is
/// configured.
fn page_response(client: &Client, request: &Request, page: Page) -> Box<OwnResponse> {
    if !page.is_application_failure() {
        return OwnResponse::page(page);
    }

    let pool = route::current_pool(client, request);
    OwnResponse::application_failure(page, request, client.config.error_page(pool.as_ref().map(|pool| &pool.app)))
}

/// Completes a response that the proxy itself has produced: adds the request id and applies the response rules. If one
/// of the application's rules has produced the response, records that rule in the request log. Lists an
/// error, so that its id can be found.
fn finish_own_response(client: &Client, request: &mut Request, response: &mut OwnResponse) {
    response.headers.set(REQUEST_ID, request.id().to_owned());

    let pool = if response.is_unrecorded { None } else { route::current_pool(client, request) };
    if response.status >= 400 && !response.is_unrecorded {
        client.list_rejected(request, pool.as_deref(), response.status);
    }

    // If a balancer-wide rule, such as the redirect to HTTPS, has produced the response, the application's rules have
    // not been looked up yet, so do that now.
    let rules = match request.rules.take() {
        Some(rules) => Some(rules.without_backend()),
        None => pool.as_ref().and_then(|pool| AppRules::find(pool, request)),
    };

    if let Some(step) = response.step {
        let app = pool.map(|pool| pool.app.clone());
        let rule = rules.as_ref().map_or_else(PathPrefix::root, |rules| rules.values().path.clone());
        request.log(|entry| entry.set_rule(RuleOutcome { step, app, rule }));
    }

    // Skip the application's headers for a response of the login server. Its `Cache-Control` would let browsers cache
    // the redirect to the login page.
    let rules = if response.step == Some(RuleStep::Auth) { None } else { rules };
    apply_response_rules(client, rules.as_ref(), request.is_head, response);
}

/// Applies the response rules to one of the proxy's own responses, and counts it.
fn apply_response_rules(client: &Client, rules: Option<&AppRules>, is_head: bool, response: &mut OwnResponse) {
    let context = ResponseContext { client, rules, status: response.status, fields: &[] };
    let mut headers = rules::on_response(&context);

    // A redirect keeps its target. A rule's `Location` is for `respond` and for the application's responses.
    if response.headers.has("location") {
        headers.remove("location");
    }

    for header in headers.as_slice() {
        // An empty value removes a header. `Date` is removed too, because the server adds its own.
        if header.value.is_empty() || header.name.eq_ignore_ascii_case("date") {
            response.headers.remove(&header.name);
        } else {
            let name = header.name.to_string().into();
            response.headers.push(Header { name, value: header.value.to_vec().into(), replaces: header.replaces });
        }
    }

    if let Some(step) = response.step {
        client.worker.shared.counters.rule_responses[step as usize].inc();
    }

    response.omits_body = is_head;
    if !response.is_unrecorded {
        client.count_response(response.status);
    }
    if let Some(page) = response.page {
        client.worker.count(page);
    }
}

/// A drop guard that logs the request if its task panics. The panic's own message has the source line, but not the
/// request.
struct PanicLog<'a> {
    client: &'a Client,
    request: &'a mut Request,
}

impl Drop for PanicLog<'_> {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(pool) = route::current_pool(self.client, self.request)
        {
            self.client.log_failure(self.request, pool.owner, &pool.app, "the proxy panicked: this is a bug in scrimp");
        }
    }
}
