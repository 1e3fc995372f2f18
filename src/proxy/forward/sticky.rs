//! Sticky sessions with the policy `cookie`: reads the client's cookie, and sets the cookie of the backend that
//! responds.
//!
//! A response sets the cookie only if the request had none, or that of another machine. The response to an upgrade sets
//! none. After a change of the cluster key, each client gets a new cookie, by its address.

use std::net::SocketAddr;

use scrimp_model::section::Section;
use scrimp_pools::backend::{Backend, Lease};
use scrimp_pools::balance::Cookie;
use scrimp_pools::pool::Pool;

use crate::forward::fallback;
use crate::http::request::Request;

/// Picks a backend that is not in `tried`, if possible the one in the request's sticky-session cookie. Returns `None`
/// if no backend can take the request.
///
/// Records in `request` whether the response must set a cookie, because the request's head may be freed before the
/// response arrives. Also records whether a first attempt takes part in an A/B test of the outlier detection.
#[inline(never)]
pub(super) fn pick(pool: &Pool, request: &mut Request, tried: &[SocketAddr]) -> Option<Lease> {
    let cookie = request.header_values("cookie").find_map(|header| Cookie::find(header, &pool.app));
    let may_join_split = tried.is_empty() && pool.ejection.has_splits();
    let section = if may_join_split { section_of(request) } else { None };
    let may_divert = tried.is_empty() && fallback::may_divert(request);

    let choice = pool.pick_for_request(request.client, cookie, section.as_ref(), may_divert, tried)?;
    request.needs_cookie = choice.sets_cookie;
    request.split = choice.split.map(Box::new);
    Some(choice.lease)
}

/// Returns the section of the site that a request belongs to. `None` if its head was freed.
fn section_of(request: &Request) -> Option<Section> {
    let method = str::from_utf8(request.method()?).ok()?;
    Some(Section::of(method, &request.path()?))
}

/// Returns the `Set-Cookie` value that pins a client to `backend` for the browser's session. `None` if the backend has
/// no cookie.
pub(super) fn set_cookie(backend: &Backend, is_https: bool) -> Option<String> {
    let name = Cookie::name(&backend.app);
    let secure = if is_https { "; Secure" } else { "" };
    Some(format!("{name}={}; Path=/; HttpOnly; SameSite=Lax{secure}", backend.cookie?))
}
