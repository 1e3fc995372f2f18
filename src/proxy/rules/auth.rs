//! The key `auth`: forward authentication. A login server, such as oauth2-proxy or Authelia, decides about each
//! request.
//!
//! | its response | effect |
//! |---|---|
//! | 2xx | the request continues with the identity headers, and its response gets the login server's cookies |
//! | 3xx, 4xx | the client gets this response |
//! | 5xx, or none | the check is retried once on another backend; then the client gets 503 |
//!
//! Nothing is cached, so a logout takes effect immediately.

mod queue;
mod reply;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use queue::Turns;
use reply::Reply;
use scrimp_model::app::{LoginServer, is_identity_header};
use scrimp_model::name::Hostname;
use scrimp_pools::backend::Lease;
use scrimp_report::RuleStep;
use tokio::time::{Instant, timeout};

use crate::forward::attempt::{Attempt, AttemptError, AttemptResult, FailedAttempt};
use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::forward::incidents;
use crate::http::head::{Field, Host, Length, RequestHead};
use crate::http::headers::Headers;
use crate::http::names::tokens;
use crate::http::own_response::OwnResponse;
use crate::http::page::Page;
use crate::http::request::{HeadEdit, Request};
use crate::http::request_id::REQUEST_ID;
use crate::http::write::ClientInfo;
use crate::rules::{RouteContext, Verdict};

/// Timeout for one backend of the login server, from the connect to the end of its response.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of the login server's backends that are tried for one request.
const ATTEMPTS_MAX: usize = 2;

/// The only headers of the client that the login server gets.
const COPIED: [&str; 5] = ["cookie", "authorization", "accept", "user-agent", "x-requested-with"];

/// A login server's approval of one request.
pub(super) struct Login {
    server: Hostname,
    reply: Reply,
}

/// Removes the headers that identify a logged-in user, if the request's host is served by a machine on which any
/// application uses a login server (`auth`). Only a trusted proxy can send these headers, but it may pass on forged
/// ones from its client, and an application trusts them on all of its routes.
pub(super) fn remove_identity(client: &Client, request: &mut Request) {
    if !request.has_identity() {
        return;
    }

    if request.host().is_some_and(|host| client.worker.with_pools(|pools| pools.has_auth(&host))) {
        let names = request.headers().map(|(name, _)| name).filter(|name| is_identity_header(name));
        let names: Vec<String> = names.map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        request.remove_headers(&Vec::from_iter(names.iter().map(String::as_str)));
    }
}

/// Has the login server check a request, and adds the identity headers if it approves. Skips the check if `earlier`,
/// from a previous route of the request, is an approval of the same server.
pub(super) async fn apply(
    route: &RouteContext<'_>,
    server: &LoginServer,
    request: &mut Request,
    earlier: Option<Rc<Login>>,
) -> Verdict {
    let LoginServer::At(server) = server else {
        return unavailable(route, request, "the backends specify different login servers");
    };

    let login = match earlier.filter(|login| login.server == *server) {
        Some(login) => login,
        None => match ask(route, server, request).await {
            Ok(reply) if reply.status < 300 => Rc::new(Login { server: server.clone(), reply }),
            Ok(reply) => return Verdict::Break(reply.into_own_response().by_step(RuleStep::Auth)),
            Err(reason) => return unavailable(route, request, &format!("the login server {server} {reason}")),
        },
    };

    let added: Vec<(&str, &[u8])> =
        login.reply.fields().filter(|(name, _)| is_identity_header(name.as_bytes())).collect();
    if !added.is_empty() {
        request.edit_head(&HeadEdit { added: &added, ..HeadEdit::default() });
    }

    if let Some(rules) = &mut request.rules {
        rules.login = Some(login);
    }
    Verdict::Continue(())
}

/// Logs `reason`, and responds with status 503 because the login server is unavailable. `scrimp errors` lists the request,
/// but it does not count as an error of the application.
#[cold]
fn unavailable(route: &RouteContext<'_>, request: &Request, reason: &str) -> Verdict {
    let client = route.client;
    let app = &route.pool.app;

    client.log_failure(request, route.pool.owner, app, format_args!("503: {reason}"));
    client.list_unserved(request, route.pool, Page::NoLogin.status());
    Verdict::Break(OwnResponse::application_failure(Page::NoLogin, request, client.config.error_page(Some(app))))
}

