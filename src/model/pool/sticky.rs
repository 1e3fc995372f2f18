//! Chooses a backend in a pool with the policy `cookie`. `balance::cookie` describes the values.

use std::net::{IpAddr, SocketAddr};

use super::Pool;
use crate::backend::Lease;
use crate::balance::Cookie;

impl Pool {
    /// Like [`Pool::pick`], but prefers the backend that `cookie` names. Also returns whether the response must set the
    /// chosen backend's cookie, so that the client stays there. An experiment of outlier detection sets none: it must not
    /// move a client for good.
    pub fn pick_with_cookie(
        &self,
        client: IpAddr,
        cookie: Option<Cookie>,
        tried: &[SocketAddr],
    ) -> Option<(Lease, bool)> {
        if self.ejection.has_experiments()
            && tried.is_empty()
            && let Some(lease) = self.pick_for_experiment(client, cookie)
        {
            return Some((lease, false));
        }
        let named = cookie.and_then(|cookie| self.backends.get(self.balancer.find_cookie(cookie)?));
        let named = named.filter(|backend| !tried.contains(&backend.address)).and_then(Lease::within_limit);
        let lease = named.or_else(|| self.pick_by_policy(client, tried))?;
        let is_new = lease.backend().cookie.is_some_and(|own| Some(own) != cookie);
        Some((lease, is_new))
    }
}
