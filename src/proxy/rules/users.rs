//! HTTP basic authentication (RFC 7617) for applications with the setting `users`. `limit::logins` verifies the
//! passwords.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use scrimp_model::app::{User, Users};
use scrimp_report::RuleStep;

use crate::http::own_response::OwnResponse;
use crate::http::request::{HeadEdit, Request};
use crate::limit::logins::{Credentials, LoginError};
use crate::rules::{RouteContext, Verdict, rate};

/// The header that passes the name of the authenticated user to the backend.
const USER_HEADER: &str = "x-forwarded-user";
const AUTHORIZATION: &str = "authorization";

/// Maximum length of the encoded name and password. A name has at most 64 bytes, and bcrypt reads 72 of a password.
const ENCODED_BYTES_MAX: usize = 1024;

/// Removes the user header on a path without a password, if the application has `users` elsewhere. A trusted proxy may
/// pass on a forged one from its client, and the application trusts it on all paths.
pub(super) fn remove_forged_user(route: &RouteContext<'_>, request: &mut Request) {
    if route.table.has_users && route.found.guard.users.is_none() {
        request.remove_headers(&[USER_HEADER]);
    }
}

/// Responds with status 401, unless the request has a user's valid password. The backend then gets the user's name in
/// place of the password. `earlier` is the user who was already authenticated, if this request has been routed before.
pub(super) async fn apply(
    route: &RouteContext<'_>,
    users: &Users,
    request: &mut Request,
    earlier: Option<User>,
) -> Verdict {
    let user = match earlier.filter(|user| users.as_slice().contains(user)) {
        Some(user) => user,
        None => {
            let logins = &route.client.worker.shared.logins;
            let check = logins.check(route.pool.owner, route.pool.scope(), users, request.client, credentials(request));
            // The future is boxed, so that paths without a password need no memory for it.
            match Box::pin(check).await {
                Ok(user) => user,
                Err(error) => return Verdict::Break(refusal(route, error).by_step(RuleStep::Users)),
            }
        }
    };

    let added = [(USER_HEADER, user.name.as_str().as_bytes())];
    request.edit_head(&HeadEdit { removed: &[AUTHORIZATION, USER_HEADER], added: &added, ..HeadEdit::default() });

    if let Some(rules) = &mut request.rules {
        rules.user = Some(user);
    }
    Verdict::Continue(())
}

/// Returns the name and password of a request. `None` unless it has exactly one valid `Authorization: Basic`.
fn credentials(request: &Request) -> Option<Credentials> {
    let mut values = request.header_values(AUTHORIZATION);
    let value = values.next()?;
    if values.next().is_some() {
        return None;
    }

    let (scheme, encoded) = value.split_at_checked("basic ".len())?;
    if !scheme.eq_ignore_ascii_case(b"basic ") || encoded.len() > ENCODED_BYTES_MAX {
        return None;
    }

    let decoded = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some(Credentials { name: String::from_utf8_lossy(parts.next()?).into_owned(), password: parts.next()?.to_vec() })
}

fn refusal(route: &RouteContext<'_>, error: LoginError) -> Box<OwnResponse> {
    match error {
        LoginError::Missing | LoginError::Wrong => {
            let mut response = OwnResponse::message(401, "this path needs a name and a password");
            response.headers.set("www-authenticate", format!("Basic realm=\"{}\", charset=\"UTF-8\"", route.pool.app));
            response
        }
        LoginError::Blocked(wait) => rate::too_many("too many wrong passwords from your address", wait),
        LoginError::Busy => {
            let mut response = OwnResponse::message(503, "too many passwords wait to be verified");
            response.headers.set("retry-after", "10");
            response
        }
    }
}
