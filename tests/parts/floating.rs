//! The clients of floating IP addresses: Hetzner and DigitalOcean against fakes, AWS against moto, and programs.

mod aws;

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use scrimp_provider::floating::{FloatingIp, FloatingProvider, FloatingSettings, Holder, MachineId};
use scrimp_provider::{ErrorKind, Program, ProviderError, TokenFile};
use support::cloud::{Cloud, Fault, Provider, READ_ONLY_TOKEN, TOKEN};
use support::eventually_async;

const FLOATING: IpAddr = ip(100);

const fn ip(last: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, last))
}

/// A fake provider with two servers, and the client that runs on the server `own`. The server `other` holds the
/// floating address.
struct Account {
    cloud: Cloud,
    client: FloatingIp,
    own: MachineId,
    other: MachineId,
}

impl Account {
    fn new(provider: Provider) -> Self {
        println!("{provider:?}");
        let cloud = Cloud::start(provider, FLOATING);
        let [other, own] = [("other", ip(1)), ("own", ip(2))].map(|(name, ip)| MachineId(cloud.add_server(name, ip)));
        cloud.assign("other");
        Self { client: client(provider, &cloud, FLOATING, &cloud.endpoint()), cloud, own, other }
    }

    /// Makes each kind of API call. Checks that each fails with a message that contains `text` but not the token, and
    /// returns the first error.
    async fn all_calls_fail(&self, text: &str) -> ProviderError {
        let (client, addresses) = (&self.client, [ip(2)]);
        let (holder, machine, take, write) = tokio::join!(
            client.holder(),
            client.own_machine(&addresses),
            client.take(&self.own),
            client.check_write(&self.own)
        );
        let errors = [holder.unwrap_err(), machine.unwrap_err(), take.unwrap_err(), write.unwrap_err()];
        for error in &errors {
            assert!(error.message.contains(text) && !error.message.contains('\n'), "{text} is not in {error:?}");
        }
        assert!(!format!("{errors:?} {client:?}").contains("s3cr3t"), "{errors:?} {client:?}");
        assert_eq!(self.cloud.holder().as_deref(), Some("other"));
        errors[0].clone()
    }
}

fn client(provider: Provider, cloud: &Cloud, address: IpAddr, endpoint: &str) -> FloatingIp {
    let token = TokenFile(cloud.token_file.clone());
    let provider = match provider {
        Provider::Hetzner => FloatingProvider::Hetzner(token),
        Provider::DigitalOcean => FloatingProvider::DigitalOcean(token),
    };
    let settings = FloatingSettings { address, provider, endpoint: Some(endpoint.parse().unwrap()) };
    FloatingIp::new(settings, "own".parse().unwrap())
}

#[tokio::test]
async fn take_returns_after_the_action_has_succeeded() {
    for provider in Provider::ALL {
        let Account { cloud, client, own, other } = Account::new(provider);
        assert_eq!(client.own_machine(&[FLOATING, ip(2)]).await.as_ref(), Ok(&own));
        assert_eq!(client.holder().await, Ok(Some(Holder { machine: other, address: Some(ip(1)) })));
        client.check_write(&own).await.unwrap();
        assert!(cloud.calls().iter().all(|call| call.assigns.is_none()), "{:?}", cloud.calls());

        cloud.set_action_time(Duration::from_millis(1200));
        client.take(&own).await.unwrap();
        assert_eq!(cloud.holder().as_deref(), Some("own"));
        assert_eq!(client.holder().await, Ok(Some(Holder { machine: own.clone(), address: Some(ip(2)) })));
        cloud.set_action_time(Duration::ZERO);
        client.take(&own).await.expect("taking the address twice is no error");
    }
}

#[tokio::test]
async fn reading_an_unchanged_holder_is_one_call() {
    for provider in Provider::ALL {
        let Account { cloud, client, .. } = Account::new(provider);
        let (first, calls) = (client.holder().await.unwrap(), cloud.calls().len());
        assert_eq!(client.holder().await.unwrap(), first);
        assert_eq!(cloud.calls().len(), calls + 1);
    }
}

