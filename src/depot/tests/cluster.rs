//! Depots with a real gossip, and a machine whose jobs succeed at once.

use std::io::Cursor;
use std::time::{Duration, Instant};

use scrimp_gossip::{Bound, Config};
use scrimp_model::invitation::{Permissions, Terms};
use scrimp_model::key::ClusterKey;
use scrimp_model::member::Role;
use scrimp_model::name::NodeName;
use scrimp_model::pass::{Credentials, Removals};
use scrimp_release::rollout::{Applier, ApplierAction, Installed, Job, JobResult, Local, Outcome};
use scrimp_release::selector::Identity;
use scrimp_release::wire::{self, Hello, Reply, ToApplier, ToBalancer};
use scrimp_report::releases::{ReleaseAction, ReleaseReply, ReleaseRequest, Upload};
use scrimp_sys::state_file::StateDirectory;
use scrimp_tunnel::ReleaseStream;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use super::*;
use crate::transfer::{receive, send};

const KEY: ClusterKey = ClusterKey([7; 32]);

/// Time after which a test fails.
const LIMIT: Duration = Duration::from_secs(60);

fn node(name: &NodeName, invited: Option<Credentials>) -> Arc<Gossip> {
    let bound = Bound::bind(Config {
        cluster: "default".parse().unwrap(),
        keys: if invited.is_some() { Vec::new() } else { vec![KEY] },
        role: if invited.is_some() { Role::Backend } else { Role::Balancer },
        name: name.clone(),
        invited,
        bind: "127.0.0.1:0".parse().unwrap(),
        is_auto: false,
    });
    let bound = bound.unwrap();
    let address = bound.address();
    Arc::new(bound.start(address, Arc::default()).unwrap())
}

async fn until(mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < LIMIT, "the condition has not come true");
        sleep(Duration::from_millis(10)).await;
    }
}

struct Balancer {
    name: NodeName,
    gossip: Arc<Gossip>,
    depot: DepotHandle,
    directory: TempDir,
}

impl Balancer {
    /// Starts a balancer. It has a file of deployers only with a `chain`.
    fn start(name: &str, chain: Option<&Chain>) -> Self {
        Self::with_seeds(name, chain, Vec::new())
    }

    fn with_seeds(name: &str, chain: Option<&Chain>, seeds: Vec<String>) -> Self {
        let (name, directory) = (name.parse::<NodeName>().unwrap(), TempDir::new().unwrap());
        let deployers_file = directory.path().join("deployers");
        if let Some(chain) = chain {
            Trust::of(chain.clone()).write(&deployers_file).unwrap();
        }

        let gossip = node(&name, None);
        gossip.tunnels.set_removals_known();
        let state = StateDirectory { path: directory.path().to_owned(), prefix: "lb".to_owned() };
        let locations = Locations { state, seeds, cluster: "default".parse().unwrap(), node: name.clone() };
        let uses = watch::channel(Arc::default()).1;
        let inputs = Inputs { gossip: Arc::clone(&gossip), locations, deployers_file, uses };
        let (depot, task) = start(inputs);
        tokio::spawn(task);
        Self { name, gossip, depot, directory }
    }

    /// Lets a node join, and waits until both know each other.
    async fn admit(&self, other: &Gossip) {
        let knows = |one: &Gossip, id| one.roster.get().members.iter().any(|it| it.id == id && it.pass.is_some());
        until(|| self.gossip.roster.get().this_node().is_some()).await;
        other.set_seeds(vec![self.gossip.roster.get().this_node().unwrap().address]).await;
        until(|| knows(&self.gossip, other.id) && knows(other, self.gossip.id)).await;
    }

    async fn invite(&self, name: &str, domain: &str) -> Arc<Gossip> {
        let mut pass = backend(name, domain);
        pass.node.key = KEY.id();
        let gossip = node(&name.parse().unwrap(), Some(Credentials::invited(pass, &KEY)));
        self.admit(&gossip).await;
        gossip
    }

    /// Sends a request of the deploy script, and returns the receiver of its result.
    async fn publish(
        &self,
        laptop: &Laptop,
        header: &str,
        (part, parcel): (&str, &[u8]),
    ) -> oneshot::Receiver<Result<ReleaseReply, Failure>> {
        let machines = laptop.parcel("machines", "site shop\nmachines web-*", b"");
        let first = (part == "code").then_some(("machines", &machines[..]));
        let mut request = format!("scrimp-publish 1\n{header}\n\n").into_bytes();
        for (part, parcel) in first.into_iter().chain([(part, parcel)]) {
            let signature = String::from(laptop.sign(parcel));
            request.extend(format!("{part} {} {}\n{signature}", signature.len(), parcel.len()).bytes());
            request.extend(parcel);
        }
        let upload = Upload(Box::new(Cursor::new([&request[..], b"end\n"].concat())));

        let ((reply, result), progress) = (oneshot::channel(), mpsc::channel(1).0);
        let request = ReleaseRequest { action: ReleaseAction::Publish(upload), progress, reply };
        self.depot.requests.send(request).await.unwrap();
        result
    }

