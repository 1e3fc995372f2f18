//! Cloudflare, Hetzner and DigitalOcean, against a fake that follows their references. `dns-update` takes no endpoint, so
//! the fake has their host names in the sandbox.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use rustls::ServerConfig;
use scrimp_provider::dns::{Dns, DnsProvider, RecordSet, Service, Values};
use scrimp_provider::{ErrorKind, TokenFile};
use serde_json::{Value, json};
use support::tls::{self, Authority};
use support::{pebble, require};

use super::{
    MARK, NAMES, a, assert_error, assert_round_trips, assert_write_check_keeps_marks, client, has_environment, host,
    values,
};

const ZONE: &str = "example.com";
const HOSTS: [&str; 3] = ["api.cloudflare.com", "api.hetzner.cloud", "api.digitalocean.com"];
const PROVIDERS: [&str; 3] = ["cloudflare", "hetzner", "digitalocean"];
const TOKEN: &str = "hunter2-writer";
const READ_ONLY_TOKEN: &str = "hunter2-reader";
/// The beginning of all tokens.
const SECRET: &str = "hunter2";
/// The file with the only trusted CA. The sandbox has a `/run` of its own.
const TRUSTED: &str = "/run/trusted.pem";

#[derive(Default)]
struct State {
    records: Vec<Record>,
    /// The status and the body with which all requests are answered.
    fault: Option<(u16, &'static str)>,
    requests: usize,
}

struct Record {
    id: usize,
    /// The full name.
    name: String,
    record_type: String,
    value: String,
    is_proxied: bool,
}

struct Fake {
    state: Arc<Mutex<State>>,
    authority: Authority,
}

impl Fake {
    /// Starts it in a new process of the test `name`. Returns `None` in the first process, after that one has passed.
    fn start(name: &str) -> Option<Self> {
        require::sandbox();
        let variables = [("SSL_CERT_FILE", TRUSTED), ("SSL_CERT_DIR", "/nonexistent")];
        has_environment(&format!("hosted::{name}"), &variables).then_some(())?;
        pebble::write_hosts(&HOSTS, &["127.0.0.1"]);
        let (authority, state) = (Authority::new(), Arc::<Mutex<State>>::default());
        fs::copy(authority.file(), TRUSTED).unwrap();
        let (config, shared) = (authority.site("api", &HOSTS).server(), Arc::clone(&state));
        let listener = TcpListener::bind("127.0.0.1:443").unwrap();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (config, state) = (Arc::clone(&config), Arc::clone(&shared));
                thread::spawn(move || while_open(stream, &config, &state));
            }
        });
        Some(Self { state, authority })
    }

    /// Forgets all records and faults, and returns a new client.
    fn client(&self, provider: &str, token: &str) -> Dns {
        *self.state() = State::default();
        client(DnsProvider::Hosted(Service::named(provider).unwrap(), TokenFile(self.authority.write("token", token))))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn stored(&self, set: &RecordSet) -> Values {
        let state = self.state();
        let records = state.records.iter();
        let records = records.filter(|record| record.name == set.name() && record.record_type == set.record_type());
        records.map(|record| record.value.trim_matches('"').to_owned()).collect()
    }
}

