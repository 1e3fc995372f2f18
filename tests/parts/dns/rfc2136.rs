//! RFC 2136 against Knot.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};

use scrimp_provider::dns::{Dns, DnsProvider, NameServer, RecordSet};
use scrimp_provider::{ErrorKind, TokenFile};
use support::knot::{Key, Knot, ZONE};
use support::{Origin, closed_address, read_exactly};

use super::{MARK, NAMES, a, assert_error, assert_round_trips, assert_write_check_keeps_marks, client, host, values};

fn client_at(endpoint: SocketAddr, knot: &Knot, key: Key) -> Dns {
    client(DnsProvider::Rfc2136(NameServer { endpoint: endpoint.to_string(), token: TokenFile(knot.token(key)) }))
}

fn writer(knot: &Knot) -> Dns {
    client_at(knot.address(), knot, Key::Writer)
}

/// Starts a server that passes each message on to Knot, and lets `change` edit the answer.
fn relay(knot: &Knot, change: impl Fn(&mut Vec<u8>) + Send + Sync + 'static) -> Origin {
    fn read(stream: &TcpStream) -> Vec<u8> {
        let length = u16::from_be_bytes(read_exactly(stream, 2).try_into().unwrap());
        read_exactly(stream, length.into())
    }
    fn write(mut stream: &TcpStream, message: &[u8]) {
        stream.write_all(&[&u16::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()).unwrap();
    }
    let address = knot.address();
    Origin::start(move |client| {
        let server = TcpStream::connect(address).unwrap();
        write(&server, &read(&client));
        let mut answer = read(&server);
        change(&mut answer);
        write(&client, &answer);
    })
}

#[tokio::test]
#[ignore = "needs knot"]
async fn values_are_added_listed_and_removed() {
    let knot = Knot::start();
    let dns = writer(&knot);
    assert_round_trips(&dns, NAMES, |set| knot.records(&set.name(), set.record_type())).await;
    assert_write_check_keeps_marks(&dns, |set| knot.records(&set.name(), set.record_type())).await;
    assert_eq!(knot.ttl("_scrimp.example.com", "TXT"), Some(77));
    let serial = knot.serial();
    dns.check_write(&host(ZONE), MARK).await.unwrap();
    assert_eq!(knot.serial(), serial);
}

#[tokio::test]
#[ignore = "needs knot"]
async fn second_of_two_crossing_removals_is_refused() {
    let knot = Knot::start();
    let (dns, set) = (writer(&knot), a(ZONE));
    knot.add(ZONE, "A", "192.0.2.1");
    knot.add(ZONE, "A", "192.0.2.2");
    let read = dns.list(&set).await.unwrap();
    dns.remove(&set, "192.0.2.1", Some(&read)).await.unwrap();
    assert_eq!(dns.remove(&set, "192.0.2.2", Some(&read)).await.unwrap_err().kind, ErrorKind::Conflict);
    assert_eq!(knot.records(ZONE, "A"), values(&["192.0.2.2"]));
}

#[tokio::test]
#[ignore = "needs knot"]
async fn foreign_text_in_several_strings_blocks_no_removal() {
    let knot = Knot::start();
    let (dns, set) = (writer(&knot), RecordSet::Marks(host(ZONE)));
    knot.update(ZONE, "add _scrimp.example.com. 1 TXT \"by \" \"hand\"");
    dns.add(&set, MARK).await.unwrap();
    assert_eq!(dns.remove(&set, MARK, Some(&values(&[MARK]))).await.unwrap_err().kind, ErrorKind::Conflict);
    dns.remove(&set, MARK, Some(&values(&[MARK, "by hand"]))).await.unwrap();
    assert_eq!(dns.list(&set).await, Ok(values(&["by hand"])));
}

#[tokio::test]
#[ignore = "needs knot"]
async fn zone_is_the_longest_one_of_the_server() {
    let knot = Knot::start_with(closed_address(), &[ZONE, "eu.example.com", "_acme-challenge.example.com"]);
    let dns = writer(&knot);
    knot.add("alias.example.com", "CNAME", "eu.example.com.");
    knot.add("us.example.com", "NS", "ns.example.org.");
    for (name, zone) in [
        (ZONE, Some(ZONE)),
        ("a.b.example.com", Some(ZONE)),
        ("www.eu.example.com", Some("eu.example.com")),
        ("alias.example.com", Some(ZONE)),
        ("www.us.example.com", None),
        ("example.org", None),
    ] {
        assert_eq!(dns.zone(&host(name)).await, Ok(zone.map(host)), "{name}");
    }
    dns.add(&RecordSet::Challenges(host(ZONE)), "x").await.unwrap();
    assert_eq!(knot.records("_acme-challenge.example.com", "TXT"), values(&["x"]));
    for name in ["example.org", "www.us.example.com"] {
        let error = dns.list(&a(name)).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, &format!("has no zone for {name}"), Key::Writer.secret());
    }
}

#[tokio::test]
#[ignore = "needs knot"]
async fn zone_is_looked_up_once() {
    let knot = Knot::start();
    let counter = relay(&knot, |_| {});
    let dns = client_at(counter.address, &knot, Key::Writer);
    for _ in 0..3 {
        dns.list(&a(ZONE)).await.unwrap();
    }
    assert_eq!(counter.accepted.load(Ordering::SeqCst), 4);
}