    async fn deploy(&self, laptop: &Laptop, code: &[u8]) -> oneshot::Receiver<Result<ReleaseReply, Failure>> {
        self.publish(laptop, "action deploy\nsite shop", ("code", code)).await
    }

    fn parcels(&self) -> Parcels {
        Parcels::new(self.directory.path().join("lb.releases/parcels"))
    }

    fn current(&self) -> Option<u64> {
        self.depot.report.get().sites.get(&shop())?.record.as_ref()?.current
    }

    async fn connect(&self, from: &Gossip, hello: &Hello) -> ReleaseStream {
        let mut stream = from.open_releases(&self.name).await.unwrap();
        send(&mut stream, hello).await.unwrap();
        stream
    }

    /// Returns the bytes of a parcel from `offset` on, or `None` after a refusal.
    async fn fetch(&self, from: &Gossip, parcel: Digest, offset: u64) -> Option<Vec<u8>> {
        let mut stream = self.connect(from, &Hello::Fetch { parcel, offset }).await;
        let (reply, mut bytes) = (receive(&mut stream, wire::BYTES_MAX).await.unwrap(), Vec::new());
        stream.read_to_end(&mut bytes).await.unwrap();

        assert!(matches!(reply, Reply::Parcel { .. }) || bytes.is_empty());
        matches!(reply, Reply::Parcel { .. }).then_some(bytes)
    }