#[tokio::test]
async fn own_machine_is_found_on_a_later_page() {
    for provider in Provider::ALL {
        let Account { cloud, client, .. } = Account::new(provider);
        let ids = Vec::from_iter((0..=255).map(|last| cloud.add_server("more", [198, 18, 0, last].into())));
        assert_eq!(client.own_machine(&[[198, 18, 0, 255].into()]).await.unwrap().0, ids[255]);
        // All Droplets have the private address 10.114.0.2, so it must not identify one of them.
        let error = client.own_machine(&[ip(9), [10, 114, 0, 2].into(), FLOATING]).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
        assert!(error.message.ends_with("(203.0.113.9, 10.114.0.2)"), "{error}");
    }
}

#[tokio::test]
async fn hetzner_finds_addresses_in_ipv6_networks() {
    let [floating, own, first] =
        ["2001:db8:0:f::5", "2001:db8:0:2::7", "2001:db8:0:2::1"].map(|ip| ip.parse().unwrap());
    let cloud = Cloud::start(Provider::Hetzner, floating);
    let machine = MachineId(cloud.add_server("own", own));
    let client = client(Provider::Hetzner, &cloud, floating, &cloud.endpoint());
    assert_eq!(client.own_machine(&[own]).await.as_ref(), Ok(&machine));
    assert_eq!(client.holder().await, Ok(None));
    client.take(&machine).await.unwrap();
    assert_eq!(client.holder().await, Ok(Some(Holder { machine, address: Some(first) })));
}

#[tokio::test]
async fn digitalocean_needs_neither_a_version_nor_the_action() {
    let Account { cloud, own, .. } = Account::new(Provider::DigitalOcean);
    let client = client(Provider::DigitalOcean, &cloud, FLOATING, &format!("http://{}/", cloud.address));
    cloud.set_fault(Some(Fault::ActionUnknown));
    cloud.set_action_time(Duration::from_millis(1200));
    client.take(&own).await.unwrap();
    assert_eq!(cloud.holder().as_deref(), Some("own"));
}

#[tokio::test]
async fn failed_or_locked_action_is_no_move() {
    for provider in Provider::ALL {
        let Account { cloud, client, own, .. } = Account::new(provider);
        for (fault, kind) in [(Fault::ActionFails, ErrorKind::Unavailable), (Fault::Locked, ErrorKind::Conflict)] {
            cloud.set_fault(Some(fault));
            assert_eq!(client.take(&own).await.unwrap_err().kind, kind, "{fault:?}");
        }
    }
}

#[tokio::test]
#[ignore = "long: waits 30 s"]
async fn endless_action_is_given_up() {
    let give_up = async |provider| {
        let Account { cloud, client, own, .. } = Account::new(provider);
        cloud.set_fault(Some(Fault::ActionHangs));
        let error = client.take(&own).await.unwrap_err();
        assert!(error.message.ends_with("has not moved the address within 30 s"), "{error}");
        assert!(cloud.calls().len() <= 33, "{:?}", cloud.calls());
    };
    tokio::join!(give_up(Provider::Hetzner), give_up(Provider::DigitalOcean));
}

#[tokio::test]
async fn bad_token_is_named_by_its_file_until_it_is_replaced() {
    for provider in Provider::ALL {
        let account = Account::new(provider);
        let Account { cloud, client, own, .. } = &account;
        let file = cloud.token_file.display();
        for (token, fault) in [("s3cr3tButExpired", "is wrong or has expired"), ("s3cr3t two", "is empty or malformed")]
        {
            cloud.write_token(token);
            assert_eq!(account.all_calls_fail(&format!("{file} {fault}")).await.kind, ErrorKind::Refused);
        }
        cloud.write_token(READ_ONLY_TOKEN);
        client.holder().await.unwrap();
        for error in [client.check_write(own).await.unwrap_err(), client.take(own).await.unwrap_err()] {
            assert!(
                error.kind == ErrorKind::Refused && error.message.contains(&format!("{file} is read-only")),
                "{error}"
            );
        }
        cloud.write_token(TOKEN);
        client.check_write(own).await.unwrap();
    }
}

