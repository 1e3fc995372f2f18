//! Makes the calls to DNS and cloud providers that the failover logic requests. Each runs in its own task, so a slow
//! one delays no other.

use std::collections::{BTreeMap, HashMap};
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;

use scrimp_model::name::NodeName;
use scrimp_provider::dns::{Dns, DnsSettings, RecordSet};
use scrimp_provider::floating::{FloatingIp, FloatingSettings};
use scrimp_provider::{ErrorKind, ProviderError};
use scrimp_sys::address::local_addresses;
use tokio::task::{AbortHandle, Id, JoinSet};

use crate::Settings;
use crate::core::{Call, Reply, Request, Target};

/// The result of a provider call: the reply, and for a read of a record set its TTL in seconds, if known.
type Outcome = Result<(Reply, Option<u32>), ProviderError>;

/// The API clients of the DNS and cloud providers, and the calls in progress. The failover logic (`Core`) limits the
/// number of calls.
#[derive(Default)]
pub(super) struct Calls {
    dns: Option<(DnsSettings, Arc<Dns>)>,
    floating: Vec<(FloatingSettings, Arc<FloatingIp>)>,
    tasks: JoinSet<Outcome>,
    open: HashMap<Id, (Call, AbortHandle)>,
    /// The TTLs in seconds that the last reads of A and AAAA records have found.
    pub(super) ttls: BTreeMap<RecordSet, u32>,
}

impl Calls {
    /// Applies new settings. Replaces each provider's API client whose settings have changed. The other clients keep
    /// their cached lookups.
    ///
    /// Reads in progress are aborted, because the failover logic repeats them. Writes continue, so that no `exec:`
    /// program is killed in the middle of a change. A test of write access is aborted if its client is replaced,
    /// because its result says nothing about the new client.
    pub(super) fn configure(&mut self, settings: &Settings, node: &NodeName) {
        self.abort(Request::is_read);
        self.ttls.retain(|set, _| settings.dns.iter().flat_map(|dns| &dns.names).any(|name| name == set.host()));

        let dns = settings.dns.as_ref().map(|dns| &dns.provider);
        if self.dns.as_ref().map(|(old, _)| old) != dns {
            self.abort(|request| matches!(request, Request::CheckDns(..)));
            self.dns = dns.map(|new| (new.clone(), Arc::new(Dns::new(new.clone()))));
        }

        if self.floating.iter().map(|(old, _)| old).ne(&settings.floating) {
            self.abort(|request| matches!(request, Request::CheckFloating(_)));
            let client = |new: &FloatingSettings| (new.clone(), Arc::new(FloatingIp::new(new.clone(), node.clone())));
            self.floating = settings.floating.iter().map(client).collect();
        }
    }

    /// Aborts the calls in progress whose request matches `should_abort`.
    fn abort(&mut self, should_abort: fn(&Request) -> bool) {
        for (_, (_, task)) in self.open.extract_if(|_, (call, _)| should_abort(&call.request)) {
            task.abort();
        }
    }

    pub(super) fn has_conditional_writes(&self) -> bool {
        self.dns.as_ref().is_some_and(|(_, dns)| dns.has_conditional_writes())
    }

    /// Starts a call. `public` are the public addresses of this balancer.
    pub(super) fn start(&mut self, call: Call, public: &[IpAddr]) {
        // If an identical test of write access is still running, use its result instead of starting another. Two
        // concurrent tests would remove the values that each other has written.
        let mut checks = self.open.values_mut().filter(|(open, _)| open.request.is_check());
        let identical = checks.find(|(open, _)| open.target == call.target && open.request == call.request);
        if let Some((open, _)) = identical {
            open.id = call.id;
            return;
        }

        let dns = self.dns.as_ref().map(|(_, client)| Arc::clone(client));
        let floating = self.floating.iter().find(|(settings, _)| call.target == Target::Floating(settings.address));
        let floating = floating.map(|(_, client)| Arc::clone(client));

        let task = self.tasks.spawn(execute(call.request.clone(), dns, floating, public.to_vec()));
        self.open.insert(task.id(), (call, task));
    }

    /// Waits for the next call to finish, and returns it with its result. Stays pending if none is in progress. This is
    /// cancellation safe.
    pub(super) async fn next(&mut self) -> (Call, Result<Reply, ProviderError>) {
        while let Some(ended) = self.tasks.join_next_with_id().await {
            let (task, result) = ended.unwrap_or_else(|error| (error.id(), Err(unavailable("the call has crashed"))));

            // An aborted call is no longer in `open`, and has no result to report.
            let Some((call, _)) = self.open.remove(&task) else { continue };

            if let Request::List(set @ (RecordSet::A(_) | RecordSet::Aaaa(_))) = &call.request
                && let Ok((_, ttl)) = &result
            {
                self.ttls.remove(set);
                if let Some(ttl) = ttl {
                    self.ttls.insert(set.clone(), *ttl);
                }
            }

            return (call, result.map(|(reply, _)| reply));
        }

        pending().await
    }
}

/// Sends a request to the provider that it concerns. `addresses` are this balancer's public addresses, by which the
/// provider of the floating address finds this machine.
async fn execute(
    request: Request,
    dns: Option<Arc<Dns>>,
    floating: Option<Arc<FloatingIp>>,
    mut addresses: Vec<IpAddr>,
) -> Outcome {
    let dns = dns.ok_or_else(|| unavailable("[lb.dns] is missing"));
    let floating = floating.ok_or_else(|| unavailable("[lb.floating-ip] is missing"));

    let done = |()| Reply::Done;
    let reply = match request {
        Request::List(set) => return dns?.read(&set).await.map(|read| (Reply::Values(read.values), read.ttl)),
        Request::Add(set, value) => dns?.add(&set, &value).await.map(done),
        Request::Remove(set, value, expected) => dns?.remove(&set, &value, expected.as_ref()).await.map(done),
        Request::CheckDns(name, value) => dns?.check_write(&name, &value).await.map(done),
        Request::OwnMachine => {
            addresses.extend(local_addresses().unwrap_or_default().into_iter().map(|local| local.ip));
            floating?.own_machine(&addresses).await.map(Reply::Machine)
        }
        Request::Holder => floating?.holder().await.map(Reply::Holder),
        Request::Take(machine) => floating?.take(&machine).await.map(done),
        Request::CheckFloating(machine) => floating?.check_write(&machine).await.map(done),
    };

    Ok((reply?, None))
}

fn unavailable(message: &str) -> ProviderError {
    ProviderError::new(ErrorKind::Unavailable, message)
}
