//! Holds requests while no backend of their application can take them, for example because the only one restarts.
//!
//! A held request looks for a backend every 100 ms. While a backend refuses connections, only one of the held requests
//! tries it again every 100 ms. The other requests follow as soon as it has accepted a connection.
//!
//! If all backends have as many requests open as their limits allow (`connections`), each finished request releases one
//! queued request. Addresses take turns (`Account::wait_for_room`). The memory budget limits the length of the queue.
//! With `challenge`, requests without a visitor's cookie wait behind the others: see `challenge`.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use scrimp_pools::backend::{AppLoad, Backend, Queued, Rank};
use scrimp_pools::pool::Pool;
use tokio::time::{Instant, sleep_until};

use crate::forward::client::Client;
use crate::forward::downstream::Downstream;
use crate::forward::{challenge, fallback, route};
use crate::http::request::Request;
use crate::shared::Shared;

/// How often a request that waits for an available backend checks for one, while fewer than [`REQUESTS_PER_INTERVAL`]
/// requests are waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Requests that wait for a backend poll less often when there are many: their polling interval grows by
/// [`POLL_INTERVAL`] for each multiple of this many waiting requests.
const REQUESTS_PER_INTERVAL: usize = 2000;

/// How long a low-priority GET or HEAD (one without a visitor cookie) waits in an overloaded queue before it gets the
/// waiting page. The queue counts as overloaded from its first timeout until it is empty. At other times, the request
/// waits for the full `lb.hold` timeout.
const SECOND_RANK_WAIT: Duration = Duration::from_secs(1);

/// A request that waits for a backend. It counts in `Shared::held_requests` until this is dropped.
pub(crate) struct Hold {
    shared: Arc<Shared>,
    /// When the wait times out, and the client gets an error.
    until: Instant,
    /// When the request got low priority in the queue, because it lacks the cookie of a returning visitor. `None` at
    /// normal priority.
    second_since: Option<Instant>,
}

/// Why a request is not held any longer.
pub(crate) enum HoldEnd {
    /// A backend may be able to take the request, or the application has gone into maintenance. Or the backends have
    /// become full, and the next wait will join their queue.
    TryAgain,
    TimedOut,
    /// The queue is overloaded or memory is short, and the request lacks the cookie that identifies a returning
    /// visitor. It gets a waiting page and that cookie.
    Challenged,
    ClientGone,
}

impl Hold {
    /// Starts a request's wait for an available backend. The wait may last as long as the setting `lb.hold`, but at
    /// most until `deadline`. Returns `None` if `lb.hold` is 0.
    pub(crate) fn begin(client: &Client, request: &mut Request, deadline: Option<Instant>) -> Option<Self> {
        if client.config.hold.is_zero() {
            return None;
        }

        request.shrink();
        let shared = Arc::clone(&client.worker.shared);
        shared.held_requests.fetch_add(1, Ordering::Relaxed);

        let now = Instant::now();
        request.waits_since.get_or_insert(now);
        let until = now + client.config.hold;
        Some(Self { shared, until: deadline.map_or(until, |deadline| deadline.min(until)), second_since: None })
    }

