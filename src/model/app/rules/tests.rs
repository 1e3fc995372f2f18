//! Tests of an application's per-path rules: their effective settings, their validation, merging the rules of several
//! backends, and their encoding.

use std::sync::Arc;

use super::*;
use crate::app::{App, Protocol};
use crate::name::Port;
use crate::path::RequestPath;
use crate::testing::{Growth, check_format};

/// Returns a well-formed hash whose letters are all `letter`.
fn hash(letter: &str) -> String {
    format!("$2b$10${}", letter.repeat(53))
}

/// Builds an application for `example.com` from `key=value` words like those of `--app`. `users=NAME` creates a user
/// whose hash repeats the first letter of the name.
fn app(words: &str) -> App {
    let port = Port::new(80).unwrap();
    let mut app = App::new("shop".parse().unwrap(), Protocol::Http, port, port);
    app.domains = vec!["example.com".parse().unwrap()];
    app.paths = Vec::new();

    let mut rules = vec![Rule::new(PathPrefix::root())];
    for (key, value) in words.split_whitespace().map(|word| word.split_once('=').unwrap()) {
        let rule = rules.last_mut().unwrap();
        match key {
            "path" => app.paths.push(value.parse().unwrap()),
            "canonical" => app.settings_mut().canonical = value.parse().ok(),
            "strip-path" => app.settings_mut().strip_path = true,
            "max-body" => rule.max_body = value.parse().ok(),
            "timeout" => rule.response_timeout_ms = value.parse().ok(),
            "header" => {
                rule.headers = [rule.headers.as_slice(), &[value.parse().unwrap()]].concat().try_into().unwrap();
            }
            "rate" => rule.rate = value.parse().ok(),
            "burst" => rule.burst = value.parse().ok(),
            "client" => rule.clients = Clients::try_from(vec![value.parse().unwrap()]).ok(),
            "users" if value == "off" => rule.users = Some(Switch::Off),
            "users" => rule.users = format!("{value}:{}", hash(&value[..1])).parse().ok(),
            "redirect" => rule.redirect = Some(value.parse().unwrap()),
            "exact" => rule.exact = true,
            "extension" => {
                rule.extensions.insert(value.parse().unwrap());
            }
            "method" => {
                rule.methods.insert(value.parse().unwrap());
            }
            "auth" => rule.auth = value.parse().ok(),
            "respond" if value == "off" => rule.respond = Some(Switch::Off),
            "respond" => rule.respond = Some(Switch::On((value.parse().unwrap(), String::new()).try_into().unwrap())),
            "request-header" => rule.request_headers = vec![value.parse().unwrap()].try_into().unwrap(),
            _ => rules.push(Rule::new(value.parse().unwrap())),
        }
    }

    app.settings_mut().root = rules.remove(0);
    app.settings_mut().rules = rules;
    app.normalize();
    app
}

/// Merges the path rules of `backends`, of which the first `ready` are ready. Asserts that their order does not matter.
fn merge(backends: &[&str], ready: usize) -> RuleTable {
    let mut all: Vec<Arc<AppSettings>> = backends.iter().map(|words| app(words).settings).collect();
    let mut ready = all[..ready].to_vec();
    let table = RuleTable::merge(&PathPrefix::root(), &all, &ready).unwrap();

    all.reverse();
    ready.reverse();
    assert_eq!(RuleTable::merge(&PathPrefix::root(), &all, &ready).as_ref(), Some(&table));
    table
}

/// Returns the settings that `table` applies to a request target, separated by spaces. The method is GET, unless the
/// target has a prefix as in `POST:/a`.
fn values(table: &RuleTable, target: &str) -> String {
    let (method, target) = target.split_once(':').unwrap_or(("GET", target));
    let found @ Found { guard, values } = table.find(method, &RequestPath::read(target), false);
    let response = values.of_backend(None);

    let words = [
        guard.clients.as_ref().map(ToString::to_string),
        values.rate.as_ref().map(|limit| format!("{}+{}@{}", limit.rate, limit.burst, limit.rule)),
        guard.users.as_ref().map(ToString::to_string),
        guard
            .auth
            .as_ref()
            .map(|server| if let LoginServer::At(name) = server { name.to_string() } else { "tie".to_owned() }),
        found.respond().map(|response| response.status().to_string()),
        values.redirect.as_ref().map(|redirect| redirect.location(&RequestPath::read(target))),
        values.max_body.map(|bytes| format!("{bytes}B")),
        response.timeout.map(|timeout| format!("{timeout:?}")),
    ];

    let headers = response.headers.as_slice().iter().map(ToString::to_string);
    words.into_iter().flatten().chain(headers).collect::<Vec<_>>().join(" ")
}

