//! A balancer that the thief of the cluster key has written. It verifies nothing, and sends what the test tells it.
//!
//! Its messages are JSON by hand, because the types of the product cannot hold a forgery.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use aws_lc_rs::{digest, hmac};
use scrimp_gossip::{Bound, Config, Gossip};
use scrimp_model::key::{ClusterKey, derive};
use scrimp_model::member::Role;
use scrimp_tunnel::{ReleaseClient, ReleaseStream};
use serde_json::{Value, json};
use support::PATIENCE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The parcels by their digests. Each request takes the next signature, and the last one stays.
type Shelf = Arc<Mutex<BTreeMap<String, (Vec<u8>, VecDeque<String>)>>>;

pub(super) struct Thief {
    _gossip: Gossip,
    key: ClusterKey,
    shelf: Shelf,
    session: ReleaseStream,
    /// What the applier has last reported about the site `shop`.
    report: Value,
    last_rollout: u64,
}

impl Thief {
    /// Joins the cluster of the balancer at `seed` from the same machine, and waits for the applier of `victim`.
    pub(super) async fn join(key: ClusterKey, seed: SocketAddr, victim: &'static str) -> Self {
        let bound = Bound::bind(Config {
            cluster: "default".parse().unwrap(),
            keys: vec![key.clone()],
            invited: None,
            name: "thief".parse().unwrap(),
            role: Role::Balancer,
            bind: (seed.ip(), 0).into(),
            is_auto: false,
        });
        let bound = bound.unwrap();
        let address = bound.address();
        let gossip = bound.start(address, Arc::default()).unwrap();
        gossip.tunnels.set_removals_known();
        gossip.set_seeds(vec![seed]).await;

        let (shelf, (sessions, mut opened)) = (Shelf::default(), mpsc::channel(1));
        let (mut clients, served) = (gossip.take_release_clients().unwrap(), Arc::clone(&shelf));
        tokio::spawn(async move {
            while let Some(client) = clients.recv().await {
                if client.pass.node.name.as_str() == victim {
                    tokio::spawn(serve(client, Arc::clone(&served), sessions.clone()));
                }
            }
        });

        let session = timeout(PATIENCE, opened.recv()).await.expect("the applier connects").unwrap();
        let mut thief = Self { _gossip: gossip, key, shelf, session, report: Value::Null, last_rollout: 0 };
        thief.wait_for(|report| report["record"].is_object()).await;
        thief
    }

    /// Returns the record that the machine follows.
    pub(super) fn record(&self) -> Value {
        serde_json::from_str(self.report["record"]["record"].as_str().unwrap()).unwrap()
    }

    /// Offers a parcel, with each of these signatures in turn. Returns its digest.
    pub(super) fn offer(&self, parcel: &[u8], signatures: &[&str]) -> String {
        let signatures = signatures.iter().map(|signature| (*signature).to_owned()).collect();
        self.shelf.lock().unwrap().insert(sha256(parcel), (parcel.to_vec(), signatures));
        sha256(parcel)
    }

    pub(super) async fn send_chain(&mut self, chain: &Value) {
        send(&mut self.session, &json!({"kind": "chain", "chain": chain})).await.unwrap();
    }

    /// Orders the machine to stage one release, and then to activate another with its migration. Returns the step at
    /// which it has refused, and its reason.
    pub(super) async fn roll_out(&mut self, staged: &Value, activated: &Value) -> String {
        self.last_rollout += 1;
        let rollout = self.last_rollout;

        let steps = [("lock", staged, "locked"), ("stage", staged, "staged"), ("activate", activated, "active")];
        for (step, release, goal) in steps {
            let kind = json!({"kind": step, "migrate": true});
            let claim = json!({"rollout": rollout, "ticket": 1, "beat": 0, "step": kind, "release": release});
            self.order(json!({"claim": claim})).await;

            let has_reached =
                |lease: &Value, kind: &str| lease["rollout"] == rollout && lease["reached"]["kind"] == kind;
            self.wait_for(|report| has_reached(&report["lease"], goal) || has_reached(&report["lease"], "failed"))
                .await;
            if let Some(fault) = self.report["lease"]["reached"].get("fault") {
                return format!("{step}: {}", fault["message"].as_str().unwrap_or_default());
            }
        }
        panic!("the machine runs {activated}");
    }