/// Asks the login server whether to admit `request`, and returns its response, whose status is below 500. The error
/// message completes a sentence that starts with "the login server NAME".
async fn ask(route: &RouteContext<'_>, server: &Hostname, request: &Request) -> Result<Reply, String> {
    let client = route.client;
    let mut tried = Vec::new();
    let mut failure = None;

    for _ in 0..ATTEMPTS_MAX {
        let Some((lease, server_route)) = queue::pick(route, server, request.client, &tried).await? else { break };
        let Some(mut check) = check_request(route, server, &lease, request) else { break };

        // During a deploy with `--watch`, the proxy normally discards a failed response, to retry the request on the
        // other version (old or new) of the program. Disable that, because this loop does not make that retry.
        check.has_fallen_back = true;

        let mut reply = Reply::new(&client.account);
        let connect = client.config.timeouts.connect;
        let mut attempt = Attempt::new(client, route.others, &mut check, &lease, &tried, server_route, connect);
        let result = timeout(TIMEOUT, attempt.run(&mut reply as &mut dyn Downstream)).await;
        let connect_error = attempt.connect_error.take();
        drop(attempt);

        let error = match result {
            _ if reply.status >= 500 => AttemptError::ServerError(reply.status),
            Ok(Ok(AttemptResult::Complete)) => return Ok(reply),
            Ok(Ok(_)) if reply.is_full() => return Ok(reply),
            Ok(Ok(_)) => AttemptError::ConnectionLost,
            Ok(Err(error)) => error,
            Err(_) => AttemptError::BackendTimeout,
        };

        if !matches!(error, AttemptError::ServerError(_) | AttemptError::NotSent | AttemptError::Refused) {
            lease.record_failure(Instant::now().into());
            lease.record_error(Instant::now().into());
            if let Some(kind) = error.incident() {
                incidents::report(lease.backend(), kind, &check);
            }
        }

        tried.push(lease.backend().address);
        failure = Some(FailedAttempt { backend: Arc::clone(lease.backend()), error, connect_error });
    }

    Err(match failure {
        Some(FailedAttempt { backend, error: AttemptError::BackendTimeout, .. }) => {
            format!("has failed: {backend} did not respond within {} s", TIMEOUT.as_secs())
        }
        Some(failed) => format!("has failed: {failed}"),
        None => "has no backend that is ready and has auth-path".to_owned(),
    })
}

/// Builds the request that asks the login server whether to admit a client's request. Its `X-Forwarded-*` headers give
/// the method, host and path as the balancer has routed them: no header of the client or of a trusted proxy can change
/// them.
fn check_request(route: &RouteContext<'_>, server: &Hostname, lease: &Lease, request: &Request) -> Option<Request> {
    let host = format!("{}{}", request.host()?, request.port_suffix());
    let target = request.path()?;

    let mut fields = vec![
        Field { name: "x-forwarded-method", value: request.method()? },
        Field { name: "x-forwarded-host", value: host.as_bytes() },
        Field { name: "x-forwarded-uri", value: target.as_bytes() },
        Field { name: REQUEST_ID, value: request.id_bytes() },
    ];

    for (name, value) in request.headers() {
        if let Some(name) = COPIED.into_iter().find(|copied| name.eq_ignore_ascii_case(copied.as_bytes())) {
            fields.push(Field { name, value });
        }
    }

    let head = RequestHead {
        method: "GET",
        path: lease.backend().settings.auth_path.as_ref()?.as_str(),
        raw_query: None,
        host: Host::read(server.as_str().as_bytes())?,
        text: &[],
        fields: &fields,
        has_connection_options: false,
        length: Length::None,
        is_http11: true,
        keeps_alive: true,
        upgrade: None,
        expects_continue: false,
    };

    let peer = request.client.to_string();
    let is_tls = route.client.is_tls() || request.is_from_https;
    // Mark the peer as trusted. Otherwise `Request::new` would drop the `X-Forwarded-*` headers meant for the login
    // server.
    let info = ClientInfo { peer: &peer, address: request.client, is_trusted: true, is_tls };
    Some(Request::new(&head, &info, request.is_from_https, &route.client.account))
}

/// Adds the login server's cookies, such as a refreshed session, to a response. Also makes the response private, so
/// that no shared cache stores them. `fields` are the headers of the backend.
pub(super) fn add_cookies(login: &Login, fields: &[Field<'_>], headers: &mut Headers<'_>) {
    if login.reply.values("set-cookie").next().is_none() {
        return;
    }

    let merged = headers.replace_in(fields);
    let controls = merged.iter().filter(|field| field.name.eq_ignore_ascii_case("cache-control"));
    let is_about_sharing = |directive: &str| {
        let name = directive.split('=').next().unwrap_or_default();
        ["public", "private", "s-maxage"].iter().any(|shared| shared.eq_ignore_ascii_case(name))
    };

    let directives = controls.flat_map(|field| tokens(field.value)).filter_map(|token| str::from_utf8(token).ok());
    // Also drop `Cache-Control` directives that contain a quote. They may be fragments, because splitting at commas
    // breaks up a quoted list of header names.
    let kept = directives.filter(|directive| !is_about_sharing(directive) && !directive.contains('"'));
    let control = ["private"].into_iter().chain(kept).collect::<Vec<_>>().join(", ");
    headers.set("cache-control", control);

    // Remove the headers that CDNs obey instead of `Cache-Control` (RFC 9213), so that they cannot override `private`.
    for name in ["cdn-cache-control", "cloudflare-cdn-cache-control", "surrogate-control"] {
        headers.set(name, "");
    }

    for cookie in login.reply.values("set-cookie") {
        headers.add_bytes("set-cookie", cookie.to_vec());
    }
}