#[test]
fn longest_rule_decides_each_key() {
    let words = "max-body=9 rate=20/s burst=99 header=A:1 header=B:2 \
                 rule=/admin/open users=off client=any rate=off max-body=off timeout=5 \
                 rule=/Admin users=ann client=private header=a: rule=/login rate=5/m";
    let table = merge(&[words], 1);

    for (targets, expected) in [
        ("/ * /admin.json /adminx /x/admin /x?/admin", "20/s+99@/ 9B A:1 B:2"),
        ("/admin /ADMIN/ /admin?x /admin/opener /admin/a%20b", "private 20/s+99@/ ann 9B a: B:2"),
        ("/admin/open /admin/open/X", "5ms a: B:2"),
        ("/admin/OPEN/x /Admin/open", "private ann 5ms a: B:2"),
        ("/login", "5/m+5@/login 9B A:1 B:2"),
    ] {
        targets.split(' ').for_each(|target| assert_eq!(values(&table, target), expected, "{target}"));
    }

    assert_eq!((table.depth, table.has_users, table.differences.len()), (2, true, 0));
    let plain = [app("client=any").settings];
    assert_eq!(RuleTable::merge(&PathPrefix::root(), &plain, &plain), None);
}

#[test]
fn other_spelling_of_a_replaced_protection_admits_no_client() {
    for (words, targets, expected) in [
        ("users=ann rule=/public users=bob", "/public /public/X", "bob"),
        ("users=ann rule=/public users=bob", "/Public /PUBLIC/x", "none bob"),
        ("client=10.0.0.1 rule=/public client=private", "/Public", "none"),
        ("auth=a.test rule=/public auth=b.test", "/Public", "none b.test"),
        ("users=ann rule=/public users=off auth=b.test", "/Public", "none b.test"),
        ("rule=/a users=ann rule=/a/b users=bob", "/a/B /A/B", "none bob"),
        ("users=ann rule=/a/ users=bob", "/a", "none bob"),
        ("users=ann rule=/a exact=1 users=bob", "/a/ /A", "none bob"),
        // These rules add or repeat a protection, which is safe in each spelling.
        ("users=ann rule=/a users=ann client=private", "/A", "private ann"),
        ("client=private rule=/a/ users=bob", "/a /A/x", "private bob"),
    ] {
        let table = merge(&[words], 1);
        targets.split(' ').for_each(|target| assert_eq!(values(&table, target), expected, "{words}: {target}"));
    }
}

#[test]
fn other_letter_case_cancels_no_refusal_behind_a_page() {
    let table = merge(&["respond=404 rule=/a respond=200 rule=/a/b respond=off"], 1);
    assert_eq!(["/a/b", "/A/b", "/a/B"].map(|target| values(&table, target)), ["", "404", "404"]);
}

#[test]
fn path_then_exact_then_extension_then_method_decides() {
    let words = "rule=/a max-body=1 rule=/a method=GET max-body=2 rule=/a extension=css max-body=3 \
                 rule=/a/b.css max-body=4 rule=/a/b.css exact=1 max-body=5 rule=/c/ max-body=6 users=ann";
    let table = merge(&[words], 1);

    for (targets, expected) in [
        ("POST:/a POST:/a/c.js POST:/a/c.css/", "1B"),
        ("/a HEAD:/A/css /a/c.css/d", "2B"),
        ("/a/c.css POST:/a/c.CSS /a/c%2ecss?d.js", "3B"),
        ("/a/B.css /a/b.css/ /a/b.css/c", "4B"),
        ("/a/b.css POST:/a/b.css?c", "5B"),
        ("/c/ /C/d", "ann 6B"),
        ("/c", "ann"),
    ] {
        targets.split(' ').for_each(|target| assert_eq!(values(&table, target), expected, "{target}"));
    }

    let table = merge(&["rule=/login exact=1 rate=1/m"], 1);
    let rates = ["/login", "/login/", "/LOGIN", "/login/a"]
        .map(|path| table.find("POST", &RequestPath::read(path), false).values.rate.clone());
    assert!(rates[0].is_some() && rates[1..] == [rates[0].clone(), rates[0].clone(), None], "{rates:?}");

    let table = merge(&["rule=/ method=GET rate=1/s rule=/ method=PUT rate=1/s"], 1);
    assert_ne!(
        table.find("GET", &RequestPath::read("/"), false).values.rate,
        table.find("PUT", &RequestPath::read("/"), false).values.rate
    );
}

