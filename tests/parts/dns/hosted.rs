//! Tests each provider that needs only an API token against a fake. `dns-update` has no setting for the endpoint, so
//! the providers' host names resolve to the fake in the sandbox.

mod apis;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use rustls::ServerConfig;
use scrimp_provider::dns::{Dns, DnsProvider, RecordSet, Service, Values};
use scrimp_provider::{ErrorKind, TokenFile};
use support::tls::{self, Authority};
use support::{pebble, require};

use self::apis::{Api, PAGE_SIZE, ZONE, ZONE_TTL};
use super::{
    MARK, NAMES, a, assert_error, assert_round_trips, assert_write_check_keeps_marks, client, has_environment, host,
    values,
};

const HOSTS: [&str; 7] = [
    "api.cloudflare.com",
    "api.digitalocean.com",
    "api.hetzner.cloud",
    "api.hosting.ionos.com",
    "api.linode.com",
    "api.netlify.com",
    "api.vultr.com",
];
const TOKEN: &str = "hunter2-writer";
const READ_ONLY_TOKEN: &str = "hunter2-reader";
/// The prefix of all API tokens in these tests.
const SECRET: &str = "hunter2";
/// The file with the only trusted CA. The sandbox has a `/run` of its own.
const TRUSTED: &str = "/run/trusted.pem";

