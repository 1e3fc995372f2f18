//! RFC 2136 against Knot and BIND.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};

use scrimp_provider::dns::{Dns, DnsProvider, NameServer, RecordSet};
use scrimp_provider::{ErrorKind, TokenFile};
use support::knot::{Key, Knot, Software, ZONE};
use support::{Origin, closed_address, read_exactly};

use super::{MARK, NAMES, a, assert_error, assert_round_trips, assert_write_check_keeps_marks, client, host, values};

/// Declares the tests `CASE::knot` and `CASE::bind` for each of these functions.
macro_rules! with_each_server {
    ($($case:ident),+ $(,)?) => {$(
        mod $case {
            #[tokio::test]
            #[ignore = "needs knot"]
            async fn knot() {
                super::$case(super::Software::Knot).await;
            }

            #[tokio::test]
            #[ignore = "needs BIND"]
            async fn bind() {
                super::$case(super::Software::Bind).await;
            }
        }
    )+};
}

with_each_server!(
    values_are_added_listed_and_removed,
    second_of_two_crossing_removals_is_refused,
    foreign_text_in_several_strings_blocks_no_removal,
    zone_is_the_longest_one_of_the_server,
    zone_is_looked_up_once,
    cname_is_an_error_unless_a_wildcard_makes_it,
    address_of_a_wildcard_is_no_record_of_the_name,
    wrong_key_is_named_by_its_file,
    read_only_key_shows_in_the_write_check,
    silent_or_closed_server_is_named,
    forged_answers_are_not_believed,
);

fn client_at(endpoint: SocketAddr, server: &Knot, key: Key) -> Dns {
    client(DnsProvider::Rfc2136(NameServer { endpoint: endpoint.to_string(), token: TokenFile(server.token(key)) }))
}

fn writer(server: &Knot) -> Dns {
    client_at(server.address(), server, Key::Writer)
}