#[test]
fn login_server_of_most_backends_counts() {
    let one = "rule=/a auth=one.example";
    let other = "auth=other.example rule=/b respond=404";
    assert_eq!(
        ["/a", "/b"].map(|path| values(&merge(&[one, one, other], 3), path)),
        ["one.example", "other.example 404"]
    );
    assert_eq!([2, 1].map(|ready| values(&merge(&[one, other], ready), "/a")), ["tie", "one.example"]);
    assert_eq!(values(&merge(&["", one], 1), "/a"), "one.example");
}

#[test]
fn redirect_keeps_rest_query_and_escapes() {
    let words = "rule=/ redirect=/home?a=1#top rule=/blog redirect=https://blog.example/* \
                 rule=/blog/old redirect=/gone rule=/v1 redirect=/*";
    let table = merge(&[words], 1);

    for (target, expected) in [
        ("/", "/home?a=1#top"),
        ("/?b=2", "/home?a=1&b=2#top"),
        ("/other", ""),
        ("/blog", "https://blog.example/"),
        ("/BLOG/A%2fb%20c?d=%2f", "https://blog.example/A%2fb%20c?d=%2f"),
        ("/blog/old/?x", "/gone?x"),
        ("/blog/old/1", "https://blog.example/old/1"),
        ("/v1//evil.example/x", "/evil.example/x"),
    ] {
        assert_eq!(values(&table, target), expected, "{target}");
    }
}

#[test]
fn backends_that_disagree_open_nothing() {
    let old = "max-body=5 rate=60/m rule=/admin users=ann rule=/lan client=private";
    let new = "max-body=7 rate=2/s rule=/admin users=bob rule=/admin/up users=off rule=/lan client=any";
    // Only the first backend, which has no settings, is ready. The access restrictions and limits of the other two must
    // still apply.
    let table = merge(&["", old, new], 1);
    assert_eq!(values(&table, "/admin"), "60/m+2@/ ann, bob 5B");
    assert_eq!(values(&table, "/admin/up"), "60/m+2@/ ann 5B");
    assert_eq!(values(&table, "/lan"), "private 60/m+2@/ 5B");
    assert_eq!(table.differences, ["clients", "max-body", "rate", "users"]);

    let many: Vec<String> = (0..=256).map(|number| format!("rule=/{number} users=ann")).collect();
    assert_eq!(values(&merge(&many.iter().map(String::as_str).collect::<Vec<_>>(), 1), "/7"), "none");
}

#[test]
fn slower_rate_with_a_huge_burst_lifts_no_limit() {
    assert_eq!(values(&merge(&["rate=5/m", "rate=4/m burst=1000000"], 2), "/"), "4/m+5@/");
}

#[test]
fn oversized_settings_are_not_merged_but_closed() {
    let words: Vec<String> = (0..=RULES_MAX).map(|number| format!("rule=/{number} users=ann")).collect();
    assert_eq!(app(&words.join(" ")).settings.protections(), *app("client=none").settings);
    assert_eq!(app(&words[1..].join(" ")).settings.protections().rules.len(), RULES_MAX);
}

#[test]
fn one_protection_does_not_stand_for_another() {
    let words =
        "rule=/docs client=private rule=/docs/a.html users=ann rule=/docs/open client=any rule=/b client=private";
    for (path, other, expected) in [
        ("/docs/a", "/docs/a.html", true),
        ("/docs/open/link", "/docs/c", true),
        ("/c", "/DOCS/c", true),
        ("/docs/c", "/docs/c.html", false),
        ("/b/c", "/docs/c", false),
        ("/docs/a.html", "/docs/a", false),
        ("/c", "/docs/open/c", false),
    ] {
        assert_eq!(app(words).settings.bypasses(path, other), expected, "{path} {other}");
    }
}

#[test]
fn redirects_need_all_ready_backends() {
    let new = "canonical=example.com rule=/a redirect=/b";
    let applied = |ready| {
        let table = merge(&[new, new, ""], ready);
        (table.canonical.is_some(), values(&table, "/a") == "/b")
    };
    assert_eq!([2, 3, 0].map(applied), [(true, true), (false, false), (false, false)]);
}

#[test]
fn each_backend_keeps_its_own_response_values() {
    let most = "header=A:1";
    let other = "strip-path=true rule=/x header=A:2 timeout=9";
    let table = merge(&[most, most, other], 3);
    let header = |backend: Option<&AppSettings>| {
        table.find("GET", &RequestPath::read("/x"), false).values.of_backend(backend).headers.as_slice()[0].to_string()
    };

    assert_eq!(
        [header(None), header(Some(&app(most).settings)), header(Some(&app(other).settings))],
        ["A:1", "A:1", "A:2"]
    );
    assert!(!table.strip_path && merge(&[other, other, most], 3).strip_path);
}