    /// Waits until a backend may be able to take the request, the wait times out, or the client disconnects.
    /// `is_search` says that some backends are of no use to the request, because they lack its file.
    pub(crate) async fn wait<F: Downstream>(
        &mut self,
        client: &Client,
        request: &mut Request,
        downstream: &mut F,
        is_search: bool,
    ) -> HoldEnd {
        let limited_app = route::current_pool(client, request).and_then(|pool| {
            // Lower the rank of a request without a visitor cookie only if the backends are overloaded. A request that
            // merely waits for a restart keeps its normal rank.
            let has_rank = pool.are_backends_full() || request.visitor_cookie.is_some();
            if has_rank && challenge::rank(client, request, &pool) == Rank::Second {
                self.second_since.get_or_insert_with(Instant::now);
            }
            queue_to_join(&pool, is_search).cloned()
        });
        let rank = if self.second_since.is_some() { Rank::Second } else { Rank::First };

        let wait_for_room = || async {
            match &limited_app {
                Some(app) => client.account.wait_for_room(app, rank).await,
                None => pending().await,
            }
        };
        let mut freed = pin!(wait_for_room());
        let queued = limited_app.as_ref().map(|app| app.count_queued());

        while Instant::now() < self.until {
            // Sleep until a connection is freed, the interval has passed, or the client disconnects.
            let held = self.shared.held_requests.load(Ordering::Relaxed);
            let interval = POLL_INTERVAL * u32::try_from(held / REQUESTS_PER_INTERVAL + 1).unwrap_or(u32::MAX);
            let mut sleep = pin!(sleep_until(self.until.min(Instant::now() + interval)));

            let is_gone = poll_fn(|cx| {
                let gone = match downstream.is_body_done() {
                    true => downstream.poll_client_gone(cx),
                    false => downstream.poll_client_reset(cx),
                };
                if gone.is_ready() {
                    return Poll::Ready(true);
                }

                if freed.as_mut().poll(cx).is_ready() {
                    freed.set(wait_for_room());
                    return Poll::Ready(false);
                }
                sleep.as_mut().poll(cx).map(|()| false)
            });
            if is_gone.await {
                return HoldEnd::ClientGone;
            }

            let now = Instant::now().into();
            let Some(pool) = route::current_pool(client, request) else { continue };
            let may_take = |backend: &Arc<Backend>| backend.has_room() && backend.load.may_connect(now);
            let may_use_old_program = pool.ejection.old_programs().any(may_take) && fallback::may_divert(request);
            let has_backend = || may_use_old_program || pool.all_backends().any(may_take);
            let is_behind =
                rank == Rank::Second && limited_app.as_ref().is_some_and(|app| app.next_rank() == Rank::First);
            if pool.is_in_maintenance() || (!is_behind && has_backend()) {
                return HoldEnd::TryAgain;
            }

            // A request that only polls would starve, because each freed connection goes to a request in the queue.
            let must_join_queue = limited_app.is_none() && pool.are_backends_full() && pool.limited_app(&[]).is_some();
            if must_join_queue {
                return HoldEnd::TryAgain;
            }

            if let Some(since) = self.second_since
                && pool.are_backends_full()
                && let Some(end) = shed_second_rank(client, request, since, queued.as_ref())
            {
                return end;
            }
        }

        let is_full = route::current_pool(client, request).is_some_and(|pool| pool.are_backends_full());
        if is_full && let Some(queued) = queued {
            queued.time_out();
            if rank == Rank::Second && request.is_get_or_head() {
                return HoldEnd::Challenged;
            }
        }
        HoldEnd::TimedOut
    }
}

/// Returns the application in whose queue a request waits for a free connection, or `None` if it only polls.
///
/// The search for a file may wait for one full backend while others have room. In the queue, it would consume the
/// wake-ups of requests that those others can take, and [`challenge::must_wait`] would hold new visitors back.
fn queue_to_join(pool: &Pool, is_search: bool) -> Option<&Arc<AppLoad>> {
    if is_search && !pool.are_backends_full() {
        return None;
    }
    pool.limited_app(&[])
}

/// Decides whether a low-priority request (one without a visitor cookie) leaves the queue early, because memory is
/// short or the queue is overloaded. `since` is when it got that priority. Returns `None` if it keeps waiting.
fn shed_second_rank(client: &Client, request: &Request, since: Instant, queued: Option<&Queued>) -> Option<HoldEnd> {
    let is_crowded = client.account.is_budget_crowded();
    let is_late = Instant::now() >= since + SECOND_RANK_WAIT && queued.is_some_and(Queued::is_overloaded);

    // Only GET and HEAD get the waiting page, because reloading it would lose the data of a form.
    match request.is_get_or_head() {
        true if is_crowded || is_late => Some(HoldEnd::Challenged),
        false if is_crowded => Some(HoldEnd::TimedOut),
        _ => None,
    }
}

/// Counts a request that got no backend in its application's number of rejected requests, but only if all backends are
/// at their connection limit.
pub(super) fn record_if_full(client: &Client, request: &Request) {
    let pool = route::current_pool(client, request).filter(|pool| pool.are_backends_full());
    if let Some(app) = pool.as_ref().and_then(|pool| pool.limited_app(&[])) {
        app.record_turned_away(Instant::now().into());
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.shared.held_requests.fetch_sub(1, Ordering::Relaxed);
    }
}