#[tokio::test]
async fn unknown_address_is_refused() {
    for provider in Provider::ALL {
        let Account { cloud, own, .. } = Account::new(provider);
        let client = client(provider, &cloud, ip(101), &cloud.endpoint());
        let error = client.holder().await.unwrap_err();
        assert!(error.kind == ErrorKind::Refused && error.message.ends_with("IP 203.0.113.101"), "{error}");
        assert_eq!(client.take(&own).await.unwrap_err().kind, ErrorKind::Refused);
    }
}

#[tokio::test]
async fn failing_api_is_named_without_the_token() {
    for provider in Provider::ALL {
        let account = Account::new(provider);
        account.cloud.set_fault(Some(Fault::Down));
        let text = format!("{} fails (status 503, \"", account.cloud.endpoint());
        let error = account.all_calls_fail(&text).await;
        assert!(error.kind == ErrorKind::Unavailable && error.message.contains("for ***"), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_api_is_given_up_after_30_s() {
    for provider in Provider::ALL {
        let account = Account::new(provider);
        account.cloud.set_fault(Some(Fault::Silent));
        let text = format!("{} does not respond: no response within", account.cloud.endpoint());
        let error = account.all_calls_fail(&text).await;
        assert!(error.kind == ErrorKind::Unavailable && error.message.contains("within 30 s"), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_write_is_given_up_soon_and_the_next_gets_more_time() {
    let Account { cloud, client, own, .. } = Account::new(Provider::DigitalOcean);
    cloud.set_fault(Some(Fault::Silent));
    for (pause, seconds) in [(0, 4), (1, 8), (1, 16), (1, 30), (1, 30), (300, 4)] {
        tokio::time::sleep(Duration::from_secs(pause)).await;
        let error = client.take(&own).await.unwrap_err();
        assert!(error.message.contains(&format!("no response within {seconds} s")), "{seconds}: {error:?}");
    }
}

#[tokio::test]
#[ignore = "slow: waits 14 s"]
async fn slow_api_still_moves_the_address() {
    let take = async |provider| {
        let Account { cloud, client, own, .. } = Account::new(provider);
        client.holder().await.unwrap();
        cloud.set_fault(Some(Fault::Slow(Duration::from_millis(4200))));
        client.holder().await.unwrap();
        client.take(&own).await.unwrap();
        assert_eq!(cloud.holder().as_deref(), Some("own"));
        assert_eq!(cloud.calls().iter().filter(|call| call.assigns.is_some()).count(), 1);
    };
    tokio::join!(take(Provider::Hetzner), take(Provider::DigitalOcean));
}

#[tokio::test]
async fn lost_read_is_sent_again() {
    let Account { cloud, client, .. } = Account::new(Provider::Hetzner);
    cloud.set_fault(Some(Fault::Silent));
    let heal = async {
        eventually_async("the first request is lost", async || !cloud.calls().is_empty()).await;
        cloud.set_fault(None);
    };
    let (holder, ()) = tokio::join!(client.holder(), heal);
    assert!(holder.unwrap().is_some());
}

#[tokio::test]
async fn partial_response_is_not_an_unassigned_address() {
    for provider in Provider::ALL {
        let Account { cloud, client, own, .. } = Account::new(provider);
        client.holder().await.unwrap();
        let partial = r#"{"floating_ip":{"id":4711,"ip":"203.0.113.100"},"reserved_ip":{"ip":"203.0.113.100"}}"#;
        for body in ["", "{}", "<html>", r#"{"action":"s3cr3t"}"#, partial] {
            cloud.set_fault(Some(Fault::Body(body)));
            for error in [client.holder().await.unwrap_err(), client.take(&own).await.unwrap_err()] {
                let expected = format!("has sent a malformed response (\"{}\")", body.replace('"', "'"));
                assert!(error.message.ends_with(&expected), "{body}: {error}");
            }
        }
    }
}

/// The responses come from the tests of hcloud-python, godo and pydo: they have no link to a next page, and list a
/// machine without addresses.
#[tokio::test]
async fn machine_without_addresses_is_no_error() {
    let servers = r#"{"servers":[{"id":7,"public_net":{},"iso":null},
        {"id":8,"public_net":{"ipv4":{"ip":"203.0.113.2"},"floating_ips":[9]}}]}"#;
    let droplets = r#"{"droplets":[{"id":6},{"id":7,"status":"new","networks":{"v4":[],"v6":[]}},
        {"id":8,"networks":{"v4":[{"ip_address":"203.0.113.2","type":"public"}]}}],"links":{"pages":{}}}"#;
    for (provider, body) in [(Provider::Hetzner, servers), (Provider::DigitalOcean, droplets)] {
        let Account { cloud, client, .. } = Account::new(provider);
        cloud.set_fault(Some(Fault::Body(body)));
        assert_eq!(client.own_machine(&[ip(2)]).await.unwrap().0, "8");
    }
    let Account { cloud, client, .. } = Account::new(Provider::DigitalOcean);
    cloud.set_fault(Some(Fault::Body(r#"{"reserved_ip":{"ip":"203.0.113.100","droplet":{"id":6},"locked":false}}"#)));
    assert_eq!(client.holder().await, Ok(Some(Holder { machine: MachineId("6".to_owned()), address: Some(FLOATING) })));
}

#[tokio::test]
async fn rate_limit_tells_how_long_to_wait() {
    for (provider, until_reset) in [(Provider::Hetzner, 10..=10), (Provider::DigitalOcean, 500..=600)] {
        let account = Account::new(provider);
        for (fault, seconds) in [
            (Fault::RetryAfter(42), 42..=42),
            (Fault::RetryAfter(u64::MAX), 3600..=3600),
            (Fault::ResetIn(600), until_reset),
        ] {
            account.cloud.set_fault(Some(fault));
            let kind = account.all_calls_fail("rate limit").await.kind;
            assert!(
                matches!(kind, ErrorKind::RateLimited(Some(wait)) if seconds.contains(&wait.as_secs())),
                "{kind:?}"
            );
        }
    }
}

#[tokio::test]
async fn program_gets_and_takes_the_address() {
    let directory = tempfile::tempdir().unwrap();
    let (path, state) = (directory.path().join("move"), directory.path().join("move.state"));
    let script = "#!/bin/sh\ncase \"$*\" in\n'get 203.0.113.100') cat \"$0.state\" ;;\n\
                  'take 203.0.113.100') echo own > \"$0.state\" ;;\n*) exit 2 ;;\nesac\n";
    // Let `cp` create the script: a file that this process has open for writing cannot be executed (ETXTBSY).
    fs::write(&state, script).unwrap();
    assert!(std::process::Command::new("cp").args([&state, &path]).status().unwrap().success());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    let settings =
        FloatingSettings { address: FLOATING, provider: FloatingProvider::Exec(Program(path)), endpoint: None };
    let client = FloatingIp::new(settings, "own".parse().unwrap());
    let own = client.own_machine(&[]).await.unwrap();

    fs::write(&state, "\n").unwrap();
    client.check_write(&own).await.unwrap();
    assert_eq!(client.holder().await, Ok(None));
    client.take(&own).await.unwrap();
    assert_eq!(client.holder().await, Ok(Some(Holder { machine: own, address: None })));

    fs::write(&state, "error: no network\n").unwrap();
    assert!(client.holder().await.unwrap_err().message.ends_with("something other than one name"));
    fs::remove_file(&state).unwrap();
    assert!(client.holder().await.is_err(), "a failed program has not said that the address is free");
}