#[test]
fn path_that_a_backend_could_read_as_another_rule_is_unclear() {
    let table = merge(&["rule=/admin users=ann rule=/a/b users=ann"], 1);
    let unclear = "/%61dmin /admin;x /%61dmin;x /;x/admin /.;/admin /;%2fx/admin /%3b%252fx/admin /ADMIN%5cx /a%5cb \
                   /%61;%2fx/b /x/../admin /admin/../x /./admin /a/./b /a%2fb /%2561dmin /a//b /admin%2fx \
                   /;x%252fy%5c%61dmin;y /;x%25252fy%252fadmin /admin%0a /adm%C4%B0n/x";
    for target in unclear.split_whitespace() {
        assert!(table.is_unclear(&RequestPath::read(target)), "{target}");
    }

    for target in ["/x%20y", "/ADMIN/x%2fy", "/admin//x;y", "/a/b//", "/x;y/admin", "/x/../y", "/a/c%2fb", "/;id=%2f"] {
        assert!(!table.is_unclear(&RequestPath::read(target)), "{target}");
    }

    let table = merge(&["rule=/a/ exact=1 max-body=1 rule=/b extension=css max-body=2"], 1);
    for (targets, is_unclear) in
        [("/a/. /a// /a/x/.. /b/c.css/. /b/c.css/%2e", true), ("/a/ /a/x/. /c.css/. /b/c%20d.css", false)]
    {
        targets.split(' ').for_each(|one| assert_eq!(table.is_unclear(&RequestPath::read(one)), is_unclear, "{one}"));
    }
}

#[test]
fn keys_that_do_not_fit_together_are_named() {
    let many = |key: &str| (0..=32).map(|number| format!("{key}=/{number} ")).collect::<Vec<_>>().concat();
    let kind = |at: u8| format!("rule=/ extension={at} rule=/ method={} rule=/{at} ", char::from(b'A' + at));
    let kinds: String = (0..10).map(kind).collect();
    let large = format!("header=A:{0} rule=/x header=B:{0}", "x".repeat(3000));

    for (words, expected) in [
        ("path=/a path=/b strip-path=true canonical=example.com rule=/B/c rate=1/s burst=2", ""),
        ("rule=/ redirect=/app rule=/a redirect=/a/b rule=/b redirect=https://other.example/b/*", ""),
        ("burst=2", "burst:"),
        ("path=/a path=/b strip-path=true rule=/a/x users=ann", "rule 1, path: with strip-path, /b/x "),
        ("path=/a path=/a/b strip-path=true rule=/a/b/x client=none", "rule 1, path: with strip-path, /a/x "),
        ("path=/a/ path=/b strip-path=true rule=/a/x users=ann rule=/B/x/ client=any", ""),
        ("path=/a path=/b rule=/a/x users=ann", ""),
        ("rate=1/s rule=/a rate=off burst=2", "rule 1, burst:"),
        ("canonical=www.example.com", "canonical:"),
        ("path=/ path=/a strip-path=true", "strip-path:"),
        ("path=/a rule=/ab", "rule 1, path:"),
        ("rule=/a rate=1/s rule=/A rate=2/s", "rule 2, path: two rules for /A set rate"),
        ("rule=/a method=GET respond=404 rule=/a method=HEAD redirect=/b", "rule 2, path: two rules"),
        ("rule=/a extension=a header=A:1 rule=/a extension=b header=A:2 rule=/a extension=a header=B:1", ""),
        ("rule=/a redirect=/a/ rule=/B exact=1 redirect=/b rule=/c/ redirect=/c", ""),
        ("rule=/a exact=1 redirect=/a", "rule 1, redirect:"),
        ("rule=/a redirect=/b respond=404", "rule 1, respond:"),
        ("users=ann rule=/a extension=css users=off", "rule 1, extensions:"),
        ("rule=/a client=private rule=/a/b extension=sql client=none", "rule 2, extensions:"),
        ("users=ann rule=/ extension=sql client=none", ""),
        ("rule=/a method=POST users=ann", "rule 1, methods:"),
        ("users=ann rule=/a auth=a.example", "rule 1, auth:"),
        ("users=ann rule=/a/ auth=a.example users=off", ""),
        ("request-header=X_Real_IP:1", "request-headers:"),
        ("request-header=Remote_User:a rule=/a auth=a.example", "request-headers:"),
        (kinds.as_str(), "rule: the rules tell"),
        ("rule=/a redirect=/A/b/*", "rule 1, redirect:"),
        ("rule=/a redirect=https://example.com/a/?x", "rule 1, redirect:"),
        (many("path").as_str(), "path:"),
        (many("rule").as_str(), "rule:"),
        (large.as_str(), "rule 1, headers:"),
    ] {
        let found: Vec<String> = app(words).check().iter().map(ToString::to_string).collect();
        assert_eq!(found.len(), usize::from(!expected.is_empty()), "{words}: {found:?}");
        assert!(found.iter().all(|text| text.starts_with(expected)), "{words}: {found:?}");
    }
}