#[derive(Default)]
struct State {
    api: Api,
    /// If set, the status and the body of every response.
    fault: Option<(u16, &'static str)>,
    /// An HTTP method whose requests succeed but change nothing.
    ignored: &'static str,
    /// An HTTP method whose next request gets no response.
    lost: &'static str,
    /// The time that each request takes.
    delay: Duration,
    requests: usize,
}

struct Fake {
    state: Arc<Mutex<State>>,
    authority: Authority,
}

impl Fake {
    /// Runs the test `name` again in a child process, and starts the fake there. Returns `None` in the parent process,
    /// after the child has passed.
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
    fn client(&self, provider: &'static str, token: &str) -> Dns {
        *self.state() = State { api: Api::new(provider), ..State::default() };
        client(DnsProvider::Hosted(Service::named(provider).unwrap(), TokenFile(self.authority.write("token", token))))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn stored(&self, set: &RecordSet) -> Values {
        let state = self.state();
        let records = state.api.records.iter();
        let records = records.filter(|record| record.name == set.name() && record.record_type == set.record_type());
        records.map(|record| record.value.trim_matches('"').to_owned()).collect()
    }
}

/// Returns the names of all supported providers, so that the tests fail for a new provider until the fake implements
/// its API.
fn providers() -> impl Iterator<Item = &'static str> {
    Service::ALL.iter().map(|service| service.name).inspect(|name| println!("{name}"))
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
        let token = if token.is_empty() { header("x-api-key: ") } else { token };
        let delay = state.lock().unwrap().delay;
        thread::sleep(delay);
        let mut state = state.lock().unwrap();
        state.requests += 1;
        if words[0] == state.lost {
            state.lost = "";
            continue;
        }
        let (status, body) = match state.fault {
            Some((status, body)) => (status, body.replace("TOKEN", token)),
            None if words[0] == state.ignored => (204, String::new()),
            None if token == TOKEN || (token == READ_ONLY_TOKEN && words[0] == "GET") => {
                match state.api.answer(words[0], words[1], &serde_json::from_slice(&body).unwrap_or_default()) {
                    Some((status, body)) if body.is_null() => (status, String::new()),
                    Some((status, body)) => (status, body.to_string()),
                    None => (404, "{}".to_owned()),
                }
            }
            None => (if token == READ_ONLY_TOKEN { 403 } else { 401 }, format!("not with {token}")),
        };
        let response =
            format!("HTTP/1.1 {status} X\r\nretry-after: 50\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        drop(state);
        stream.write_all(response.as_bytes())?;
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn values_are_added_listed_and_removed() {
    let Some(fake) = Fake::start("values_are_added_listed_and_removed") else { return };
    for provider in providers() {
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
async fn ttl_of_a_record_made_by_hand_is_read() {
    let Some(fake) = Fake::start("ttl_of_a_record_made_by_hand_is_read") else { return };
    let defaults = [("cloudflare", None, 300), ("hetzner", None, ZONE_TTL), ("linode", None, 86_400)];
    for (provider, written, seconds) in providers().map(|provider| (provider, Some(3600), 3600)).chain(defaults) {
        let dns = fake.client(provider, TOKEN);
        fake.state().api.add(ZONE, "A", "192.0.2.1", written);
        assert_eq!(dns.read(&a(ZONE)).await.unwrap().ttl, Some(seconds), "{provider}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn repaired_ttl_of_a_zone_is_read_again() {
    let Some(fake) = Fake::start("repaired_ttl_of_a_zone_is_read_again") else { return };
    for provider in ["hetzner", "linode"] {
        let dns = fake.client(provider, TOKEN);
        fake.state().api.add(ZONE, "A", "192.0.2.1", None);
        dns.list(&a(ZONE)).await.unwrap();
        fake.state().api.zone_ttl = Some(60);
        tokio::time::pause();
        tokio::time::advance(Duration::from_mins(10)).await;
        tokio::time::resume();
        dns.list(&a(ZONE)).await.unwrap();
        assert_eq!(dns.read(&a(ZONE)).await.unwrap().ttl, Some(60), "{provider}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn record_is_removed_from_any_page_in_any_spelling() {
    let Some(fake) = Fake::start("record_is_removed_from_any_page_in_any_spelling") else { return };
    // Skip Hetzner, whose records have no ids.
    for provider in providers().filter(|provider| *provider != "hetzner") {
        let (dns, set) = (fake.client(provider, TOKEN), RecordSet::Aaaa(host(ZONE)));
        for index in 0..PAGE_SIZE {
            fake.state().api.add(&format!("host{index}.{ZONE}"), "AAAA", "2001:db8::1", None);
        }
        for value in ["2001:db8:0:0:0:0:0:1", "2001:DB8::1", "2001:db8::2"] {
            fake.state().api.add(ZONE, "AAAA", value, None);
        }
        assert_eq!(dns.list(&set).await, Ok(values(&["2001:db8::1", "2001:db8::2"])));
        dns.remove(&set, "2001:db8::1", None).await.unwrap();
        assert_eq!(fake.stored(&set), values(&["2001:db8::2"]));
        assert_eq!(fake.state().api.records.len(), PAGE_SIZE + 1);
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn failed_read_is_no_empty_set() {
    let Some(fake) = Fake::start("failed_read_is_no_empty_set") else { return };
    for provider in providers() {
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
    for provider in providers() {
        let error = fake.client(provider, "hunter2-wrong").list(&a(ZONE)).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, "/token is wrong", SECRET);
        let dns = fake.client(provider, READ_ONLY_TOKEN);
        fake.state().api.add("_scrimp.example.com", "TXT", MARK, None);
        let error = dns.check_write(&host(ZONE), MARK).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, "/token is read-only", SECRET);
        assert!(!format!("{dns:?}").contains(SECRET));
        fake.authority.write("token", TOKEN);
        assert_eq!(dns.check_write(&host(ZONE), MARK).await, Ok(()), "the file is read for each call");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn write_without_effect_fails_the_write_check() {
    let Some(fake) = Fake::start("write_without_effect_fails_the_write_check") else { return };
    for (method, fault) in [("POST", "does not list an added value"), ("DELETE", "still lists a removed value")] {
        let dns = fake.client("digitalocean", TOKEN);
        fake.state().ignored = method;
        assert_error(&dns.check_write(&host(ZONE), MARK).await.unwrap_err(), ErrorKind::Refused, fault, SECRET);
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn slow_api_still_adds_a_record() {
    let Some(fake) = Fake::start("slow_api_still_adds_a_record") else { return };
    let dns = fake.client("digitalocean", TOKEN);
    dns.list(&a(ZONE)).await.unwrap();
    fake.state().delay = Duration::from_millis(4500);
    dns.add(&a(ZONE), "192.0.2.1").await.unwrap();
    assert_eq!(fake.stored(&a(ZONE)), values(&["192.0.2.1"]));
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn lost_deletion_is_sent_again() {
    let Some(fake) = Fake::start("lost_deletion_is_sent_again") else { return };
    let dns = fake.client("digitalocean", TOKEN);
    fake.state().api.add(ZONE, "A", "192.0.2.1", None);
    fake.state().lost = "DELETE";
    dns.remove(&a(ZONE), "192.0.2.1", None).await.unwrap();
    assert_eq!(fake.stored(&a(ZONE)), values(&[]));
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn rate_limit_ends_the_call_and_gives_its_wait() {
    let Some(fake) = Fake::start("rate_limit_ends_the_call_and_gives_its_wait") else { return };
    let dns = fake.client("digitalocean", TOKEN);
    dns.list(&a(ZONE)).await.unwrap();
    fake.state().fault = Some((429, "TOKEN"));
    let wait = ErrorKind::RateLimited(Some(Duration::from_secs(50)));
    assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), wait, "rate limit", SECRET);
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn proxied_name_at_cloudflare_is_left_alone() {
    let Some(fake) = Fake::start("proxied_name_at_cloudflare_is_left_alone") else { return };
    let (dns, set) = (fake.client("cloudflare", TOKEN), a(ZONE));
    fake.state().api.add(ZONE, "A", "192.0.2.1", None);
    fake.state().api.add(ZONE, "AAAA", "2001:db8::1", None);
    fake.state().api.records[1].is_proxied = true;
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

#[tokio::test]
#[ignore = "needs namespaces"]
async fn check_provider_passes_and_leaves_no_record() {
    let Some(fake) = Fake::start("check_provider_passes_and_leaves_no_record") else { return };
    for provider in providers() {
        fake.state().api = Api::new(provider);
        fake.state().api.add(ZONE, "A", "192.0.2.1", None);
        let before = fake.state().api.records.len();
        let settings = format!("provider = '{provider}'\ntoken = '{}'", fake.authority.write("token", TOKEN).display());
        assert_eq!(crate::check_provider::run_dns(&settings, "yes").await, Ok(()));
        assert_eq!(fake.state().api.records.len(), before);
    }
}