    /// Runs the applier of a backend, in a task that ends with its session.
    async fn serve(&self, backend: &Gossip) -> tokio::task::JoinHandle<()> {
        let (mut stream, name) = (self.connect(backend, &Hello::Session).await, self.name.clone());
        let mut applier = Applier::new(Identity::of(&backend.credentials.get().pass), []);
        assert!(applier.opened(name.clone()));

        tokio::spawn(async move {
            let mut local = Local::default();
            loop {
                let actions = applier.step(Instant::now(), &local);
                if actions.is_empty() {
                    match receive(&mut stream, wire::BYTES_MAX).await {
                        Ok(ToApplier::Orders { orders }) => applier.receive(&name, orders, Instant::now()),
                        Ok(_) => {}
                        Err(_) => return,
                    }
                }

                for action in actions {
                    match action {
                        ApplierAction::Send(_, report) => drop(send(&mut stream, &ToBalancer::Report { report }).await),
                        ApplierAction::Start(site, Job::Activate { release, .. }) => {
                            local.sites.insert(site.clone(), Installed::Release { id: release.id });
                            applier.finished(&site, JobResult::Done, Instant::now());
                        }
                        ApplierAction::Start(site, _) => {
                            applier.finished(&site, JobResult::Staged { is_seamless: true }, Instant::now());
                        }
                        ApplierAction::Persist(..) | ApplierAction::Prune { .. } | ApplierAction::Forget(_) => {}
                    }
                }
            }
        })
    }
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn balancer_that_meets_no_machine_gets_everything_from_the_store() {
    let (laptop, store) = (Laptop::new(), TempDir::new().unwrap());
    let seeds = vec![format!("file://{}", store.path().display())];
    let first = Balancer::with_seeds("lb-1", Some(&laptop.chain), seeds.clone());
    let backend = first.invite("web-1", "example.com").await;
    first.serve(&backend).await;

    let code = laptop.code(&[("scrimp.toml", Some(SHOP))]);
    timeout(LIMIT, first.deploy(&laptop, &code).await).await.unwrap().unwrap().unwrap();

    let new = Balancer::with_seeds("lb-2", None, seeds);
    until(|| new.current() == Some(1) && new.parcels().has(Digest::of(&code))).await;

    new.gossip.inviter.set_removals_known();
    let terms = Terms::Reusable("web".parse().unwrap(), Permissions::default());
    assert_eq!(new.gossip.inviter.create(terms, &[]).unwrap().anchor(), Some(laptop.chain.anchor().0));
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn release_reaches_its_machines_and_all_balancers() {
    let laptop = Laptop::new();
    let (first, second) = (Balancer::start("lb-1", Some(&laptop.chain)), Balancer::start("lb-2", None));
    first.admit(&second.gossip).await;
    let (own, other) = (first.invite("web-1", "example.com").await, first.invite("web-2", "example.org").await);
    first.serve(&own).await;

    let code = laptop.code(&[("scrimp.toml", Some(SHOP)), ("large", Some(&"x".repeat(300_000)))]);
    let digest = Digest::of(&code);
    let result = timeout(LIMIT, first.deploy(&laptop, &code).await).await.unwrap().unwrap().unwrap();
    assert!(
        matches!(&result, ReleaseReply::Ended { outcome: Outcome::Done(done), .. } if done.is_shared),
        "{result:?}"
    );
    assert!(second.parcels().has(digest));

    assert_eq!(first.fetch(&own, digest, 10).await.as_deref(), Some(&code[10..]));
    assert_eq!(first.fetch(&other, digest, 0).await, None);
    let mut exchange = first.connect(&own, &Hello::Exchange).await;
    assert!(matches!(receive(&mut exchange, wire::BYTES_MAX).await, Ok(Reply::Refused { .. })));

    let late = Balancer::start("lb-3", None);
    first.admit(&late.gossip).await;
    until(|| late.current() == Some(1) && late.parcels().has(digest)).await;
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn deploy_goes_on_without_its_user_and_a_removal_ends_the_session() {
    let laptop = Laptop::new();
    let balancer = Balancer::start("lb-1", Some(&laptop.chain));
    let backend = balancer.invite("web-1", "example.com").await;
    let session = balancer.serve(&backend).await;

    drop(balancer.deploy(&laptop, &laptop.code(&[("scrimp.toml", Some(SHOP))])).await);
    until(|| balancer.current() == Some(1)).await;
    assert!(!session.is_finished());

    let removals = Arc::new(Removals::of(KEY.id(), [("web-1".parse().unwrap(), Removals::REVOCATION_STEP)]));
    balancer.gossip.removals.send_replace(Arc::clone(&removals));
    balancer.gossip.tunnels.set_access_rules(balancer.gossip.credentials.get(), removals);
    timeout(LIMIT, session).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn refused_deploy_leaves_no_parcel() {
    let laptop = Laptop::new();
    let balancer = Balancer::start("lb-1", Some(&laptop.chain));

    let broken = balancer.deploy(&laptop, &laptop.code(&[("scrimp.toml", Some("[[app"))])).await;
    assert!(broken.await.unwrap().unwrap_err().to_string().contains("scrimp.toml:"));
    let stranger = balancer.deploy(&Laptop::new(), &laptop.code(&[("scrimp.toml", Some(SHOP))])).await;
    assert!(stranger.await.unwrap().unwrap_err().to_string().contains("is not a deployer's"));

    assert_eq!(fs::read_dir(balancer.parcels().directory()).unwrap().count(), 0);
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn only_one_of_two_simultaneous_lists_comes_into_force() {
    let laptop = Laptop::new();
    let balancers = ["lb-1", "lb-2"].map(|name| Balancer::start(name, Some(&laptop.chain)));
    balancers[0].admit(&balancers[1].gossip).await;

    let mut results = Vec::new();
    for balancer in &balancers {
        let keys = format!("{}{}", laptop.chain.deployers(), Laptop::new().chain.deployers());
        let list =
            laptop.parcel("deployers", &format!("number 2\nprevious {}", laptop.chain.anchor()), keys.as_bytes());
        results.push(balancer.publish(&laptop, "action deployers", ("deployers", &list)).await);
    }
    let results = futures_util::future::join_all(results).await;
    assert_eq!(results.iter().filter(|result| matches!(result, Ok(Ok(_)))).count(), 1, "{results:?}");

    let [one, other] =
        balancers.each_ref().map(|it| fs::read(it.directory.path().join("lb.releases/deployers.chain")).unwrap());
    assert_eq!(one, other);
}

#[tokio::test]
#[ignore = "needs ssh-keygen"]
async fn list_is_refused_while_the_store_fails_or_has_a_newer_one() {
    let (laptop, store) = (Laptop::new(), TempDir::new().unwrap());
    let seeds = vec![format!("file://{}", store.path().display())];
    let change = async |balancer: &Balancer| {
        let keys = format!("{}{}", laptop.chain.deployers(), Laptop::new().chain.deployers());
        let list =
            laptop.parcel("deployers", &format!("number 2\nprevious {}", laptop.chain.anchor()), keys.as_bytes());
        balancer.publish(&laptop, "action deployers", ("deployers", &list)).await.await.unwrap()
    };

    // These balancers never meet, as on two sides of a partition.
    let [one, other] = ["lb-1", "lb-2"].map(|name| Balancer::with_seeds(name, Some(&laptop.chain), seeds.clone()));
    let documents = store.path().join("clusters/default/releases");
    until(|| documents.join("lb-1.json").exists() && documents.join("lb-2.json").exists()).await;
    change(&one).await.unwrap();
    change(&other).await.unwrap_err();

    let broken = TempDir::new().unwrap();
    fs::write(broken.path().join("clusters"), "").unwrap();
    let alone = Balancer::with_seeds("lb-3", Some(&laptop.chain), vec![format!("file://{}", broken.path().display())]);
    assert!(change(&alone).await.unwrap_err().to_string().contains("needs all balancers and seed stores"));
}