#[test]
fn malformed_values_are_refused() {
    for text in ["20", "0/s", "+1/s", "1/d", "1000001/s", "1.5/s", "/s"] {
        assert!(text.parse::<Rate>().is_err(), "{text}");
    }

    for text in ["A", ":1", "A B:1", "A:$host", "A:1\r\nB:2", "A:\0", "Content-LENGTH:1", "upgrade:", "-A:1"] {
        assert!(text.parse::<FixedHeader>().is_err(), "{text}");
    }

    for text in
        ["", "a", "//a", "/a*", "/*/a", "/?a=/*", "/$a", "/a b", "/a\"", "/a;", "ftp://a/", "https://", "http://u@a"]
    {
        assert!(text.parse::<Redirect>().is_err(), "{text}");
    }

    let headers = |count: u8| (0..count).map(|name| FixedHeader::new(&name.to_string(), "").unwrap());
    assert_eq!([64, 65].map(|count| FixedHeaders::try_from(Vec::from_iter(headers(count))).is_ok()), [true, false]);

    let line = |name: &str| format!("{name}:{}\n", hash("x"));
    let long: String = (0..65).map(|number| line(&number.to_string())).collect();
    let costly = line("a").replace("$10$", "$15$");
    let twice = line("a").repeat(2);
    for text in ["", "# none\n", "a:secret", "secret", "a:$apr1$secret$x", &line("a b"), &costly, &twice, &long] {
        let error = text.parse::<Users>().unwrap_err();
        assert!(!error.contains("secret") && !error.contains("xxx"), "{error}");
    }

    assert_eq!(format!("# staff\r\n\n{}{}", line("b"), line("a")).parse::<Users>().unwrap().to_string(), "a, b");
}

#[test]
fn gossip_carries_all_keys_and_debug_shows_no_hash() {
    let all =
        "max-body=9 timeout=5 header=A:1 rate=1/s burst=2 client=private users=xavier request-header=A:1 auth=a.b";
    let sent = app(&format!(
        "path=/a path=/b canonical=example.com strip-path=true {all} rule=/a/x redirect=/y respond=404 exact=1 extension=a method=A {all}"
    ));

    let received: App = check_format("application", Growth::Never, crate::wire::encode(&sent), crate::wire::decode);
    assert_eq!(received, sent);
    assert!(!format!("{received:?}").contains("xxx"));

    // The expected bytes: one field, its tag, `is_required` and length, then one rule with its path and one required
    // field.
    let bytes = postcard::to_vec(&app("rule=/a users=off")).unwrap();
    assert!(bytes.ends_with(&[1, 23, 1, 10, 1, 2, b'/', b'a', 1, 18, 1, 2, 1, 0]), "{bytes:?}");
}

#[test]
fn unknown_key_of_a_rule_is_reported() {
    for is_required in [false, true] {
        let mut sent = app("rule=/a users=ann");
        sent.settings_mut().rules[0].unknown.push(RawField { tag: 900, is_required, value: vec![1] });
        let received: App = postcard::from_bytes(&postcard::to_vec(&sent).unwrap()).unwrap();
        assert_eq!(received.settings.unknown_tags(is_required).collect::<Vec<_>>(), [900]);
        assert!(received.settings.unknown_tags(!is_required).next().is_none() && received.settings.has_users());
    }
}

#[test]
fn smoke_test_asks_for_the_path_that_the_application_gets() {
    let targets = |words: &str| {
        let mut app = app(words);
        let paths = ["/shop", "/shop?a=/b", "/shop/cart?a", "/shop/api/items"];
        app.settings_mut().smoke_test = Some(paths.map(|path| path.parse().unwrap()).into());
        app.smoke_test().unwrap().pages.into_iter().map(|page| page.target).collect::<Vec<_>>()
    };

    assert_eq!(targets("path=/shop"), ["/shop", "/shop?a=/b", "/shop/cart?a", "/shop/api/items"]);
    assert_eq!(targets("path=/shop path=/shop/api strip-path=true"), ["/", "/?a=/b", "/cart?a", "/items"]);
}