#[tokio::test]
#[ignore = "needs knot"]
async fn cname_is_an_error_unless_a_wildcard_makes_it() {
    let knot = Knot::start();
    let dns = writer(&knot);
    knot.add(ZONE, "A", "192.0.2.9");
    knot.add("www.example.com", "CNAME", "example.com.");
    knot.add("*.example.com", "CNAME", "example.com.");
    let www = a("www.example.com");
    for error in [dns.list(&www).await.unwrap_err(), dns.add(&www, "192.0.2.1").await.unwrap_err()] {
        assert_error(&error, ErrorKind::Refused, "www.example.com is a CNAME", Key::Writer.secret());
    }
    for (set, value) in [(a("shop.example.com"), "192.0.2.1"), (RecordSet::Marks(host(ZONE)), MARK)] {
        assert_eq!(dns.list(&set).await, Ok(values(&[])));
        dns.add(&set, value).await.unwrap();
        assert_eq!(dns.list(&set).await, Ok(values(&[value])));
    }
}

#[tokio::test]
#[ignore = "needs knot"]
async fn address_of_a_wildcard_is_no_record_of_the_name() {
    let knot = Knot::start();
    let dns = writer(&knot);
    knot.add("*.example.com", "A", "192.0.2.1");
    for name in ["www.example.com", "a.b.example.com"] {
        assert_eq!(knot.records(name, "A"), values(&["192.0.2.1"]));
        assert_eq!(dns.list(&a(name)).await, Ok(values(&[])));
        dns.add(&a(name), "192.0.2.1").await.unwrap();
        assert_eq!(dns.list(&a(name)).await, Ok(values(&["192.0.2.1"])));
    }
}

#[tokio::test]
#[ignore = "needs knot"]
async fn wrong_key_is_named_by_its_file() {
    let knot = Knot::start();
    for key in [Key::Wrong, Key::Unknown] {
        let (dns, file) = (client_at(knot.address(), &knot, key), knot.token(key));
        let expected = format!("the token in {} is refused", file.display());
        assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Refused, &expected, key.secret());
        std::fs::write(&file, key.token().replace("sha256", "md5")).unwrap();
        assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Refused, "is not a TSIG key", key.secret());
        std::fs::write(&file, Key::Writer.token()).unwrap();
        assert_eq!(dns.list(&a(ZONE)).await, Ok(values(&[])), "the file is read for each call");
    }
}

#[tokio::test]
#[ignore = "needs knot"]
async fn read_only_key_shows_in_the_write_check() {
    let knot = Knot::start();
    let dns = client_at(knot.address(), &knot, Key::Reader);
    assert_eq!(dns.list(&a(ZONE)).await, Ok(values(&[])));
    for result in [dns.check_write(&host(ZONE), MARK).await, dns.add(&a(ZONE), "192.0.2.1").await] {
        assert_error(
            &result.unwrap_err(),
            ErrorKind::Refused,
            "Reader.token has no write access",
            Key::Reader.secret(),
        );
    }
    assert_eq!(knot.serial(), 1);
}

#[tokio::test]
#[ignore = "needs knot"]
async fn silent_or_closed_server_is_named() {
    let (knot, silent) = (Knot::start(), TcpListener::bind("127.0.0.1:0").unwrap());
    for (address, fault) in [(closed_address(), ": Connection refused"), (silent.local_addr().unwrap(), " within 30 s")]
    {
        if fault.contains("within") {
            tokio::time::pause();
        }
        let error = client_at(address, &knot, Key::Writer).list(&a(ZONE)).await.unwrap_err();
        assert_error(
            &error,
            ErrorKind::Unavailable,
            &format!("{address} does not respond{fault}"),
            Key::Writer.secret(),
        );
    }
}

/// The client must not accept a forged answer as the content of a record set, or as the confirmation of an update.
#[tokio::test]
#[ignore = "needs knot"]
async fn forged_answers_are_not_believed() {
    let knot = Knot::start();
    knot.add(ZONE, "A", "192.0.2.1");
    let forgeries: [fn(&mut Vec<u8>); 4] = [
        // Another response code: NXDOMAIN for a query, NXRRSET for an update.
        |answer| answer[3] |= if answer[2] & 0x78 == 0 { 3 } else { 8 },
        // A header without records, and so without a signature.
        |answer| {
            answer.truncate(12);
            answer[4..].fill(0);
        },
        // Corrupt the signature, which ends 6 bytes before the end of the message.
        |answer| *answer.iter_mut().nth_back(6).unwrap() ^= 1,
        |answer| answer.truncate(20),
    ];
    for forge in forgeries {
        for is_update in [false, true] {
            // Leave the first answer intact, because the client finds the zone with it.
            let count = AtomicUsize::new(0);
            let forger = relay(&knot, move |answer| {
                if count.fetch_add(1, Ordering::SeqCst) > 0 {
                    forge(answer);
                }
            });
            let dns = client_at(forger.address, &knot, Key::Writer);
            let result =
                if is_update { dns.add(&a(ZONE), "192.0.2.1").await } else { dns.list(&a(ZONE)).await.map(drop) };
            assert_error(&result.unwrap_err(), ErrorKind::Unavailable, " sends a", Key::Writer.secret());
        }
    }
}