    /// Gives the machine a forged record. Returns why it does not follow that.
    pub(super) async fn impose(&mut self, genuine: &Value, forged: Value) -> String {
        // The genuine record ends the machine's earlier refusal.
        let sealed = self.send_record(genuine.clone()).await;
        self.wait_for(|report| report["record"] == sealed && report["fault"].is_null()).await;

        let sealed = self.send_record(forged).await;
        self.wait_for(|report| report["record"] == sealed && report["fault"].is_object()).await;
        self.report["fault"]["message"].as_str().unwrap_or_default().to_owned()
    }

    /// Sends a record with the next generation and a valid proof, and returns it in that form.
    async fn send_record(&mut self, mut record: Value) -> Value {
        record["generation"] = json!(self.record()["generation"].as_u64().unwrap() + 1);
        let text = record.to_string();
        let key = hmac::Key::new(hmac::HMAC_SHA256, &derive(&self.key.0, "site record", &[]));
        let mac = hex(hmac::sign(&key, digest::digest(&digest::SHA256, text.as_bytes()).as_ref()).as_ref());
        let sealed = json!({"record": text, "proofs": [{"key": self.key.id(), "mac": mac}]});

        let seen = sha256(self.report["record"]["record"].as_str().unwrap().as_bytes());
        self.order(json!({"seen": seen, "record": sealed})).await;
        sealed
    }

    async fn order(&mut self, order: Value) {
        let sites = Value::from_iter([("shop", order)]);
        send(&mut self.session, &json!({"kind": "orders", "orders": {"sites": sites}})).await.unwrap();
    }

    async fn wait_for(&mut self, condition: impl Fn(&Value) -> bool) {
        while !condition(&self.report) {
            let message = timeout(PATIENCE, receive(&mut self.session)).await;
            let message = message.unwrap_or_else(|_| panic!("the applier stays at {}", self.report)).unwrap();
            if message["kind"] == "report" {
                self.report = message["report"]["sites"]["shop"].clone();
            }
        }
    }
}

async fn serve(client: ReleaseClient, shelf: Shelf, sessions: mpsc::Sender<ReleaseStream>) -> io::Result<()> {
    let mut stream = client.stream;
    let hello = receive(&mut stream).await?;
    let Some(digest) = hello["parcel"].as_str() else { return sessions.send(stream).await.map_err(io::Error::other) };

    let offer = shelf.lock().unwrap().get_mut(digest).map(|(parcel, signatures)| {
        (parcel.clone(), if signatures.len() > 1 { signatures.pop_front() } else { signatures.front().cloned() })
    });
    let (parcel, signature) = offer.ok_or(io::ErrorKind::NotFound)?;
    send(&mut stream, &json!({"kind": "parcel", "size": parcel.len(), "signature": signature})).await?;
    stream.write_all(&parcel).await?;
    stream.shutdown().await
}

async fn send(stream: &mut ReleaseStream, message: &Value) -> io::Result<()> {
    stream.write_all(&frame(message)).await?;
    stream.flush().await
}

async fn receive(stream: &mut ReleaseStream) -> io::Result<Value> {
    let mut json = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

/// Returns a message with its length.
pub(super) fn frame(message: &Value) -> Vec<u8> {
    let json = message.to_string().into_bytes();
    [&u32::try_from(json.len()).unwrap().to_be_bytes()[..], &json].concat()
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    bytes.iter().for_each(|byte| write!(text, "{byte:02x}").unwrap());
    text
}
