//! Sticky sessions with the policy `cookie`: reads the client's cookie, and sets the one of the backend that answers.

use std::net::SocketAddr;

use scrimp_model::backend::{Backend, Lease, Section};
use scrimp_model::balance::Cookie;
use scrimp_model::pool::Pool;

use crate::http::request::Request;

/// Picks a backend that is not in `tried`, if possible the one that the request's cookie names. Records in `request`
/// whether the response needs a cookie, because the head may be freed before it arrives. A first attempt can take part
/// in a split.
#[inline(never)]
pub(super) fn pick(pool: &Pool, request: &mut Request, tried: &[SocketAddr]) -> Option<Lease> {
    let cookie = request.header_values("cookie").find_map(|header| Cookie::find(header, &pool.app));
    let section = || Some(Section::of(str::from_utf8(request.method()?).ok()?, &request.path()?));
    let section = (tried.is_empty() && pool.ejection.has_splits()).then(section).flatten();
    let choice = pool.pick_for_request(request.client, cookie, section.as_ref(), tried)?;
    request.needs_cookie = choice.sets_cookie;
    request.split = choice.split.map(Box::new);
    Some(choice.lease)
}

/// Returns the value of a `Set-Cookie` that names `backend`. The cookie ends with the browser's session.
pub(super) fn set_cookie(backend: &Backend, is_https: bool) -> Option<String> {
    let (name, secure) = (Cookie::name(&backend.app), if is_https { "; Secure" } else { "" });
    Some(format!("{name}={}; Path=/; HttpOnly; SameSite=Lax{secure}", backend.cookie?))
}
