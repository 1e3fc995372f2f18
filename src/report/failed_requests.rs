//! The last failed requests of a balancer, for `scrimp errors` and the status page. This module does no I/O.
//!
//! One client or application cannot push the requests of the others out of a list.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use parking_lot::Mutex;
use scrimp_model::name::{AppName, NodeName};
use scrimp_model::share::{Owner, Shares};
use scrimp_pools::backend::ClientBucket;
use scrimp_sys::time::Time;
use serde::{Deserialize, Serialize};

/// The status recorded for a request that its client has aborted, as in nginx's log.
pub const ABANDONED: u16 = 499;

/// The outcome of a failed or slow request, as its client saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestOutcome {
    /// The client got a status of 500 or more, or gave up after 2 s.
    #[default]
    Failed,
    /// The response began, but the client did not get all of it.
    Incomplete,
    /// A later attempt got a good response, usually from another backend.
    SavedByRetry,
    /// The request failed on the new program during a deploy with `--watch`, and its retry on the old program
    /// succeeded.
    SavedByOldProgram,
    /// The response had no server error, but began after 1 s or more.
    Slow,
    /// The balancer itself responded with an error although no backend had failed, as for an unknown host or by a rule.
    Rejected,
}

/// A request that was slow or failed, for its client or only at one backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRequest {
    /// When the request failed.
    pub at: Time,
    /// The name of the application to which the request was routed.
    pub app: AppName,
    /// The HTTP method of the request.
    pub method: String,
    /// The request's host, without the port.
    pub host: String,
    /// The request's path, without the query, and truncated to 100 characters.
    pub path: String,
    /// The status of the backend or of the balancer, or [`ABANDONED`].
    pub status: u16,
    /// The node of the last backend at which the request failed, if there was one.
    pub backend: Option<NodeName>,
    /// How long the request waited for a backend and its response, in milliseconds.
    pub duration_ms: u64,
    /// Whether the client saw the failure, a retry hid it, or the request was only slow.
    #[serde(default)]
    pub outcome: RequestOutcome,
    /// The value of `X-Request-Id`.
    pub id: String,
}

/// The last `KEPT` failed requests. When the list is full, the owner with the most entries loses one, taken from its
/// client with the most entries. So no key, site or client can evict all others.
#[derive(Debug, Default)]
pub struct FailedRequests<const KEPT: usize = 100>(Mutex<Table>);

/// The requests of one client with their sequence numbers, the oldest first. Never empty.
type OfClient = VecDeque<(u64, FailedRequest)>;

#[derive(Debug, Default)]
struct Table {
    owners: BTreeMap<Owner, OfOwner>,
    shares: Shares,
    /// The number of requests that were ever added.
    added: u64,
}

/// The requests of one owner. Never empty.
#[derive(Debug, Default)]
struct OfOwner {
    clients: BTreeMap<ClientBucket, OfClient>,
    /// The clients by their number of requests, and then by the age of their oldest. The last one loses next. With this
    /// index, a flood of requests causes no search through all clients.
    ranking: BTreeSet<(usize, Reverse<u64>, ClientBucket)>,
}

impl<const KEPT: usize> FailedRequests<KEPT> {
    /// Adds a request of `client` for a site of `owner`.
    pub fn add(&self, owner: Owner, client: IpAddr, request: FailedRequest) {
        let mut table = self.0.lock();
        table.added += 1;
        let number = table.added;

        table.shares.add(owner, 1);
        let of_owner = table.owners.entry(owner).or_default();
        of_owner.change(ClientBucket::of(client), |requests| requests.push_back((number, request)));

        if number > KEPT as u64 {
            table.make_room();
        }
    }

    /// Returns the requests, the oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<FailedRequest> {
        let mut numbered: Vec<_> =
            self.0.lock().owners.values().flat_map(|owner| owner.clients.values()).flatten().cloned().collect();
        numbered.sort_by_key(|(number, _)| *number);
        numbered.into_iter().map(|(_, request)| request).collect()
    }
}

impl Table {
    /// Evicts one request of the largest owner: the oldest one of its client with the most requests. In a tie, the
    /// client with the oldest request is chosen.
    fn make_room(&mut self) {
        let Some(owner) = self.shares.largest() else { return };
        let Some(of_owner) = self.owners.get_mut(&owner) else { return };
        let Some(&(.., client)) = of_owner.ranking.last() else { return };

        of_owner.change(client, |requests| drop(requests.pop_front()));
        self.shares.subtract(owner, 1);
        if of_owner.clients.is_empty() {
            self.owners.remove(&owner);
        }
    }
}

impl OfOwner {
    /// Applies `change` to the requests of `client`, and updates the ranking.
    fn change(&mut self, client: ClientBucket, change: impl FnOnce(&mut OfClient)) {
        let rank = |requests: &OfClient| Some((requests.len(), Reverse(requests.front()?.0), client));
        let requests = self.clients.entry(client).or_default();
        if let Some(old) = rank(requests) {
            self.ranking.remove(&old);
        }

        change(requests);
        self.ranking.extend(rank(requests));
        if requests.is_empty() {
            self.clients.remove(&client);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use scrimp_model::share::KeyOwner;

    use super::*;

    /// Adds a request for `app`. The first word of that name stands for its key.
    fn add(all: &FailedRequests, app: &str, client: u8, id: &str) {
        let [method, host, path, id] = ["GET", "a.example", "/", id].map(str::to_owned);
        let request = FailedRequest {
            at: SystemTime::now().into(),
            app: app.parse().unwrap(),
            method,
            host,
            path,
            status: 500,
            backend: None,
            duration_ms: 1,
            outcome: RequestOutcome::Failed,
            id,
        };
        let key = KeyOwner::named(app.split('-').next().unwrap());
        all.add(key.site(&request.app), [10, 0, 0, client].into(), request);
    }

    #[test]
    fn neither_a_client_nor_a_key_pushes_out_the_others() {
        let all = FailedRequests::default();
        add(&all, "shop", 1, "customer");
        for _ in 0..1000 {
            add(&all, "shop", 2, "crawler");
        }
        for number in 0..1000 {
            add(&all, &format!("blog-{number}"), (number % 250) as u8, &number.to_string());
        }

        let ids: Vec<String> = all.list().into_iter().map(|request| request.id).collect();
        assert_eq!((ids.len(), ids[0].as_str(), ids[99].as_str()), (100, "customer", "999"));
        assert_eq!(ids.iter().filter(|id| *id == "crawler").count(), 49);
    }
}
