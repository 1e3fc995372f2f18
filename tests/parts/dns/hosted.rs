//! Tests each provider that needs only an API token against a fake of its API.

mod apis;
mod fake;

use std::fs;
use std::time::Duration;

use scrimp_provider::dns::{RecordSet, Service, Values};
use scrimp_provider::{ErrorKind, ProviderError};
use support::eventually_async;

use self::apis::{Account, ZONE};
use self::fake::{Fake, Fault, READ_ONLY_TOKEN, SECRET, TOKEN, TRUSTED, ttl_of};
use super::{MARK, NAMES, a, assert_error, assert_round_trips_with_ttl, assert_write_check_keeps_marks, host, values};

/// A number of items that exceeds the largest page of each list, other than Cloudflare's records.
const MANY: usize = 501;

/// Returns the names of all supported providers, so that the tests fail for a new provider until the fake implements
/// its API.
fn providers() -> impl Iterator<Item = &'static str> {
    Service::ALL.iter().map(|service| service.name).inspect(|name| println!("{name}"))
}

/// Asserts that an error has the provider's `text` in its message but not in its advice, and that it has no token.
#[track_caller]
fn assert_quoted(error: &ProviderError, text: &str) {
    assert!(error.message.contains(text), "{error:?}");
    assert!(error.fix.as_ref().is_none_or(|advice| !advice.contains(text)), "{error:?}");
    assert!(!format!("{error:?}").contains(SECRET), "{error:?}");
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn values_are_added_listed_and_removed() {
    let Some(fake) = Fake::start("values_are_added_listed_and_removed") else { return };
    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        // Each write at Hetzner takes a second, because the client waits for its action. So try only one name there.
        let names = if provider == "hetzner" { &NAMES[..1] } else { NAMES };
        assert_round_trips_with_ttl(&dns, names, ttl_of(provider), |set| fake.stored(set)).await;
        assert_write_check_keeps_marks(&dns, |set| fake.stored(set)).await;

        // The first read of a name also looks up its zone.
        dns.list(&a("www.eu.example.com")).await.unwrap();
        let before = fake.state().methods.len();
        dns.list(&a("www.eu.example.com")).await.unwrap();
        assert_eq!(fake.state().methods.len(), before + 1, "{provider}: a read takes one request");
        assert_eq!(dns.zone(&host("www.eu.example.com")).await, Ok(Some(host(ZONE))));
        let error = dns.list(&a("www.example.org")).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, &format!("{provider} has no zone for www.example.org"), SECRET);
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn ttl_of_a_record_made_by_hand_is_read() {
    let Some(fake) = Fake::start("ttl_of_a_record_made_by_hand_is_read") else { return };
    let defaults = [("cloudflare", None, 300), ("hetzner", None, 86_400), ("linode", None, 86_400)];
    for (provider, written, seconds) in providers().map(|provider| (provider, Some(3600), 3600)).chain(defaults) {
        let dns = fake.client(provider, TOKEN);
        fake.add(ZONE, "A", "192.0.2.1", written);
        assert_eq!(dns.read(&a(ZONE)).await.unwrap().ttl, Some(seconds), "{provider}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn ttl_at_linode_never_exceeds_the_setting() {
    let Some(fake) = Fake::start("ttl_at_linode_never_exceeds_the_setting") else { return };
    for (setting, stored) in [(600, 300), (3600, 3600), (86_399, 57_600)] {
        let dns = fake.client_with_ttl("linode", TOKEN, Duration::from_secs(setting));
        dns.add(&a(ZONE), "192.0.2.1").await.unwrap();
        assert_eq!(dns.read(&a(ZONE)).await.unwrap().ttl, Some(stored));
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn repaired_ttl_of_a_zone_is_read_again() {
    let Some(fake) = Fake::start("repaired_ttl_of_a_zone_is_read_again") else { return };
    for provider in ["hetzner", "linode"] {
        let dns = fake.client(provider, TOKEN);
        fake.add(ZONE, "A", "192.0.2.1", None);
        dns.list(&a(ZONE)).await.unwrap();
        fake.state().account.zone_ttl = Some(300);
        tokio::time::pause();
        tokio::time::advance(Duration::from_mins(10)).await;
        tokio::time::resume();
        dns.list(&a(ZONE)).await.unwrap();
        assert_eq!(dns.read(&a(ZONE)).await.unwrap().ttl, Some(300), "{provider}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn record_is_removed_from_any_page_in_any_spelling() {
    let Some(fake) = Fake::start("record_is_removed_from_any_page_in_any_spelling") else { return };
    // Skip Hetzner, whose records have no ids.
    for provider in providers().filter(|provider| *provider != "hetzner") {
        let (dns, set) = (fake.client(provider, TOKEN), RecordSet::Aaaa(host(ZONE)));
        for index in 0..MANY {
            fake.add(&format!("host{index}.{ZONE}"), "AAAA", "2001:db8::1", None);
        }
        for value in ["2001:db8:0:0:0:0:0:1", "2001:DB8::1", "2001:db8::2"] {
            fake.add(ZONE, "AAAA", value, None);
        }
        assert_eq!(dns.list(&set).await, Ok(values(&["2001:db8::1", "2001:db8::2"])));
        dns.remove(&set, "2001:db8::1", None).await.unwrap();
        assert_eq!(fake.stored(&set), values(&["2001:db8::2"]));
        assert_eq!(fake.state().account.records.len(), MANY + 1);
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn failed_read_is_no_empty_set() {
    let Some(fake) = Fake::start("failed_read_is_no_empty_set") else { return };
    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        for (status, body) in [(404, "{}"), (200, ""), (200, "{}"), (200, "<p>TOKEN"), (500, "TOKEN")] {
            fake.state().fault = None;
            dns.list(&a(ZONE)).await.unwrap();
            fake.state().fault = Some(Fault::Body(status, body));
            assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Unavailable, provider, SECRET);
        }
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn wrong_or_read_only_token_is_named_by_its_file() {
    let Some(fake) = Fake::start("wrong_or_read_only_token_is_named_by_its_file") else { return };
    let assert_names_file = |error: ProviderError| {
        assert_error(&error, ErrorKind::Refused, "", SECRET);
        assert!(format!("{error:?}").contains("/token"), "{error:?}");
    };

    for provider in providers() {
        assert_names_file(fake.client(provider, "hunter2-wrong").list(&a(ZONE)).await.unwrap_err());

        let dns = fake.client(provider, READ_ONLY_TOKEN);
        fake.add("_scrimp.example.com", "TXT", MARK, None);
        assert_names_file(dns.check_write(&host(ZONE), MARK).await.unwrap_err());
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
    fake.add(ZONE, "A", "192.0.2.1", None);
    fake.state().lost = "DELETE";
    dns.remove(&a(ZONE), "192.0.2.1", None).await.unwrap();
    assert_eq!(fake.stored(&a(ZONE)), values(&[]));
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn rate_limit_ends_the_call_and_gives_its_wait() {
    let Some(fake) = Fake::start("rate_limit_ends_the_call_and_gives_its_wait") else { return };
    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        fake.state().fault = Some(Fault::RateLimit);
        let error = dns.list(&a(ZONE)).await.unwrap_err();
        assert_eq!(fake.state().methods.len(), 1, "{provider}");

        let ErrorKind::RateLimited(wait) = error.kind else { panic!("{error:?}") };
        let expected = match provider {
            "cloudflare" => 300..=300,
            "digitalocean" | "netlify" => 30..=50,
            // Hetzner permits the next request after 1 s, although its reset is an hour ahead.
            "hetzner" => 1..=10,
            "linode" => 98..=98,
            "vultr" => 1..=1,
            _ => 0..=0,
        };
        assert!(expected.contains(&wait.unwrap_or_default().as_secs()), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn zone_is_found_on_a_later_page() {
    let Some(fake) = Fake::start("zone_is_found_on_a_later_page") else { return };
    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        fake.state().account.other_zones = MANY;
        assert_eq!(dns.zone(&host("www.example.com")).await, Ok(Some(host(ZONE))));
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn set_that_fills_several_pages_is_read() {
    let Some(fake) = Fake::start("set_that_fills_several_pages_is_read") else { return };
    let set = RecordSet::Challenges(host(ZONE));
    let all: Values = (0..MANY).map(|index| format!("value{index}")).collect();

    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        for value in &all {
            fake.add(&set.name(), "TXT", value, None);
        }
        assert_eq!(dns.list(&set).await.as_ref(), Ok(&all));
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn new_set_at_hetzner_has_its_ttl_despite_a_lock() {
    let Some(fake) = Fake::start("new_set_at_hetzner_has_its_ttl_despite_a_lock") else { return };
    let dns = fake.client("hetzner", TOKEN);
    fake.state().account.actions.polls = 2;
    fake.state().account.actions.writes_until_lock = Some(1);

    dns.add(&a(ZONE), "192.0.2.1").await.unwrap();
    assert_eq!(fake.stored(&a(ZONE)), values(&["192.0.2.1"]));
    assert_eq!(dns.read(&a(ZONE)).await.unwrap().ttl, Some(ttl_of("hetzner")));
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn set_at_hetzner_with_another_ttl_gets_the_value() {
    let Some(fake) = Fake::start("set_at_hetzner_with_another_ttl_gets_the_value") else { return };
    for ttl in [Some(3600), None] {
        let dns = fake.client("hetzner", TOKEN);
        fake.add(ZONE, "A", "192.0.2.1", ttl);

        dns.add(&a(ZONE), "192.0.2.2").await.unwrap();
        assert_eq!(fake.stored(&a(ZONE)), values(&["192.0.2.1", "192.0.2.2"]));
        let listed_ttl = dns.read(&a(ZONE)).await.unwrap().ttl.map(u64::from);
        assert_eq!(listed_ttl, ttl.or(Some(86_400)), "the set keeps its TTL");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn failed_or_locked_action_at_hetzner_is_an_error() {
    let Some(fake) = Fake::start("failed_or_locked_action_at_hetzner_is_an_error") else { return };
    let dns = fake.client("hetzner", TOKEN);

    fake.state().account.actions.are_failing = true;
    let error = dns.add(&a(ZONE), "192.0.2.1").await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "Action failed", SECRET);

    fake.state().account.actions.writes_until_lock = Some(0);
    let error = dns.add(&a(ZONE), "192.0.2.1").await.unwrap_err();
    assert_error(&error, ErrorKind::Conflict, "there is already an Action running", SECRET);
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn removal_waits_for_a_lock_unless_another_address_is_gone() {
    let Some(fake) = Fake::start("removal_waits_for_a_lock_unless_another_address_is_gone") else { return };
    let set = a(ZONE);

    for is_other_gone in [false, true] {
        let dns = fake.client("hetzner", TOKEN);
        fake.add(ZONE, "A", "192.0.2.1", None);
        fake.add(ZONE, "A", "192.0.2.2", None);
        fake.state().account.actions.writes_until_lock = Some(0);

        let unlock = async {
            eventually_async("the first write is refused", async || fake.writes() > 0).await;
            let mut state = fake.state();
            state.account.actions.writes_until_lock = None;
            if is_other_gone {
                state.account.records.pop();
            }
        };
        let (removed, ()) = tokio::join!(dns.remove(&set, "192.0.2.1", None), unlock);

        assert_eq!(removed.err().map(|error| error.kind), is_other_gone.then_some(ErrorKind::Conflict));
        assert_eq!(fake.stored(&set), values(&[if is_other_gone { "192.0.2.1" } else { "192.0.2.2" }]));
    }
}

/// The codes are from the table of errors in Hetzner's specification.
#[tokio::test]
#[ignore = "needs namespaces"]
async fn error_code_at_hetzner_overrides_the_status() {
    let Some(fake) = Fake::start("error_code_at_hetzner_overrides_the_status") else { return };
    for (status, body, kind) in [
        (423, r#"{"error":{"code":"protected"}}"#, ErrorKind::Refused),
        (409, r#"{"error":{"code":"uniqueness_error"}}"#, ErrorKind::Refused),
        (403, r#"{"error":{"code":"resource_limit_exceeded"}}"#, ErrorKind::Refused),
        (403, r#"{"error":{"code":"maintenance"}}"#, ErrorKind::Unavailable),
    ] {
        let dns = fake.client("hetzner", TOKEN);
        fake.state().faulty_method = Some("POST");
        fake.state().fault = Some(Fault::Body(status, body));

        let error = dns.add(&a(ZONE), "192.0.2.1").await.unwrap_err();
        assert!(error.kind == kind && !error.message.contains("token"), "{error:?}");
        assert_eq!(fake.writes(), 1, "{body}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn lost_creation_is_not_sent_again() {
    let Some(fake) = Fake::start("lost_creation_is_not_sent_again") else { return };
    let dns = fake.client("digitalocean", TOKEN);
    fake.state().lost = "POST";

    let error = dns.add(&a(ZONE), "192.0.2.1").await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "does not respond", SECRET);
    assert_eq!(fake.writes(), 1);
}

/// Vultr accepts a token only from a list of addresses. The text is from github.com/vultr/vultr-csi/issues/97.
#[tokio::test]
#[ignore = "needs namespaces"]
async fn address_that_vultr_refuses_is_no_wrong_token() {
    let Some(fake) = Fake::start("address_that_vultr_refuses_is_no_wrong_token") else { return };
    let dns = fake.client("vultr", TOKEN);
    let text = "Unauthorized IP address: 2001:db8::7";
    fake.state().fault = Some(Fault::Error(401, text.to_owned()));

    let error = dns.list(&a(ZONE)).await.unwrap_err();
    assert_error(&error, ErrorKind::Refused, text, SECRET);
    assert!(!error.message.contains("is wrong"), "{error:?}");

    let advice = error.fix.unwrap();
    assert!(advice.contains("address") && !advice.contains("replace") && !advice.contains(text), "{advice}");
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn record_of_a_netlify_site_is_reported_and_kept() {
    let Some(fake) = Fake::start("record_of_a_netlify_site_is_reported_and_kept") else { return };
    for record_type in ["NETLIFY", "NETLIFYv6"] {
        let dns = fake.client("netlify", TOKEN);
        fake.add(ZONE, record_type, "shop.netlify.app", None);

        let listed = dns.list(&a(ZONE)).await.map(drop);
        let added = dns.add(&a(ZONE), "192.0.2.1").await;
        for error in [listed.unwrap_err(), added.unwrap_err()] {
            assert_error(&error, ErrorKind::Refused, "NETLIFY", SECRET);
            assert!(!format!("{error:?}").to_lowercase().contains("ttl"), "{error:?}");
        }
        assert_eq!(fake.writes(), 0);

        // The site's record must not keep its name from getting a certificate.
        dns.add(&RecordSet::Challenges(host(ZONE)), "x").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unexpected_list_is_quoted_and_changes_no_record() {
    let Some(fake) = Fake::start("unexpected_list_is_quoted_and_changes_no_record") else { return };
    let responses = [(200, "<p>Back at noon, TOKEN"), (200, r#"{"notice":"Back at noon"}"#), (418, "Back at noon")];

    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        fake.add(ZONE, "A", "192.0.2.1", None);

        for (status, body) in responses {
            for is_addition in [true, false] {
                // Let the client find the zone first, so that the response replaces the list of records.
                fake.state().fault = None;
                dns.list(&a(ZONE)).await.unwrap();
                fake.state().fault = Some(Fault::Body(status, body));

                let result = if is_addition {
                    dns.add(&a(ZONE), "192.0.2.2").await
                } else {
                    dns.remove(&a(ZONE), "192.0.2.1", None).await
                };
                assert_quoted(&result.unwrap_err(), "Back at noon");
            }
        }
        assert_eq!(fake.writes(), 0, "{provider}");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn unexpected_response_to_a_write_is_no_success() {
    let Some(fake) = Fake::start("unexpected_response_to_a_write_is_no_success") else { return };
    for provider in providers() {
        let dns = fake.client(provider, TOKEN);
        fake.state().faulty_method = Some("POST");
        fake.state().fault = Some(Fault::Body(200, "<p>Back at noon, TOKEN"));

        assert_quoted(&dns.add(&a(ZONE), "192.0.2.1").await.unwrap_err(), "Back at noon");
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn long_error_is_quoted_in_full_without_the_token() {
    let Some(fake) = Fake::start("long_error_is_quoted_in_full_without_the_token") else { return };
    let reasons = "This account is under review. ".repeat(30);
    let link = format!("https://example.net/review?case={}", "0123456789".repeat(30));

    for provider in providers() {
        for status in [400, 401, 403, 500] {
            let dns = fake.client(provider, TOKEN);
            fake.state().fault = Some(Fault::Error(status, format!("Refused for TOKEN. {reasons}Visit {link}")));

            assert_quoted(&dns.list(&a(ZONE)).await.unwrap_err(), &format!("{reasons}Visit {link}"));
        }
    }
}

#[tokio::test]
#[ignore = "needs namespaces"]
async fn proxied_name_at_cloudflare_is_left_alone() {
    let Some(fake) = Fake::start("proxied_name_at_cloudflare_is_left_alone") else { return };
    let (dns, set) = (fake.client("cloudflare", TOKEN), a(ZONE));
    fake.add(ZONE, "A", "192.0.2.1", None);
    fake.add(ZONE, "AAAA", "2001:db8::1", None);
    fake.state().account.records[1].is_proxied = true;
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
        fake.state().account = Account::default();
        fake.add(ZONE, "A", "192.0.2.1", None);
        let before = fake.state().account.records.len();
        let settings = format!("provider = '{provider}'\ntoken = '{}'", fake.authority.write("token", TOKEN).display());
        assert_eq!(crate::check_provider::run_dns(&settings, "yes").await, Ok(()));
        assert_eq!(fake.state().account.records.len(), before);
    }
}
