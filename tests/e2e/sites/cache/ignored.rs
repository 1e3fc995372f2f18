//! Trackers and prefetches share one cached page, and the backend never sees what `cache-ignore` removes.

use std::sync::atomic::Ordering::SeqCst;

use support::node::Cluster;
use support::site::Site;
use support::{Origin, frames, repository, require};

use super::{Blog, HTML, is_stale, status};

const GUIDE: &str = include_str!("../../../../deploy/docs/guides/cache.md");
const PREFETCH: &str =
    "Sec-Purpose: prefetch\r\nSec-Speculation-Tags: null\r\nPurpose: prefetch\r\nX-Moz: prefetch\r\n";
const KEYS: &str = "cache-ignore=_ga*,cache-ignore=?fbclid,cache-ignore=?utm_*,cache-ignore=CF-*";

/// Starts a site with the guide's list as its `cache-ignore`.
fn blog_of_the_guide() -> Blog {
    let (_, rest) = GUIDE.split_once("cache-ignore = [").unwrap();
    let (list, _) = rest.split_once(']').unwrap();
    let names: Vec<&str> = list.split('"').skip(1).step_by(2).collect();
    Blog::start("", &format!("cache=1h,cache-ignore={}", names.join(",cache-ignore=")))
}

#[test]
fn crowd_with_trackers_causes_one_request_and_survives_an_outage() {
    let mut blog = blog_of_the_guide();
    blog.answer_with(&format!("{HTML}\r\nvary: cookie, sec-purpose"));
    let visit = |blog: &Blog, visitor: usize| {
        let cookies =
            format!("cookie: _ga=GA1.{visitor}; _fbp=fb.{visitor}; cookieyes-consent=id:{visitor},ads:no\r\n");
        let headers = [String::new(), cookies.clone(), cookies + PREFETCH];
        blog.get(&format!("/a?utm_source=facebook&fbclid={visitor}"), &headers[(visitor + 2) % 3])
    };

    assert!((0..200).all(|visitor| visit(&blog, visitor).text() == "1"));
    assert_eq!(blog.app.count.load(SeqCst), 1);

    blog.site.backends[0].end();
    blog.site.lb.wait_ready_backends("web", 0);
    assert!((200..400).all(|visitor| is_stale(&visit(&blog, visitor))));
}

#[test]
#[ignore = "interop: needs Chromium"]
fn prefetch_in_chromium_gets_a_cached_page() {
    let blog = blog_of_the_guide();
    let url = format!("http://{}/a", blog.site.listen);

    let mut browser = require::command("node");
    browser.arg(repository("tests/tools/prefetch.mjs")).arg(url);
    browser.env("CHROMIUM", require::program("chromium")).env("TOOLS", require::tool("browser"));
    let output = browser.output().unwrap();

    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.stdout, b"scrimp; hit\n");
}

#[test]
fn only_anonymous_requests_lose_cookies_and_parameters() {
    // Another balancer serves as the application with h2c, because it speaks HTTP/2.
    let mirror = Origin::http(|request| {
        let seen = format!("{} {:?}", request.line, request.fields);
        Some(format!("HTTP/1.1 200 OK\r\nx-seen: {seen}\r\ncontent-length: 0\r\n\r\n").into_bytes())
    });
    let inner = Site::in_cluster(Cluster::new(), "").with_backend("inner", mirror.port());
    let h2c = format!("{}/h2c,address={}", inner.listen.port(), inner.listen.ip());

    for (backend, time) in [(mirror.port().to_string(), "1h"), (h2c, "0s")] {
        let keys = format!("{backend},path=/blog,strip-path=true,smoke-test=off,cache={time},{KEYS}");
        let site = Site::new("").with_backend("web", format!("{keys},rule=/blog/live,cache=off"));
        let seen = |line: &str, more: &str| {
            let headers = format!("host: a.example\r\nCookie: _ga=1\r\ncf-ray: 7\r\n{PREFETCH}{more}");
            let response = site.send(format!("{line}?z=%2f&fbclid=1&a&utm_id=2 HTTP/1.1\r\n{headers}\r\n")).head();
            response.unwrap().field("x-seen").unwrap().to_lowercase()
        };

        for method in ["GET", "HEAD"] {
            let seen = seen(&format!("{method} /blog/a"), "cookie: scrimp_visitor=1\r\n");
            assert!(seen.contains(" /a?z=%2f&a ") && seen.contains("cf-ray"), "{seen}");
            assert!(["cookie", "prefetch", "speculation"].iter().all(|word| !seen.contains(word)), "{seen}");
        }

        for (line, more) in [
            ("GET /blog/a", "cookie: id=1\r\n"),
            ("GET /blog/a", "authorization: a\r\n"),
            ("POST /blog/a", "content-length: 0\r\n"),
            ("GET /blog/live", ""),
        ] {
            let seen = seen(line, more);
            let kept = ["?z=%2f&fbclid=1&a&utm_id=2 ", "_ga=1", "sec-purpose"];
            assert!(kept.iter().all(|part| seen.contains(part)), "{seen}");
        }

        let mut client = site.http2([127, 0, 0, 1]);
        let head = frames::request("GET", "/blog/b?fbclid=1", &[("cookie", "_ga=1"), ("cookie", "_ga_2=2")]);
        client.send(frames::HEADERS, frames::END_HEADERS | frames::END_STREAM, 1, head);
        let response = client.response(1);
        let seen = response.field("x-seen").unwrap();
        assert!(seen.starts_with("GET /b ") && !seen.contains("_ga"), "{seen}");
    }
}