/// Starts a relay that passes each message on to `server`, and lets `change` edit the answer.
fn relay(server: &Knot, change: impl Fn(&mut Vec<u8>) + Send + Sync + 'static) -> Origin {
    fn read(stream: &TcpStream) -> Vec<u8> {
        let length = u16::from_be_bytes(read_exactly(stream, 2).try_into().unwrap());
        read_exactly(stream, length.into())
    }
    fn write(mut stream: &TcpStream, message: &[u8]) {
        stream.write_all(&[&u16::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat()).unwrap();
    }
    let address = server.address();
    Origin::start(move |client| {
        let upstream = TcpStream::connect(address).unwrap();
        write(&upstream, &read(&client));
        let mut answer = read(&upstream);
        change(&mut answer);
        write(&client, &answer);
    })
}

async fn values_are_added_listed_and_removed(software: Software) {
    let server = software.start(&[ZONE]);
    let dns = writer(&server);
    assert_round_trips(&dns, NAMES, |set| server.records(&set.name(), set.record_type())).await;
    assert_write_check_keeps_marks(&dns, |set| server.records(&set.name(), set.record_type())).await;
    assert_eq!(server.ttl("_scrimp.example.com", "TXT"), Some(77));
    let serial = server.serial();
    dns.check_write(&host(ZONE), MARK).await.unwrap();
    assert_eq!(server.serial(), serial);
}

async fn second_of_two_crossing_removals_is_refused(software: Software) {
    let server = software.start(&[ZONE]);
    let (dns, set) = (writer(&server), a(ZONE));
    server.add(ZONE, "A", "192.0.2.1");
    server.add(ZONE, "A", "192.0.2.2");
    let read = dns.list(&set).await.unwrap();
    dns.remove(&set, "192.0.2.1", Some(&read)).await.unwrap();
    assert_eq!(dns.remove(&set, "192.0.2.2", Some(&read)).await.unwrap_err().kind, ErrorKind::Conflict);
    assert_eq!(server.records(ZONE, "A"), values(&["192.0.2.2"]));
}

async fn foreign_text_in_several_strings_blocks_no_removal(software: Software) {
    let server = software.start(&[ZONE]);
    let (dns, set) = (writer(&server), RecordSet::Marks(host(ZONE)));
    server.update(ZONE, "add _scrimp.example.com. 1 TXT \"by \" \"hand\"");
    dns.add(&set, MARK).await.unwrap();
    assert_eq!(dns.remove(&set, MARK, Some(&values(&[MARK]))).await.unwrap_err().kind, ErrorKind::Conflict);
    dns.remove(&set, MARK, Some(&values(&[MARK, "by hand"]))).await.unwrap();
    assert_eq!(dns.list(&set).await, Ok(values(&["by hand"])));
}

async fn zone_is_the_longest_one_of_the_server(software: Software) {
    let server = software.start(&[ZONE, "eu.example.com", "_acme-challenge.example.com"]);
    let dns = writer(&server);
    server.add("alias.example.com", "CNAME", "eu.example.com.");
    server.add("us.example.com", "NS", "ns.example.org.");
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
    assert_eq!(server.records("_acme-challenge.example.com", "TXT"), values(&["x"]));
    for name in ["example.org", "www.us.example.com"] {
        let error = dns.list(&a(name)).await.unwrap_err();
        assert_error(&error, ErrorKind::Refused, &format!("has no zone for {name}"), Key::Writer.secret());
    }
}

async fn zone_is_looked_up_once(software: Software) {
    let server = software.start(&[ZONE]);
    let counter = relay(&server, |_| {});
    let dns = client_at(counter.address, &server, Key::Writer);
    for _ in 0..3 {
        dns.list(&a(ZONE)).await.unwrap();
    }
    assert_eq!(counter.accepted.load(Ordering::SeqCst), 4);
}

async fn cname_is_an_error_unless_a_wildcard_makes_it(software: Software) {
    let server = software.start(&[ZONE]);
    let dns = writer(&server);
    server.add(ZONE, "A", "192.0.2.9");
    server.add("www.example.com", "CNAME", "example.com.");
    server.add("*.example.com", "CNAME", "example.com.");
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

async fn address_of_a_wildcard_is_no_record_of_the_name(software: Software) {
    let server = software.start(&[ZONE]);
    let dns = writer(&server);
    server.add("*.example.com", "A", "192.0.2.1");
    for name in ["www.example.com", "a.b.example.com"] {
        assert_eq!(server.records(name, "A"), values(&["192.0.2.1"]));
        assert_eq!(dns.list(&a(name)).await, Ok(values(&[])));
        dns.add(&a(name), "192.0.2.1").await.unwrap();
        assert_eq!(dns.list(&a(name)).await, Ok(values(&["192.0.2.1"])));
    }
}

async fn wrong_key_is_named_by_its_file(software: Software) {
    let server = software.start(&[ZONE]);
    for key in [Key::Wrong, Key::Unknown] {
        let (dns, file) = (client_at(server.address(), &server, key), server.token(key));
        let expected = format!("the token in {} is refused", file.display());
        assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Refused, &expected, key.secret());
        std::fs::write(&file, key.token().replace("sha256", "md5")).unwrap();
        assert_error(&dns.list(&a(ZONE)).await.unwrap_err(), ErrorKind::Refused, "is not a TSIG key", key.secret());
        std::fs::write(&file, Key::Writer.token()).unwrap();
        assert_eq!(dns.list(&a(ZONE)).await, Ok(values(&[])), "the file is read for each call");
    }
}

async fn read_only_key_shows_in_the_write_check(software: Software) {
    let server = software.start(&[ZONE]);
    let dns = client_at(server.address(), &server, Key::Reader);
    assert_eq!(dns.list(&a(ZONE)).await, Ok(values(&[])));
    for result in [dns.check_write(&host(ZONE), MARK).await, dns.add(&a(ZONE), "192.0.2.1").await] {
        assert_error(
            &result.unwrap_err(),
            ErrorKind::Refused,
            "Reader.token has no write access",
            Key::Reader.secret(),
        );
    }
    assert_eq!(server.serial(), 1);
}

async fn silent_or_closed_server_is_named(software: Software) {
    let (server, silent) = (software.start(&[ZONE]), TcpListener::bind("127.0.0.1:0").unwrap());
    for (address, fault) in [(closed_address(), ": Connection refused"), (silent.local_addr().unwrap(), " within 30 s")]
    {
        if fault.contains("within") {
            tokio::time::pause();
        }
        let error = client_at(address, &server, Key::Writer).list(&a(ZONE)).await.unwrap_err();
        assert_error(
            &error,
            ErrorKind::Unavailable,
            &format!("{address} does not respond{fault}"),
            Key::Writer.secret(),
        );
    }
}

/// The client must not accept a forged answer as the content of a record set, or as the confirmation of an update.
async fn forged_answers_are_not_believed(software: Software) {
    let server = software.start(&[ZONE]);
    server.add(ZONE, "A", "192.0.2.1");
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
            let forger = relay(&server, move |answer| {
                if count.fetch_add(1, Ordering::SeqCst) > 0 {
                    forge(answer);
                }
            });
            let dns = client_at(forger.address, &server, Key::Writer);
            let result =
                if is_update { dns.add(&a(ZONE), "192.0.2.1").await } else { dns.list(&a(ZONE)).await.map(drop) };
            assert_error(&result.unwrap_err(), ErrorKind::Unavailable, " sends a", Key::Writer.secret());
        }
    }
}
