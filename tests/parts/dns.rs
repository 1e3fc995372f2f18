//! The clients of DNS providers: RFC 2136 and `exec:` against Knot, Route 53 against moto, and others against fakes.

mod hosted;
mod lexicon;
mod program;
mod rfc2136;
mod route53;

use std::process::Command;
use std::time::Duration;

use scrimp_model::name::Hostname;
use scrimp_provider::dns::{Dns, DnsProvider, DnsSettings, RecordSet, Values};
use scrimp_provider::{ErrorKind, ProviderError};

const MARK: &str = "shop 192.0.2.1";
/// The apex of the zone, and a name below it.
const NAMES: &[&str] = &["example.com", "www.eu.example.com"];

fn client(provider: DnsProvider) -> Dns {
    Dns::new(DnsSettings { provider, ttl: Duration::from_secs(77) })
}

fn host(name: &str) -> Hostname {
    name.parse().unwrap()
}

fn a(name: &str) -> RecordSet {
    RecordSet::A(host(name))
}

fn values(texts: &[&str]) -> Values {
    texts.iter().map(ToString::to_string).collect()
}

/// Asserts that an error has this `kind`, and that its message contains `part` but not `secret`.
#[track_caller]
fn assert_error(error: &ProviderError, kind: ErrorKind, part: &str, secret: &str) {
    assert!(error.kind == kind && error.message.contains(part), "expected {kind:?} with {part:?}: {error:?}");
    assert!(!format!("{error:?}").contains(secret), "{error:?}");
}

/// Adds and removes values in each kind of record set of these names. `stored` reads a set from the provider without
/// the client under test.
async fn assert_round_trips(dns: &Dns, names: &[&str], stored: impl Fn(&RecordSet) -> Values) {
    assert_round_trips_with_ttl(dns, names, 77, stored).await;
}

/// Like [`assert_round_trips`], for a client that writes records with `ttl` seconds.
async fn assert_round_trips_with_ttl(dns: &Dns, names: &[&str], ttl: u32, stored: impl Fn(&RecordSet) -> Values) {
    for name in names.iter().copied().map(host) {
        for (set, [first, second]) in [
            (RecordSet::A(name.clone()), ["192.0.2.1", "192.0.2.2"]),
            (RecordSet::Aaaa(name.clone()), ["2001:db8::1", "2001:db8::2"]),
            (RecordSet::Marks(name.clone()), [MARK, "shop 2001:db8::2"]),
            (RecordSet::Challenges(name.clone()), ["-x_Y", "z"]),
        ] {
            let expect = async |texts: &[&str]| {
                assert_eq!(stored(&set), values(texts), "{set}");
                assert_eq!(dns.list(&set).await, Ok(values(texts)), "{set}");
            };
            expect(&[]).await;
            for value in [first, second, first] {
                dns.add(&set, value).await.unwrap();
            }
            expect(&[first, second]).await;
            assert_eq!(dns.read(&set).await.unwrap().ttl.unwrap_or(ttl), ttl, "{set}");
            dns.remove(&set, first, Some(&values(&[first, second]))).await.unwrap();
            dns.remove(&set, first, None).await.unwrap();
            expect(&[second]).await;
            dns.remove(&set, second, None).await.unwrap();
            expect(&[]).await;
        }
    }
}

/// Asserts that `check_write` leaves the set of marks unchanged, whether or not it contains this balancer's mark.
async fn assert_write_check_keeps_marks(dns: &Dns, stored: impl Fn(&RecordSet) -> Values) {
    let marks = RecordSet::Marks(host("example.com"));
    dns.check_write(&host("example.com"), MARK).await.unwrap();
    assert_eq!(stored(&marks), values(&[]));
    dns.add(&marks, MARK).await.unwrap();
    dns.check_write(&host("example.com"), MARK).await.unwrap();
    assert_eq!(stored(&marks), values(&[MARK]));
}

/// Runs the test `name` again in a child process with these environment variables, and returns `false`. In the child
/// process it returns `true`.
fn has_environment(name: &str, variables: &[(&str, &str)]) -> bool {
    const IS_CHILD: &str = "SCRIMP_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return true;
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("dns::{name}"), "--include-ignored"]).env(IS_CHILD, "1");
    for proxy in ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"] {
        command.env_remove(proxy);
    }
    let output = command.envs(variables.iter().copied()).output().unwrap();
    let [said, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && said.contains(" 1 passed"), "{said}{errors}");
    false
}