#[test]
fn ignored_parameter_leaves_the_key_but_not_a_redirect() {
    let blog = Blog::start("", &format!("cache=1h,{KEYS},rule=/old,redirect=/new"));
    blog.answer_with(&format!("{HTML}\r\ncache-control: public\r\nvary: cookie"));
    blog.expect("/a?fbclid=1", "cookie: _ga=1\r\n", "no-copy");
    blog.expect("/a", "", "hit");
    blog.expect("/a?fbclid=1;page=2", "", "no-copy");
    blog.expect("/a?fbclid=1", "cookie: _ga=1; id=2\r\n", "cookie:id");

    blog.send("POST /a?fbclid=2", "content-length: 0\r\n").response();
    blog.expect("/a", "", "expired");

    assert_eq!(blog.get("/old?fbclid=1", "").field("location"), Some("/new?fbclid=1"));
    let explain = format!("explain http://a.example:{}/a?fbclid=1&b", blog.site.listen.port());
    blog.site.lb.expect(&explain, 0, &["`cache-ignore` shortens an anonymous request to /a?b"]);
}

#[test]
fn retry_of_an_anonymous_request_has_no_ignored_value() {
    let broken = Origin::http(|request| request.line.starts_with("OPTIONS").then(|| support::ok("")));
    let mirror = Origin::mirror();
    let keys = format!("smoke-test=off,cache=1h,{KEYS}");
    let site = Site::new("")
        .with_backend("first", format!("{},{keys}", broken.port()))
        .with_backend("second", format!("{},priority=2,{keys}", mirror.port()));

    let response = site.send("GET /a?fbclid=1 HTTP/1.1\r\nhost: a.example\r\ncookie: _ga=1\r\n\r\n").response();
    assert!(response.text().starts_with("GET /a ") && !response.text().contains("_ga"), "{}", response.text());
    assert_eq!(site.lb.metric("scrimp_retries_total"), Some(1.0));
}

#[test]
fn sticky_session_chooses_the_backend_of_an_anonymous_request() {
    let origins = [Origin::named("one"), Origin::named("two")];
    let keys = |origin: &Origin| format!("{},policy=cookie,cache=0s", origin.port());
    let site = Site::new("").with_backend("one", keys(&origins[0])).with_backend("two", keys(&origins[1]));

    let first = site.get([127, 0, 0, 1], "");
    let (cookie, _) = first.field("set-cookie").unwrap().split_once(';').unwrap();

    // Without the cookie, the client's address would choose the backend.
    for address in 2..20 {
        let next = site.get([127, 0, 0, address], &format!("cookie: {cookie}\r\n"));
        assert!(status(&next).contains("fwd=miss"), "{:?}", next.fields);
        assert_eq!((next.text(), next.field("set-cookie")), (first.text(), None));
    }
}

#[test]
fn queue_reads_the_challenge_cookie_of_an_anonymous_request() {
    let blog = Blog::start("hold = '1m'", "cache=0s,connections=1,challenge=true");
    let queue = |path: &str, headers: &str| {
        let count = blog.app.count.load(SeqCst);
        let gate = blog.app.gate.write().unwrap();
        let _first = blog.send("GET /", "cookie: id=1\r\n");
        blog.wait_count(count + 1);

        let mut second = blog.send(&format!("GET {path}"), headers);
        blog.wait_received(u32::try_from(count).unwrap() + 2);
        drop(gate);
        second.response()
    };

    let newcomer = queue("/a", "");
    let (cookie, _) = newcomer.field("set-cookie").unwrap().split_once(';').unwrap();

    let visitor = queue("/b", &format!("cookie: {cookie}\r\n"));
    assert_eq!((visitor.status(), visitor.field("set-cookie")), (200, None));
    assert!(!blog.app.received.lock().unwrap().contains("cookie"));
}
