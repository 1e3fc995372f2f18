//! Counts the requests that an idle cluster sends to its bucket in one simulated day.

use scrimp_model::backoff::Backoff;
use scrimp_replication::store::{Document, Store, StoreStates, Update, keep};
use scrimp_report::problem::{Alerting, Kind};
use scrimp_seed::Collection;
use tokio::time::{Instant, sleep};

use super::*;

const DAY: Duration = Duration::from_hours(24);

/// The largest step of the simulated clock. A paused clock jumps to the next timer whenever a request waits for its
/// socket, so without a frequent timer each request would time out.
const TICK: Duration = Duration::from_millis(200);

/// The age at which `scrimp seeds` takes an object for that of a dead balancer, since 0.10.0.
const DEAD_AFTER: Duration = Duration::from_mins(10);

/// A document that never changes. Each balancer has other content, so that each one writes an object.
struct Constant(NodeName);

impl Document for Constant {
    const NAME: &'static str = "the constant";
    const NOT_STORED: Kind = Kind::new("constant-not-stored", Alerting::Never);
    const UNREADABLE: Kind = Kind::new("constant-unreadable", Alerting::Never);
    const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
    const RETRY_WRITE: Update = Update::ReadFirst;
    type Version = bool;

    fn version(&self) -> bool {
        true
    }

    fn merge(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn encode(&self) -> Option<Vec<u8>> {
        Some(self.0.to_string().into_bytes())
    }

    async fn changed(&mut self) -> Update {
        std::future::pending().await
    }
}

/// Starts the tasks with which a balancer keeps its seed object and its documents in the store at `url`.
fn start_balancer(url: &str, name: &str) -> Running {
    let own = object(name, 1);
    for collection in [Collection::Certificates, Collection::Removals, Collection::Routes, Collection::Releases] {
        let node = own.node.clone();
        let store = Store::Collection { url: url.parse().unwrap(), cluster: cluster(), collection, node };
        tokio::spawn(keep(Constant(own.node.clone()), store, &StoreStates::default()));
    }
    Running::start(&[url], Role::Balancer, PollIntervals::default(), Some(own))
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: simulates a day"]
async fn three_balancers_make_under_1000_requests_of_each_kind() {
    let (credentials, stub) = (credentials_file(), Stub::start().await);
    let url = s3_url_at(stub.address, credentials.path());
    let dead = SeedObject { written_at: SystemTime::now() - 2 * DAY, ..object("dead", 1) };
    stub.put("p/clusters/blue/seeds/dead.json", dead.to_json(), 2 * DAY);

    let balancers = ["lb-1", "lb-2", "lb-3"].map(|name| start_balancer(&url, name));
    let backends = [(); 5].map(|()| Running::start(&[&url], Role::Backend, PollIntervals::default(), None));
    for node in balancers.iter().chain(&backends) {
        node.alone.send_replace(false);
    }

    let end = Instant::now() + DAY;
    let mut writes = 0;
    let mut written_at = Instant::now();
    while Instant::now() < end {
        sleep(TICK).await;
        if balancers[0].counters.writes.get() > writes {
            writes = balancers[0].counters.writes.get();
            written_at = Instant::now();
        }
        assert!(written_at.elapsed() < DEAD_AFTER, "a running balancer looks dead");
    }

    let requests = stub.state.lock().unwrap().requests.clone();
    let counts =
        ["LIST", "GET", "PUT", "DELETE"].map(|kind| (kind, requests.iter().filter(|sent| *sent == kind).count()));
    println!("requests of three balancers and five backends in a day: {counts:?}");
    assert!(counts.iter().all(|(_, count)| (1..1000).contains(count)), "{counts:?}");
    assert_eq!(stub.keys().len(), 3 * 5, "only the dead balancer's object is removed: {:?}", stub.keys());

    // The hourly check must still notice a document that the store has lost.
    stub.state.lock().unwrap().objects.clear();
    let end = Instant::now() + Duration::from_mins(61);
    while Instant::now() < end {
        sleep(TICK).await;
    }
    assert_eq!(stub.keys().len(), 3 * 5, "{:?}", stub.keys());
}