fn while_open(stream: TcpStream, config: &Arc<ServerConfig>, state: &Mutex<State>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = tls::accept(stream, config);
    loop {
        let head = String::from_utf8(tls::read_head(&mut stream)?).unwrap();
        let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        let mut body = vec![0; header("content-length: ").parse().unwrap_or(0)];
        stream.read_exact(&mut body)?;
        let (words, token): (Vec<_>, _) = (head.split(' ').collect(), header("authorization: Bearer "));
        let mut state = state.lock().unwrap();
        state.requests += 1;
        let (status, body) = match state.fault {
            Some((status, body)) => (status, body.replace("TOKEN", token)),
            None if token == TOKEN || (token == READ_ONLY_TOKEN && words[0] == "GET") => {
                let answer = state.answer(words[0], words[1], &serde_json::from_slice(&body).unwrap_or_default());
                answer.map_or_else(|| (404, "{}".to_owned()), |body| (200, body.to_string()))
            }
            None => (if token == READ_ONLY_TOKEN { 403 } else { 401 }, format!("not with {token}")),
        };
        let response =
            format!("HTTP/1.1 {status} X\r\nretry-after: 50\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        drop(state);
        stream.write_all(response.as_bytes())?;
    }
}

impl State {
    /// Returns the body of the response, or `None` for status 404.
    fn answer(&mut self, method: &str, target: &str, body: &Value) -> Option<Value> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let parameter = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name));
        let (name, record_type) = (parameter("name=").unwrap_or_default(), parameter("type="));
        let text = |key: &str| body[key].as_str().unwrap();
        let full = |name: &str| if matches!(name, "@" | "%40") { ZONE.to_owned() } else { format!("{name}.{ZONE}") };
        let list = |name: &str, show: &dyn Fn(&Record) -> Value| -> Vec<Value> {
            let is_wanted =
                |record: &&Record| record.name == name && record_type.is_none_or(|t| t == record.record_type);
            self.records.iter().filter(is_wanted).map(show).collect()
        };
        let zones = if name == ZONE { json!([{ "id": "z1", "name": ZONE }]) } else { json!([]) };
        let cloudflare = |result: Value| json!({ "success": true, "errors": [], "result": result });
        match (method, &path.split('/').skip(1).collect::<Vec<_>>()[..]) {
            ("GET", ["client", "v4", "zones"]) => return Some(cloudflare(zones)),
            ("GET", ["client", "v4", "zones", "z1", "dns_records"]) => {
                let show = |record: &Record| {
                    let Record { id, record_type, value, is_proxied, .. } = record;
                    json!({ "id": id.to_string(), "type": record_type, "content": value, "proxied": is_proxied })
                };
                return Some(cloudflare(list(name, &show).into()));
            }
            ("POST", ["client", "v4", "zones", "z1", "dns_records"]) => {
                self.add(text("name"), text("type"), text("content"));
            }
            ("GET", ["v1", "zones"]) => return Some(json!({ "zones": zones })),
            ("GET", ["v1", "zones", ZONE, "rrsets"]) => {
                let show =
                    |record: &Record| json!({ "type": record.record_type, "records": [{ "value": record.value }] });
                return Some(json!({ "rrsets": list(&full(name), &show) }));
            }
            ("POST", ["v1", "zones", ZONE, "rrsets", name, record_type, "actions", action]) => {
                let (name, value) = (full(name), body["records"][0]["value"].as_str().unwrap_or_default());
                match *action {
                    "add_records" => self.add(&name, record_type, value),
                    "remove_records" => self.records.retain(|record| record.name != name || record.value != value),
                    _ => assert_eq!((*action, &body["ttl"]), ("change_ttl", &json!(77))),
                }
            }
            ("GET", ["v2", "domains", ZONE, "records"]) => {
                let relative = name.strip_suffix(&format!(".{ZONE}")).unwrap_or("@");
                let show = |record: &Record| json!({ "id": record.id, "ttl": 77, "name": relative, "type": record.record_type, "data": record.value });
                return Some(json!({ "domain_records": list(name, &show) }));
            }
            ("POST", ["v2", "domains", ZONE, "records"]) => self.add(&full(text("name")), text("type"), text("data")),
            ("DELETE", [.., id]) => self.records.retain(|record| record.id.to_string() != *id),
            _ => return None,
        }
        Some(cloudflare(json!({})))
    }

    fn add(&mut self, name: &str, record_type: &str, value: &str) {
        assert!(!self.records.iter().any(|record| record.name == name && record.value == value), "{value} exists");
        let [name, record_type, value] = [name, record_type, value].map(str::to_owned);
        self.records.push(Record { id: self.requests, name, record_type, value, is_proxied: false });
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn values_are_added_listed_and_removed() {
    let Some(fake) = Fake::start("values_are_added_listed_and_removed") else { return };
    for provider in PROVIDERS {
        let dns = fake.client(provider, TOKEN);
        assert_round_trips(&dns, NAMES, |set| fake.stored(set)).await;
        assert_write_check_keeps_marks(&dns, |set| fake.stored(set)).await;
        let before = fake.state().requests;
        dns.list(&a("www.eu.example.com")).await.unwrap();
        assert_eq!(fake.state().requests, before + 1, "{provider}: a read takes one request");
        assert_eq!(dns.zone(&host("www.eu.example.com")).await, Ok(Some(host(ZONE))));
        let error = dns.list(&a("www.example.org")).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, &format!("{provider} has no zone for www.example.org"), SECRET);
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn failed_read_is_no_empty_set() {
    let Some(fake) = Fake::start("failed_read_is_no_empty_set") else { return };
    for provider in PROVIDERS {
        let dns = fake.client(provider, TOKEN);
        for fault in [(404, "{}"), (200, ""), (200, "{}"), (200, "<p>TOKEN"), (500, "TOKEN")] {
            fake.state().fault = None;
            dns.list(&a(ZONE)).await.unwrap();
            fake.state().fault = Some(fault);
            assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Unavailable, provider, SECRET);
        }
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn wrong_or_read_only_token_is_named_by_its_file() {
    let Some(fake) = Fake::start("wrong_or_read_only_token_is_named_by_its_file") else { return };
    for provider in PROVIDERS {
        let error = fake.client(provider, "hunter2-wrong").list(&a(ZONE)).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, "/token is wrong", SECRET);
        let dns = fake.client(provider, READ_ONLY_TOKEN);
        fake.state().add("_scrimp.example.com", "TXT", MARK);
        let error = dns.check_write(&host(ZONE), MARK).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, "/token is read-only", SECRET);
        assert!(!format!("{dns:?}").contains(SECRET));
        fake.authority.write("token", TOKEN);
        assert_eq!(dns.check_write(&host(ZONE), MARK).await, Ok(()), "the file is read for each call");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn rate_limit_ends_the_call_and_gives_its_wait() {
    let Some(fake) = Fake::start("rate_limit_ends_the_call_and_gives_its_wait") else { return };
    let dns = fake.client("digitalocean", TOKEN);
    dns.list(&a(ZONE)).await.unwrap();
    fake.state().fault = Some((429, "TOKEN"));
    assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Unavailable, "no result within 8s", SECRET);
    let wait = ErrorKind::RateLimited(Some(Duration::from_secs(50)));
    assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), wait, "rate limit", SECRET);
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn proxied_name_at_cloudflare_is_left_alone() {
    let Some(fake) = Fake::start("proxied_name_at_cloudflare_is_left_alone") else { return };
    let (dns, set) = (fake.client("cloudflare", TOKEN), a(ZONE));
    fake.state().add(ZONE, "A", "192.0.2.1");
    fake.state().add(ZONE, "AAAA", "2001:db8::1");
    fake.state().records[1].is_proxied = true;
    let (listed, added) = (dns.list(&set).await.map(drop), dns.add(&set, "192.0.2.2").await);
    for result in [listed, added, dns.remove(&set, "192.0.2.1", None).await] {
        assert_error(&result.unwrap_err(), ErrorKind::Refused, "example.com are proxied by Cloudflare", SECRET);
    }
    assert_eq!(fake.stored(&set), values(&["192.0.2.1"]));
    dns.add(&RecordSet::Challenges(host(ZONE)), "x").await.unwrap();
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn missing_ca_certificates_cause_no_panic() {
    let Some(fake) = Fake::start("missing_ca_certificates_cause_no_panic") else { return };
    fs::remove_file(TRUSTED).unwrap();
    let error = fake.client("digitalocean", TOKEN).list(&a(ZONE)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "certificate", SECRET);
}
